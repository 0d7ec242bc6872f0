"""Kafka's own tools ``ProducerPerformance`` and ``ConsumerPerformance``, as fast as they go."""

import asyncio
import itertools
import re
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.loads.steady import settle
from bench.loads.systems import Nodes, System
from bench.peers.kafka_clients import JavaProgram
from bench.peers.processes import server_pids

_RUNS: Final = 3
_PARTITIONS: Final = 12
_RECORD_BYTES: Final = 1024

_TOOL_LIMIT_S: Final = 180.0
"""With fsync, Kafka can take 40 s for a run of the producer."""

_NO_RECORD_LIMIT_MS: Final = 30_000


@dataclass(frozen=True)
class ToolLoad:
    """The runs of the producer fill one topic, and the consumer reads all of it."""

    name: str = "tools"
    title: str = "1 KiB, the tools' defaults"
    records: int = 75_000
    """Of a run of the producer."""
    seconds: float = 3.0
    """A run of the consumer reads the topic again until this time is over."""


LOAD: Final = ToolLoad()


@dataclass(frozen=True)
class ToolFigures:
    """What a system did for the tools. The rates are medians."""

    records: int
    produced_per_s: float
    consumed_per_s: float


class Tools:
    """Both tools, in a JVM that stays warm."""

    def __init__(self) -> None:
        self._program = JavaProgram(Path(__file__).with_name("PerfTools.java"))
        self._groups = itertools.count()

    async def produce(self, addresses: Sequence[str], topic: str, records: int) -> float:
        """Returns the records per second, up to the last acknowledgement."""
        options = ("--throughput", "-1", "--record-size", str(_RECORD_BYTES))
        output = await self._run("produce", addresses, topic, records, *options)
        return produced_per_s(output, records)

    async def consume(self, addresses: Sequence[str], topic: str, records: int) -> float:
        """Read the whole topic, which has ``records``, in a new group. Returns the rate."""
        group = ("--group", f"{topic}-{next(self._groups)}")
        patience = ("--timeout", str(_NO_RECORD_LIMIT_MS))
        output = await self._run("consume", addresses, topic, records, *group, *patience)
        return consumed_per_s(output, records)

    def close(self) -> None:
        self._program.close()

    async def _run(
        self, verb: str, addresses: Sequence[str], topic: str, records: int, *more: str
    ) -> str:
        words = (
            *(verb, "--bootstrap-server", ",".join(addresses)),
            *("--topic", topic, "--num-records", str(records), *more),
        )
        async with asyncio.timeout(_TOOL_LIMIT_S):
            return await self._program.ask("\t".join(words))


async def measure(load: ToolLoad, nodes: Nodes, system: System, tools: Tools) -> ToolFigures:
    """Raises ValueError if a tool has not sent or read all records."""
    topic = f"{system.name}-{load.name}"
    addresses = await nodes.create(topic, _PARTITIONS, on_disk=system.on_disk)
    records = (1 + _RUNS) * load.records
    await tools.produce(addresses, topic, load.records)  # warms up the tool and the nodes
    await settle(server_pids(nodes.directory))
    produced = [await tools.produce(addresses, topic, load.records) for _ in range(_RUNS)]

    async def consume() -> float:
        passes, total_s = 0, 0.0
        while total_s < load.seconds:
            total_s += records / await tools.consume(addresses, topic, records)
            passes += 1
        return passes * records / total_s

    await settle(server_pids(nodes.directory))
    await tools.consume(addresses, topic, records)  # the warm-up
    consumed = [await consume() for _ in range(_RUNS)]
    return ToolFigures(records, statistics.median(produced), statistics.median(consumed))


def produced_per_s(output: str, records: int) -> float:
    """The rate in the summary of the producer, which counts only acknowledged records.

    Raises:
        ValueError: there is no summary, or it has not all ``records``.
    """
    found = re.search(r"^(\d+) records sent, ([\d.]+) records/sec.* 50th", output, re.MULTILINE)
    if found is None or int(found[1]) != records:
        raise ValueError(f"the producer has not sent {records:,} records: {output[-300:]}")
    return float(found[2])


def consumed_per_s(output: str, records: int) -> float:
    """The rate in the table of the consumer, without the time to join the group.

    Raises:
        ValueError: there is no table, or it has not read exactly ``records``.
    """
    table = re.search(r"^(start\.time, .*)\n(?:.*\n)*?(\d{4}-.*)", output, re.MULTILINE)
    if table is None:
        raise ValueError(f"the consumer has printed no figures: {output[-300:]}")
    cells = dict(zip(table[1].split(", "), table[2].split(", "), strict=True))
    count = int(cells["data.consumed.in.nMsg"])
    if count != records:
        raise ValueError(f"the consumer has read {count:,} of {records:,} records")
    return float(cells["fetch.nMsg.sec"])
