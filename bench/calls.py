"""What three nodes do for a batch: calls of Python functions, and Raft messages.

Unlike a time, these counts hardly depend on the machine. ``python -m bench.calls --top N`` also
lists the functions that are called most, and publishes nothing.
"""

import argparse
import asyncio
import json
import os
import platform
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from bench.counted_node import GENERATED, SIGNAL
from bench.figures import FULL, Scale
from bench.markdown import markdown_list, markdown_table
from bench.peers.system import NODES
from bench.report import Report
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog import AsyncClient, __version__

_VALUE: Final = bytes(1024)
_WARM_UP_ROUNDS: Final = 5
_SETTLE_S: Final = 12.0
"""By then the nodes have emptied their journals, and the partitions are quiescent."""
_IDLE_S: Final = 5.0
"""For this long, the calls of idle nodes are counted."""
_POLL_S: Final = 0.01
_LIMIT_S: Final = 400.0
_SETTINGS: Final = {"QUORUMLOG_ELECTION_TIMEOUT_MS": "3000"}
"""Counting slows the nodes down, which must not cause elections."""


@dataclass(frozen=True)
class Load:
    """Each round has one record for each partition, and waits for the round before it."""

    title: str
    partitions: int
    rounds: int
    goal_calls: int


LOADS: Final = (Load("alone", 1, 500, goal_calls=250), Load("among 96", 96, 40, goal_calls=100))


@dataclass
class Counts:
    """The sums of all nodes."""

    seconds: float = 0.0
    calls: Counter[str] = field(default_factory=Counter)
    """By file and function."""
    traffic: Counter[str] = field(default_factory=Counter)
    """The ``messages`` and ``frames`` between the nodes."""


@dataclass(frozen=True)
class BatchCost:
    """``Counts`` for one batch."""

    calls: dict[str, float]
    traffic: dict[str, float]

    @property
    def generated_calls(self) -> float:
        return sum(count for name, count in self.calls.items() if name.startswith(GENERATED))

    @property
    def written_calls(self) -> float:
        return sum(self.calls.values()) - self.generated_calls


def measure_calls(directory: Path, scale: Scale, top: int = 0) -> Report:
    launcher = (sys.executable, "-m", "bench.counted_node", str(directory.absolute()))
    places = [Place(free_address(), free_address(), _SETTINGS, launcher) for _ in range(NODES)]
    with killed_at_the_end(LocalCluster(directory, places=places)) as cluster:
        costs = {load: asyncio.run(_measure(cluster, directory, load, scale)) for load in LOADS}
    return report_of(costs, top)


def cost_of(busy: Counts, idle: Counts, batches: int) -> BatchCost:
    """Subtract what idle nodes would have done in the same time."""
    share = busy.seconds / idle.seconds

    def per_batch(counted: Counter[str], at_rest: Counter[str]) -> dict[str, float]:
        return {name: (count - share * at_rest[name]) / batches for name, count in counted.items()}

    return BatchCost(per_batch(busy.calls, idle.calls), per_batch(busy.traffic, idle.traffic))


def report_of(costs: dict[Load, BatchCost], top: int = 0) -> Report:
    """``top`` is the number of functions to list for each load, on the terminal only."""
    rows, goals, functions = [], [], []
    for load, cost in costs.items():
        calls = f"{cost.written_calls:.0f}"
        traffic = [f"{cost.traffic[what]:.2f}" for what in ("messages", "frames")]
        rows.append([load.title, calls, f"{cost.generated_calls:.0f}", *traffic])
        verdict = "met" if round(cost.written_calls) <= load.goal_calls else "MISSED"
        goals.append(
            f"{verdict}: a batch {load.title}: {calls} calls (goal: at most {load.goal_calls})"
        )
        if top:
            functions.append(f"\nA batch {load.title}:\n{_most_called(cost, top)}")
    titles = ["a batch", "calls", "generated `__init__` calls", "Raft messages", "frames"]
    heading = f"quorumlog {__version__}, Python {platform.python_version()}, uvloop."
    return Report(
        f"{heading}\n\n{markdown_table(titles, rows)}",
        goals=markdown_list(goals) + "".join(functions),
    )


def _most_called(cost: BatchCost, top: int) -> str:
    ordered = sorted(cost.calls.items(), key=lambda item: item[1], reverse=True)
    return "".join(f"{count:7.2f} {name}\n" for name, count in ordered[:top])


async def _measure(cluster: LocalCluster, directory: Path, load: Load, scale: Scale) -> BatchCost:
    topic, rounds = f"calls-{load.partitions}", scale.count(load.rounds)

    async def send(rounds: int) -> None:
        for _ in range(rounds):
            partitions = range(load.partitions)
            await asyncio.gather(*[await producer.submit(_VALUE, partition=n) for n in partitions])

    async with asyncio.timeout(_LIMIT_S), AsyncClient(*cluster.servers) as client:
        await client.create_topic(topic, load.partitions, NODES)
        async with client.producer(topic) as producer:
            await send(_WARM_UP_ROUNDS)
            await asyncio.sleep(_SETTLE_S * scale.factor)
            await _take_counts(cluster, directory)
            await asyncio.sleep(_IDLE_S * scale.factor)
            idle = await _take_counts(cluster, directory)
            await send(_WARM_UP_ROUNDS)
            await _take_counts(cluster, directory)
            await send(rounds)
            busy = await _take_counts(cluster, directory)
    if not busy.traffic:
        raise RuntimeError("no message was counted: the nodes do not call frames.split_frame")
    return cost_of(busy, idle, rounds * load.partitions)


async def _take_counts(cluster: LocalCluster, directory: Path) -> Counts:
    """Return what the nodes have counted since the previous call."""
    for node in cluster.nodes:
        os.kill(node.pid, SIGNAL)
    counts = Counts()
    for node in cluster.nodes:
        path = directory / f"{node.pid}.json"
        while not path.exists():
            node.check_running()
            await asyncio.sleep(_POLL_S)
        counted = json.loads(path.read_text())
        path.unlink()
        counts.seconds += counted["seconds"]
        counts.calls.update(counted["calls"])
        counts.traffic.update(counted["traffic"])
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.calls", description=__doc__)
    parser.add_argument("--top", type=int, default=30, help="list this many functions")
    options = parser.parse_args()
    if options.top < 0:
        parser.error(f"--top must be at least 0, not {options.top}")
    with tempfile.TemporaryDirectory() as directory:
        report = measure_calls(Path(directory), FULL, options.top)
    print(report.text, report.goals, sep="\n")


if __name__ == "__main__":
    main()
