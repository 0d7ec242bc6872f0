"""Data are on disk before the messages that rely on them are sent. A full disk holds the messages
back."""

import asyncio
import errno
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import TypeVar, cast

import pytest

from quorumlog.errors import DiskFull, InvariantViolation, LogFenced
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.log import Log, LogConfig
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.messages import VoteResponse
from quorumlog.replication.disk_latency import DiskLatency
from quorumlog.replication.flush_place import FlushPlace, FlushRunner
from quorumlog.replication.persister import Persister
from quorumlog.replication.space_reserve import SpaceReserve
from quorumlog.replication.worklists import Outgoing, Worklists
from quorumlog.types import NodeId, Term
from sim.clock import SimClock
from sim.disk import SimDisk
from sim.storage.batches import FixedClock
from support.virtual_time import simulated

T = TypeVar("T")
A = NodeId("a")


class Inline:
    async def run(self, function: Callable[[], T]) -> T:
        return function()


@dataclass
class Disk:
    """The file of term and vote, and a log without batches."""

    is_full: bool = False
    saved: list[HardState] = field(default_factory=list)
    dirty: bool = False
    sync_due_s: float | None = None

    def save(self, state: HardState) -> None:
        if self.is_full:
            raise DiskFull("no space")
        self.saved.append(state)


@dataclass
class Owner:
    disk: Disk
    left: list[tuple[Outgoing, HardState | None]] = field(default_factory=list)
    """Each message with the hard state that was saved last when it was sent."""
    idle: int = 0

    def hard_state_saved(self, messages: Sequence[Outgoing]) -> None:
        self.send(messages)

    def send(self, messages: Sequence[Outgoing]) -> None:
        saved = self.disk.saved[-1] if self.disk.saved else None
        self.left += [(message, saved) for message in messages]

    def disk_full(self, error: DiskFull) -> None:
        pass

    def disk_idle(self) -> None:
        self.idle += 1

    def disk_failed(self, error: Exception) -> None:
        raise error


def vote(term: int) -> Outgoing:
    return A, VoteResponse(Term(term), True)


def state(term: int) -> HardState:
    return HardState(Term(term), A)


def flushes_at(place: FlushPlace) -> FlushRunner:
    return FlushRunner(place, DiskLatency(0.05), SimClock(asyncio.get_running_loop()))


def write(persister: Persister) -> None:
    """Do what the driver and the pipeline do."""
    if persister.start() and not persister.is_flushing:
        persister.flush()


def make() -> tuple[Persister, Disk, Owner]:
    disk = Disk()
    owner = Owner(disk)
    persister = Persister(
        log=cast(Log, disk),
        hard_state_file=cast(HardStateFile, disk),
        executor=Inline(),
        flushes=flushes_at(FlushPlace(0.0)),
        reserve=SpaceReserve(SimDisk(Random(1)), "reserve", 0),
        config=ReplicationConfig(),
        clock=SimClock(asyncio.get_running_loop()),
        driver=owner,
        work=Worklists(),
        replica=None,
    )
    return persister, disk, owner


async def retried(persister: Persister) -> None:
    await asyncio.sleep(2 * ReplicationConfig().disk_full_retry_s)
    write(persister)
    await asyncio.sleep(0.01)


@simulated
async def test_a_vote_refused_by_a_full_disk_is_sent_once_it_is_saved() -> None:
    persister, disk, owner = make()
    disk.is_full = True
    persister.enqueue(state(2), (), [vote(2)])
    write(persister)
    await asyncio.sleep(0.01)
    assert (owner.left, persister.full is None) == ([], False)
    disk.is_full = False
    await retried(persister)
    assert disk.saved == [state(2)]
    assert owner.left == [(vote(2), state(2))]


@simulated
async def test_after_a_full_disk_the_newest_state_is_saved_before_all_votes_are_sent() -> None:
    persister, disk, owner = make()
    disk.is_full = True
    persister.enqueue(state(2), (), [vote(2)])
    write(persister)
    persister.enqueue(state(3), (), [vote(3)])
    await asyncio.sleep(0.01)
    disk.is_full = False
    await retried(persister)
    assert disk.saved == [state(3)]
    assert owner.left == [(vote(2), state(3)), (vote(3), state(3))]


async def last_index_after_close(*, usable: bool) -> int:
    """The log of a replica that closes while a batch waits for a term which the disk refuses to
    save."""
    disk = SimDisk(Random(1))
    disk.make_directory("data")
    log = Log.open(disk, "data", LogConfig(), FixedClock())
    log.append([Draft.of(b"", kind=Kind.NOOP).stamp(1, 1, 0, 0)])
    persister = Persister(
        log=log,
        hard_state_file=HardStateFile(disk, "data/hard-state"),
        executor=Inline(),
        flushes=flushes_at(FlushPlace(0.0)),
        reserve=SpaceReserve(SimDisk(Random(1)), "reserve", 0),
        config=ReplicationConfig(),
        clock=SimClock(asyncio.get_running_loop()),
        driver=Owner(Disk()),
        work=Worklists(),
        replica=None,
    )
    persister.enqueue(state(1), ())
    disk.fail_at(1)
    with suppress(OSError):
        await persister.close(usable=usable)
    disk.kill()
    return Log.open(disk, "data", LogConfig(), FixedClock()).last_index


@simulated
async def test_no_batch_is_on_disk_before_its_term() -> None:
    """If a log has batches but no hard state, the votes of the replica are lost."""
    assert await last_index_after_close(usable=True) == 0
    assert await last_index_after_close(usable=False) == 0


class Hands:
    """An executor that starts nothing by itself. ``given`` contains the functions that it
    received."""

    def __init__(self) -> None:
        self.given: list[Callable[[], object]] = []

    def run(self, function: Callable[[], T]) -> "asyncio.Future[T]":
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.given.append(lambda: done.set_result(function()))
        return done

    async def work(self) -> None:
        for function in self.given:
            function()
        self.given.clear()
        await asyncio.sleep(0)


@dataclass
class Steps:
    """What became durable, and when. The driver of a persister with a real log."""

    flushed: list[int] = field(default_factory=list)
    failed: list[Exception] = field(default_factory=list)
    full: list[DiskFull] = field(default_factory=list)
    left: list[Outgoing] = field(default_factory=list)
    idle: int = 0

    def hard_state_saved(self, messages: Sequence[Outgoing]) -> None:
        self.left += messages

    send = hard_state_saved

    def acknowledge(self, work: Worklists) -> None:
        _, flushed, messages = work.durable.pop()
        self.left += messages
        if flushed is not None:
            self.flushed.append(flushed.last_index)

    def disk_full(self, error: DiskFull) -> None:
        self.full.append(error)

    def disk_idle(self) -> None:
        self.idle += 1

    def disk_failed(self, error: Exception) -> None:
        self.failed.append(error)


class Quick:
    """A persister whose disk is known to be fast, with its parts."""

    def __init__(self, limit_s: float = 0.001, log_config: LogConfig | None = None) -> None:
        self.disk = SimDisk(Random(1))
        self.disk.make_directory("data")
        clock = SimClock(asyncio.get_running_loop())
        self.log = Log.open(self.disk, "data", log_config or LogConfig(), clock)
        self.executor, self.owner = Hands(), Steps()
        self.place = FlushPlace(limit_s)
        self.place.given_to_executor()
        self.place.done_on_executor(0.0, 0.0)
        work = Worklists()
        work.connect(lambda: None, partial(self.owner.acknowledge, work))
        self.persister = Persister(
            log=self.log,
            hard_state_file=HardStateFile(self.disk, "data/hard-state"),
            executor=self.executor,
            flushes=flushes_at(self.place),
            reserve=SpaceReserve(self.disk, "reserve", 0),
            config=ReplicationConfig(),
            clock=clock,
            driver=self.owner,
            work=work,
            replica=None,
        )

    def append(self, size_bytes: int = 0, term: int = 1) -> None:
        draft = Draft.of(bytes(size_bytes), kind=Kind.NOOP)
        log = self.log
        log.append([draft.stamp(log.next_index, term, log.end_offset, 0)])


@simulated
async def test_a_small_batch_is_flushed_in_the_loop() -> None:
    quick = Quick()
    quick.append()
    write(quick.persister)
    assert (quick.owner.flushed, quick.executor.given) == ([1], [])
    quick.disk.crash()
    assert Log.open(quick.disk, "data", LogConfig(), FixedClock()).last_index == 1


@simulated
async def test_a_vote_does_not_wait_for_a_flush_that_hangs() -> None:
    slow = Quick(limit_s=0.0)
    slow.append()
    write(slow.persister)
    (flush,) = slow.executor.given
    slow.executor.given.clear()
    slow.persister.enqueue(state(2), (), [vote(2)])
    slow.append()
    write(slow.persister)
    assert slow.persister.is_saving
    await slow.executor.work()
    assert (slow.owner.left, slow.owner.flushed) == ([vote(2)], [])
    slow.persister.enqueue(None, (), [vote(3)])
    write(slow.persister)
    assert slow.owner.left == [vote(2), vote(3)]
    flush()
    await asyncio.sleep(0)
    assert slow.owner.flushed == [2]


@simulated
async def test_a_truncated_and_repeated_batch_is_not_durable_by_the_earlier_flush() -> None:
    """The next flush truncates the file first. After a crash during that flush, the batch would be
    missing."""
    slow = Quick(limit_s=0.0)
    slow.append()
    slow.append()
    write(slow.persister)
    (flush,) = slow.executor.given
    slow.executor.given.clear()
    flush()
    # Before the event loop learns of the end of the flush, two leaders replace the second batch.
    for term in (2, 1):
        slow.log.truncate(2)
        slow.append(term=term)
    await asyncio.sleep(0)
    assert slow.owner.flushed == []
    write(slow.persister)
    await slow.executor.work()
    assert slow.owner.flushed == [2]


@simulated
async def test_an_interval_sync_waits_for_a_term_without_a_timer_that_fires_in_vain() -> None:
    quick = Quick(log_config=LogConfig(fsync="interval", fsync_interval_s=1.0))
    quick.append()
    write(quick.persister)
    quick.persister.enqueue(state(2), ())
    write(quick.persister)
    await asyncio.sleep(2.0)
    write(quick.persister)
    await asyncio.sleep(2.0)
    assert (quick.owner.idle, quick.owner.flushed) == (1, [1])
    await quick.executor.work()
    write(quick.persister)
    await quick.executor.work()
    assert (quick.owner.flushed, quick.log.sync_due_s) == ([1, 1], None)


@simulated
async def test_no_flush_begins_while_a_term_is_being_saved() -> None:
    slow = Quick(limit_s=0.0)
    slow.persister.enqueue(state(2), ())
    slow.append()
    write(slow.persister)
    assert len(slow.executor.given) == 1
    await slow.executor.work()
    assert slow.owner.flushed == []
    write(slow.persister)
    await slow.executor.work()
    assert slow.owner.flushed == [1]


@simulated
async def test_a_vote_that_is_requested_twice_is_not_sent_before_it_is_saved() -> None:
    slow = Quick(limit_s=0.0)
    slow.persister.enqueue(state(2), (), [vote(2)])
    write(slow.persister)
    slow.persister.enqueue(None, (), [vote(2)])
    write(slow.persister)
    assert slow.owner.left == []
    await slow.executor.work()
    write(slow.persister)
    assert slow.owner.left == [vote(2), vote(2)]


@pytest.mark.parametrize("case", ["two batches", "a large one", "a term", "a slow disk"])
def test_everything_else_is_flushed_on_the_executor(case: str) -> None:
    simulated(partial(flush_on_the_executor, case))()


async def flush_on_the_executor(case: str) -> None:
    quick = Quick(limit_s=0.0 if case == "a slow disk" else 0.001)
    quick.append(size_bytes=64 * 1024 if case == "a large one" else 0)
    if case == "two batches":
        quick.append()
    if case == "a term":
        quick.persister.enqueue(state(1), ())
    write(quick.persister)
    await asyncio.sleep(0)
    assert (quick.owner.flushed, len(quick.executor.given)) == ([], 1)
    await quick.executor.work()
    if case == "a term":
        # The term is saved first. Then the batch waits only for the disk.
        assert quick.owner.flushed == []
        write(quick.persister)
        await asyncio.sleep(0)
        assert quick.executor.given == []
    assert quick.owner.flushed == [quick.log.last_index]


@simulated
async def test_the_loop_writes_between_interval_syncs_and_the_executor_syncs_what_it_wrote() -> (
    None
):
    quick = Quick(log_config=LogConfig(fsync="interval", fsync_interval_s=1.0))
    for expected in ([1], [1, 2]):
        quick.append()
        write(quick.persister)
        await asyncio.sleep(0)
        assert (quick.owner.flushed, quick.executor.given) == (expected, [])
    await asyncio.sleep(1.0)
    quick.append()
    write(quick.persister)
    await asyncio.sleep(0)
    assert (quick.owner.flushed, len(quick.executor.given)) == ([1, 2], 1)
    await quick.executor.work()
    assert quick.owner.flushed == [1, 2, 3]


@simulated
async def test_a_disk_error_in_the_loop_fences_the_replica() -> None:
    quick = Quick()
    quick.append()
    quick.disk.fail_at(1)
    write(quick.persister)
    await asyncio.sleep(0)
    assert quick.owner.flushed == []
    assert [type(error) for error in quick.owner.failed] == [LogFenced]


@simulated
async def test_a_full_disk_in_the_loop_holds_messages_back() -> None:
    quick = Quick()
    quick.append()
    quick.persister.enqueue(None, [vote(1)])
    quick.disk.fail_at(1, errno.ENOSPC)
    write(quick.persister)
    await asyncio.sleep(0)
    assert (quick.owner.flushed, len(quick.owner.full)) == ([], 1)
    assert quick.persister.full is quick.owner.full[0]


TRANSITIONS = {
    "flush": Persister.flush,
    "again": Persister.flush_again,
    "wait": lambda persister: persister.wait_for_journal(0.0),
    "declined": Persister.journal_declined,
    "began": Persister.journal_write_began,
    "succeeded": Persister.journal_write_succeeded,
    "failed": Persister.journal_write_failed,
}


@pytest.mark.parametrize(
    ("steps", "allowed"),
    [
        ("", "flush wait"),
        ("flush", "again"),
        ("wait", "again declined began"),
        ("wait declined", "flush wait"),
        ("wait began", "again succeeded failed"),
        ("wait began failed", "flush wait"),
        ("wait began succeeded", "flush wait"),
    ],
)
@simulated
async def test_each_state_of_a_flush_allows_only_its_transitions(steps: str, allowed: str) -> None:
    made = []
    for name, transition in TRANSITIONS.items():
        slow = Quick(limit_s=0.0)
        slow.append()
        for step in steps.split():
            TRANSITIONS[step](slow.persister)
        with suppress(InvariantViolation):
            transition(slow.persister)
            made.append(name)
    assert made == allowed.split()


@simulated
async def test_no_write_begins_before_the_term_is_saved() -> None:
    quick = Quick()
    quick.append()
    quick.persister.enqueue(state(1), ())
    with pytest.raises(InvariantViolation, match="before its term"):
        quick.persister.flush()
    quick.persister.wait_for_journal(0.0)
    with pytest.raises(InvariantViolation, match="before its term"):
        quick.persister.journal_write_began()
