"""Delays between attempts, and which errors can be retried."""

from copy import copy
from typing import Final

from quorumlog.errors import (
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    OutOfOrderSequence,
    QuorumlogError,
    StorageError,
    Unavailable,
)

BACKOFF_S: Final = (0.02, 0.1)
"""Short, because an election takes about half a second, and clients should continue soon after
it."""
OVERLOAD_BACKOFF_S: Final = (0.05, 1.0)
"""Long, because even a refusal takes some of the node's time."""


def can_retry(error: QuorumlogError) -> bool:
    """Whether an idempotent request may succeed later or at another node.

    This includes disk errors of a replica, because another replica will become leader. It excludes
    errors in the request itself.
    """
    if error._prevents_connection:
        return False
    return error.retryable or isinstance(error, OutcomeUnknown | StorageError)


def is_from_leader(error: QuorumlogError) -> bool:
    """Whether only a leader returns ``error``, so that asking another node would not help."""
    return error._signals_overload or isinstance(error, OutOfOrderSequence | OffsetOutOfRange)


def gave_up(error: QuorumlogError, timeout_s: float) -> QuorumlogError:
    """Return ``error``, that of the last attempt, with the time limit of the whole call. Errors of
    attempts name no time, because an attempt only gets what is left."""
    final = copy(error)
    final.args = (f"{error} (gave up after {timeout_s:g} s)",)
    return final


def naming(where: str, error: QuorumlogError) -> QuorumlogError:
    """Return the last attempt's ``error`` with a message that names the partition ``where``."""
    if isinstance(error, NotLeader):
        if error.leader is None:
            return NotLeader(f"{where} has no leader: check that a majority of its replicas is up")
        return NotLeader(f"the leader of {where} cannot be reached", error.leader)
    return (
        Unavailable(f"{where} cannot be reached: {error}") if type(error) is Unavailable else error
    )
