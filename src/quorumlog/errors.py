"""All errors that quorumlog raises.

::

    QuorumlogError
    ├── InvalidArgument            the request can never succeed (also a ValueError)
    │   ├── RecordTooLarge         has the size and the limit
    │   ├── RecordIdReused         another record has this id
    │   ├── InvalidBatch           the body has a wrong checksum, record count or encoding
    │   └── ConfigError            an unknown setting, or an invalid value
    │       └── CodecUnavailable   the library of a codec is not installed
    ├── NotFound
    │   ├── UnknownTopic
    │   ├── TopicRecreated         another topic has the name now: has both ids
    │   │   └── ClusterRestored    the id is from before a restore: has the time of the backup
    │   ├── PartitionOutOfRange
    │   └── UnknownGroup
    ├── TopicExists
    ├── PermissionDenied           has the principal, the operation and the resource
    │   └── Unauthenticated        the caller has no valid token or certificate
    ├── UnsafeChange               the change could lose records or a majority
    │   └── UnreviewedLoss         the write relies on state that a recovery may have lost
    ├── UndecodableValue           a codec cannot decode a record: has the record
    ├── UndecodableEvent           the data of an event does not fit the class of its type
    ├── UnknownEventType           no class is registered for the type of an event
    ├── OffsetOutOfRange           has the offset and the range that can be read
    ├── HistoryLost                a reader of events has read some that a recovery has given up
    ├── IndexOutOfRange            the log does not have this batch, or no longer has it
    ├── Unavailable                retryable: try again, or at another node
    │   ├── NotLeader              has the leader's address if it is known
    │   └── Overloaded             a limit is reached
    ├── OutcomeUnknown             the request may or may not have taken effect
    ├── Refused                    the user's state machine refused a command
    ├── Conflict                   a condition of a write was not met: read, and decide again
    │   ├── WrongExpectedOffset    the log does not end at the expected offset
    │   ├── ConditionFailed        keys are not at the expected versions: lists all of them
    │   ├── WrongExpectedVersion   the same for the streams of an event store
    │   ├── QueryConflict          an event matches the query of an append's condition
    │   └── ComparisonFailed       the same for the keys of a table
    ├── RevisionCompacted          a watch would miss changes: has the oldest complete revision
    ├── TableFull                  a table has reached its size limit
    ├── QuotaExceeded              a principal or a prefix has reached a limit: has both names
    ├── LeaseEnded                 the lease has expired or was revoked
    │   └── LockLost               the lock or the leadership is no longer held
    ├── TimedOut                   retryable: a wait took too long (also a TimeoutError)
    │   └── LockBusy               the lock was not acquired in time
    ├── AssignmentLost             other members of the group may have the partitions or the job
    ├── ProjectionError            a projection cannot continue
    │   ├── ProjectionLocked       retryable: another process runs it
    │   ├── ProjectionReplaced     a later version of it has taken over
    │   ├── ProjectionFailed       a handler failed: has the position of the event
    │   └── ForeignReadModel       it was built from events that the store does not have
    ├── StaleFencingToken          another writer has fenced the partition with a newer token
    ├── SequenceError              an error in the sequence of an idempotent producer
    │   ├── OutOfOrderSequence     retryable: a gap; send the missing batches first
    │   │   └── ProducerForgotten  its batches were deleted: continue with a new id
    │   ├── DuplicateSequence      appended earlier, at an offset that is no longer known
    │   └── ProducerFenced         a newer epoch of this producer exists
    ├── StorageError
    │   ├── Corrupt                data on disk is damaged: has the file and byte position
    │   │   ├── IncompleteLog      files of a log are missing or outdated
    │   │   └── ForeignLog         a replica has data that its node did not write
    │   ├── DiskFull               retryable when there is space
    │   ├── LogFenced              an fsync failed: this replica accepts no further data
    │   ├── LogLocked              another process has the directory open for writing
    │   ├── KeyMissing             an encrypted segment's key is not in the key ring
    │   ├── WrongKey               the key ring has another key of that name
    │   └── UnusableDirectory      missing, unwritable, not a directory
    │       └── OwnedByNode        it belongs to a node, and only that may write to it
    ├── IdentityError
    │   ├── WrongCluster           the data or the peer belongs to another cluster
    │   ├── DirectoryChanged       the data of file: was moved, deleted or replaced while in use
    │   ├── DuplicateNode          another live node has this id
    │   └── NodeRemoved            the node was removed from the cluster permanently
    ├── AddressInUse               the port is in use
    ├── ProtocolError              a peer sent invalid data
    │   ├── NodeTooOld             the request needs a newer release on the node
    │   ├── ForeignPeer            it has another label, or none of our keys
    │   ├── ReplayedPacket         a packet that was received before
    │   ├── OversizedMessage       the message exceeds its limit
    │   └── IncompatibleMember     the member does not support the protocol versions of the others
    ├── Closed                     used after close(), or before start()
    │   └── WrongContext           used where it cannot work: after a fork, in another event loop, …
    └── InvariantViolation         a bug: the replica is fenced and does not continue

``retryable`` is True if the same call may succeed later. ``reason`` is a stable name, which is sent
on the wire and printed in ``--json`` output.
"""

import copyreg
import time
from collections.abc import Sequence
from typing import Any, ClassVar, Final, NamedTuple, Protocol

from quorumlog._base.quoting import command_line

_WAY_OUT: Final = (
    "Restore the whole directory from a backup. Without a backup, find the corruption with "
    "`quorumlog log verify`, then run `quorumlog log repair`"
)


class LocatedRecord(Protocol):
    """The fields of a consumed record that an error needs."""

    @property
    def topic(self) -> str: ...
    @property
    def partition(self) -> int: ...
    @property
    def offset(self) -> int: ...
    @property
    def value(self) -> bytes | None: ...


class QuorumlogError(Exception):
    """The base class of all errors of this package. Around a write, catch ``OutcomeUnknown`` first.
    For the others, ``retryable`` tells whether the same call may succeed later."""

    retryable: ClassVar[bool] = False
    reason: ClassVar[str] = "INTERNAL"
    is_answer: bool = False
    """Whether a node sent this error. False: possibly no node received the request."""
    _prevents_connection: bool = False
    """Whether the node of a directory cannot start. The request was not sent."""
    _failed_partition: int | None = None
    """For the status of a call that concerns several partitions."""
    _is_permanent: bool = False
    """Whether an ``OutcomeUnknown`` stands for a partial write that no retry can complete."""
    _signals_overload: bool = False
    """Whether the caller should send less."""

    @property
    def _is_lost_login(self) -> bool:
        """Whether the credentials are refused. That says nothing about the caller's permissions."""
        return False

    def details(self) -> dict[str, str]:
        """Return the values that a program needs to handle this error. They are sent in
        ``ErrorInfo.metadata``."""
        return {}

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, pickle calls the class with the message, which many of these classes do not
        # accept.
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]


class InvalidArgument(QuorumlogError, ValueError):
    """An argument has a wrong type or value, so a retry cannot succeed. Correct the argument that
    the message names."""

    reason = "INVALID_ARGUMENT"


class RecordTooLarge(InvalidArgument):
    """A record has ``size_bytes``, which is more than ``limit_bytes``. Split it, or keep the
    payload elsewhere and store a reference."""

    reason = "RECORD_TOO_LARGE"

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(
            f"the record has {size_bytes} bytes and the limit is {limit_bytes}: "
            "split it, or keep the payload elsewhere and store a reference"
        )
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes

    def details(self) -> dict[str, str]:
        return {"size_bytes": str(self.size_bytes), "limit_bytes": str(self.limit_bytes)}


class RecordIdReused(InvalidArgument):
    """The log has another record with the id of a new one. Nothing was appended. Use a new id for
    each record or event, and retry an append unchanged. ``offset`` is that of the other record, or
    -1 after ``append_once``, which knows no offsets."""

    reason = "RECORD_ID_REUSED"

    def __init__(self, record_id: bytes, offset: int) -> None:
        place = "" if offset < 0 else f" at offset {offset}"
        super().__init__(
            f"the record with id {_shortened(record_id)}{place} is another one: use a "
            "new id for each record, and retry an append unchanged"
        )
        self.record_id = record_id
        self.offset = offset

    def details(self) -> dict[str, str]:
        return {"record_id": self.record_id.hex(), "offset": str(self.offset)}


class InvalidBatch(InvalidArgument):
    """The body of a batch has a wrong checksum, record count or encoding. If a consumer raises it,
    check the network. If a node refuses a batch with it, correct the client that has encoded the
    batch."""

    reason = "INVALID_BATCH"


class ConfigError(InvalidArgument):
    """A setting is unknown or invalid, or names a file that cannot be used. Correct the setting
    that the message names."""

    reason = "CONFIG_ERROR"
    _may_be_temporary: bool = False
    """Whether a later start may succeed with the same settings."""


class CodecUnavailable(ConfigError):
    """A compression library is missing on the client or the node, or an event has an unknown codec.
    Install the extra that the message names, or register the codec."""

    reason = "CODEC_UNAVAILABLE"


class NotFound(QuorumlogError, LookupError):
    """What the request names does not exist. Check the name. For a topic or a group, catch the
    subclass ``UnknownTopic`` or ``UnknownGroup``."""

    reason = "NOT_FOUND"


class UnknownTopic(NotFound):
    """No topic has the name ``topic``. Check the name, or call ``client.create_topic`` first."""

    reason = "UNKNOWN_TOPIC"

    def __init__(self, topic: str, *, is_restored: bool = False) -> None:
        where = " in the backup that was restored" if is_restored else ""
        command = command_line("quorumlog topic create {}", topic)
        super().__init__(f"topic {topic!r} does not exist{where}: create it with `{command}`")
        self.topic = topic

    def details(self) -> dict[str, str]:
        return {"topic": self.topic}


class TopicRecreated(NotFound):
    """The requested topic was deleted or is of another cluster, and another one has its name.
    Discard the offsets of the old topic, and create a new consumer or producer.

    ``topic_id`` is the requested id, and ``current_id`` that of the existing topic.
    """

    reason = "TOPIC_RECREATED"

    def __init__(self, topic: str, topic_id: str, current_id: str) -> None:
        self.topic = topic
        self.topic_id = topic_id
        self.current_id = current_id
        super().__init__(self._message(f"its id was {topic_id} and is now {current_id}"))

    def _message(self, ids: str) -> str:
        # The first part of an id is that of its cluster.
        if self.topic_id.partition("-")[0] != self.current_id.partition("-")[0]:
            return (
                f"topic {self.topic!r} is in another cluster or directory than before: {ids}. "
                "Check the address. If it is correct, create a new consumer or producer"
            )
        return (
            f"topic {self.topic!r} was deleted and created again: {ids}. Offsets, checkpoints and "
            "fencing tokens of the deleted topic are not valid in the new one: create a new "
            "consumer or producer"
        )

    def details(self) -> dict[str, str]:
        return {"topic": self.topic, "topic_id": self.topic_id, "current_id": self.current_id}


class ClusterRestored(TopicRecreated):
    """The cluster was restored from a backup, and ``topic_id`` is not of the restored cluster.
    Restart the program, and let it continue from the restored data.

    ``backup_ms`` is the time of the backup, in ms since the Unix epoch. The reason is that of the
    base class, because clients of release 0.2 know only that.
    """

    def __init__(self, topic: str, topic_id: str, current_id: str, backup_ms: int) -> None:
        self.backup_ms = backup_ms
        super().__init__(topic, topic_id, current_id)

    def _message(self, ids: str) -> str:
        made = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.backup_ms // 1000))
        return (
            f"the data was restored from a backup of {made}, so topic {self.topic!r} is missing "
            f"later writes: {ids}. Offsets and revisions from after the backup are not valid, and "
            "locks are lost: restart the program, and let it continue from the restored data"
        )

    def details(self) -> dict[str, str]:
        return {**super().details(), "backup_ms": str(self.backup_ms)}


class PartitionOutOfRange(NotFound):
    """The topic has only ``partitions`` partitions, and ``partition`` is not among them. Correct
    the number, which counts from 0, or add partitions with ``client.alter_topic``."""

    reason = "PARTITION_OUT_OF_RANGE"

    def __init__(self, topic: str, partition: int, partitions: int) -> None:
        super().__init__(
            f"topic {topic!r} has no partition {partition}: its partitions are 0 to "
            f"{partitions - 1}"
        )
        self.topic = topic
        self.partition = partition
        self.partitions = partitions

    def details(self) -> dict[str, str]:
        return {
            "topic": self.topic,
            "partition": str(self.partition),
            "partitions": str(self.partitions),
        }


class UnknownGroup(NotFound):
    """No consumer group or queue has the name ``group``. Check it with ``client.list_groups``."""

    reason = "UNKNOWN_GROUP"

    def __init__(self, group: str) -> None:
        super().__init__(f"group {group!r} does not exist: `quorumlog group list` shows all groups")
        self.group = group

    def details(self) -> dict[str, str]:
        return {"group": self.group}


class TopicExists(QuorumlogError):
    """A topic with the name ``topic`` exists already. To accept that, pass ``exist_ok=True`` to
    ``create_topic``. That still raises this error if the topic contradicts the call."""

    reason = "TOPIC_EXISTS"

    def __init__(self, topic: str) -> None:
        super().__init__(f"topic {topic!r} already exists")
        self.topic = topic

    def details(self) -> dict[str, str]:
        return {"topic": self.topic}


class PermissionDenied(QuorumlogError):
    """``principal`` may not do ``operation`` on ``resource``. Ask an operator for a rule that
    allows it. Attributes that do not apply are empty."""

    reason = "PERMISSION_DENIED"

    def __init__(
        self, message: str, principal: str = "", operation: str = "", resource: str = ""
    ) -> None:
        super().__init__(message)
        self.principal = principal
        self.operation = operation
        self.resource = resource

    def details(self) -> dict[str, str]:
        names = ("principal", "operation", "resource")
        return {name: value for name in names if (value := getattr(self, name))}


class Unauthenticated(PermissionDenied):
    """The token is unknown, revoked or expired, the certificate has no principal, or the caller has
    neither and needs one. Pass a valid ``token`` or ``tls`` to ``connect``, and check it with
    ``client.whoami``."""

    reason = "UNAUTHENTICATED"

    @property
    def _is_lost_login(self) -> bool:
        return not self.operation  # with one, the rules for callers without credentials refuse it


class UnsafeChange(QuorumlogError):
    """A change of the cluster or of a topic is refused, because it could lose records or a
    majority, or harm what depends on them. The message says what to do."""

    reason = "UNSAFE_CHANGE"


class UnreviewedLoss(UnsafeChange):
    """The write relies on state that a recovery may have lost, and the ``loss_guard`` of the topic
    is still on. Nothing was written. The message says what an operator has to check."""

    reason = "UNREVIEWED_LOSS"


class UndecodableValue(QuorumlogError, ValueError):
    """A codec cannot decode the value of ``record``, which has the bytes. Check that the writer
    uses the same codec, or catch the error to skip the record.

    The position of the consumer is after this record, so iterating continues with the next one.
    So does a read of an embedded log, whose records have no ``topic`` and ``partition``.
    ``to_arrow`` raises it for a value that does not fit the columns, which ends the stream.
    """

    reason = "UNDECODABLE_VALUE"

    def __init__(self, record: Any, cause: str, *, decoder: str = "the codec") -> None:
        """``cause`` is the name of the codec's exception. Its text may contain the value."""
        where = f"offset {record.offset}"
        if hasattr(record, "topic"):
            where += f" in partition {record.partition} of topic {record.topic!r}"
        super().__init__(f"{decoder} cannot decode the value at {where}: {cause}")
        self.record: LocatedRecord = record

    def details(self) -> dict[str, str]:
        names = [name for name in ("topic", "partition", "offset") if hasattr(self.record, name)]
        return {name: str(getattr(self.record, name)) for name in names}


class UndecodableEvent(QuorumlogError, ValueError):
    """The data of an event does not fit the class of its type. The other fields can be read. If the
    class has changed, register an upgrade in its ``EventTypes``."""

    reason = "UNDECODABLE_EVENT"

    def __init__(self, type: str, cause: str) -> None:
        """``cause`` also says what to do. It must not contain the data."""
        super().__init__(f"the data of an event of type {type!r} cannot be decoded: {cause}")
        self.type = type

    def details(self) -> dict[str, str]:
        return {"type": self.type}


class UnknownEventType(QuorumlogError, LookupError):
    """No class is registered for the type of an event, or no type for its class. Register it in the
    ``EventTypes`` of the store."""

    reason = "UNKNOWN_EVENT_TYPE"


class OffsetOutOfRange(QuorumlogError, LookupError):
    """A read has asked for an offset that was deleted, or is beyond the end. Continue at one with
    ``start <= offset <= end``. At ``end``, a reader waits for the next record.

    Consumers set ``topic`` and ``partition``, so that the program can ``seek``.
    """

    reason = "OFFSET_OUT_OF_RANGE"
    topic: str | None = None
    partition: int | None = None

    def __init__(self, offset: int, start: int, end: int) -> None:
        super().__init__(f"offset {offset} is out of range: this log has offsets [{start}, {end})")
        self.offset = offset
        self.start = start
        self.end = end

    def __str__(self) -> str:
        where = "" if self.topic is None else f"partition {self.partition} of {self.topic!r}: "
        return where + super().__str__()

    def details(self) -> dict[str, str]:
        return {"offset": str(self.offset), "start": str(self.start), "end": str(self.end)}


class HistoryLost(QuorumlogError):
    """A reader of events cannot continue at ``position``, because the events before it are lost.
    Rebuild what was derived from them, or accept the loss and continue at ``end``.

    A recovery or a repair has given up the positions ``[start, end)``. New events begin at ``end``.
    An event store that has seen a lost event also raises it in reads of streams and in conditional
    appends, until it is opened again.
    """

    reason = "HISTORY_LOST"

    def __init__(self, position: int, start: int, end: int) -> None:
        super().__init__(
            f"cannot continue at position {position}: a recovery or a repair has given up the "
            f"events from position {start} on. Rebuild what was derived from them, or accept the "
            f"loss and continue at position {end}"
        )
        self.position = position
        self.start = start
        self.end = end

    def details(self) -> dict[str, str]:
        return {"position": str(self.position), "start": str(self.start), "end": str(self.end)}


class IndexOutOfRange(QuorumlogError, LookupError):
    """The log does not have the batch with this index, or no longer has it. Only the internal
    ``quorumlog.log`` raises it: programs catch ``OffsetOutOfRange``."""

    reason = "INDEX_OUT_OF_RANGE"

    def __init__(self, index: int, start: int, end: int) -> None:
        super().__init__(f"index {index} is out of range: this log has batches [{start}, {end})")
        self.index = index
        self.start = start
        self.end = end

    def details(self) -> dict[str, str]:
        return {"index": str(self.index), "start": str(self.start), "end": str(self.end)}


class Unavailable(QuorumlogError):
    """The request cannot be served now, as when no node or no leader has responded in time. A
    client has retried already, so back off before you retry. If it lasts, check the address, and
    that a majority of the nodes runs."""

    retryable = True
    reason = "UNAVAILABLE"
    is_tls_failure: bool = False
    """Whether the node runs, but the connection has failed because of a certificate, or because
    only one side uses TLS."""
    is_definite: bool = False
    """Whether the request was not sent, or a node has refused it before it changed anything."""


class NotLeader(Unavailable):
    """The node is not the leader. ``leader`` is the leader's ``host:port``, or None if unknown.

    A client finds the leader by itself, and raises this only if it reaches none in time. Handle it
    as ``Unavailable``.
    """

    reason = "NOT_LEADER"

    def __init__(self, message: str = "this node is not the leader", leader: str | None = None):
        super().__init__(f"{message}; the leader is {leader}" if leader else message)
        self.leader = leader

    def details(self) -> dict[str, str]:
        return {"leader": self.leader} if self.leader else {}


class Overloaded(Unavailable):
    """A limit of concurrent work or of memory is reached, and the call had no effect. Back off, and
    make fewer calls at once."""

    reason = "OVERLOADED"
    _signals_overload = True


class OutcomeUnknown(QuorumlogError):
    """A write got no result: it may have taken effect, or may do so yet.

    Read to find out, or retry and accept a duplicate. A retry is safe if it has the same ids, as
    with ``append_once``, the ids of events or a ``command_id``. A second ``producer.send`` is a new
    record.
    """

    reason = "OUTCOME_UNKNOWN"


class Refused(QuorumlogError):
    """Raise it in ``Machine.apply`` to refuse a command. ``Replicated.propose`` then raises it as
    the answer to that command."""

    reason = "REFUSED"


class Conflict(QuorumlogError):
    """A condition of a write was not met, and nothing was written. Read the current state, and
    decide again."""

    reason = "CONFLICT"


class WrongExpectedOffset(Conflict):
    """The condition of ``append_at`` or ``expected_end`` was not met: the log ended at ``end``, not
    at ``expected``. Nothing was appended. Read the new records, and decide again."""

    reason = "WRONG_EXPECTED_OFFSET"

    def __init__(self, expected: int, end: int) -> None:
        super().__init__(
            f"the log ends at offset {end}, not at the expected offset {expected}: read the log "
            "to its end before trying again"
        )
        self.expected = expected
        self.end = end

    def details(self) -> dict[str, str]:
        return {"expected": str(self.expected), "end": str(self.end)}


class FailedCondition(NamedTuple):
    """One condition of an append that was not met.

    Attributes:
        key: the key that the condition is about.
        expected: the expected version, ``"absent"`` or ``"present"``.
        actual: the version of the newest record of the key. None: the key has no record, or its
            newest record is a tombstone.
    """

    key: bytes
    expected: int | str
    actual: int | None


class FailedOffset(NamedTuple):
    """The end of a log, or a checkpoint, that was not at the expected offset."""

    expected: int
    actual: int


class ConditionFailed(Conflict):
    """Conditions of ``append_keyed`` were not met. Nothing was appended. Read the keys or the
    checkpoint, and decide again.

    Attributes:
        failed: all keys that are not as expected.
        checkpoint: set if the checkpoint of the append is not at its ``start``.
        end: set if ``expected_end`` is wrong too. If only that is wrong, the error is
            :class:`WrongExpectedOffset`.
    """

    reason = "CONDITION_FAILED"

    def __init__(
        self,
        failed: Sequence[FailedCondition],
        checkpoint: FailedOffset | None = None,
        end: FailedOffset | None = None,
    ) -> None:
        self.failed = tuple(failed)
        self.checkpoint = checkpoint
        self.end = end
        if checkpoint is not None:
            expected, actual = checkpoint
            what = f"the checkpoint is at {actual}, and was expected at {expected}"
            advice = "continue from there"
        else:
            first = self.failed[0]
            what = _difference(f"key {_shortened(first.key)}", first.expected, first.actual)
            advice = "read the key again before trying again"
        offsets = [each for each in (checkpoint, end) if each is not None]
        super().__init__(f"{what}{_more([*self.failed, *offsets])}: {advice}")

    def details(self) -> dict[str, str]:
        keys = [[each.key.hex(), each.expected, each.actual] for each in self.failed]
        found = {"failed": keys, "checkpoint": self.checkpoint, "end": self.end}
        return {name: _json(value) for name, value in found.items() if value is not None}


class FailedVersion(NamedTuple):
    """One stream of an event store that was not at the expected version.

    Attributes:
        stream: the name of the stream.
        expected: the expected version, ``"absent"`` or ``"present"``.
        actual: the version of the newest event. None: the stream does not exist.
    """

    stream: str
    expected: int | str
    actual: int | None


class WrongExpectedVersion(Conflict):
    """Streams of an event store are not at the expected versions. Nothing was appended. Load them
    and decide again, or let ``Aggregates.execute`` do that.

    ``failed`` lists all of them.
    """

    reason = "WRONG_EXPECTED_VERSION"

    def __init__(self, failed: Sequence[FailedVersion]) -> None:
        self.failed = tuple(failed)
        first = self.failed[0]
        what = _difference(f"stream {first.stream!r}", first.expected, first.actual)
        super().__init__(
            f"{what}{_more(self.failed)}: load the stream, and decide again from its events"
        )

    def details(self) -> dict[str, str]:
        return {"failed": _json(self.failed, ensure_ascii=False)}


class QueryConflict(Conflict):
    """The condition ``unless`` of an append is not met. Nothing was appended. Load the query and
    decide again, or let ``EventStore.decide`` do that.

    Attributes:
        cause: ``appended``: an event matches. ``deleted``: a loaded event was deleted since.
            ``expired``: retention has removed events that might match. ``unreached``: the store has
            never had the position of the condition, as after a restore.
        position, stream, type: those of the event, as far as they are known. With the last two
            causes, ``position`` is that of the condition.
    """

    reason = "QUERY_CONFLICT"

    def __init__(self, cause: str, position: int, stream: str = "", type: str = "") -> None:
        self.cause = cause
        self.position = position
        self.stream = stream
        self.type = type
        event = f"at position {position}" + (f" in stream {stream!r}" if stream else "")
        after = f"after position {position}" if position >= 0 else "from the beginning"
        what = {
            "appended": f"the event of type {type!r} {event} matches the condition",
            "deleted": f"the loaded event {event} was deleted",
            "expired": f"the condition needs all events {after}, but retention has removed some",
        }.get(cause, f"the condition begins {after}, which this store has not reached")
        super().__init__(f"{what}: load the query, and decide again from its events")

    def details(self) -> dict[str, str]:
        position = str(self.position)
        return {"cause": self.cause, "position": position, "stream": self.stream, "type": self.type}


def _json(value: object, *, ensure_ascii: bool = True) -> str:
    # Not at the top: an embedded log starts faster without it.
    import json

    return json.dumps(value, ensure_ascii=ensure_ascii)


def _difference(subject: str, expected: int | str, actual: int | None) -> str:
    found = "absent" if actual is None else f"at version {actual}"
    wanted = expected if isinstance(expected, str) else f"at {expected}"
    return f"{subject} is {found}, and was expected {wanted}"


def _more(failed: Sequence[object]) -> str:
    return f" (1 of {len(failed)} failed conditions)" if len(failed) > 1 else ""


def _shortened(key: bytes) -> str:
    """Text in quotes, or else hexadecimal digits, because callers in any language get this."""
    text = key.decode(errors="surrogateescape")
    if text.isprintable():
        return repr(text if len(text) <= 64 else text[:64] + "...")
    return f"0x{key[:64].hex()}{'...' if len(key) > 64 else ''}"


class FailedComparison(NamedTuple):
    """One comparison of a table's transaction that was not met.

    Attributes:
        key: the key that the comparison is about.
        expected: the expected revision, ``"absent"``, ``"present"`` or ``"value"``.
        actual: the revision of the key. None: it does not exist.
    """

    key: str
    expected: int | str
    actual: int | None


class ComparisonFailed(Conflict):
    """Keys of a table are not as expected. Nothing was changed. ``failed`` lists all of them. Read
    them, and decide again."""

    reason = "COMPARISON_FAILED"

    def __init__(self, failed: Sequence[FailedComparison]) -> None:
        self.failed = tuple(failed)
        key, expected, actual = self.failed[0]
        found = "absent" if actual is None else f"at revision {actual}"
        if expected == "value":
            wanted = "with another value"
        else:
            wanted = expected if isinstance(expected, str) else f"at {expected}"
        super().__init__(
            f"key {key!r} is {found}, and was expected {wanted}{_more(self.failed)}: read the key "
            "again before trying again"
        )

    def details(self) -> dict[str, str]:
        return {"failed": _json(self.failed, ensure_ascii=False)}


class RevisionCompacted(QuorumlogError, LookupError):
    """Compaction, a recovery or a restore has removed changes that a watch needs. List the keys
    again, and watch from the revision after that of the listing.

    The table has all changes from ``resume_revision`` on.
    """

    reason = "REVISION_COMPACTED"

    def __init__(self, revision: int, resume_revision: int, *, is_restored: bool = False) -> None:
        cause = "a recovery or a restore from a backup" if is_restored else "compaction"
        super().__init__(
            f"{cause} has removed changes after revision {revision}, and the table has all from "
            f"revision {resume_revision} on: list the keys again, and watch from the revision "
            "after the list's revision"
        )
        self.revision = revision
        self.resume_revision = resume_revision

    def details(self) -> dict[str, str]:
        return {"revision": str(self.revision), "resume_revision": str(self.resume_revision)}


class TableFull(QuorumlogError):
    """A write would make a table larger than ``limit_bytes``. Writes that do not enlarge it are
    still accepted. Delete keys, or use several tables. For ``append_once``, use a shorter
    ``window_s``."""

    reason = "TABLE_FULL"

    def __init__(self, table: str, limit_bytes: int) -> None:
        super().__init__(
            f"table {table!r} has reached the limit of {limit_bytes} bytes: delete keys, or use "
            "several tables"
        )
        self.table = table
        self.limit_bytes = limit_bytes

    def details(self) -> dict[str, str]:
        return {"table": self.table, "limit_bytes": str(self.limit_bytes)}


class QuotaExceeded(QuorumlogError):
    """The request would exceed a quota, and has changed nothing. Free some of what ``limit``
    counts, or ask an operator to raise the quota.

    Attributes:
        subject: that of the quota, such as ``principal:billing`` or ``prefix:acme.``.
        limit: ``stored_bytes``, ``partitions``, ``groups`` or ``connections``.
    """

    reason = "QUOTA_EXCEEDED"

    def __init__(self, message: str, subject: str = "", limit: str = "") -> None:
        super().__init__(message)
        self.subject = subject
        self.limit = limit

    def details(self) -> dict[str, str]:
        return {"subject": self.subject, "limit": self.limit}


class LeaseEnded(QuorumlogError):
    """The lease with the id ``lease`` has expired or was revoked, or belongs to another table.
    Create a new lease, and put its keys again."""

    reason = "LEASE_ENDED"
    _MESSAGE = "lease {} has ended, or is one of another table: create a new lease"

    def __init__(self, lease: int) -> None:
        super().__init__(self._MESSAGE.format(lease))
        self.lease = lease

    def details(self) -> dict[str, str]:
        return {"lease": str(self.lease)}


class LockLost(LeaseEnded):
    """The holder with the token ``lease`` no longer has its lock, or no longer leads. Stop the work
    that needs the lock, and acquire it again."""

    reason = "LOCK_LOST"
    _MESSAGE = (
        "the lock with token {} is lost, and another process may hold it: stop the work that "
        "needs the lock, and acquire it again"
    )


class TimedOut(QuorumlogError, TimeoutError):
    """A call has waited for its whole ``timeout_s``. It has changed nothing. Call it again to keep
    waiting."""

    retryable = True
    reason = "TIMED_OUT"


class LockBusy(TimedOut):
    """Another process held the lock for the whole time that this one was willing to wait. Pass a
    longer ``timeout_s``, or skip the work."""

    reason = "LOCK_BUSY"


class AssignmentLost(QuorumlogError):
    """A member of a group has lost its partitions or its jobs. It joins the group again. Continue
    to read: the unfinished records are delivered again, perhaps to another member."""

    reason = "ASSIGNMENT_LOST"

    def __init__(self, group: str) -> None:
        super().__init__(
            f"this member of group {group!r} has lost its records, and they may be delivered "
            "again: continue to read"
        )
        self.group = group

    def details(self) -> dict[str, str]:
        return {"group": self.group}


class ProjectionError(QuorumlogError):
    """The base class of the errors of projections (:mod:`quorumlog.projections`). Catch it around
    ``start``, ``run`` or ``wait_for`` of a runner to learn that it cannot continue."""

    reason = "PROJECTION_ERROR"


class ProjectionLocked(ProjectionError):
    """Another runner applies the events of this projection, in this process or another. Stop that
    runner, or wait for it with ``wait_for_lock=True``."""

    retryable = True
    reason = "PROJECTION_LOCKED"

    def __init__(self, name: str, version: int) -> None:
        super().__init__(
            f"another process runs version {version} of the projection {name!r}: stop it first, or "
            "let this one wait for it"
        )
        self.name = name
        self.version = version

    def details(self) -> dict[str, str]:
        return {"name": self.name, "version": str(self.version)}


class ProjectionReplaced(ProjectionError):
    """Version ``live`` of the projection has replaced ``version``, which gets no further events.
    This is normal during a deployment: run only the later version."""

    reason = "PROJECTION_REPLACED"

    def __init__(self, name: str, version: int, live: int) -> None:
        super().__init__(
            f"version {version} of the projection {name!r} was replaced by version {live}: to "
            f"return to its handlers, run them as version {live + 1}"
        )
        self.name = name
        self.version = version
        self.live = live

    def details(self) -> dict[str, str]:
        return {"name": self.name, "version": str(self.version), "live": str(self.live)}


class ProjectionFailed(ProjectionError):
    """A handler failed repeatedly. The read model has the events before ``position``. Correct the
    handler and start a new runner, or skip such events with ``set_aside=True``.

    The exception of the handler is the ``__cause__``.
    """

    reason = "PROJECTION_FAILED"

    def __init__(self, name: str, position: int, type: str, cause: str) -> None:
        super().__init__(
            f"the projection {name!r} cannot apply the event of type {type!r} at position "
            f"{position}: {cause}. Correct the handler and start the runner again, or let it set "
            "such events aside"
        )
        self.name = name
        self.position = position
        self.type = type

    def details(self) -> dict[str, str]:
        return {"name": self.name, "position": str(self.position), "type": self.type}


class ForeignReadModel(ProjectionError):
    """A read model contains an event that the event store does not have at this position. Use the
    database that belongs to the store, or increase the version of the projection to build it again.
    """

    reason = "FOREIGN_READ_MODEL"

    def __init__(self, name: str, position: int) -> None:
        super().__init__(
            f"the read model of the projection {name!r} contains an event that the event store "
            f"does not have at position {position}: it was built from another store, or the store "
            "was recovered, repaired or restored from a backup. Use the database that belongs to "
            "the store, or increase the version of the projection to build it again"
        )
        self.name = name
        self.position = position

    def details(self) -> dict[str, str]:
        return {"name": self.name, "position": str(self.position)}


class StaleFencingToken(QuorumlogError):
    """A writer with a newer token has fenced the partition or the key. Nothing was written. Stop
    writing, and acquire the lock again to get a newer token."""

    reason = "STALE_FENCING_TOKEN"

    def __init__(self, token: int, newest: int, what: str = "the partition") -> None:
        super().__init__(
            f"fencing token {token} is stale: another writer has fenced {what} with token "
            f"{newest}. Stop writing, and acquire the lock again to get a newer token"
        )
        self.token = token
        self.newest = newest

    def details(self) -> dict[str, str]:
        return {"token": str(self.token), "newest": str(self.newest)}


class SequenceError(QuorumlogError):
    """The base class of errors in the numbers with which a producer marks its batches. Python
    producers handle them. A client of your own must retry its batches unchanged."""

    reason = "SEQUENCE_ERROR"


class OutOfOrderSequence(SequenceError):
    """A batch has left a gap in its producer's sequence. Send the missing batches first. Python
    producers do that by themselves."""

    retryable = True
    reason = "OUT_OF_ORDER_SEQUENCE"

    def __init__(self, expected: int, got: int) -> None:
        super().__init__(
            f"the batch has sequence {got}, but the next sequence of this producer is {expected}"
        )
        self.expected = expected
        self.got = got

    def details(self) -> dict[str, str]:
        return {"expected": str(self.expected), "got": str(self.got)}


class ProducerForgotten(OutOfOrderSequence):
    """The partition no longer knows this producer, because its batches have left the log, usually
    over a day ago. So it cannot know whether this batch was among them. Continue with a new
    producer id. Python producers do that by themselves."""

    retryable = False
    reason = "PRODUCER_FORGOTTEN"

    def __init__(self, expected: int, got: int) -> None:
        super().__init__(expected, got)
        self.args = (
            "this producer id is unknown: its batches may have been deleted by retention or a "
            "trim. Continue with a new producer id",
        )


class DuplicateSequence(SequenceError):
    """The batch was appended earlier, at an offset that the leader no longer knows. Treat it as
    success, as Python producers do."""

    reason = "DUPLICATE_SEQUENCE"


class ProducerFenced(SequenceError):
    """A newer epoch of this producer exists, so this one may not append any more. In a client of
    your own, use each producer id in one place only."""

    reason = "PRODUCER_FENCED"


class StorageError(QuorumlogError):
    """A disk, a file system or object storage has reported an error. Check the device or the bucket
    that the message names. Subclasses such as ``DiskFull`` and ``Corrupt`` tell the common causes.
    """

    reason = "STORAGE_ERROR"


class Corrupt(StorageError):
    """Written data, which may be acknowledged, is damaged or missing. Restore a backup, or run
    ``quorumlog log verify`` and then ``quorumlog log repair``. In a cluster, a replica recovers
    from the others by itself.

    ``position`` is the byte position of the damage in ``file``.
    """

    reason = "CORRUPT"

    def __init__(
        self, file: str, position: int, expected: str, got: str, way_out: str = ""
    ) -> None:
        """``way_out`` says what to do, if a repair of the log would not help."""
        self.file = file
        self.position = position
        self.expected = expected
        self.got = got
        self.way_out = way_out
        super().__init__(f"{self.damage}; nothing was changed. {way_out or _WAY_OUT}")

    @property
    def damage(self) -> str:
        """The message without the way out, for callers that repair the log themselves."""
        return (
            f"{self.file} is damaged at byte {self.position}: "
            f"expected {self.expected}, got {self.got}"
        )

    def details(self) -> dict[str, str]:
        return {
            "file": self.file,
            "position": str(self.position),
            "expected": self.expected,
            "got": self.got,
        }


class IncompleteLog(Corrupt):
    """Files of a log are missing or outdated, so acknowledged records are missing. Restore the
    whole directory from one backup, or accept the loss with ``quorumlog log repair``.

    ``file`` is the first file that is missing or does not match the others.
    """

    reason = "INCOMPLETE_LOG"

    @property
    def damage(self) -> str:
        return f"the log is incomplete: {self.file}: expected {self.expected}, got {self.got}"


class ForeignLog(Corrupt):
    """The directory of a replica is a copy of another one, or a program appended records to it. In
    a cluster, the node replaces it by itself. If it is the only copy, the message says how to keep
    it.

    ``file`` is the directory.
    """

    reason = "FOREIGN_LOG"

    def __init__(self, file: str, position: int, expected: str, got: str) -> None:
        way_out = (
            "In a cluster, the node replaces it with a copy from another replica. If this is the "
            f"only copy, delete {file}/lock to use it unchanged"
        )
        super().__init__(file, position, expected, got, way_out)

    @property
    def damage(self) -> str:
        return f"{self.file} must hold {self.expected}, but holds {self.got}"


class DiskFull(StorageError):
    """The disk has too little space, or too many files are open. Make space or raise the limit, and
    retry."""

    retryable = True
    reason = "DISK_FULL"


class LogFenced(StorageError):
    """An fsync has failed, so this log accepts no further data. The writes that waited for it may
    or may not be stored. Check the disk, and then open the log again or restart the node."""

    reason = "LOG_FENCED"


class LogLocked(StorageError):
    """Another process has the directory open for writing. Stop that process, or read the log with
    ``quorumlog.follow``. Processes that all write need ``connect("file:DIRECTORY")``, without
    ``exclusive``."""

    reason = "LOG_LOCKED"


class KeyMissing(StorageError):
    """The key with which data was encrypted is not among the given keys. Pass the key file that has
    it: as ``keys`` for a log, or as ``subject_keys`` for the personal data of events."""

    reason = "KEY_MISSING"


class WrongKey(StorageError):
    """The key ring has another key under the name of the one that is needed. Restore the key file
    with which the data was written."""

    reason = "WRONG_KEY"


class UnusableDirectory(StorageError):
    """A path is missing, is not writable, or is not a suitable directory. Correct the path or its
    permissions."""

    reason = "UNUSABLE_DIRECTORY"


class OwnedByNode(UnusableDirectory):
    """A program tried to open a log in the data directory of a node. Read it with
    ``quorumlog.follow``, and write through a client from ``connect``."""

    reason = "OWNED_BY_NODE"


class IdentityError(QuorumlogError):
    """The base class of errors in which data or a node is not the one that was expected. Check the
    addresses and the directory, and that all nodes of a ``Replicated`` have the same ``peers``."""

    reason = "IDENTITY_ERROR"


class WrongCluster(IdentityError):
    """The data or the peer belongs to another cluster, or the addresses of a client do. Correct the
    data directory or the addresses."""

    reason = "WRONG_CLUSTER"


class DirectoryChanged(IdentityError):
    """The path of a ``file:`` address no longer leads to the data that this client has used. Move
    the directory back, or restart the program."""

    reason = "DIRECTORY_CHANGED"


class DuplicateNode(IdentityError):
    """Another live node has the id of this one. Stop one of them, and never start a copy of a data
    directory."""

    reason = "DUPLICATE_NODE"


class NodeRemoved(IdentityError):
    """The node was removed from its cluster, and its data directory cannot be used again. Start it
    with an empty directory, as a new node."""

    reason = "NODE_REMOVED"


class AddressInUse(QuorumlogError):
    """A node cannot listen at its address, because the port is in use. Stop the process that has
    it, or choose another port."""

    reason = "ADDRESS_IN_USE"


class ProtocolError(QuorumlogError):
    """A peer has sent invalid data. Check that the address belongs to a quorumlog node, and that
    the releases of both sides fit together."""

    reason = "PROTOCOL_ERROR"


class NodeTooOld(ProtocolError):
    """A node runs a release before 0.8, or lacks a call or an option that the request needs. It has
    not carried the request out. The message names the node. Upgrade it, or omit the option."""

    reason = "NODE_TOO_OLD"


class ForeignPeer(ProtocolError):
    """A gossip peer has another label, or none of this node's keys. A node logs this, and ignores
    the message. Give all nodes the same label and keys."""

    reason = "FOREIGN_PEER"


class ReplayedPacket(ProtocolError):
    """A gossip packet was received before. A node logs this, and ignores the packet. Check the
    network only if it happens often."""

    reason = "REPLAYED_PACKET"


class OversizedMessage(ProtocolError):
    """A gossip message exceeds its limit. A node logs this, and ignores the message. Check what
    sends it."""

    reason = "OVERSIZED_MESSAGE"


class IncompatibleMember(ProtocolError):
    """A gossip member does not support the protocol versions of the others. Upgrade that member, or
    stop it."""

    reason = "INCOMPATIBLE_MEMBER"


class Closed(QuorumlogError):
    """An object was used after ``close``, or before ``start``. Use it inside its ``with`` block, or
    create a new one. A write that was in progress may have taken effect."""

    reason = "CLOSED"


class WrongContext(Closed, RuntimeError):
    """An object was used where it cannot work. The message says what to do instead.

    Reasons are a fork, another event loop, concurrent use by two tasks or threads, gevent or
    eventlet, and the shutdown of the interpreter. Nothing was sent.
    """

    reason = "WRONG_CONTEXT"


class InvariantViolation(QuorumlogError):
    """A rule of quorumlog was broken, which is a bug. Do not retry: report it, or correct your
    state machine if the message names one of its methods."""

    reason = "INVARIANT_VIOLATION"
