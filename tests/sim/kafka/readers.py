"""Consumers without a group. They differ in how they pass offsets that compaction has removed."""

import asyncio
import random
from collections.abc import Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kafka.record.memory_records import MemoryRecords

from quorumlog.server.kafka.wire.codes import Code
from sim.history import Violation
from sim.kafka.clients import Client, Connection, Leader, Retry
from sim.kafka.topic_ledger import Record
from sim.process import Process
from support.kafka_batches import readable
from support.kafka_sessions import partitions_in
from support.kafka_wire import schema

if TYPE_CHECKING:
    from sim.kafka.workload import KafkaClients

_EARLIEST: Final = -2
_LATEST: Final = -1
_NO_EPOCH: Final = -1
_NO_REPLICA: Final = -1
_READ_UNCOMMITTED: Final = 0

_NOT_LEADING: Final = (
    Code.UNKNOWN_TOPIC_OR_PARTITION,
    Code.LEADER_NOT_AVAILABLE,
    Code.NOT_LEADER_OR_FOLLOWER,
    Code.REQUEST_TIMED_OUT,
    Code.FENCED_LEADER_EPOCH,
    Code.UNKNOWN_LEADER_EPOCH,
    Code.KAFKA_STORAGE_ERROR,
)
"""A consumer asks for Metadata after these errors, and repeats its request."""


class Cursor(NamedTuple):
    """The next offset, and the leader epoch of the record before it."""

    offset: int
    epoch: int = _NO_EPOCH


class Fetcher(Client):
    """Fetches as Java's client and librdkafka do: it checks its position at each new leader, passes
    markers and batches without records, and continues at the start of the log if its records are
    deleted. The answers of a node depend on the versions of the requests."""

    WAIT_S = 0.2
    FETCH_VERSION = 12
    LIST_OFFSETS_VERSION = 6
    KNOWS_EPOCHS = True
    ISOLATION_LEVEL = _READ_UNCOMMITTED

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self.read: dict[int, Cursor] = {}
        """By partition."""
        self._checked_in: dict[int, int] = {}
        """By partition: the leader epoch in which the position was checked."""
        # Java's client has fetch sessions, and librdkafka has none.
        self._uses_sessions = self.KNOWS_EPOCHS and rng.random() < 0.5

    def seek(self, cursors: dict[int, Cursor]) -> None:
        self.read, self._checked_in = cursors, {}

    def next_partitions(self) -> list[int]:
        """The next fetch goes to the leader of one of these."""
        return list(self.read)

    async def fetch(self) -> None:
        """Read from the leader of one of the partitions."""
        if not self.read:
            await asyncio.sleep(self.WAIT_S)
            return
        address = (await self.leader_of(self.rng.choice(self.next_partitions()))).address
        led = {
            at: leader
            for at, leader in self.leaders.items()
            if leader.address == address and at in self.read
        }
        for at, leader in led.items():
            # As in Java's client, a position is validated only if both epochs are known.
            has_epoch = self.KNOWS_EPOCHS and _NO_EPOCH not in (self.read[at].epoch, leader.epoch)
            if has_epoch and self._checked_in.get(at) != leader.epoch:
                await self._check_position(at, leader)
        async with self.connected(address, self.WAIT_S) as wire:
            response = await self._call(wire, self._fetch_request(led))
        self.code_of("fetch", response, ())
        for each in partitions_in(response):
            await self._take(each)

    async def _call(self, wire: Connection, request: Any) -> Any:
        if not self._uses_sessions:
            return await wire.call(request)
        self.world.counts["incremental fetches"] += bool(wire.fetches.epoch)
        return await wire.fetches.call(wire, request)

    def _fetch_request(self, led: dict[int, Leader]) -> Any:
        pb = schema("fetch", self.FETCH_VERSION)
        partitions = tuple(
            pb.FetchPartition(
                partition=at,
                current_leader_epoch=leader.epoch if self.KNOWS_EPOCHS else _NO_EPOCH,
                fetch_offset=self.read[at].offset,
                partition_max_bytes=self.rng.choice((1, 300, 1 << 20)),
            )
            for at, leader in led.items()
        )
        return pb.FetchRequest(
            replica_id=_NO_REPLICA,
            isolation_level=self.ISOLATION_LEVEL,
            max_wait=timedelta(seconds=self.WAIT_S),
            min_bytes=self.rng.choice((1, 1, 400)),
            max_bytes=self.rng.choice((300, 1 << 20)),
            topics=(pb.FetchTopic(topic=self.world.TOPIC, partitions=partitions),),
            forgotten_topics_data=(),
        )

    async def _take(self, result: Any) -> None:
        at = result.partition_index
        offset, log = self.read[at].offset, self.world.ledger.log_of(at)
        if result.error_code == Code.OFFSET_OUT_OF_RANGE:
            log.out_of_range(offset)
            self.read[at] = Cursor(await self.start_of(at))
            return
        self._check_leads(f"fetch of {at} from {offset}", result)
        batches = list(iter(MemoryRecords(readable(result.records or b"")).next_batch, None))
        records = [
            Record(record.offset, record.key, record.value, batch.leader_epoch)
            for batch in batches
            for record in batch
            if record.offset >= offset and not batch.is_control_batch
        ]
        next_offset = max([offset, *(batch.next_offset for batch in batches)])
        self.check_fetch(result, records, next_offset)
        if records:
            self.got_records(at, records)
        elif any(batch.is_control_batch for batch in batches):
            self.got_marker(at, next_offset)
        elif batches:
            self.got_empty_batches(at, next_offset)

    def check_fetch(self, result: Any, records: Sequence[Record], next_offset: int) -> None:
        at = result.partition_index
        log = self.world.ledger.log_of(at)
        log.fetched(self.read[at].offset, records, next_offset, result.high_watermark)

    def got_records(self, partition: int, records: Sequence[Record]) -> None:
        # A program may stop in the middle of a batch.
        last = self.rng.choice((records[-1], self.rng.choice(records)))
        self.read[partition] = Cursor(last.offset + 1, last.leader_epoch)

    def got_marker(self, partition: int, next_offset: int) -> None:
        """The answer has no record, but the end of a transaction."""
        self.read[partition] = Cursor(next_offset)

    def got_empty_batches(self, partition: int, next_offset: int) -> None:
        """The answer has batches, but nothing at the position or after it."""
        self.read[partition] = Cursor(next_offset)

    async def start_of(self, partition: int) -> int:
        offset = await self.list_offset(partition, _EARLIEST)
        self.world.ledger.log_of(partition).check_start(offset)
        return offset

    async def list_offset(self, partition: int, time_ms: int) -> int:
        pb = schema("list_offsets", self.LIST_OFFSETS_VERSION)
        asked = pb.ListOffsetsPartition(partition_index=partition, timestamp=time_ms)
        topics = (pb.ListOffsetsTopic(name=self.world.TOPIC, partitions=(asked,)),)
        fields = {"isolation_level": _READ_UNCOMMITTED} if self.LIST_OFFSETS_VERSION > 1 else {}
        request = pb.ListOffsetsRequest(replica_id=_NO_REPLICA, topics=topics, **fields)
        leader = await self.leader_of(partition)
        async with self.connected(leader.address) as wire:
            found = (await wire.call(request)).topics[0].partitions[0]
        self._check_leads(f"offset {time_ms} of {partition}", found)
        return found.offset

    async def _check_position(self, at: int, leader: Leader) -> None:
        pb, (offset, epoch) = schema("offset_for_leader_epoch", 4), self.read[at]
        if leader.epoch < epoch:
            self.needs_metadata = True
            raise Retry
        asked = pb.OffsetForLeaderPartition(
            partition=at, current_leader_epoch=leader.epoch, leader_epoch=epoch
        )
        topic = pb.OffsetForLeaderTopic(topic=self.world.TOPIC, partitions=(asked,))
        async with self.connected(leader.address) as wire:
            response = await wire.call(pb.OffsetForLeaderEpochRequest(topics=(topic,)))
        found = response.topics[0].partitions[0]
        self._check_leads(f"end of epoch {epoch} of {at}", found)
        log = self.world.ledger.log_of(at)
        log.check_end_of_epoch(epoch, offset, (found.leader_epoch, found.end_offset))
        self._checked_in[at] = leader.epoch

    def _check_leads(self, what: str, result: Any) -> None:
        if self.code_of(what, result, _NOT_LEADING):
            self.needs_metadata = True
            raise Retry


class Reader(Fetcher):
    """Reads all partitions from their start. During the faults it is slow, so that retention,
    compaction and uploads overtake it."""

    WAIT_S = 0.5

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self.must_restart = True

    def waits_for(self) -> str | None:
        if self.must_restart:
            return "the start of the partitions"
        behind = self._behind()
        return f"offset {self.read[behind[0]].offset} of partition {behind[0]}" if behind else None

    def next_partitions(self) -> list[int]:
        """A real client fetches from all leaders at once, so an idle partition does not delay the
        others. This one asks one leader at a time, and avoids idle ones after the faults."""
        behind = self._behind() if self.world.is_calm else []
        return behind or super().next_partitions()

    def _behind(self) -> list[int]:
        log_of = self.world.ledger.log_of
        return [
            at for at, cursor in self.read.items() if log_of(at).has_records_from(cursor.offset)
        ]

    async def step(self) -> None:
        if not self.world.topic_is_final:
            # With the offsets of a deleted topic, Kafka's consumers skip records too.
            await asyncio.sleep(self.WAIT_S)
            return
        if self.must_restart:
            await self.restart()
            self.must_restart = False
        await self.fetch()
        if not self.world.is_calm and self.rng.random() < 0.15:
            await asyncio.sleep(self.rng.uniform(0, 2))

    async def restart(self) -> None:
        self.seek({at: Cursor(await self.start_of(at)) for at in self.world.PARTITIONS})


class KafkaJsReader(Reader):
    """KafkaJS moves its position only by records and markers. After a batch that has neither, it
    repeats the same fetch."""

    FETCH_VERSION = 11
    LIST_OFFSETS_VERSION = 3
    KNOWS_EPOCHS = False

    def got_empty_batches(self, partition: int, next_offset: int) -> None:
        pass


class KafkaGoReader(Reader):
    """kafka-go needs a record in each answer that has a batch."""

    FETCH_VERSION = 10
    LIST_OFFSETS_VERSION = 1
    KNOWS_EPOCHS = False

    def got_marker(self, partition: int, next_offset: int) -> None:
        raise Violation(f"kafka-go gives its program the marker before {next_offset} as a record")

    def got_empty_batches(self, partition: int, next_offset: int) -> None:
        raise Violation(
            f"kafka-go reads partition {partition} again, because a fetch from "
            f"{self.read[partition].offset} has batches up to {next_offset}, but no record"
        )


class _Restorer(Reader):
    """Restores a state: it asks for the high watermark of each partition, and waits for the record
    before it, or a later one."""

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self._ends: dict[int, int] = {}
        """The high watermarks of the partitions that are not restored yet."""

    def waits_for(self) -> str | None:
        for at, end in self._ends.items():
            # Retention may also delete the last record, as in Kafka.
            if end > self.world.ledger.log_of(at).history.first_offset:
                return f"the record before the high watermark {end} of partition {at}"
        return super().waits_for()

    async def restart(self) -> None:
        self._ends = {at: await self.list_offset(at, _LATEST) for at in self.world.PARTITIONS}
        await super().restart()

    def got_records(self, partition: int, records: Sequence[Record]) -> None:
        last = records[-1]
        self.read[partition] = Cursor(last.offset + 1, last.leader_epoch)
        if self.reach(partition, last.offset + 1):
            self.world.counts["restores that end in a tombstone"] += last.value is None

    def reach(self, partition: int, offset: int) -> bool:
        """Return whether the restore of the partition ends now, at this position."""
        has_ended = partition in self._ends and offset >= self._ends[partition]
        if has_ended:
            del self._ends[partition]
        return has_ended


class FaustRestorer(_Restorer):
    """Faust sees only the records that aiokafka gives it."""

    FETCH_VERSION = 11
    LIST_OFFSETS_VERSION = 3
    KNOWS_EPOCHS = False


class QuixRestorer(_Restorer):
    """Quix Streams also looks at the position of librdkafka, which a marker moves."""

    def got_marker(self, partition: int, next_offset: int) -> None:
        super().got_marker(partition, next_offset)
        self.reach(partition, next_offset)
