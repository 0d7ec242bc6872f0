"""Half an hour of a steady load with retention, compaction and uploads: does anything grow?"""

import asyncio
import contextlib
import http.client
import os
import re
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.figures import Scale, percentile, three_digits
from bench.loads import clients
from bench.loads.traffic import Schedule, Traffic, TrafficFailed, connected
from bench.markdown import markdown_list, markdown_table
from bench.peers import processes
from bench.peers.system import NODES
from bench.report import Report, machine, release, say
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog import AsyncClient

RECORDS_PER_S: Final = 200
PARTITIONS: Final = 32
"""Of each topic."""

SECONDS: Final = 30 * 60
WINDOWS: Final = 10

_SAMPLES: Final = 10
"""In each window. Their distance is no divisor of the 30 s between two rounds of retention."""

_COMPARED_WINDOWS: Final = 3
_KIB: Final = 1024
_MIB: Final = 2**20
_SMALL_SEGMENTS: Final = {"segment_bytes": 64 * _KIB}
_TOPICS: Final[Mapping[str, Mapping[str, int | str]]] = {
    "retained": {**_SMALL_SEGMENTS, "retention_bytes": 128 * _KIB},
    "compacted": {**_SMALL_SEGMENTS, "cleanup": "compact", "min_compaction_lag_ms": 30_000},
    "uploaded": {
        **_SMALL_SEGMENTS,
        "local_retention_bytes": 128 * _KIB,
        "retention_bytes": 384 * _KIB,
    },
}
"""A partition gets about 2 KiB a second, so it reaches the last limit after three minutes."""

P50: Final = "p50 to delivery, ms"
P99: Final = "p99, ms"
CORES: Final = "cores"
MEMORY: Final = "memory, MiB"
DESCRIPTORS: Final = "descriptors"
THREADS: Final = "threads"
DISK: Final = "disk, MiB"
BUCKET: Final = "bucket, MiB"

MOST_GROWTH: Final = {
    P50: 1.25,
    P99: 1.5,
    CORES: 1.25,
    MEMORY: 1.1,
    DESCRIPTORS: 1.1,
    THREADS: 1.1,
    DISK: 1.1,
    BUCKET: 1.1,
}
"""A figure is level if it grows by at most this factor. Times vary more than sizes do."""

WORK: Final = {
    "records deleted": "quorumlog_retention_deleted_records_total",
    "records compacted away": "quorumlog_compaction_removed_records_total",
    "bytes uploaded": "quorumlog_object_storage_uploaded_bytes_total",
}
"""The counters that show the work in the background."""

Window = dict[str, float]
"""The figures of some minutes, by the titles in ``MOST_GROWTH`` and ``WORK``."""


@dataclass(frozen=True)
class Soak:
    """The result of a run."""

    schedule: Schedule
    windows: Sequence[Window]
    problem: str = ""
    """Why not all records have arrived."""


def measure_soak(directory: Path, scale: Scale) -> Report:
    return report_of(asyncio.run(soak(directory.absolute(), SECONDS * scale.factor)))


async def soak(directory: Path, seconds: float, partitions: int = PARTITIONS) -> Soak:
    """Run three nodes in ``directory`` under the load. Prints each window when it ends."""
    bucket, data = directory / "bucket", directory / "nodes"
    bucket.mkdir()
    endpoints = [free_address() for _ in range(NODES)]
    places = [Place(free_address(), free_address(), {"QUORUMLOG_HTTP": it}) for it in endpoints]
    settings = {"QUORUMLOG_OBJECT_STORAGE": str(bucket)}
    with killed_at_the_end(LocalCluster(data, environment=settings, places=places)) as cluster:
        async with AsyncClient(*cluster.servers) as client:
            for topic, config in _TOPICS.items():
                await client.create_topic(topic, partitions, NODES, config=config)
        schedule = Schedule(cluster.servers, list(_TOPICS), partitions, RECORDS_PER_S, seconds)
        async with connected(clients.NATIVE, schedule) as traffic:
            return await _watch(schedule, traffic, _Gauges(cluster, endpoints, data, bucket))


class _Gauges:
    """Reads what the three nodes use, and what they have done, together."""

    def __init__(
        self, cluster: LocalCluster, endpoints: Sequence[str], data: Path, bucket: Path
    ) -> None:
        self._cluster = cluster
        self._endpoints = endpoints
        self._data = data
        self._bucket = bucket
        self._pids = processes.server_pids(data)

    def sizes(self) -> Window:
        """Raises NodeFailed if a node has ended."""
        for node in self._cluster.nodes:
            node.check_running()
        return {
            MEMORY: processes.servers_memory_bytes(self._data) / _MIB,
            DESCRIPTORS: processes.descriptors(self._pids),
            THREADS: processes.threads(self._pids),
            DISK: sum(_used_bytes(node.data) for node in self._cluster.nodes) / _MIB,
            BUCKET: _used_bytes(self._bucket) / _MIB,
        }

    def cpu_s(self) -> float:
        return processes.cpu_s(self._pids)

    def work(self) -> Window:
        """Since the nodes have started."""
        metrics = "".join(_metrics_of(endpoint) for endpoint in self._endpoints)
        return {
            title: sum(map(float, re.findall(rf"^{name} (\S+)$", metrics, re.MULTILINE)))
            for title, name in WORK.items()
        }


def _used_bytes(directory: Path) -> int:
    """The blocks of all files below ``directory``, which may be removed meanwhile."""
    total = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += 512 * Path(folder, name).stat().st_blocks
    return total


async def _watch(schedule: Schedule, traffic: Traffic, gauges: _Gauges) -> Soak:
    records = schedule.records // WINDOWS
    spans = [range(number * records, (number + 1) * records) for number in range(WINDOWS)]
    windows = []
    traffic.start()
    for span in spans:
        windows.append(await _watch_window(span, traffic, gauges))
        so_far = _latencies(traffic, span) | windows[-1]
        say(", ".join(f"{title}: {_cell(title, figure)}" for title, figure in so_far.items()))
    problem = ""
    try:
        await traffic.wait_for_all_records()
    except TrafficFailed as error:
        problem = str(error)
    # Only now have the slowest records of each window arrived.
    complete = [_latencies(traffic, span) | it for span, it in zip(spans, windows, strict=True)]
    return Soak(schedule, complete, problem)


async def _watch_window(span: range, traffic: Traffic, gauges: _Gauges) -> Window:
    """Wait until the records of ``span`` were due. Returns all figures but the latencies."""
    started_s, cpu_before_s, work_before = time.monotonic(), gauges.cpu_s(), gauges.work()
    samples = []
    for number in range(1, _SAMPLES + 1):
        due_s = traffic.times.due_s(span.start + len(span) * number // _SAMPLES)
        await traffic.wait(due_s - time.monotonic())
        samples.append(gauges.sizes())
    cores = (gauges.cpu_s() - cpu_before_s) / (time.monotonic() - started_s)
    sizes = {title: statistics.mean(sample[title] for sample in samples) for title in samples[0]}
    work = {title: total - work_before[title] for title, total in gauges.work().items()}
    return {CORES: cores, **sizes, **work}


def _latencies(traffic: Traffic, span: range) -> Window:
    """They are 0 if none of the records has arrived."""
    latencies_s = traffic.times.to_delivery_s(span) or [0.0]
    return {P50: 1000 * percentile(latencies_s, 50), P99: 1000 * percentile(latencies_s, 99)}


def report_of(run: Soak) -> Report:
    """A row for each window, and the verdict."""
    schedule = run.schedule
    titles = [*MOST_GROWTH, *WORK]
    minutes = schedule.seconds / 60 / len(run.windows)
    rows = [
        [f"{number * minutes:g}", *(_cell(title, window[title]) for title in titles)]
        for number, window in enumerate(run.windows, start=1)
    ]
    heading = (
        f"quorumlog {release()}; {machine()}; {time.strftime('%Y-%m-%d', time.gmtime())}. "
        f"{schedule.records_per_s:,} records/s over {len(schedule.topics)} topics with "
        f"{schedule.partitions} partitions each."
    )
    table = markdown_table(["until minute", *titles], rows)
    return Report(f"{heading}\n\n{table}\n{markdown_list(verdict(run))}")


def verdict(run: Soak) -> list[str]:
    """Sentences that compare the last windows with the early ones.

    The first window is left out, because the partitions fill up in it.
    """
    windows = run.windows[1:]
    level, growing = [], []
    for title, most_growth in MOST_GROWTH.items():
        early = statistics.median(window[title] for window in windows[:_COMPARED_WINDOWS])
        late = statistics.median(window[title] for window in windows[-_COMPARED_WINDOWS:])
        change = f"{title.partition(',')[0]} ({_cell(title, early)} to {_cell(title, late)})"
        if late <= most_growth * early:
            level.append(change)
        else:
            growing.append(change)
    idle = [title for title in WORK if not all(window[title] for window in windows)]

    sentences = []
    if growing:
        sentences.append(f"**Not level**: {', '.join(growing)}.")
    if level:
        sentences.append(f"Level: {', '.join(level)}.")
    if idle:
        sentences.append(f"**Work was missing**: a window has no {', no '.join(idle)}.")
    if run.problem:
        sentences.append(f"**Records are missing**: {run.problem}.")
    else:
        sentences.append(f"All {run.schedule.records:,} records were acknowledged and delivered.")
    return sentences


def _cell(title: str, figure: float) -> str:
    return three_digits(figure) if title in (P50, P99, CORES) else f"{figure:,.0f}"


def _metrics_of(address: str) -> str:
    with contextlib.closing(http.client.HTTPConnection(address)) as connection:
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode()
