"""Errors as every protocol sends them: a reason, a message and metadata.

The *reason* is a constant that names the class of the error, and the *metadata* are the arguments
of its constructor, as text. A node encodes with ``on_wire``, ``clip`` and ``metadata_of``. A client
calls ``error_from``, and raises the same class as the node did.
"""

from collections.abc import Callable, Iterator, Mapping
from copy import copy
from typing import Final, TypeVar, cast

from quorumlog.errors import (
    AssignmentLost,
    Closed,
    ClusterRestored,
    Corrupt,
    ForeignLog,
    HistoryLost,
    IncompleteLog,
    IndexOutOfRange,
    LeaseEnded,
    LockLost,
    NotLeader,
    OffsetOutOfRange,
    OutOfOrderSequence,
    PartitionOutOfRange,
    PermissionDenied,
    ProducerForgotten,
    QueryConflict,
    QuorumlogError,
    QuotaExceeded,
    RecordIdReused,
    RecordTooLarge,
    RevisionCompacted,
    StaleFencingToken,
    TableFull,
    TopicExists,
    TopicRecreated,
    Unauthenticated,
    Unavailable,
    UnknownGroup,
    UnknownTopic,
    WrongExpectedOffset,
)

E = TypeVar("E", bound=BaseException)

MAX_TEXT_BYTES: Final = 1000
"""Limit of a message or metadata value in UTF-8. gRPC limits the whole status to 8 KiB, and has the
message twice: once with three bytes for each byte that is not printable ASCII."""

SHUTTING_DOWN: Final = "this node is shutting down"
"""The only message of a node's ``Unavailable`` that may follow a change, in all releases."""


def on_wire(error: QuorumlogError) -> QuorumlogError:
    """Return the error to send to a client.

    When a node shuts down, its code raises ``Closed``. Clients get ``Unavailable``, because they
    can retry at other nodes.
    """
    return Unavailable(SHUTTING_DOWN) if isinstance(error, Closed) else error


def in_partition(error: E, topic: str, partition: int) -> E:
    """Return ``error`` with the name of its partition, for a call that concerns several."""
    if not isinstance(error, QuorumlogError):
        return error
    named = copy(error)  # other calls may get the same object
    named.__cause__ = error
    named._failed_partition = partition
    if f"{topic}/{partition}" not in str(error):
        named.args = (f"partition {topic}/{partition}: {error}",)
    return named


def clip(text: str) -> str:
    """Shorten ``text`` to ``MAX_TEXT_BYTES``, because errors may quote long arguments."""
    encoded = text[: MAX_TEXT_BYTES + 1].encode(errors="replace")
    if len(encoded) <= MAX_TEXT_BYTES:
        return text
    return encoded[: MAX_TEXT_BYTES - len("…".encode())].decode(errors="ignore") + "…"


def metadata_of(error: QuorumlogError) -> dict[str, str]:
    return {key: clip(value) for key, value in error.details().items()}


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
        error.is_definite = reason in _BY_REASON and message != SHUTTING_DOWN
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
    HistoryLost: lambda m: HistoryLost(int(m["position"]), int(m["start"]), int(m["end"])),
    IndexOutOfRange: lambda m: IndexOutOfRange(int(m["index"]), int(m["start"]), int(m["end"])),
    StaleFencingToken: lambda m: StaleFencingToken(int(m["token"]), int(m["newest"])),
    RecordIdReused: lambda m: RecordIdReused(bytes.fromhex(m["record_id"]), int(m["offset"])),
    WrongExpectedOffset: lambda m: WrongExpectedOffset(int(m["expected"]), int(m["end"])),
    QueryConflict: lambda m: QueryConflict(m["cause"], int(m["position"]), m["stream"], m["type"]),
    RevisionCompacted: lambda m: RevisionCompacted(int(m["revision"]), int(m["resume_revision"])),
    TableFull: lambda m: TableFull(m["table"], int(m["limit_bytes"])),
    QuotaExceeded: lambda m: QuotaExceeded("", m["subject"], m["limit"]),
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
