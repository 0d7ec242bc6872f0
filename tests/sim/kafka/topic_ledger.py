"""Compares what producers and consumers are told with the committed logs of their topic.

Each attempt to send a batch has its number as the event time and in its values. So a log shows
which attempts it has. The methods raise Violation.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from quorumlog.log.format.batch import Kind
from quorumlog.log.format.records import decode_records
from quorumlog.server.kafka.wire.codes import Code
from sim.history import GroupHistory, Violation
from sim.topic_recreation import TopicsOfName

LOOKS_LIKE_A_GAP: Final = (Code.OUT_OF_ORDER_SEQUENCE_NUMBER, Code.UNKNOWN_PRODUCER_ID)
"""A producer concludes from these errors that the node has lost its batches."""

NOT_APPENDED: Final = (
    Code.UNKNOWN_TOPIC_OR_PARTITION,
    Code.NOT_LEADER_OR_FOLLOWER,
    Code.NOT_ENOUGH_REPLICAS,
    Code.KAFKA_STORAGE_ERROR,
    *LOOKS_LIKE_A_GAP,
)
"""After these errors, librdkafka reports a record as not persisted."""

_REORDERS_IN_KAFKA: Final = (
    Code.UNKNOWN_TOPIC_OR_PARTITION,
    Code.NOT_LEADER_OR_FOLLOWER,
    Code.KAFKA_STORAGE_ERROR,
    Code.REQUEST_TIMED_OUT,
)
"""After these errors, Kafka too may accept the next batch of the connection."""

_SHOWN_ATTEMPTS: Final = 6


class Change(NamedTuple):
    """A record before it has its value."""

    key: bytes
    is_tombstone: bool


class Record(NamedTuple):
    offset: int
    key: bytes | None
    value: bytes | None
    leader_epoch: int


@dataclass(slots=True, eq=False)
class Batch:
    """Records that a producer sends together until they are acknowledged."""

    producer: str
    partition: int
    number: int
    """The order in which its producer has got it from the program."""
    changes: Sequence[Change]
    is_idempotent: bool
    attempts: list["Attempt"] = field(default_factory=list)

    def __str__(self) -> str:
        attempts = ", ".join(map(str, self.attempts[-_SHOWN_ATTEMPTS:]))
        return f"batch {self.number} of {self.producer} for {self.partition} ({attempts})"


@dataclass(slots=True, eq=False)
class Attempt:
    """One time that a batch was sent."""

    number: int
    batch: Batch
    connection: object
    log: "PartitionLog"
    """The partition of the newest topic with the name when it was sent."""
    code: Code | None = None
    """None: it has no answer."""
    stored_in: "PartitionLog | None" = None
    offset: int = -1

    def __str__(self) -> str:
        return f"attempt {self.number}: {'no answer' if self.code is None else self.code.name}"

    @property
    def values(self) -> list[bytes | None]:
        return [
            None if change.is_tombstone else b"record %d of attempt %d" % (position, self.number)
            for position, change in enumerate(self.batch.changes)
        ]


class PartitionLog:
    """The committed records of one partition, and the checks of what consumers get from it."""

    def __init__(
        self, group: int, histories: Mapping[int, GroupHistory], counts: Counter[str]
    ) -> None:
        self.group = group
        self.records: list[Record] = []
        """By offset."""
        self.newest: dict[str, Attempt] = {}
        """By producer: its stored batch with the largest number."""
        self._histories = histories
        self._counts = counts
        self._batches = 0

    @property
    def history(self) -> GroupHistory:
        """It is empty until a node has opened the partition."""
        return self._histories.get(self.group) or GroupHistory(self.group)

    @property
    def end(self) -> int:
        return self.history.end_offset

    def new_attempts(self) -> list[tuple[int, int]]:
        """Read the new batches. Returns the number of the attempt and the offset of each."""
        found, committed = [], self.history.committed
        for batch in committed[self._batches :]:
            header = batch.header
            if header.kind is Kind.RECORDS:
                records = list(decode_records(header, batch.body))
                self.records += [Record(it.offset, it.key, it.value, header.term) for it in records]
                found.append((records[0].event_time_ms, header.base_offset))
        self._batches = len(committed)
        return found

    def fetched(self, offset: int, records: Sequence[Record], next_offset: int, end: int) -> None:
        """Check the answer to a fetch from ``offset``. Its batches cover the offsets before
        ``next_offset``, and ``end`` is its high watermark."""
        if not offset <= next_offset <= end <= self.end:
            raise Violation(
                f"a fetch from {offset} reaches {next_offset} and has the end {end}, but the log "
                f"ends at {self.end}"
            )
        returned = {each.offset for each in records}
        covered = self.records[offset:next_offset]
        expected = [it for it in covered if it.offset in returned or not self._may_be_gone(it)]
        if list(records) != expected:
            raise Violation(f"a fetch from {offset} has {records}, but the log has {expected}")
        if next_offset > offset:
            self._counts["fetches in a hole"] += offset not in returned
            self._counts["fetches in a last hole"] += not returned
            is_uploaded = self.history.first_offset <= offset < self.history.starts[-1].offset
            self._counts["fetches from the bucket"] += is_uploaded

    def has_records_from(self, offset: int) -> bool:
        """Whether a consumer at this offset has not read all that it has to."""
        kept = self.records[max(offset, self.history.first_offset) :]
        return not all(map(self._may_be_gone, kept))

    def _may_be_gone(self, record: Record) -> bool:
        """Whether compaction may have removed the record."""
        state = self.history.compaction
        if record.value is None and record.offset < state.tombstones_before:
            return True
        later = self.records[record.offset + 1 : state.compacted_to]
        return any(each.key == record.key for each in later)

    def out_of_range(self, offset: int) -> None:
        """Consumers ask only for offsets that they were given, so the record has to be deleted."""
        self._counts["fetches of deleted records"] += 1
        if offset >= self.history.first_offset:
            raise Violation(
                f"offset {offset} is out of range, but the log has {self.history.first_offset} to "
                f"{self.end}"
            )

    def check_start(self, offset: int) -> None:
        if not 0 <= offset <= self.history.first_offset:
            raise Violation(f"the log starts at {self.history.first_offset}, not at {offset}")

    def check_end_of_epoch(self, epoch: int, position: int, found: tuple[int, int]) -> None:
        """A consumer has read up to ``position``, last in ``epoch``. It would go back if the end
        that it has ``found`` were earlier."""
        self._counts["checked epochs"] += 1
        found_epoch, found_end = found
        end = sum(each.leader_epoch <= epoch for each in self.records)
        # An epoch whose records have left the disks ends at the start of the log.
        latest = max(end, self.history.starts[-1].offset)
        if found_epoch != epoch or not position <= found_end <= latest:
            raise Violation(f"epoch {epoch} ends at {end}, but the node says {found}")


class TopicLedger:
    """The partitions of all topics that have had the name, and the checks of their producers."""

    def __init__(
        self, name: str, histories: Mapping[int, GroupHistory], counts: Counter[str]
    ) -> None:
        self._topics = TopicsOfName(name, histories)
        self._histories = histories
        self._counts = counts
        self._logs: dict[int, PartitionLog] = {}
        """By group."""
        self._newest: dict[int, PartitionLog] = {}
        """By the number of the partition."""
        self._attempts: list[Attempt] = []
        self._delivered: list[Batch] = []
        self._believed_gap = ""

    def log_of(self, partition: int) -> PartitionLog:
        """Return a partition of the newest topic, with all that is committed."""
        self._catch_up()
        return self._newest[partition]

    def _catch_up(self) -> None:
        for group, (_, partition) in self._topics.places().items():
            if group not in self._logs:
                log = PartitionLog(group, self._histories, self._counts)
                self._logs[group] = self._newest[partition] = log
            for number, offset in self._logs[group].new_attempts():
                self._stored(self._attempts[number], self._logs[group], offset)

    def _stored(self, attempt: Attempt, log: PartitionLog, offset: int) -> None:
        batch = attempt.batch
        is_copy = any(each.stored_in is log for each in batch.attempts)
        attempt.stored_in, attempt.offset = log, offset
        _check_refusal(attempt)
        if is_copy and batch.is_idempotent:
            raise Violation(f"{batch} is stored twice")
        if is_copy:
            return
        newest = log.newest.get(batch.producer)
        if newest is None:
            others = (each for each in self._logs.values() if each is not log)
            self._counts["producers in a topic created again"] += any(
                batch.producer in each.newest
                and each.newest[batch.producer].batch.partition == batch.partition
                for each in others
            )
        if newest is None or newest.batch.number < batch.number:
            log.newest[batch.producer] = attempt
        elif batch.is_idempotent or not _may_overtake(newest, batch):
            raise Violation(f"{batch} is stored after {newest.batch}")

    # -- what producers do, and are told -------------------------------------------------------

    def new_attempt(self, batch: Batch, connection: object) -> Attempt:
        log = self.log_of(batch.partition)
        attempt = Attempt(len(self._attempts), batch, connection, log)
        self._attempts.append(attempt)
        batch.attempts.append(attempt)
        before, history = log.newest.get(batch.producer), log.history
        if before is not None and batch.is_idempotent:
            if before.offset < history.first_offset:
                self._counts["batches after retention"] += 1
            elif before.offset < history.starts[-1].offset:
                self._counts["batches after uploads"] += 1
        return attempt

    def answered(self, attempt: Attempt, code: Code, offset: int) -> None:
        self._catch_up()
        attempt.code = code
        _check_refusal(attempt)
        self._counts["refused batches"] += code in NOT_APPENDED
        if code is not Code.NONE and offset != -1:
            raise Violation(f"{attempt} has the offset {offset}")
        if code is Code.NONE and offset not in self._offsets_of(attempt.batch):
            raise Violation(f"{attempt.batch} is acknowledged at {offset}, but is not there")

    def delivered(self, batch: Batch) -> None:
        """The producer tells its program that the batch is stored."""
        self._counts["Kafka records"] += len(batch.changes)
        self._delivered.append(batch)
        newest = self.log_of(batch.partition)
        # The producer cannot know whether such an attempt was stored before the deletion.
        may_be_deleted = any(
            each.log is not newest and each.code not in NOT_APPENDED for each in batch.attempts
        )
        if not self._offsets_of(batch) and not may_be_deleted:
            raise Violation(f"{batch} is reported as delivered, but is not stored")

    def _offsets_of(self, batch: Batch) -> list[int]:
        offsets = [each.offset for each in batch.attempts if each.stored_in is not None]
        # A leader that does not know yet that its topic is deleted commits outside of the history.
        for log in self._logs.values():
            found = (log.history.offset_of(each.values[0] or b"") for each in batch.attempts)
            offsets += [offset for offset in found if offset is not None]
        return offsets

    def believes_in_a_gap(self, attempt: Attempt) -> None:
        """The error of this attempt makes its producer begin a new epoch."""
        if not self._believed_gap and not self._follows_deleted_batches(attempt.batch):
            self._believed_gap = str(attempt.batch)

    def _follows_deleted_batches(self, batch: Batch) -> bool:
        """Whether the gap is real, as it would be in Kafka: the producer has repeated an old batch
        in the topic that was created again, and those after it were delivered to the deleted one.
        """
        newest = self.log_of(batch.partition).newest.get(batch.producer)
        return newest is not None and any(
            (each.producer, each.partition) == (batch.producer, batch.partition)
            and newest.batch.number < each.number < batch.number
            for each in self._delivered
        )

    def check(self) -> None:
        """Check the end of a run. A new epoch without a real gap shows a fault, even if the
        producer has had the luck to store nothing twice in it."""
        self._catch_up()
        if self._believed_gap:
            raise Violation(f"a producer has begun a new epoch because of {self._believed_gap}")


def _check_refusal(attempt: Attempt) -> None:
    if attempt.stored_in is not None and attempt.code in NOT_APPENDED:
        raise Violation(f"{attempt} is stored, although it was refused")


def _may_overtake(later: Attempt, batch: Batch) -> bool:
    """Whether Kafka too could store ``later`` before ``batch``, without idempotence: after a lost
    connection, a timeout or a change of the leader."""
    return any(
        each.connection is not later.connection or each.code in _REORDERS_IN_KAFKA
        for each in batch.attempts
    )
