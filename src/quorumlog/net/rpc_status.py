"""Converts errors to gRPC statuses, and back.

A status has a code and ``google.rpc`` details: ``ErrorInfo`` with the domain ``quorumlog``, the
``reason`` of the error and its ``details()`` as metadata; ``RetryInfo`` if the error is retryable;
and a ``LocalizedMessage`` for proglog's clients. From these, a client creates an error of the same
type.

For clients that do not decode ``google.rpc.Status``, the trailing metadata also contains the reason
in ``quorumlog-reason``, and the leader's HOST:PORT in ``quorumlog-leader``.

The responses of a ``ProduceStream`` contain reason, message and metadata as fields.
:func:`error_from` decodes both.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Final, cast

import grpc
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import DecodeError, Message
from google.rpc.error_details_pb2 import ErrorInfo, LocalizedMessage, RetryInfo
from google.rpc.status_pb2 import Status
from grpc_status import rpc_status

from quorumlog.errors import (
    AssignmentLost,
    Closed,
    ClusterRestored,
    Corrupt,
    DiskFull,
    DuplicateSequence,
    ForeignLog,
    IdentityError,
    IncompleteLog,
    IndexOutOfRange,
    InvalidArgument,
    LeaseEnded,
    LockLost,
    NodeTooOld,
    NotFound,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    OutOfOrderSequence,
    Overloaded,
    PartitionOutOfRange,
    PermissionDenied,
    ProducerForgotten,
    ProtocolError,
    QuorumlogError,
    RecordIdReused,
    RecordTooLarge,
    RevisionCompacted,
    SequenceError,
    StaleFencingToken,
    TableFull,
    TopicExists,
    TopicRecreated,
    Unauthenticated,
    Unavailable,
    UnknownGroup,
    UnknownTopic,
    UnsafeChange,
    WrongExpectedOffset,
)

DOMAIN: Final = "quorumlog"
REASON_KEY: Final = "quorumlog-reason"

RETRY_DELAY_MS: Final = 100
"""The delay in ``RetryInfo``: the approximate duration of an election or of a full queue."""

MAX_TEXT_BYTES: Final = 1000
"""Limit of a message or metadata value in UTF-8. gRPC limits the whole status to 8 KiB, and has the
message twice: once with three bytes for each byte that is not printable ASCII."""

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
    WrongExpectedOffset: grpc.StatusCode.FAILED_PRECONDITION,
    SequenceError: grpc.StatusCode.FAILED_PRECONDITION,
    OutOfOrderSequence: grpc.StatusCode.ABORTED,
    DuplicateSequence: grpc.StatusCode.ALREADY_EXISTS,
    LeaseEnded: grpc.StatusCode.FAILED_PRECONDITION,
    RevisionCompacted: grpc.StatusCode.OUT_OF_RANGE,
    TableFull: grpc.StatusCode.RESOURCE_EXHAUSTED,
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

_SHUTTING_DOWN: Final = "this node is shutting down"
"""The only message of a node's ``Unavailable`` that may follow a change, in all releases."""

_NOT_CONNECTED: Final = (
    "failed to connect to all addresses",
    "DNS resolution failed",
    "errors resolving",
)
"""How gRPC's message begins if it had no connection to send the request on."""

TrailingMetadata = tuple[tuple[str, str | bytes], ...]


def code_of(error: QuorumlogError) -> grpc.StatusCode:
    return next(STATUS_CODES[kind] for kind in type(error).__mro__ if kind in STATUS_CODES)


def on_wire(error: QuorumlogError) -> QuorumlogError:
    """Return the error to send to a client.

    When a node shuts down, its code raises ``Closed``. Clients get ``Unavailable``, because they
    can retry at other nodes.
    """
    return Unavailable(_SHUTTING_DOWN) if isinstance(error, Closed) else error


def clip(text: str) -> str:
    """Shorten ``text`` to ``MAX_TEXT_BYTES``, because errors may quote long arguments."""
    encoded = text[: MAX_TEXT_BYTES + 1].encode(errors="replace")
    if len(encoded) <= MAX_TEXT_BYTES:
        return text
    return encoded[: MAX_TEXT_BYTES - len("…".encode())].decode(errors="ignore") + "…"


def metadata_of(error: QuorumlogError) -> dict[str, str]:
    return {key: clip(value) for key, value in error.details().items()}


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
    kind = _WITHOUT_DETAILS.get(code, OutcomeUnknown)
    if code is grpc.StatusCode.UNAVAILABLE:
        kind = cut_off
    failure = kind(f"{message} (gRPC status {code.name})")
    if isinstance(failure, Unavailable):
        failure.is_definite = is_not_connected(message)
    return failure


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


def error_from(
    reason: str, message: str, metadata: Mapping[str, str], retryable: bool = False
) -> QuorumlogError:
    """Create the error that a node has sent, with the same type and message.

    If this release does not know ``reason``, the type is ``Unavailable`` if the error is
    ``retryable``, and otherwise ``QuorumlogError``. If another release has sent incomplete
    ``metadata``, it is the nearest base class that does not need any.
    """
    error = _rebuilt(reason, message, metadata, retryable)
    error.is_answer = True
    if isinstance(error, Unavailable):
        error.is_definite = reason in _BY_REASON and message != _SHUTTING_DOWN
    return error


def _rebuilt(
    reason: str, message: str, metadata: Mapping[str, str], retryable: bool
) -> QuorumlogError:
    kind = _BY_REASON.get(reason)
    if kind is None:
        return Unavailable(message) if retryable else QuorumlogError(f"{message} ({reason})")
    rebuild = _REBUILD.get(kind)
    if rebuild is None:
        return kind(message)
    try:
        error = rebuild(metadata)
    except (KeyError, ValueError, OverflowError, OSError):
        base = next(base for base in kind.__mro__[1:] if base not in _REBUILD)
        return cast(type[QuorumlogError], base)(message)
    error.args = (message,)
    return error


_REBUILD: Final[Mapping[type[QuorumlogError], Callable[[Mapping[str, str]], QuorumlogError]]] = {
    RecordTooLarge: lambda m: RecordTooLarge(int(m["size_bytes"]), int(m["limit_bytes"])),
    UnknownTopic: lambda m: UnknownTopic(m["topic"]),
    TopicRecreated: lambda m: (
        ClusterRestored(m["topic"], m["topic_id"], m["current_id"], int(m["backup_ms"]))
        if "backup_ms" in m
        else TopicRecreated(m["topic"], m["topic_id"], m["current_id"])
    ),
    PartitionOutOfRange: lambda m: PartitionOutOfRange(
        m["topic"], int(m["partition"]), int(m["partitions"])
    ),
    TopicExists: lambda m: TopicExists(m["topic"]),
    OffsetOutOfRange: lambda m: OffsetOutOfRange(int(m["offset"]), int(m["start"]), int(m["end"])),
    IndexOutOfRange: lambda m: IndexOutOfRange(int(m["index"]), int(m["start"]), int(m["end"])),
    StaleFencingToken: lambda m: StaleFencingToken(int(m["token"]), int(m["newest"])),
    RecordIdReused: lambda m: RecordIdReused(bytes.fromhex(m["record_id"]), int(m["offset"])),
    WrongExpectedOffset: lambda m: WrongExpectedOffset(int(m["expected"]), int(m["end"])),
    RevisionCompacted: lambda m: RevisionCompacted(int(m["revision"]), int(m["resume_revision"])),
    TableFull: lambda m: TableFull(m["table"], int(m["limit_bytes"])),
    LeaseEnded: lambda m: LeaseEnded(int(m["lease"])),
    LockLost: lambda m: LockLost(int(m["lease"])),
    UnknownGroup: lambda m: UnknownGroup(m["group"]),
    AssignmentLost: lambda m: AssignmentLost(m["group"]),
    PermissionDenied: lambda m: PermissionDenied("", *_refused_in(m)),
    Unauthenticated: lambda m: Unauthenticated("", *_refused_in(m)),
    NotLeader: lambda m: NotLeader(leader=m.get("leader")),
    OutOfOrderSequence: lambda m: OutOfOrderSequence(int(m["expected"]), int(m["got"])),
    ProducerForgotten: lambda m: ProducerForgotten(int(m["expected"]), int(m["got"])),
    Corrupt: lambda m: Corrupt(*_place_in(m)),
    IncompleteLog: lambda m: IncompleteLog(*_place_in(m)),
    ForeignLog: lambda m: ForeignLog(*_place_in(m)),
}
"""Creates errors whose constructor needs more than a message."""


def _refused_in(metadata: Mapping[str, str]) -> list[str]:
    return [metadata.get(name, "") for name in ("principal", "operation", "resource")]


def _place_in(metadata: Mapping[str, str]) -> tuple[str, int, str, str]:
    """Return the arguments of the errors for damage on disk."""
    position = int(metadata["position"])
    return metadata["file"], position, metadata["expected"], metadata["got"]


def _tree(kind: type[QuorumlogError]) -> Iterator[type[QuorumlogError]]:
    yield kind
    for child in kind.__subclasses__():
        yield from _tree(child)


_BY_REASON: Final[Mapping[str, type[QuorumlogError]]] = {
    kind.reason: kind for kind in _tree(QuorumlogError) if "reason" in vars(kind)
}
