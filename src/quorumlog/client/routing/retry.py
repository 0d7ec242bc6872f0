"""What the failures of a client's requests mean: for a retry, and for the handlers that wait."""

from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from math import inf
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
from quorumlog.runtime.calling_thread import client_time_s

LATE_S: Final = 0.5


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


class Outages:
    """The requests of a client that are late or have failed. Any thread may use this."""

    def __init__(self) -> None:
        self._late_at_s: dict[object, float] = {}
        self._failed_at_s = -inf

    def begin(self, request: object, held_s: float = 0.0) -> None:
        """The node may hold its response for ``held_s``."""
        self._late_at_s[request] = client_time_s() + held_s + LATE_S

    def end(self, request: object) -> None:
        """It is answered, has failed, or was cancelled."""
        if self._late_at_s.pop(request, inf) <= client_time_s():
            self.note_failure()

    @contextmanager
    def waiting(self, held_s: float = 0.0) -> Iterator[None]:
        request = object()
        self.begin(request, held_s)
        try:
            yield
        finally:
            self.end(request)

    def note_failure(self) -> None:
        self._failed_at_s = client_time_s()

    def any_within(self, last_s: float) -> bool:
        now_s = client_time_s()
        is_late = min(self._late_at_s.copy().values(), default=inf) <= now_s
        return is_late or now_s - self._failed_at_s < last_s
