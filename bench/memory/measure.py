"""Runs one node with a total of 512 MiB, the crowd, and the jobs, and makes the table."""

import asyncio
import multiprocessing
import re
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from bench.figures import Figure, Scale, three_digits
from bench.memory import work
from bench.memory.crowd import IDLE_MEMBER, KINDS, Reader, Target
from bench.memory.flood import flood
from bench.mixed import page_cache
from bench.partitions import process_usage
from bench.report import Report, render, say
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, NodeProcess, free_address
from quorumlog._base.runtime.system import raise_descriptor_limit

TOTAL_BYTES: Final = 512 * 2**20
READERS: Final = 1000
PRODUCERS: Final = 200
IDLE_MEMBERS: Final = 600
DURATION_S: Final = 40.0
RECORDS: Final = 8000

_CONNECTING: Final = 50
"""The readers that connect at the same time."""


@dataclass(frozen=True)
class Outcome:
    """``taken_bytes`` has what the slow readers of each kind have got."""

    peak_bytes: int
    jobs: dict[str, work.Progress]
    taken_bytes: dict[str, int]


@contextmanager
def filled_node(directory: Path, records: int = RECORDS) -> Iterator[tuple[NodeProcess, Target]]:
    raise_descriptor_limit()
    http, kafka = free_address(), free_address()
    settings = {
        "QUORUMLOG_MEMORY_BYTES": str(TOTAL_BYTES),
        "QUORUMLOG_HTTP": http,
        "QUORUMLOG_KAFKA": kafka,
    }
    with killed_at_the_end(LocalCluster(directory, 1, settings)) as cluster:
        (node,) = cluster.nodes
        target = Target(node.listen, http, kafka, records)
        asyncio.run(work.fill(target))
        page_cache.evict(node.data)
        yield node, target


def peak_bytes(node: NodeProcess) -> int:
    """The kernel's high-water mark, which misses no short peak."""
    (kibibytes,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.pid}/status").read_text())
    return int(kibibytes) * 1024


@asynccontextmanager
async def _running(readers: Sequence[Reader]) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as group:
        tasks = []
        for first in range(0, len(readers), _CONNECTING):
            connecting = readers[first : first + _CONNECTING]
            tasks += [group.create_task(reader.run()) for reader in connecting]
            for reader in connecting:
                await reader.has_asked.wait()
        yield
        for task in tasks:
            task.cancel()
    await asyncio.sleep(1)  # gRPC completes the cancelled calls, which needs this loop


async def beside_crowd(
    node: NodeProcess,
    target: Target,
    readers: int = READERS,
    duration_s: float = DURATION_S,
    kinds: Sequence[str] = tuple(KINDS),
) -> Outcome:
    """Run the jobs beside ``readers``, of which every other one is stalled."""
    crowd = {
        kind: [
            Reader(KINDS[kind], target, number, is_stalled=number % 2 == 1)
            for number in range(readers // len(kinds))
        ]
        for kind in kinds
    }
    jobs = {
        "Healthy Python consumer": partial(work.replay, target),
        "Healthy stub that replays events": partial(work.replay_with_stub, target),
        "Cold replay of 10 partitions": partial(work.replay, target, node.data),
        "Import": partial(work.import_records, target),
    }
    loop = asyncio.get_running_loop()
    with ProcessPoolExecutor(len(jobs), multiprocessing.get_context("spawn")) as pool:
        async with _running([reader for of_kind in crowd.values() for reader in of_kind]):
            say(f"{readers} readers have asked; peak {peak_bytes(node) >> 20} MiB")
            runs = [loop.run_in_executor(pool, work.run_job, j, duration_s) for j in jobs.values()]
            progress = await asyncio.gather(*runs)
    taken_bytes = {kind: sum(each.taken_bytes for each in crowd[kind]) for kind in kinds}
    for kind in kinds if readers else ():
        ends = Counter(end for reader in crowd[kind] for end in reader.ends)
        say(f"{kind}: took {taken_bytes[kind] >> 10:,} KiB; ended calls: {dict(ends)}")
    return Outcome(peak_bytes(node), dict(zip(jobs, progress, strict=True)), taken_bytes)


async def idle_cores(node: NodeProcess, target: Target, members: int, duration_s: float) -> float:
    """The node's CPU time for each second, with members that only send heartbeats."""
    idle = [Reader(IDLE_MEMBER, target, number, is_stalled=False) for number in range(members)]
    async with _running(idle):
        await asyncio.sleep(duration_s)  # the groups assign their partitions
        before_s = process_usage(node.pid).cpu_s
        await asyncio.sleep(duration_s)
        used_s = process_usage(node.pid).cpu_s - before_s
    if ends := [end for member in idle for end in member.ends]:
        raise RuntimeError(f"the calls of idle members have ended: {Counter(ends)}")
    return used_s / duration_s


def progress_text(progress: work.Progress) -> str:
    rate = three_digits(progress.bytes_s / 2**20)
    return f"{rate} MiB/s, longest pause {progress.longest_pause_s:.1f} s"


def measure_memory(directory: Path, scale: Scale) -> Report:
    readers, members = scale.count(READERS, 2 * len(KINDS)), scale.count(IDLE_MEMBERS)
    duration_s = max(DURATION_S * scale.factor, 4.0)
    records = scale.count(RECORDS, work.BATCH_RECORDS)
    with filled_node(directory / "calm", records) as (node, target):
        calm = asyncio.run(beside_crowd(node, target, 0, duration_s / 4))
    with filled_node(directory / "idle", work.BATCH_RECORDS) as (node, target):
        cores = asyncio.run(idle_cores(node, target, members, duration_s / 4))
    with filled_node(directory / "crowded", records) as (node, target):
        crowded = asyncio.run(beside_crowd(node, target, readers, duration_s))
    producers = scale.count(PRODUCERS)
    with filled_node(directory / "flooded", work.BATCH_RECORDS) as (node, target):
        flood_bytes_s = asyncio.run(flood(target, producers, duration_s / 5))
        flooded = f"{peak_bytes(node) >> 20} MiB, at {three_digits(flood_bytes_s / 2**20)} MiB/s"
    total = f"1 node, `memory_bytes` {TOTAL_BYTES >> 20} MiB"
    beside = f"{total}, {readers:,} slow or stalled readers"
    figures = [
        Figure(
            "Peak resident memory",
            beside,
            f"{crowded.peak_bytes >> 20} MiB",
            f"without them: {calm.peak_bytes >> 20} MiB",
            goal=f"below {TOTAL_BYTES >> 20} MiB",
        ),
        *(
            Figure(job, beside, progress_text(progress), progress_text(calm.jobs[job]))
            for job, progress in crowded.jobs.items()
        ),
        Figure("Peak resident memory", f"{total}, {producers} producers of 1 MB batches", flooded),
        Figure("CPU time", f"{total}, {members} idle members", f"{100 * cores:.0f} % of a core"),
    ]
    return render(figures, Scale(1, scale.factor))
