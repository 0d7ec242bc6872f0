"""Converts errors to gRPC statuses, and back.

A status has a code and ``google.rpc`` details: ``ErrorInfo`` with the domain ``quorumlog``, the
``reason`` of the error and its ``details()`` as metadata; ``RetryInfo`` if the error is retryable;
and a ``LocalizedMessage`` for proglog's clients. From these, a client creates an error of the same
type.

For clients that do not decode ``google.rpc.Status``, the trailing metadata also contains the reason
in ``quorumlog-reason``, the leader's HOST:PORT in ``quorumlog-leader``, and the partition that has
failed in ``quorumlog-partition``.
"""

from collections.abc import Mapping
from typing import Final, cast

import grpc
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import DecodeError, Message
from google.rpc.error_details_pb2 import ErrorInfo, LocalizedMessage, RetryInfo
from google.rpc.status_pb2 import Status
from grpc_status import rpc_status

from quorumlog.errors import (
    Conflict,
    Corrupt,
    DiskFull,
    DuplicateSequence,
    HistoryLost,
    IdentityError,
    IndexOutOfRange,
    InvalidArgument,
    LeaseEnded,
    NodeTooOld,
    NotFound,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    OutOfOrderSequence,
    Overloaded,
    PermissionDenied,
    ProtocolError,
    QuorumlogError,
    QuotaExceeded,
    RevisionCompacted,
    SequenceError,
    StaleFencingToken,
    TableFull,
    TopicExists,
    Unauthenticated,
    Unavailable,
    UnsafeChange,
)
from quorumlog.protocol.doubt import not_sent
from quorumlog.protocol.wire_errors import clip, error_from, metadata_of, on_wire

DOMAIN: Final = "quorumlog"
REASON_KEY: Final = "quorumlog-reason"

RETRY_DELAY_MS: Final = 100
"""The delay in ``RetryInfo``: the approximate duration of an election or of a full queue."""

STATUS_CODES: Final[Mapping[type[QuorumlogError], grpc.StatusCode]] = {
    QuorumlogError: grpc.StatusCode.INTERNAL,
    InvalidArgument: grpc.StatusCode.INVALID_ARGUMENT,
    NotFound: grpc.StatusCode.NOT_FOUND,
    TopicExists: grpc.StatusCode.ALREADY_EXISTS,
    OffsetOutOfRange: grpc.StatusCode.OUT_OF_RANGE,
    IndexOutOfRange: grpc.StatusCode.OUT_OF_RANGE,
    Unavailable: grpc.StatusCode.UNAVAILABLE,
    Overloaded: grpc.StatusCode.RESOURCE_EXHAUSTED,
    # This code also has the right meaning for clients that do not read the details.
    OutcomeUnknown: grpc.StatusCode.UNKNOWN,
    StaleFencingToken: grpc.StatusCode.FAILED_PRECONDITION,
    HistoryLost: grpc.StatusCode.FAILED_PRECONDITION,
    Conflict: grpc.StatusCode.FAILED_PRECONDITION,
    SequenceError: grpc.StatusCode.FAILED_PRECONDITION,
    OutOfOrderSequence: grpc.StatusCode.ABORTED,
    DuplicateSequence: grpc.StatusCode.ALREADY_EXISTS,
    LeaseEnded: grpc.StatusCode.FAILED_PRECONDITION,
    RevisionCompacted: grpc.StatusCode.OUT_OF_RANGE,
    TableFull: grpc.StatusCode.RESOURCE_EXHAUSTED,
    QuotaExceeded: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Corrupt: grpc.StatusCode.DATA_LOSS,
    DiskFull: grpc.StatusCode.RESOURCE_EXHAUSTED,
    IdentityError: grpc.StatusCode.FAILED_PRECONDITION,
    PermissionDenied: grpc.StatusCode.PERMISSION_DENIED,
    Unauthenticated: grpc.StatusCode.UNAUTHENTICATED,
    UnsafeChange: grpc.StatusCode.FAILED_PRECONDITION,
    ProtocolError: grpc.StatusCode.INVALID_ARGUMENT,
    NodeTooOld: grpc.StatusCode.UNIMPLEMENTED,
}
"""Status codes by class. The most specific class of an error counts."""

NOT_RELAYED: Final = "the call was not relayed to"

_NOT_CONNECTED: Final = (
    NOT_RELAYED,
    "failed to connect to all addresses",
    "DNS resolution failed",
    "errors resolving",
)
"""How the message of gRPC or of a relay begins if it had no connection to send the request on."""

TrailingMetadata = tuple[tuple[str, str | bytes], ...]


def code_of(error: QuorumlogError) -> grpc.StatusCode:
    if error._is_permanent:
        return grpc.StatusCode.FAILED_PRECONDITION
    return next(STATUS_CODES[kind] for kind in type(error).__mro__ if kind in STATUS_CODES)


def status_of(
    error: QuorumlogError, localized: str | None = None
) -> tuple[grpc.StatusCode, str, TrailingMetadata]:
    """Return the code, message and trailing metadata of the status for ``error``.

    Args:
        localized: text of a ``LocalizedMessage`` (en-US), for clients that expect one.
    """
    error = on_wire(error)
    code = code_of(error)
    status = Status(code=code.value[0], message=clip(str(error)))
    details: list[Message] = [
        ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=metadata_of(error))
    ]
    if error.retryable:
        details.append(RetryInfo(retry_delay=Duration(nanos=RETRY_DELAY_MS * 1_000_000)))
    if localized is not None:
        details.append(LocalizedMessage(locale="en-US", message=clip(localized)))
    for detail in details:
        status.details.add().Pack(detail)
    return (
        code,
        status.message,
        (
            *rpc_status.to_status(status).trailing_metadata,
            *_readable_metadata(error),
        ),
    )


def _readable_metadata(error: QuorumlogError) -> TrailingMetadata:
    reason = (REASON_KEY, error.reason)
    leader = error.leader if isinstance(error, NotLeader) else None
    # gRPC accepts only printable ASCII.
    if leader and leader.isascii() and leader.isprintable():
        return reason, ("quorumlog-leader", leader)
    if error._failed_partition is not None:
        return reason, ("quorumlog-partition", str(error._failed_partition))
    return (reason,)


def error_from_rpc(
    error: grpc.RpcError, cut_off: type[QuorumlogError] = Unavailable
) -> QuorumlogError:
    """Convert an error of ``grpc`` or ``grpc.aio``.

    A status without our ``ErrorInfo`` is from gRPC itself, not from a handler. ``Unavailable`` then
    means that the connection failed, and the request may have succeeded before. ``OutcomeUnknown``
    means a deadline, a cancellation or a bug in the handler.

    Args:
        cut_off: the type for a failed connection. Pass ``OutcomeUnknown`` if the request must not
            be repeated after it has succeeded.
    """
    code: grpc.StatusCode = error.code()
    message = error.details() or code.name
    try:
        status = rpc_status.from_call(cast(grpc.Call, error))
    except (ValueError, DecodeError):
        status = None
    for detail in status.details if status is not None else ():
        info = ErrorInfo()
        if detail.Is(ErrorInfo.DESCRIPTOR) and detail.Unpack(info) and info.domain == DOMAIN:
            retryable = any(other.Is(RetryInfo.DESCRIPTOR) for other in status.details)
            return error_from(info.reason, message, info.metadata, retryable)
    if has_no_route(code, message):
        return no_route()
    kind = _WITHOUT_DETAILS.get(code, OutcomeUnknown)
    if code is grpc.StatusCode.UNAVAILABLE:
        kind = cut_off
    failure = kind(f"{message} (gRPC status {code.name})")
    if isinstance(failure, Unavailable):
        failure.is_definite = is_not_connected(message)
    if code is grpc.StatusCode.CANCELLED:
        failure._signals_overload = True  # see MAX_PENDING_CALLS in channels.py
    return failure


def has_no_route(code: grpc.StatusCode, details: str) -> bool:
    """Whether gRPC has made this status of HTTP's 404. A node never sends that, even for a method
    that it lacks, but a proxy does until it has loaded its routes."""
    return code is grpc.StatusCode.UNIMPLEMENTED and "status: 404" in details


def no_route() -> Unavailable:
    return not_sent("HTTP status 404: this is a web server, or a proxy without a route to a node")


def is_not_connected(details: str) -> bool:
    """Whether a call with this message of gRPC was never sent."""
    return details.startswith(_NOT_CONNECTED)


_WITHOUT_DETAILS: Final[Mapping[grpc.StatusCode, type[QuorumlogError]]] = {
    grpc.StatusCode.UNAVAILABLE: Unavailable,
    grpc.StatusCode.INVALID_ARGUMENT: InvalidArgument,
    # The message exceeds gRPC's size limit, so a retry would fail as well.
    grpc.StatusCode.RESOURCE_EXHAUSTED: InvalidArgument,
    grpc.StatusCode.UNIMPLEMENTED: ProtocolError,
    grpc.StatusCode.PERMISSION_DENIED: QuorumlogError,
    grpc.StatusCode.UNAUTHENTICATED: QuorumlogError,
}
