"""A node checks all of its logs for corruption, at one rate, in the background."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from random import Random
from threading import Event
from typing import Any

import pytest

import quorumlog
from quorumlog._base.ports import File
from quorumlog._base.runtime.idleness import Idleness
from quorumlog.errors import Corrupt
from quorumlog.log.config import LogConfig
from quorumlog.log.inspection.scrubber import Scrubber
from quorumlog.log.log import Log
from quorumlog.log.segments.segment import DATA_START
from quorumlog.server.node import scrubbing as scrubbing_module
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.node import Node
from quorumlog.server.node.scrubbing import Pace, Scrubbing
from quorumlog.types import METADATA_GROUP, RaftGroupId
from sim.disk import SimDisk
from sim.storage.batches import FixedClock, append
from support.events import logged

TIMEOUT_S = 60
FAST = 1024**3
MIB = 1024**2

_SMALL = LogConfig(segment_bytes=2048, index_interval_bytes=256, tail_cache_bytes=512)


class WatchedDisk(SimDisk):
    """``on_open`` is called with the path of each file that is opened for reading, in that
    thread."""

    def __init__(self) -> None:
        super().__init__(Random(1))
        self.on_open: Callable[[str], None] = lambda path: None

    def open_readonly(self, path: str) -> File:
        self.on_open(path)
        return super().open_readonly(path)


class MovingStop(Event):
    """Waiting for this clock advances it."""

    def __init__(self, clock: FixedClock) -> None:
        super().__init__()
        self.clock = clock

    def wait(self, timeout: float | None = None) -> bool:
        self.clock.now_s += timeout or 0.0
        return self.is_set()


class Bench:
    """Create groups with some segments each."""

    def __init__(self, groups: int = 3) -> None:
        self.disk = WatchedDisk()
        self.clock = FixedClock()
        self.logs = {
            RaftGroupId(number): self.filled(f"{number}") for number in range(1, groups + 1)
        }

    def filled(self, directory: str) -> Log:
        log = Log.open(self.disk, directory, _SMALL, self.clock)
        append(log, 40, values=[b"x" * 200])
        log.advance_commit_floor(40)
        log.flush()
        return log

    def path(self, group: int, segment: int) -> str:
        return self.logs[RaftGroupId(group)].segments()[segment].path

    async def opening_of(self, path: str) -> None:
        """Wait until the scrubber opens ``path`` again."""
        opened = Event()
        self.disk.on_open = lambda each: opened.set() if each == path else None
        assert await asyncio.to_thread(opened.wait, TIMEOUT_S)

    def scrubbing(self, bytes_s: int = FAST, pause_s: float = 3600.0) -> Scrubbing:
        return Scrubbing(lambda: self.logs, self.disk, self.clock, bytes_s, pause_s)


@pytest.fixture
def bench() -> Bench:
    return Bench()


def damage_a_sealed_segment(directory: Path) -> Path:
    """Return the first segment of the only group that has any."""
    first, *behind = sorted(path for path in directory.rglob("*.log") if path.stat().st_size > MIB)
    assert {path.parent for path in behind} == {first.parent}
    with first.open("r+b") as file:
        file.seek(DATA_START + 1000)
        file.write(b"y")
    return first


async def next_of(events: "SimpleQueue[dict[str, Any]]") -> dict[str, Any]:
    return await asyncio.to_thread(events.get, timeout=TIMEOUT_S)


async def test_corruption_in_any_group_is_reported_once_with_the_group(bench: Bench) -> None:
    damaged = [bench.path(3, 1), bench.path(1, 2)]
    for path in damaged:
        bench.disk.flip_bit(path, DATA_START + 90, 3)
    with logged("rot_found") as events:
        # Without a pause, it continues until it is closed.
        scrubbing = bench.scrubbing(pause_s=0.0)
        found = [await next_of(events) for _ in damaged]
        await bench.opening_of(bench.path(1, 0))
        await bench.opening_of(bench.path(3, -2))
        await scrubbing.close()
    assert [event["group"] for event in found] == [3, 1]
    assert [event["file"] for event in found] == damaged
    assert {event["level"] for event in found} == {"error"}
    assert events.empty()


async def test_a_group_that_is_closed_during_its_pass_does_not_delay_others(
    bench: Bench,
) -> None:
    bench.disk.flip_bit(bench.path(2, 3), DATA_START + 90, 3)
    second = bench.path(1, 1)

    def remove(path: str) -> None:
        if path == second and bench.disk.exists(path):
            # One log is still listed, as while a host is removing it.
            bench.logs[RaftGroupId(1)].close()
            bench.disk.remove_directory("1")
            bench.logs.pop(RaftGroupId(3)).close()

    bench.disk.on_open = remove
    with logged("rot_found", "scrub_failed") as events:
        scrubbing = bench.scrubbing()
        event = await next_of(events)
        await scrubbing.close()
    assert (event["event"], event["group"]) == ("rot_found", 2)
    assert not bench.disk.exists(second)
    assert events.empty()


async def test_a_reopened_group_is_checked_again(bench: Bench) -> None:
    bench.disk.flip_bit(bench.path(1, 0), DATA_START + 90, 3)
    with logged("rot_found") as events:
        scrubbing = bench.scrubbing()
        first = await next_of(events)
        bench.logs[RaftGroupId(1)].close()
        bench.logs[RaftGroupId(1)] = Log.open(bench.disk, "1", _SMALL, bench.clock)
        assert await next_of(events) == first
        await scrubbing.close()


async def test_closing_does_not_wait_for_the_end_of_a_pass(bench: Bench) -> None:
    # Everything would take more than a minute.
    scrubbing = bench.scrubbing(bytes_s=4096)
    await bench.opening_of(bench.path(1, 0))
    async with asyncio.timeout(TIMEOUT_S):
        await scrubbing.close()
        await scrubbing.close()


async def test_the_rate_applies_to_all_groups_together(monkeypatch: pytest.MonkeyPatch) -> None:
    """The reads of one group are too few to exceed the rate. Only those of all groups together
    do."""
    bench = Bench(groups=10)
    monkeypatch.setattr(scrubbing_module, "Event", lambda: MovingStop(bench.clock))
    alone = Scrubber(bench.logs[RaftGroupId(1)], bench.disk, bench.clock, Event(), bytes_s=FAST)
    while alone.check_next() is not None:
        pass
    last = bench.path(10, -2)
    scrubbing = bench.scrubbing(bytes_s=int(alone.bytes_read / 0.01))
    await bench.opening_of(last)
    await scrubbing.close()
    assert 0.04 < bench.clock.now_s < 0.11


async def test_a_rate_of_0_disables_scrubbing(bench: Bench) -> None:
    opened: list[str] = []
    bench.disk.on_open = opened.append
    scrubbing = bench.scrubbing(bytes_s=0)
    await asyncio.sleep(0)
    await scrubbing.close()
    assert opened == []


@pytest.mark.long
async def test_a_node_reports_corruption_in_a_partition(tmp_path: Path) -> None:
    def config(scrub_bytes_s: int) -> NodeConfig:
        return NodeConfig(
            data_dir=str(tmp_path),
            listen="127.0.0.1:0",
            gossip="127.0.0.1:0",
            segment_bytes=8 * MIB,
            scrub_bytes_s=scrub_bytes_s,
        )

    async with Node(config(0)) as node, quorumlog.AsyncClient(node.address) as client:
        await client.create_topic("events", partitions=1)
        async with client.producer("events") as producer:
            await producer.send_many([b"x" * 500_000] * 20)
    damaged = damage_a_sealed_segment(tmp_path)
    with logged("rot_found") as events:
        async with Node(config(FAST)):
            event = await next_of(events)
    assert event["group"] == int(damaged.parent.name)
    assert event["file"] == str(damaged)


async def test_on_damage_is_called_for_lost_data(bench: Bench) -> None:
    bench.disk.flip_bit(bench.path(2, 3), DATA_START + 90, 3)
    heard: asyncio.Queue[tuple[RaftGroupId, Corrupt]] = asyncio.Queue()
    scrubbing = Scrubbing(
        lambda: bench.logs,
        bench.disk,
        bench.clock,
        FAST,
        on_damage=lambda group, error: heard.put_nowait((group, error)),
    )
    group, error = await asyncio.wait_for(heard.get(), TIMEOUT_S)
    await scrubbing.close()
    assert group == 2
    assert error.file == bench.path(2, 3)
    assert heard.empty()


async def test_on_damage_is_called_for_every_place_of_a_segment(bench: Bench) -> None:
    info = bench.logs[RaftGroupId(2)].segments()[0]
    bench.disk.flip_bit(info.path, DATA_START + 90, 3)
    bench.disk.flip_bit(info.path, info.size_bytes - 5, 3)
    heard: list[Corrupt] = []
    watch = Watch(bench, on_damage=lambda group, error: heard.append(error))
    assert await watch.passes_until(0) == [1, 3]
    await watch.scrubbing.close()
    assert [error.file for error in heard] == [info.path] * 2
    assert DATA_START == heard[0].position < heard[1].position


class Watch(Idleness):
    """Lets the scrubber look for due logs only when the test has set the time."""

    def __init__(self, bench: Bench, **arguments: Any) -> None:
        super().__init__()
        self._bench = bench
        self._verified: list[int] = []
        self._rests: asyncio.Queue[asyncio.Event] = asyncio.Queue()
        self._rest: asyncio.Event | None = None
        self.scrubbing = Scrubbing(
            lambda: bench.logs,
            bench.disk,
            bench.clock,
            FAST,
            idleness=self,
            on_verified=lambda log: self._verified.append(int(log.directory)),
            **arguments,
        )

    async def routine_sleep(self, delay_s: float) -> None:
        rest = asyncio.Event()
        self._rests.put_nowait(rest)
        await rest.wait()

    async def passes_until(self, now_s: float) -> list[int]:
        """The groups that are verified when the clock moves to ``now_s``."""
        self._bench.clock.now_s = now_s
        if self._rest is not None:
            self._rest.set()
        self._rest = await asyncio.wait_for(self._rests.get(), TIMEOUT_S)
        verified, self._verified = self._verified, []
        return sorted(verified)


def add_record(log: Log) -> None:
    append(log, 1, values=[b"x"])
    log.flush()


async def test_a_young_log_is_checked_soon_after_it_changes() -> None:
    bench = Bench(groups=0)
    for number in range(4):
        bench.logs[RaftGroupId(number)] = Log.open(bench.disk, f"{number}", _SMALL, bench.clock)
    watch = Watch(bench)
    assert await watch.passes_until(0) == [METADATA_GROUP]
    add_record(bench.logs[RaftGroupId(1)])
    add_record(bench.logs[METADATA_GROUP])
    assert await watch.passes_until(1) == [1]
    assert await watch.passes_until(60) == [METADATA_GROUP, 2, 3]
    assert await watch.passes_until(1000) == []
    add_record(bench.logs[RaftGroupId(2)])
    assert await watch.passes_until(1001) == [2]
    # The pause has doubled.
    add_record(bench.logs[RaftGroupId(2)])
    assert await watch.passes_until(1120) == []
    assert await watch.passes_until(1121) == [2]
    assert await watch.passes_until(3660) == [METADATA_GROUP, 1, 3]
    await watch.scrubbing.close()


async def test_a_damaged_log_is_verified_soon_after_its_repair() -> None:
    bench = Bench(groups=1)
    watch = Watch(bench)
    for hour in range(8):
        assert await watch.passes_until(hour * 3600) == [1]
    bench.disk.flip_bit(bench.path(1, -1), DATA_START + 90, 3)
    assert await watch.passes_until(8 * 3600) == []
    bench.disk.flip_bit(bench.path(1, -1), DATA_START + 90, 3)
    assert await watch.passes_until(8 * 3600 + 60) == [1]
    await watch.scrubbing.close()


def test_slow_work_counts_for_the_rate_although_it_reads_little() -> None:
    clock = FixedClock()

    def work() -> None:
        clock.now_s += 1.0

    Pace(4 * MIB, clock, MovingStop(clock)).run(work)
    assert clock.now_s == pytest.approx(21.0)


async def test_records_that_were_only_in_the_journal_are_checked_soon() -> None:
    bench = Bench(groups=0)
    log = bench.logs[RaftGroupId(1)] = Log.open(bench.disk, "1", _SMALL, bench.clock)
    add_record(log)
    append(log, 1, values=[b"x"])
    assert log.deferral.begin(MIB, MIB)
    log.deferral.confirm()
    watch = Watch(bench)
    assert await watch.passes_until(0) == [1]
    log.flush()
    assert await watch.passes_until(60) == [1]
    assert await watch.passes_until(1000) == []
    await watch.scrubbing.close()
