"""Producers of numbered records, and consumers that read all of them, with the real client."""

import asyncio
import random
import zlib
from collections.abc import Callable, Sequence
from typing import Any

from quorumlog.client.client import AsyncClient
from quorumlog.client.consuming.consumer import AsyncConsumer
from quorumlog.client.models import RecordMetadata
from quorumlog.errors import (
    OffsetOutOfRange,
    OutcomeUnknown,
    ProducerForgotten,
    QuorumlogError,
)
from quorumlog.types import given_time_ms
from sim.checkers import Checker
from sim.history import Violation
from sim.loop import SimLoop
from sim.process import Process
from sim.rpc import RpcFabric
from sim.swarm import Swarm, rng_for
from sim.trace import Trace

TOPIC = "events"
PRODUCE_LIMIT_S = 600.0


def event_time_of(value: bytes) -> int | None:
    """Values that end with @ have event times, in no order."""
    return 10**12 + zlib.crc32(value) if value.endswith(b"@") else None


class Workload:
    """The clients of the topic. Each is a process.

    All values are unique, so the checks can identify each record.
    """

    def __init__(
        self,
        swarm: Swarm,
        loop: SimLoop,
        fabric: RpcFabric,
        addresses: Sequence[str],
        checker: Checker,
        group_of: Callable[[int], int],
        trace: Trace,
    ) -> None:
        """``group_of`` returns the Raft group of a partition of the topic."""
        self.acknowledged = 0
        self.given_up = 0
        """The number of records with an unknown outcome, because all earlier records of their
        producer were deleted."""
        self.restored = 0
        """The number of records that the topic had before the producers started."""
        self.consumed = 0
        self.skipped = 0
        """The number of records that consumers skipped because they were deleted."""
        self.names = [f"producer-{number}" for number in range(swarm.producers)]
        self.names += [f"consumer-{number}" for number in range(swarm.consumers)]
        self.names += ["trimmer"] if swarm.trims else []
        self._swarm = swarm
        self._loop = loop
        self._fabric = fabric
        self._addresses = addresses
        self._checker = checker
        self._group_of = group_of
        self._trace = trace
        self._producing = swarm.producers
        self._positions: dict[tuple[str, int], int] = {}
        self._tasks: list[asyncio.Task[None]] = []

    async def create_topic(self, topic: str, **config: Any) -> None:
        """Create ``topic``, and wait until one node knows it.

        ``config`` may also have the number of ``partitions``.
        """
        process = Process("creator")
        await self._loop.spawn(process, self._create(process, topic, config), "create")

    async def set_cluster(self, replace_failed_after_s: int) -> None:
        """Let the cluster replace failed nodes."""
        process = Process("creator")
        await self._loop.spawn(process, self._set_cluster(process, replace_failed_after_s), "set")

    def start(self) -> None:
        histories = map(self._checker.history, map(self._group_of, range(self._swarm.partitions)))
        self.restored = sum(len(history.records) for history in histories)
        for name in self.names:
            process = Process(name)
            kind = name.partition("-")[0]
            work = {"producer": self._produce, "consumer": self._consume, "trimmer": self._trim}[
                kind
            ]
            self._tasks.append(self._loop.spawn(process, work(name, process), "work"))

    async def finished(self) -> None:
        """Wait until every record is acknowledged, and every consumer has read all of them."""
        await asyncio.wait(self._tasks)

    def describe(self) -> str:
        """Describe the progress of all clients."""
        total = self._swarm.producers * self._swarm.records_per_producer
        return f"{self.acknowledged} of {total} acknowledged, read up to {self._positions}"

    def _client(self, process: Process) -> AsyncClient:
        rng = rng_for(self._swarm.seed, process.name)
        addresses = list(self._addresses)
        rng.shuffle(addresses)
        connector = self._fabric.client(process)
        return AsyncClient(*addresses, connector=connector, connect_timeout_s=600.0, rng=rng)

    async def _create(self, process: Process, topic: str, config: dict[str, Any]) -> None:
        partitions = self._swarm.partitions if topic == TOPIC else config.pop("partitions", 1)
        async with self._client(process) as client:
            await client.create_topic(
                topic,
                partitions=partitions,
                replicas=3,
                fsync=self._swarm.fsync,
                config=config,
            )
            if topic == TOPIC:
                await client.alter_topic(
                    topic,
                    retention_records=self._swarm.retention_records,
                    retention_ms=self._swarm.retention_ms,
                )

    async def _set_cluster(self, process: Process, replace_failed_after_s: int) -> None:
        async with self._client(process) as client:
            await client.alter_cluster(replace_failed_after_s=replace_failed_after_s)

    # -- producers -----------------------------------------------------------------------------

    async def _produce(self, name: str, process: Process) -> None:
        swarm = self._swarm
        rng = rng_for(swarm.seed, f"{name}/latency")
        pace_s = swarm.fault_duration_s * swarm.burst / swarm.records_per_producer
        async with self._client(process) as client:
            producer = client.producer(
                TOPIC, batch_bytes=swarm.batch_bytes, delivery_timeout_s=PRODUCE_LIMIT_S
            )
            pending: list[asyncio.Future[None]] = []
            number = 0
            while number < swarm.records_per_producer:
                for _ in range(
                    min(rng.randint(1, swarm.burst), swarm.records_per_producer - number)
                ):
                    value = f"{name}{swarm.era}/{number}".encode().ljust(swarm.record_bytes, b".")
                    if number % 3 and value.endswith(b"." * 8):
                        value = value[:-8] + b"@"  # with its time, the record has the same size
                    partition = rng.randrange(swarm.partitions)
                    sent = await _submit(producer, value, partition, with_callback=number % 2 == 1)
                    pending.append(asyncio.ensure_future(self._acknowledge(sent, value)))
                    number += 1
                await asyncio.sleep(rng.uniform(0, pace_s))
            await asyncio.gather(*pending)
            try:
                await producer.close()
            except (OutcomeUnknown, ProducerForgotten):
                if not swarm.forgets_producers:
                    raise
        self._producing -= 1

    async def _acknowledge(self, sent: "asyncio.Future[RecordMetadata]", value: bytes) -> None:
        try:
            metadata = await sent
        except (OutcomeUnknown, ProducerForgotten) as error:
            if not self._swarm.forgets_producers:
                raise
            self._trace.add(f"unknown outcome of {value[:24]!r}: {error}")
            self.given_up += 1
            return
        partition, offset = metadata.partition, metadata.offset
        self.acknowledged += 1
        self._trace.add(f"acknowledged {value[:24]!r} at {partition}/{offset}")
        self._checker.history(self._group_of(partition)).acknowledged(offset, value)

    # -- consumers -----------------------------------------------------------------------------

    async def _consume(self, name: str, process: Process) -> None:
        """Read from the start. Sometimes close the consumer, and continue with another one."""
        rng = rng_for(self._swarm.seed, f"{name}/latency")
        async with self._client(process) as client:
            while not self._is_done(name):
                positions = {
                    partition: self._positions.get((name, partition), 0)
                    for partition in range(self._swarm.partitions)
                }
                consumer = client.consumer(TOPIC, start=positions, retry_timeout_s=PRODUCE_LIMIT_S)
                try:
                    await self._read_some(name, consumer, rng)
                except TimeoutError:
                    self._trace.add(f"{name} closes its consumer")
                except OffsetOutOfRange as error:
                    if not self._swarm.deletes:
                        raise
                    self._trace.add(f"{name}: {error}")
                    histories = map(self._checker.history, map(self._group_of, positions))
                    if error.start > max(each.first_offset for each in histories):
                        raise Violation(f"records count as deleted: {error}") from error
                    await self._skip_deleted(name, client)
                finally:
                    await consumer.close()

    async def _skip_deleted(self, name: str, client: AsyncClient) -> None:
        """Continue at the start of the log, and check that it is committed."""
        for partition in range(self._swarm.partitions):
            try:
                start = await client.offset(TOPIC, partition, "earliest")
            except QuorumlogError:
                continue
            committed = self._checker.history(self._group_of(partition)).first_offset
            if start > committed:
                raise Violation(f"{partition} begins at {start}, but {committed} is committed")
            position = self._positions.get((name, partition), 0)
            if start > position:
                self.skipped += start - position
                self._positions[name, partition] = start

    async def _read_some(self, name: str, consumer: AsyncConsumer, rng: random.Random) -> None:
        count = rng.randint(1, 40)
        async with asyncio.timeout(rng.uniform(0.5, 4.0)):
            async for record in consumer:
                self._check_read(name, record.partition, record.offset, record.value)
                if given_time_ms(record) != event_time_of(record.value or b""):
                    raise Violation(f"{name} reads a wrong event time: {record}")
                count -= 1
                if count == 0 or self._is_done(name):
                    return

    def _check_read(self, name: str, partition: int, offset: int, value: bytes | None) -> None:
        """Check that a consumer reads the committed records in order, each once."""
        expected = self._positions.get((name, partition), 0)
        records = self._checker.history(self._group_of(partition)).records
        if offset != expected:
            raise Violation(f"{name} reads {partition}/{offset} instead of {expected}")
        if offset >= len(records) or records[offset] != value:
            committed = records[offset] if offset < len(records) else None
            raise Violation(f"{name} reads {value!r} at {partition}/{offset}, not {committed!r}")
        self._positions[name, partition] = offset + 1
        self.consumed += 1

    # -- deletion ------------------------------------------------------------------------------

    async def _trim(self, name: str, process: Process) -> None:
        """Delete records before random offsets, including some after the end of the log."""
        rng = rng_for(self._swarm.seed, f"{name}/latency")
        async with self._client(process) as client:
            while self._producing:
                await asyncio.sleep(rng.uniform(0, self._swarm.fault_duration_s / 3))
                partition = rng.randrange(self._swarm.partitions)
                history = self._checker.history(self._group_of(partition))
                offset = rng.randint(0, len(history.records) + 3)
                try:
                    start = await client.delete_before(TOPIC, partition, offset)
                except OffsetOutOfRange as error:
                    if offset <= error.end:
                        raise Violation(f"deleting before {offset} was refused: {error}") from None
                except QuorumlogError as error:
                    self._trace.add(f"not trimmed: {error}")
                else:
                    self._trace.add(f"trimmed {partition} to {start}")
                    if not offset <= start <= history.first_offset:
                        raise Violation(
                            f"trimmed to {start} instead of {offset}: {history.first_offset}"
                        )

    def _is_done(self, name: str) -> bool:
        if self._producing:
            return False
        return all(
            self._positions.get((name, partition), 0)
            == len(self._checker.history(self._group_of(partition)).records)
            for partition in range(self._swarm.partitions)
        )


async def _submit(producer, value: bytes, partition: int, *, with_callback: bool):
    """Returns a future for the outcome of the record. A second callback would fail to set it."""
    timestamp = event_time_of(value)
    if not with_callback:
        return await producer.submit(value, partition=partition, timestamp=timestamp)
    sent = asyncio.get_running_loop().create_future()

    def on_delivery(outcome) -> None:
        if not sent.cancelled():
            (sent.set_exception if isinstance(outcome, Exception) else sent.set_result)(outcome)

    await producer.produce(value, on_delivery, partition=partition, timestamp=timestamp)
    return sent
