"""The kinds of work, and the columns of figures that each of them gives."""

import abc
import shutil
import statistics
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from bench.figures import percentile
from bench.peers.system import Bulk, Client, Latencies, Single

RUN_S: Final = 2.0
"""The least time of a measurement at full scale."""

SMALL: Final = Random(0).randbytes(100)
LARGE: Final = Random(0).randbytes(1024)

_LEAST_RECORDS: Final = 100
_MARGIN: Final = 1.1
"""A producer gets more records than fill its time, so that one call is usually enough."""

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


SINGLE_P50: Final = Column("one record, p50", " ms")
SINGLE_P99: Final = Column("one record, p99", " ms")
PRODUCE_EACH: Final = Column("produce one by one", "/s")
PRODUCE_LARGE: Final = Column("produce 1 KiB", "/s")
REPLAY: Final = Column("consume one-record batches", "/s")
CONSUME_SMALL: Final = Column("consume 100 B", "/s")
CONSUME_LARGE: Final = Column("consume 1 KiB", "/s")
OUTAGE: Final = Column("leader killed", " s")
SILENCE: Final = Column("leader silent", " s")

COLUMNS: Final = (
    *(SINGLE_P50, SINGLE_P99, PRODUCE_EACH, PRODUCE_LARGE),
    *(REPLAY, CONSUME_SMALL, CONSUME_LARGE, OUTAGE, SILENCE),
)


class Stock(NamedTuple):
    """A topic for readers, which has the same records in every system."""

    column: Column
    topic: str
    value: bytes
    records: int
    singly: bool = False


LARGE_STOCK: Final = Stock(CONSUME_LARGE, "stock-large", LARGE, 400_000)
SMALL_STOCK: Final = Stock(CONSUME_SMALL, "stock-small", SMALL, 400_000)
SINGLE_STOCK: Final = Stock(REPLAY, "stock-single", SMALL, 200_000, singly=True)
"""It is shorter, because it takes a request for each record to fill it."""

STOCKS: Final = (SINGLE_STOCK, SMALL_STOCK, LARGE_STOCK)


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

    writes = True
    """If so, it needs a topic of its own."""

    def __init__(self, columns: Sequence[Column], topic: str, name: str) -> None:
        self.columns = columns
        self.topic = topic
        self.name = name

    @abc.abstractmethod
    async def run(self, seconds: float) -> Sequence[float]:
        """Work for at least this time. Returns a figure for each column."""

    def speed(self, figures: Sequence[float]) -> float:
        """More is better."""
        return figures[0] if self.columns[0].more_is_better else 1 / figures[0]


class _Produce(Step):
    """The rate of the last call tells how many records fill the time of the next one."""

    def __init__(
        self, column: Column, topic: str, value: bytes, ledger: Ledger, name: str, way: Bulk
    ) -> None:
        super().__init__([column], topic, name)
        self._value = value
        self._ledger = ledger
        self._way = way
        self._rate = 0.0

    async def run(self, seconds: float) -> Sequence[float]:
        records, total_s = 0, 0.0
        while total_s < seconds:
            self._ledger.check_space()
            wanted_s = _MARGIN * max(seconds - total_s, seconds / 4)
            count = max(round(self._rate * wanted_s), _LEAST_RECORDS)
            took_s = await _seconds_of(self._way, self.topic, self._value, count)
            self._ledger.acknowledged[self.topic] += count
            self._rate = count / took_s
            # A shorter call has only shown that the client needs more records.
            if took_s >= seconds / 8:
                records += count
                total_s += took_s
        return [records / total_s]


class _Consume(Step):
    """Reads the same records again until the time is over. A shorter run reads fewer of them."""

    writes = False

    def __init__(self, stock: Stock, name: str, way: Bulk) -> None:
        super().__init__([stock.column], stock.topic, name)
        self._stock = stock
        self._way = way

    async def run(self, seconds: float) -> Sequence[float]:
        count = max(1, round(self._stock.records * seconds / RUN_S))
        records, total_s = 0, 0.0
        while total_s < seconds:
            total_s += await _seconds_of(self._way, self.topic, self._stock.value, count)
            records += count
        return [records / total_s]


class _Latency(Step):
    def __init__(self, topic: str, ledger: Ledger, name: str, way: Latencies) -> None:
        super().__init__([SINGLE_P50, SINGLE_P99], topic, name)
        self._ledger = ledger
        self._way = way

    async def run(self, seconds: float) -> Sequence[float]:
        latencies_s = await self._way(self.topic, SMALL, seconds)
        self._ledger.acknowledged[self.topic] += len(latencies_s)
        return [1000 * statistics.median(latencies_s), 1000 * percentile(latencies_s, 99)]


async def _seconds_of(way: Bulk, topic: str, value: bytes, count: int) -> float:
    done = await way(topic, value, count)
    if done.records < count:
        raise RuntimeError(f"only {done.records} of {count} records of {topic} arrived")
    return done.seconds


def writers_of(client: Client, prefix: str, ledger: Ledger) -> Iterator[list[Step]]:
    """For each kind of writing, a step for each of the client's ways. There may be none."""
    timed = client.one_at_a_time or {
        name: partial(single_latencies, send) for name, send in client.send_one.items()
    }
    yield [_Latency(f"{prefix}-single", ledger, *way) for way in timed.items()]
    for column, topic, value, ways in (
        (PRODUCE_EACH, f"{prefix}-each", SMALL, client.send_each),
        (PRODUCE_LARGE, f"{prefix}-large", LARGE, client.send_many),
    ):
        yield [_Produce(column, topic, value, ledger, *way) for way in ways.items()]


def readers_of(client: Client, stocks: Sequence[Stock]) -> Iterator[list[Step]]:
    """As :func:`writers_of`."""
    for stock in stocks:
        ways = client.read if stock is LARGE_STOCK else client.read_each
        yield [_Consume(stock, *way) for way in ways.items()]


async def single_latencies(send: Single, topic: str, value: bytes, seconds: float) -> list[float]:
    """Of records that are each sent when the one before is acknowledged."""
    latencies_s: list[float] = []
    deadline = time.perf_counter() + seconds
    while (started := time.perf_counter()) < deadline or not latencies_s:
        latencies_s.append(await send(topic, value) - started)
    return latencies_s
