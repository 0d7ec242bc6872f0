"""The kinds of work, and the columns of figures that each of them gives."""

import abc
import asyncio
import shutil
import statistics
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from bench.figures import percentile
from bench.peers.system import Bulk, Client, Latencies, Single

OFFERED_PER_S: Final = 1_000
SPREAD_TOPICS: Final = 6

SMALL: Final = Random(0).randbytes(100)
LARGE: Final = Random(0).randbytes(1024)

_LEAST_RECORDS: Final = 100
_MOST_BYTES: Final = 256 * 2**20
"""Of one run. The number of runs is limited too, so this bounds the use of the disk."""

_FREE_BYTES: Final = 4 * 2**30


@dataclass(frozen=True)
class Column:
    """A figure of every system."""

    title: str
    unit: str
    """``/s`` for records per second; of the others, less is better."""

    @property
    def more_is_better(self) -> bool:
        return self.unit == "/s"


PRODUCE_SMALL: Final = Column("produce 100 B", "/s")
PRODUCE_LARGE: Final = Column("produce 1 KiB", "/s")
PRODUCE_SPREAD: Final = Column(f"produce 1 KiB, {SPREAD_TOPICS} partitions", "/s")
PRODUCE_EACH: Final = Column("produce one by one", "/s")
CONSUME_SMALL: Final = Column("consume 100 B", "/s")
CONSUME_LARGE: Final = Column("consume 1 KiB", "/s")
CONSUME_EACH: Final = Column("consume one by one", "/s")
SINGLE_P50: Final = Column("one record, p50", " ms")
SINGLE_P99: Final = Column("one record, p99", " ms")
OFFERED_P50: Final = Column(f"at {OFFERED_PER_S:,} records/s, p50", " ms")
OFFERED_P99: Final = Column(f"at {OFFERED_PER_S:,} records/s, p99", " ms")
OUTAGE: Final = Column("leader killed", " s")
MEMORY: Final = Column("memory of three nodes", " MiB")

COLUMNS: Final = (
    *(PRODUCE_SMALL, PRODUCE_LARGE, PRODUCE_SPREAD, PRODUCE_EACH),
    *(CONSUME_SMALL, CONSUME_LARGE, CONSUME_EACH),
    *(SINGLE_P50, SINGLE_P99, OFFERED_P50, OFFERED_P99, OUTAGE, MEMORY),
)


class Ledger:
    """Counts the acknowledged records of each topic, and watches the disk that takes them."""

    def __init__(self, directory: Path) -> None:
        self.acknowledged: Counter[str] = Counter()
        self._directory = directory

    def check_space(self) -> None:
        free = shutil.disk_usage(self._directory).free
        if free < _FREE_BYTES:
            raise OSError(f"only {free // 2**20} MiB of the disk are free")


class Step(abc.ABC):
    """One kind of work in one way."""

    def __init__(
        self, columns: Sequence[Column], topics: Sequence[str], ledger: Ledger, name: str
    ) -> None:
        self.columns = columns
        self.topics = topics
        self.name = name
        self._ledger = ledger

    @abc.abstractmethod
    async def run(self, seconds: float) -> Sequence[float]:
        """Work for about this time. Returns a figure for each column."""

    def speed(self, figures: Sequence[float]) -> float:
        """More is better."""
        return figures[0] if self.columns[0].more_is_better else 1 / figures[0]


class _Rate(Step):
    """The rate of the last run tells how many records fill the time of the next one."""

    def __init__(
        self,
        columns: Sequence[Column],
        topics: Sequence[str],
        ledger: Ledger,
        name: str,
        way: Bulk,
        *,
        value: bytes,
        reads: bool,
    ) -> None:
        super().__init__(columns, topics, ledger, name)
        self._way = way
        self._value = value
        self._reads = reads
        self._rate = 0.0

    async def run(self, seconds: float) -> Sequence[float]:
        if self._reads:
            most = self._ledger.acknowledged[self.topics[0]]
            if not most:
                raise RuntimeError("no records were produced for it")
        else:
            most = _MOST_BYTES // len(self._value) // len(self.topics)
        while True:
            count = min(max(round(self._rate * seconds), _LEAST_RECORDS), most)
            took_s = await self._once(count)
            self._rate = count / took_s
            if took_s >= seconds / 2 or count == most:
                return [self._rate * len(self.topics)] * len(self.columns)

    async def _once(self, count: int) -> float:
        self._ledger.check_space()
        results = await asyncio.gather(*(self._way(it, self._value, count) for it in self.topics))
        for topic, done in zip(self.topics, results, strict=True):
            if done.records < count:
                raise RuntimeError(f"only {done.records} of {count} records of {topic} arrived")
            if not self._reads:
                self._ledger.acknowledged[topic] += count
        return max(done.seconds for done in results)


class _Latency(Step):
    def __init__(
        self, columns: Sequence[Column], topic: str, ledger: Ledger, name: str, way: Latencies
    ) -> None:
        super().__init__(columns, [topic], ledger, name)
        self._way = way

    async def run(self, seconds: float) -> Sequence[float]:
        topic = self.topics[0]
        latencies_s = await self._way(topic, SMALL, seconds)
        self._ledger.acknowledged[topic] += len(latencies_s)
        return [1000 * statistics.median(latencies_s), 1000 * percentile(latencies_s, 99)]


def steps_of(
    client: Client, prefix: str, ledger: Ledger, *, with_readers: bool
) -> Iterator[list[Step]]:
    """For each kind of work that the client does, a step for each way. Readers follow writers."""
    small, large, each, single = (f"{prefix}-{it}" for it in ("small", "large", "each", "single"))
    spread = [f"{prefix}-spread-{number}" for number in range(SPREAD_TOPICS)]
    sends_alike, reads_alike = client.send_each is client.send_many, client.read_each is client.read
    rates: list[tuple[list[Column], Mapping[str, Bulk], list[str], bytes, bool]] = [
        ([PRODUCE_SMALL, *[PRODUCE_EACH] * sends_alike], client.send_many, [small], SMALL, False),
        ([CONSUME_SMALL, *[CONSUME_EACH] * reads_alike], client.read, [small], SMALL, True),
        ([CONSUME_EACH], {} if reads_alike else client.read_each, [small], SMALL, True),
        ([PRODUCE_LARGE], client.send_many, [large], LARGE, False),
        ([CONSUME_LARGE], client.read, [large], LARGE, True),
        ([PRODUCE_SPREAD], client.send_spread, spread, LARGE, False),
        ([PRODUCE_EACH], {} if sends_alike else client.send_each, [each], SMALL, False),
    ]
    for columns, ways, topics, value, reads in rates:
        if ways and (with_readers or not reads):
            step = partial(_Rate, columns, topics, ledger, value=value, reads=reads)
            yield [step(name, way) for name, way in ways.items()]
    for columns, own, measure in (
        ([SINGLE_P50, SINGLE_P99], client.one_at_a_time, single_latencies),
        ([OFFERED_P50, OFFERED_P99], client.on_schedule, offered_latencies),
    ):
        if timed := own or {name: partial(measure, it) for name, it in client.send_one.items()}:
            yield [_Latency(columns, single, ledger, name, way) for name, way in timed.items()]


async def single_latencies(send: Single, topic: str, value: bytes, seconds: float) -> list[float]:
    """Of records that are each sent when the one before is acknowledged."""
    latencies_s: list[float] = []
    deadline = time.perf_counter() + seconds
    while (started := time.perf_counter()) < deadline or not latencies_s:
        latencies_s.append(await send(topic, value) - started)
    return latencies_s


async def offered_latencies(send: Single, topic: str, value: bytes, seconds: float) -> list[float]:
    """Of records that are sent on a schedule, whatever the earlier ones take.

    Each counts from the time at which it was due. So a stall of the server or of the client shows
    in all records that it delays.
    """
    loop = asyncio.get_running_loop()
    started = time.perf_counter()
    count = max(1, round(seconds * OFFERED_PER_S))
    schedule = [started + number / OFFERED_PER_S for number in range(1, count + 1)]
    sends: list[asyncio.Future[float]] = []
    stopped = threading.Event()

    def begin() -> None:
        if not stopped.is_set():
            sends.append(asyncio.ensure_future(send(topic, value)))

    try:
        await asyncio.to_thread(_tick, schedule, partial(loop.call_soon_threadsafe, begin), stopped)
        await asyncio.sleep(0)  # the last calls of begin may still be queued
        acknowledged = await asyncio.gather(*sends)
    finally:
        stopped.set()
        for each in sends:
            each.cancel()
    return [at - due for at, due in zip(acknowledged, schedule, strict=True)]


def _tick(schedule: Sequence[float], call: Callable[[], object], stopped: threading.Event) -> None:
    """In a thread, because the timers of an event loop are late by up to a millisecond."""
    for due in schedule:
        while (remaining_s := due - time.perf_counter()) > 0:
            if stopped.wait(remaining_s):
                return
        call()
