"""What the exception of a handler says about its record, and how it is described."""

from collections.abc import Iterator, Mapping

from quorumlog.errors import (
    AssignmentLost,
    Closed,
    HistoryLost,
    OutcomeUnknown,
    PermissionDenied,
    QuorumlogError,
    StaleFencingToken,
    TopicRecreated,
    UndecodableEvent,
    UnknownTopic,
    UnreviewedLoss,
)
from quorumlog.protocol.job_headers import delay_ms
from quorumlog.runtime.logger import text_of
from quorumlog.scalars import real_number
from quorumlog.types import RECORD_ID, SUBJECT


class Rejection(Exception):
    """The base class of ``Reject``, which stays in the client because spans name its path."""


class RetryLater(Exception):
    """The exception with which a handler or a codec says that its record is not at fault, as when
    a database is down. The record is tried again without a limit, and that costs no attempt.

    Args:
        reason: for the log.
        delay_s: the time until the next call. None: ``retry_delay_s``, doubled up to 10 s.
    """

    delay_s: float | None = None

    def __init__(self, reason: object = "", *, delay_s: float | None = None) -> None:
        super().__init__(reason)
        if delay_s is not None:
            # A deadline minus the present time may be negative, which must not fail the record.
            is_over = (real_number(delay_s) or 0) < 0
            self.delay_s = 0.0 if is_over else delay_ms("delay_s", delay_s) / 1000


def unwrapped(error: BaseException) -> BaseException:
    """The only error of a task group, or else ``error``."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def is_final(error: BaseException) -> bool:
    """Whether another attempt is pointless."""
    return isinstance(unwrapped(error), Rejection | UndecodableEvent)


def is_cluster_failure(error: BaseException) -> bool:
    """Whether ``error`` comes from an outage, which is not the fault of a record."""
    return not is_final(error) and any(
        each.retryable or isinstance(each, OutcomeUnknown | AssignmentLost)
        for each in _client_errors(error)
    )


def is_after_loss(error: BaseException) -> bool:
    """Whether ``error`` comes from what a recovery has lost, and lasts until someone acts."""
    return not is_final(error) and any(
        isinstance(each, HistoryLost | UnreviewedLoss) for each in _client_errors(error)
    )


def is_fatal(error: BaseException) -> bool:
    """Whether the program wants to exit, or its setup would fail good records too."""
    if not isinstance(error, Exception) or is_after_loss(error):
        return True
    return not is_final(error) and any(
        isinstance(
            each, Closed | StaleFencingToken | PermissionDenied | UnknownTopic | TopicRecreated
        )
        for each in _client_errors(error)
    )


def _client_errors(error: BaseException) -> Iterator[QuorumlogError]:
    """Those in ``error``, in its causes, and in the members of exception groups."""
    pending, seen = [error], set()
    while pending:
        each = pending.pop()
        if id(each) in seen:
            continue
        seen.add(id(each))
        if isinstance(each, QuorumlogError):
            yield each
        elif isinstance(each, BaseExceptionGroup):
            pending.extend(each.exceptions)
        elif (cause := each.__cause__ or each.__context__) is not None:
            pending.append(cause)


def reason_of(error: BaseException, headers: Mapping[str, object]) -> str:
    """The reason in the dead letter of a record with ``headers``."""
    error = unwrapped(error)
    if isinstance(error, Rejection):
        return text_of(error)
    return type(error).__name__ if is_personal(headers) else with_message(error)


def is_personal(headers: Mapping[str, object]) -> bool:
    """Whether the record is an event with a subject. The message of an exception may quote its
    data, and would still be readable after the subject is forgotten."""
    return SUBJECT in headers and RECORD_ID in headers


def with_message(error: BaseException) -> str:
    return f"{type(error).__name__}: {text_of(error)}".removesuffix(": ")
