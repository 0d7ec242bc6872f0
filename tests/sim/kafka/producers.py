"""Producers that pipeline their batches and react to errors as the real ones do.

| profile | in flight | after an error that can be repeated | after one that looks like a gap |
|---|---|---|---|
| without idempotence | any | repeats the batch, after the later ones | |
| librdkafka | 5 | waits for all answers, then repeats | a new epoch for all partitions, or fatal |
| Java | 5 | repeats the batches one at a time | a new epoch for this partition |
| kafka-python | 1 | repeats the batch | fails the batch, or repeats it for ever |

A producer that is dead or fails a batch ends the run, because none has a limit for its retries.
"""

import asyncio
import random
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog.errors import Unavailable
from quorumlog.server.kafka.wire.codes import Code
from sim.history import Violation
from sim.kafka.clients import MOVED, Client, Connection, Retry
from sim.kafka.topic_ledger import LOOKS_LIKE_A_GAP, NOT_APPENDED, Attempt, Batch, Change
from sim.process import Process
from support.kafka_batches import CODECS, Sent, built
from support.kafka_wire import frame_of, produce_request, schema

if TYPE_CHECKING:
    from sim.kafka.workload import KafkaClients

_COMPRESSIONS: Final = tuple(CODECS)
"""The batches of a producer take turns in these."""
_BURSTS: Final = 9
"""Of each producer, during the faults."""
_LARGEST_BURST: Final = 6
"""In batches."""
_KEYS: Final = (b"a", b"b", b"c", b"d")
_TOMBSTONE_SHARE: Final = 0.15

_EXPECTED: Final = (*NOT_APPENDED, Code.REQUEST_TIMED_OUT, Code.DUPLICATE_SEQUENCE_NUMBER)
_STORED: Final = (Code.NONE, Code.DUPLICATE_SEQUENCE_NUMBER)
_WRONG_NODE: Final = (
    Code.UNKNOWN_TOPIC_OR_PARTITION,
    Code.NOT_LEADER_OR_FOLLOWER,
    Code.KAFKA_STORAGE_ERROR,
)
"""After these errors and a lost connection, a producer asks for Metadata."""

_PRODUCE: Final = produce_request("", b"")
"""Tells :meth:`Wire.receive` the type of the responses."""


class _Stamp(NamedTuple):
    """What a batch says about its producer."""

    producer_id: int = -1
    epoch: int = -1
    sequence: int = -1


@dataclass(slots=True)
class _Partition:
    """What a producer keeps for one partition."""

    number: int
    batches: list[Batch] = field(default_factory=list)
    """Those that are not acknowledged, in their order."""
    in_flight: list[Batch] = field(default_factory=list)
    backoffs: int = 0
    """The number of running timers. Nothing is sent until they have ended."""
    epoch: int = 0
    next_sequence: int = 0


class _Request(NamedTuple):
    attempts: Sequence[Attempt]
    timeout: asyncio.TimerHandle


@dataclass(slots=True, eq=False)
class _Pipeline:
    """A connection, and its requests without an answer."""

    connection: Connection
    requests: deque[_Request] = field(default_factory=deque)
    is_lost: bool = False


class Producer(Client):
    """Has no idempotence, as librdkafka by default, and waits for all replicas.

    Its program writes bursts of batches to all partitions, with pauses in which retention and
    uploads take its records. :meth:`step` gets metadata, and all else happens in callbacks.
    """

    ACKS = -1
    IS_IDEMPOTENT = False
    JOINS_PARTITIONS = False
    """Whether one request has batches of several partitions."""

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self.partitions = [_Partition(number) for number in world.PARTITIONS]
        self._loop = world.loop
        self._pipelines: dict[str, _Pipeline] = {}
        self._written = 0
        self._bursts = _BURSTS
        self._needs_step = asyncio.Event()

    async def run(self) -> None:
        self._loop.spawn(self.process, self._write_bursts(), "program")
        await super().run()

    def waits_for(self) -> str | None:
        if self._bursts:
            return "its program"
        return next((str(each.batches[0]) for each in self.partitions if each.batches), None)

    # -- the program ---------------------------------------------------------------------------

    async def _write_bursts(self) -> None:
        rng, pause_s = self.rng, self.world.swarm.fault_duration_s / _BURSTS
        while self._bursts:
            await asyncio.sleep(rng.expovariate(1 / pause_s))
            for _ in range(rng.randint(1, _LARGEST_BURST)):
                changes = [self._draw_change() for _ in range(rng.randint(1, 3))]
                self.write(rng.choice(self.world.PARTITIONS), changes)
                await asyncio.sleep(rng.choice((0, 0, 0.005, 0.03)))
            self._bursts -= 1

    def _draw_change(self) -> Change:
        is_tombstone = self.world.is_compacted and self.rng.random() < _TOMBSTONE_SHARE
        return Change(self.rng.choice(_KEYS), is_tombstone)

    def write(self, partition: int, changes: Sequence[Change]) -> None:
        """Can be called from any process."""
        batch = Batch(self.process.name, partition, self._written, changes, self.IS_IDEMPOTENT)
        self._written += 1
        self.partitions[partition].batches.append(batch)
        self._loop.call_soon(self.send, context=self.process.context())

    # -- sending -------------------------------------------------------------------------------

    async def step(self) -> None:
        await self._needs_step.wait()
        await self.prepare()
        self._needs_step.clear()
        self.send()
        await asyncio.sleep(self.backoff_s())

    async def prepare(self) -> None:
        """Get what the producer needs before it can send."""
        await self.refresh()

    def send(self) -> None:
        """Send all batches that may be sent now."""
        waiting = [each for each in self.partitions if each.batches]
        if self.needs_metadata or any(each.number not in self.leaders for each in waiting):
            self._needs_step.set()
        while ready := self._ready_batches():
            for address, batches in ready.items():
                for part in [batches] if self.JOINS_PARTITIONS else [[each] for each in batches]:
                    self._send_request(address, part)

    def _ready_batches(self) -> dict[str, list[Batch]]:
        """The next batch of each partition that has one, by the address of its leader."""
        ready: dict[str, list[Batch]] = {}
        for partition in self.partitions:
            batch = next((it for it in partition.batches if it not in partition.in_flight), None)
            if batch is None or partition.backoffs or partition.number not in self.leaders:
                continue
            if self.may_send(partition, batch):
                ready.setdefault(self.leaders[partition.number].address, []).append(batch)
        return ready

    def may_send(self, partition: _Partition, batch: Batch) -> bool:
        return True

    def stamp(self, partition: _Partition, batch: Batch) -> _Stamp:
        return _Stamp()

    def draw_timeout_s(self) -> float:
        """The time for which the node may wait for the commit."""
        return 20.0

    def _send_request(self, address: str, batches: Sequence[Batch]) -> None:
        pb = schema("produce", 9)
        if address not in self._pipelines:
            self._pipelines[address] = _Pipeline(self.connect(address))
            self._loop.spawn(self.process, self._receive(self._pipelines[address]), "answers")
        pipeline = self._pipelines[address]
        attempts = [self.world.ledger.new_attempt(batch, pipeline) for batch in batches]
        data = tuple(
            pb.PartitionProduceData(index=each.batch.partition, records=self._encode(each, address))
            for each in attempts
        )
        request = pb.ProduceRequest(
            acks=self.ACKS,
            timeout=timedelta(seconds=self.draw_timeout_s()),
            topic_data=(pb.TopicProduceData(name=self.world.TOPIC, partition_data=data),),
        )
        pipeline.connection.write(frame_of(request))
        self.sent(pipeline, attempts)

    def _encode(self, attempt: Attempt, address: str) -> bytes:
        batch = attempt.batch
        stamp = self.stamp(self.partitions[batch.partition], batch)
        records = [
            Sent(value, change.key, time_ms=attempt.number)
            for change, value in zip(batch.changes, attempt.values, strict=True)
        ]
        encoded = built(records, _COMPRESSIONS[batch.number % len(_COMPRESSIONS)], stamp)
        self.world.trace.add(
            f"{batch.producer}: attempt {attempt.number} sends batch {batch.number} for "
            f"{batch.partition} to {address} with {stamp}"
        )
        self.world.note_batch(address, attempt.log.group, len(encoded))
        return encoded

    def sent(self, pipeline: _Pipeline, attempts: Sequence[Attempt]) -> None:
        timeout = self._loop.call_later(self.timeout_s, pipeline.connection.session.cancel)
        pipeline.requests.append(_Request(attempts, timeout))
        for each in attempts:
            self.partitions[each.batch.partition].in_flight.append(each.batch)

    # -- answers -------------------------------------------------------------------------------

    async def _receive(self, pipeline: _Pipeline) -> None:
        connection = pipeline.connection
        try:
            while True:
                response = await connection.receive(_PRODUCE)
                request = pipeline.requests.popleft()
                request.timeout.cancel()
                results = response.responses[0].partition_responses
                for attempt, result in zip(request.attempts, results, strict=True):
                    code = self.code_of(f"attempt {attempt.number}", result, _EXPECTED)
                    self.world.ledger.answered(attempt, code, result.base_offset)
                    self._ended(attempt)
                self.send()
        except (EOFError, Unavailable):
            pipeline.is_lost = self.needs_metadata = True
        connection.session.cancel()
        del self._pipelines[connection.address]
        for request in pipeline.requests:
            request.timeout.cancel()
            for attempt in request.attempts:
                self._ended(attempt)
        self.send()

    def _ended(self, attempt: Attempt) -> None:
        """The attempt has its answer, or its connection is lost."""
        partition = self.partitions[attempt.batch.partition]
        partition.in_flight.remove(attempt.batch)
        if attempt.batch not in partition.batches:
            return  # the answer to a later batch has acknowledged it
        if attempt.code in _STORED:
            self.succeeded(partition, attempt.batch)
            return
        self.needs_metadata |= attempt.code in _WRONG_NODE
        partition.backoffs += 1
        self._loop.call_later(self.backoff_s(), self._end_backoff, partition)
        self.failed(partition, attempt)

    def _end_backoff(self, partition: _Partition) -> None:
        partition.backoffs -= 1
        self.send()

    def succeeded(self, partition: _Partition, batch: Batch) -> None:
        partition.batches.remove(batch)
        self.world.ledger.delivered(batch)

    def failed(self, partition: _Partition, attempt: Attempt) -> None:
        """The batch will be repeated, unless this raises Violation."""
        if attempt.code in LOOKS_LIKE_A_GAP:
            raise Violation(f"the program gets an error for {attempt.batch}")


class LeaderAckProducer(Producer):
    """Has ``acks=1``."""

    ACKS = 1


class NoAckProducer(Producer):
    """Has ``acks=0``, so it never repeats a batch. Only a lost connection or a change of the leader
    may lose one."""

    ACKS = 0

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self._sent: list[tuple[Attempt, int]] = []
        """The attempts that were sent to the newest leader, each with its term."""

    def sent(self, pipeline: _Pipeline, attempts: Sequence[Attempt]) -> None:
        for attempt in attempts:
            self.partitions[attempt.batch.partition].batches.remove(attempt.batch)
            leaders = attempt.log.history.leaders
            term = max(leaders, default=0)
            if self.world.machines.addresses.get(leaders.get(term)) == pipeline.connection.address:
                self._sent.append((attempt, term))

    def waits_for(self) -> str | None:
        for attempt, term in self._sent:
            log = self.world.ledger.log_of(attempt.batch.partition)
            has_same_leader = log is attempt.log and term == max(log.history.leaders)
            if has_same_leader and not attempt.connection.is_lost and attempt.stored_in is None:
                return f"{attempt.batch} in the log"
        return super().waits_for()


class _IdempotentProducer(Producer):
    """Numbers the records of each partition. A batch keeps its number when it is repeated."""

    IS_IDEMPOTENT = True
    MAX_IN_FLIGHT = 5

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self.stamps: dict[Batch, _Stamp] = {}
        self._producer_id: int | None = None

    async def prepare(self) -> None:
        if self._producer_id is None:
            request = schema("init_producer_id", 4).InitProducerIdRequest(
                transactional_id=None, transaction_timeout=timedelta(0)
            )
            async with self.connected_to_any() as wire:
                response = await wire.call(request)
            if self.code_of("producer id", response, MOVED):
                raise Retry
            self._producer_id = response.producer_id
            for partition in self.partitions:
                partition.epoch = response.producer_epoch
        await super().prepare()

    def may_send(self, partition: _Partition, batch: Batch) -> bool:
        return len(partition.in_flight) < self.MAX_IN_FLIGHT

    def stamp(self, partition: _Partition, batch: Batch) -> _Stamp:
        if batch not in self.stamps:
            self.stamps[batch] = _Stamp(self._producer_id, partition.epoch, partition.next_sequence)
            partition.next_sequence += len(batch.changes)
        return self.stamps[batch]

    def draw_timeout_s(self) -> float:
        """Short ones leave batches without an outcome, although they are stored."""
        return self.rng.choice((0.01, 0.3, 20, 20))

    def begin_epoch(self, partition: _Partition, epoch: int) -> None:
        """Number the batches from 0 again. The node cannot recognize those that it already has."""
        self.world.trace.add(f"{self.process.name}: epoch {epoch} for {partition.number}")
        partition.epoch, partition.next_sequence = epoch, 0
        for batch in partition.batches:
            self.stamps.pop(batch, None)


class LibrdkafkaProducer(_IdempotentProducer):
    """librdkafka with ``enable.idempotence``."""

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self._needs_epoch = False
        self._draining: set[int] = set()
        """The partitions that send nothing until all their requests have ended."""

    def send(self) -> None:
        self._draining -= {each.number for each in self.partitions if not each.in_flight}
        if self._needs_epoch and not any(each.in_flight for each in self.partitions):
            self._needs_epoch = False
            for partition in self.partitions:
                self.begin_epoch(partition, partition.epoch + 1)
        super().send()

    def may_send(self, partition: _Partition, batch: Batch) -> bool:
        if self._needs_epoch or partition.number in self._draining:
            return False
        # After a change of the leader, it first waits for the answers of the old one.
        addresses = {it.attempts[-1].connection.connection.address for it in partition.in_flight}
        has_moved = bool(addresses - {self.leaders[partition.number].address})
        return not has_moved and super().may_send(partition, batch)

    def succeeded(self, partition: _Partition, batch: Batch) -> None:
        """It concludes that the batches before this one are stored too."""
        for each in partition.batches[: partition.batches.index(batch) + 1]:
            super().succeeded(partition, each)

    def failed(self, partition: _Partition, attempt: Attempt) -> None:
        self._draining.add(partition.number)
        batch = attempt.batch
        if attempt.code is Code.OUT_OF_ORDER_SEQUENCE_NUMBER:
            is_fatal = batch is partition.batches[0]
        elif attempt.code is Code.UNKNOWN_PRODUCER_ID:
            is_fatal = any(each.code not in NOT_APPENDED for each in batch.attempts)
        else:
            return
        if is_fatal:
            raise Violation(f"librdkafka has a fatal error after {batch}")
        self.world.ledger.believes_in_a_gap(attempt)
        self._needs_epoch = True


class JavaProducer(_IdempotentProducer):
    """Java's producer with its defaults."""

    JOINS_PARTITIONS = True

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self._acknowledged: dict[int, list[int]] = {at: [] for at in world.PARTITIONS}
        """The numbers of the batches, by partition."""

    def may_send(self, partition: _Partition, batch: Batch) -> bool:
        if batch.attempts:
            return batch is partition.batches[0]
        # The real client can get further ahead of its oldest batch than a broker remembers. Then
        # that batch fails with Kafka too, so this one does not.
        if partition.batches.index(batch) + self._overtakers(partition) >= self.MAX_IN_FLIGHT:
            return False
        # The other partitions follow into a new epoch when their sent batches are acknowledged.
        epoch = max(each.epoch for each in self.partitions)
        if partition.epoch < epoch:
            if batch is not partition.batches[0]:
                return False
            self.begin_epoch(partition, epoch)
        return super().may_send(partition, batch)

    def _overtakers(self, partition: _Partition) -> int:
        """The number of acknowledged batches after the oldest one that is not acknowledged."""
        oldest = partition.batches[0].number
        return sum(number > oldest for number in self._acknowledged[partition.number])

    def succeeded(self, partition: _Partition, batch: Batch) -> None:
        self._acknowledged[partition.number].append(batch.number)
        super().succeeded(partition, batch)

    def failed(self, partition: _Partition, attempt: Attempt) -> None:
        """A gap before a later batch is no surprise: an earlier one has failed, or is still at the
        old leader."""
        batch = attempt.batch
        is_renumbered = batch not in self.stamps
        if attempt.code not in LOOKS_LIKE_A_GAP or is_renumbered:
            return
        is_next = batch is partition.batches[0] and not self._overtakers(partition)
        if attempt.code is Code.UNKNOWN_PRODUCER_ID or is_next:
            self.world.ledger.believes_in_a_gap(attempt)
            self.begin_epoch(partition, max(each.epoch for each in self.partitions) + 1)


class KafkaPythonProducer(_IdempotentProducer):
    """kafka-python 3 with its defaults. It cannot give a batch a new number."""

    JOINS_PARTITIONS = True
    MAX_IN_FLIGHT = 1

    def failed(self, partition: _Partition, attempt: Attempt) -> None:
        """It takes UNKNOWN_PRODUCER_ID for the effect of retention, and repeats the same bytes."""
        if attempt.code is not Code.UNKNOWN_PRODUCER_ID:
            super().failed(partition, attempt)
