"""A thousand partitions on three nodes: what they cost at rest, and when a node dies."""

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from bench.figures import Figure, Scale
from bench.report import Report, render
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, NodeProcess
from quorumlog import Client
from quorumlog.client.models import PartitionInfo
from quorumlog.errors import QuorumlogError

_PARTITIONS: Final = 1000
_TOPIC: Final = "many"
_SETTLED_S: Final = 5.0
_WATCHED_S: Final = 5.0
_LIMIT_S: Final = 120.0
_POLL_S: Final = 0.2
"""A look at a thousand partitions takes a node, and this process, 10 ms each."""


@dataclass(frozen=True)
class Usage:
    """Of one process, since its start."""

    cpu_s: float
    memory_bytes: int


def measure_partitions(directory: Path, scale: Scale) -> Report:
    """One run, whatever the number of rounds."""
    count = scale.count(_PARTITIONS)
    cluster = LocalCluster(directory / "cluster", environment={"QUORUMLOG_LOG_LEVEL": "warning"})
    with killed_at_the_end(cluster), Client(cluster.nodes[0].listen) as client:
        configured = f"{count:,} partitions, 3 processes, 3 replicas"
        before = _usages(cluster)
        created_s = _timed(lambda: _create(client, count))
        _settle(client)
        figures = [
            Figure(
                "Create them", f"{configured}; until each leader answers", f"{created_s:,.1f} s"
            ),
            *_rest(cluster, configured, count, before, scale),
            *_death(cluster, client, configured),
        ]
    return render(figures, replace(scale, repeats=1))


def _create(client: Client, count: int) -> None:
    client.create_topic(_TOPIC, partitions=count, replicas=3)
    # Without waking the leaders: each question for its offsets does.
    _wait("a leader for each", lambda: all(_known_leaders(client)))
    _wait("an answer of each leader", lambda: len(client.offsets(_TOPIC)) == count)


def _settle(client: Client) -> None:
    """The first elections may have ended otherwise than the placement wants it."""
    preferred = _preferred(client)
    _wait("the leaders at first", lambda: _known_leaders(client) == preferred)


def _rest(
    cluster: LocalCluster, configured: str, count: int, before: list[Usage], scale: Scale
) -> list[Figure]:
    watched_s = _WATCHED_S * scale.factor
    time.sleep(_SETTLED_S * scale.factor)  # until the elections are over
    first = _usages(cluster)
    time.sleep(watched_s)  # the idle period whose CPU time is measured
    last = _usages(cluster)
    cpu_s = max(after.cpu_s - earlier.cpu_s for earlier, after in zip(first, last, strict=True))
    added_bytes = max(
        after.memory_bytes - earlier.memory_bytes
        for earlier, after in zip(before, last, strict=True)
    )
    return [
        Figure(
            "CPU time while they are idle",
            f"{configured}; of the busiest node",
            f"{100 * cpu_s / watched_s:.1f} % of a core",
        ),
        Figure(
            "Memory for each",
            f"{configured}; beyond what a node takes without any",
            f"{added_bytes / count / 1000:,.0f} kB on each node",
        ),
    ]


def _death(cluster: LocalCluster, client: Client, configured: str) -> list[Figure]:
    victim = cluster.nodes[2]
    nodes = client.cluster_status().nodes
    victim_id = next(node.id for node in nodes if node.address == victim.listen)
    led = _preferred(client).count(victim_id)
    failed_over_s = _timed(lambda: _kill(victim, client, victim_id))
    started_s = _timed(lambda: _start(victim))
    return [
        Figure(
            "`kill -9` of a node",
            f"{configured}; until its {led} idle partitions have other leaders",
            f"{failed_over_s:,.2f} s",
        ),
        Figure("Its restart", f"{configured}; until it serves", f"{started_s:,.1f} s"),
    ]


def _kill(victim: NodeProcess, client: Client, victim_id: str) -> None:
    victim.kill()
    _wait("new leaders", lambda: not {None, victim_id} & {*_known_leaders(client)})


def _start(victim: NodeProcess) -> None:
    victim.start()
    victim.wait_serving()


def _known_leaders(client: Client) -> list[str | None]:
    """None: there is none, or the node that is asked has not got the partition open."""
    return [partition.leader if partition.term else None for partition in _partitions(client)]


def _preferred(client: Client) -> list[str | None]:
    return [partition.replicas[0] for partition in _partitions(client)]


def _partitions(client: Client) -> Sequence[PartitionInfo]:
    """As one node knows them. ``describe_topic`` would ask all nodes for each replica's state."""
    (topic,) = client.list_topics()
    return topic.partitions


def _timed(action: Callable[[], None]) -> float:
    started = time.perf_counter()
    action()
    return time.perf_counter() - started


def _wait(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _LIMIT_S
    while True:
        try:
            if condition():
                return
        except QuorumlogError:
            pass  # it has no leader to ask for a moment
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what}: not within {_LIMIT_S:g} s")
        time.sleep(_POLL_S)


def _usages(cluster: LocalCluster) -> list[Usage]:
    return [process_usage(node.pid) for node in cluster.nodes]


def process_usage(pid: int) -> Usage:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    cpu_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    resident = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return Usage(cpu_s, resident * os.sysconf("SC_PAGE_SIZE"))
