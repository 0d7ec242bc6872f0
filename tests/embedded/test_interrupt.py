"""Exceptions that a signal handler raises (Ctrl-C) in the middle of what the log does."""

import dis
import linecache
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from itertools import count, pairwise
from random import Random
from threading import Event, Thread, get_ident
from types import CodeType, FrameType
from typing import Any

import pytest

from quorumlog.embedded import EmbeddedLog
from quorumlog.errors import LogFenced
from quorumlog.log.config import LogConfig
from quorumlog.log.key_index.store import MemoryKeyStore
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import RecordData
from sim.disk import SimDisk
from sim.storage.batches import FixedClock

DIRECTORY = "data"
CONFIG = LogConfig(segment_bytes=1024, index_interval_bytes=128, tail_cache_bytes=300)
_FILES = ("/quorumlog/log/", "/quorumlog/embedded")


INTERRUPTED = [b"interrupted" * 15, b"too"]
"""What is appended, as one batch, when the interruption comes."""


class Interrupted(KeyboardInterrupt):
    """What the signal handler of these tests raises."""


class InterruptedDisk(SimDisk):
    """Raises ``error`` at the ``at``-th changing call, which is not done then."""

    def __init__(self) -> None:
        super().__init__(Random(1))
        self.at: int | None = None
        self.error: BaseException = Interrupted()

    def count(self, kind: str, path: str) -> None:
        super().count(kind, path)
        if self.at is not None and kind not in ("read", "open"):
            self.at -= 1
            if self.at == 0:
                self.at = None
                raise self.error


class Interruption:
    """Raises :class:`Interrupted` at the ``at``-th place in the block where a handler can run.

    The interpreter looks for signals behind calls, at the begin of functions and where it jumps
    back; so not between the taking of a lock by ``with`` and the first statement of the block.
    """

    def __init__(self, at: int) -> None:
        self._left = at
        self.has_come = False

    def __enter__(self) -> None:
        # Python 3.12 reports instructions only if a frame has asked for them before this call.
        sys._getframe().f_trace_opcodes = True
        sys.settrace(self._trace)

    def __exit__(self, *_: object) -> None:
        sys.settrace(None)

    def _trace(self, frame: FrameType, event: str, argument: Any) -> Any:
        code = frame.f_code
        if not _is_ours(code.co_filename):
            return None
        frame.f_trace_opcodes = True
        if event == "opcode" and frame.f_lasti in _places(code):
            self._left -= 1
            if self._left == 0:
                self.has_come = True
                sys.settrace(None)
                line = linecache.getline(code.co_filename, frame.f_lineno or 0)
                raise Interrupted(f"{code.co_filename}:{frame.f_lineno}: {line.strip()}")
        return self._trace


@cache
def _is_ours(file_name: str) -> bool:
    return "/tests/" not in file_name and any(part in file_name for part in _FILES)


@cache
def _places(code: CodeType) -> frozenset[int]:
    """The instructions before which a signal handler can run."""
    instructions = list(dis.get_instructions(code))
    behind = {
        after.offset
        for before, after in pairwise(instructions)
        if before.opname in ("CALL", "CALL_KW", "CALL_FUNCTION_EX", "RESUME")
    }
    return frozenset(behind | {each.offset for each in instructions if "BACKWARD" in each.opname})


_logs: list[EmbeddedLog] = []


@pytest.fixture(autouse=True)
def _closed_logs() -> Iterator[None]:
    """Otherwise the threads of hundreds of logs would slow all later tests down."""
    yield
    while _logs:
        with suppress(BaseException):  # its disk may have crashed, or still interrupt
            _logs.pop().close()


def opened(disk: SimDisk, config: LogConfig = CONFIG) -> EmbeddedLog:
    _logs.append(EmbeddedLog(disk, DIRECTORY, config, FixedClock()))
    return _logs[-1]


def contents(log: EmbeddedLog) -> list[bytes | None]:
    records = list(log.read())
    assert [record.offset for record in records] == list(range(log.end_offset))
    return [record.value for record in records]


def check_goes_on(disk: SimDisk, log: EmbeddedLog, before: list[bytes | None]) -> None:
    """The interrupted append is there once or not at all, what comes after it always."""
    offset = log.append(b"after")
    content = contents(log)
    assert content in ([*before, b"after"], [*before, *INTERRUPTED, b"after"])
    assert content[offset] == b"after"
    more = [b"%d" % number * 100 for number in range(8)]
    for value in more:
        log.append(value)
    assert contents(log) == content + more
    disk.crash()
    assert contents(opened(disk)) == content + more


def at_every_place(action: Callable[[int], Interruption]) -> Iterator[int]:
    """Run ``action`` with an interruption at the first place, the second, until none comes."""
    for at in count(1):
        if not action(at).has_come:
            return
        yield at


@pytest.mark.parametrize("filling", range(4))
def test_an_append_interrupted_at_any_disk_call_is_finished_by_the_next_one(filling: int) -> None:
    before: list[bytes | None] = [b"%d" % number * 200 for number in range(filling)]
    for at in count(1):
        disk = InterruptedDisk()
        log = opened(disk)
        for value in before:
            log.append(value)
        disk.at = at
        try:
            log.append_batch(INTERRUPTED)
        except Interrupted:
            check_goes_on(disk, log, before)
            continue
        assert at > 3
        return


@pytest.mark.parametrize(("filling", "fsync"), [(0, "always"), (3, "always"), (3, "never")])
@pytest.mark.slow
def test_an_interrupted_append_is_in_the_log_at_most_once(filling: int, fsync: str) -> None:
    config = LogConfig(
        segment_bytes=1024, index_interval_bytes=128, tail_cache_bytes=300, fsync=fsync
    )
    before: list[bytes | None] = [b"%d" % number * 200 for number in range(filling)]

    def interrupt(at: int) -> Interruption:
        disk = SimDisk(Random(1))
        log = opened(disk, config)
        for value in before:
            log.append(value)
        interruption = Interruption(at)
        try:
            with interruption:
                log.append_batch(INTERRUPTED)
        except Interrupted as error:
            try:
                if fsync == "never":
                    log.append(b"after")
                    log.flush()
                    content = contents(log)
                    assert content in (
                        [*before, b"after"],
                        [*before, *INTERRUPTED, b"after"],
                    )
                    disk.crash()
                    assert contents(opened(disk)) == content
                else:
                    check_goes_on(disk, log, before)
            except BaseException as failure:
                failure.add_note(f"interrupted at {error}")
                raise
        return interruption

    places = list(at_every_place(interrupt))
    assert len(places) > 50


@pytest.mark.long
@pytest.mark.parametrize("is_flushed_next", [False, True])
def test_an_interrupted_unsynced_append_is_in_the_log_at_most_once(
    is_flushed_next: bool,
) -> None:
    config = LogConfig(tail_cache_bytes=100, fsync="never")

    def interrupt(at: int) -> Interruption:
        disk = SimDisk(Random(1))
        log = opened(disk, config)
        log.append(b"before")
        interruption = Interruption(at)
        with suppress(Interrupted), interruption:
            log.append_batch(INTERRUPTED)
        after = [] if is_flushed_next else [b"after"]
        for value in after:
            assert log.append(value) == log.end_offset - 1
        log.flush()
        content = contents(log)
        assert content in ([b"before", *after], [b"before", *INTERRUPTED, *after])
        disk.crash()
        assert contents(opened(disk)) == content
        return interruption

    assert len(list(at_every_place(interrupt))) > 50


@pytest.mark.slow
@pytest.mark.parametrize("is_indexed", [False, True])
def test_an_interrupted_append_keeps_versions_and_record_ids_right(is_indexed: bool) -> None:
    first, second = (RecordData(b"x", b"a", {RECORD_ID: name}) for name in (b"1", b"2"))

    def action(at: int) -> Interruption:
        disk = SimDisk(Random(1))
        with EmbeddedLog(
            disk, DIRECTORY, CONFIG, FixedClock(), open_key_store=MemoryKeyStore
        ) as log:
            log.append_keyed([first])
            if is_indexed:
                log.newest(b"a")
            interruption = Interruption(at)
            with suppress(Interrupted), interruption:
                log.append_keyed([second], expected={b"a": 0})
            assert log.append_keyed([second], expected={b"a": 0})[:2] == (1, (1,))
            assert log.append_keyed([first]).is_duplicate
            assert log.append_keyed([(b"a", b"y")], expected={b"a": 1}).versions == (2,)
            assert [record.version for record in log.read_key(b"a")] == [0, 1, 2]
        return interruption

    assert len(list(at_every_place(action))) > 100


def test_an_interruption_during_close_releases_the_lock() -> None:
    for at in count(1):
        disk = InterruptedDisk()
        log = opened(disk)
        log.append(b"kept")
        disk.at = at
        try:
            log.close()
        except Interrupted:
            pass
        else:
            break
        again = opened(disk)
        assert contents(again) == [b"kept"]
        again.close()
    assert at > 3


def test_an_interruption_during_the_handling_of_a_disk_error_fences_the_log() -> None:
    disk = InterruptedDisk()
    log = opened(disk)
    log.append(b"before")
    # The write fails; the cutting of what it left is interrupted.
    disk.fail_at(1)
    disk.at = 1
    with pytest.raises(Interrupted):
        log.append(b"lost")
    with pytest.raises(LogFenced, match="after an error"):
        log.append(b"after")


def test_an_interruption_while_the_caller_handles_another_error_does_not_fence() -> None:
    disk = InterruptedDisk()
    log = opened(disk)
    disk.at = 1
    try:
        raise FileNotFoundError(2, "a file of the caller")
    except FileNotFoundError:
        with pytest.raises(Interrupted):
            log.append(b"interrupted")
    log.append(b"after")
    assert contents(log) == [b"interrupted", b"after"]


def test_a_timeout_from_a_signal_handler_is_not_a_disk_error() -> None:
    # TimeoutError is an OSError.
    for at in count(1):
        disk = InterruptedDisk()
        disk.error = TimeoutError("the caller's alarm")
        log = opened(disk)
        disk.at = at
        try:
            log.append_batch(INTERRUPTED)
        except TimeoutError:
            check_goes_on(disk, log, [])
        else:
            break
    assert at > 3


@contextmanager
def signal_when(is_time: Callable[[], bool]) -> Iterator[None]:
    """Send this thread a signal, whose handler raises Interrupted, as soon as ``is_time``."""

    def handler(number: int, frame: FrameType | None) -> None:
        nonlocal is_over
        if not is_over:
            is_over = True
            raise Interrupted

    def send() -> None:
        while not is_time():
            Event().wait(0.001)
        # A signal that arrives just before the thread waits for a lock does not end that wait.
        while not is_over:
            signal.pthread_kill(main, signal.SIGUSR1)
            Event().wait(0.05)

    main, is_over = get_ident(), False
    before = signal.signal(signal.SIGUSR1, handler)
    sender = Thread(target=send)
    sender.start()
    try:
        with pytest.raises(Interrupted):
            yield
    finally:
        sender.join()
        signal.signal(signal.SIGUSR1, before)


def test_a_thread_that_waits_for_a_flush_can_be_interrupted() -> None:
    log = opened(SimDisk(Random(1)))
    with log._commits.flush_mutex, signal_when(lambda: log._commits.waiting == 1):
        log.append(b"interrupted")
    assert log.append(b"after") == 1
    assert contents(log) == [b"interrupted", b"after"]
    log.close()


def test_a_thread_that_waits_at_a_gate_can_be_interrupted() -> None:
    log = opened(SimDisk(Random(1)))
    offsets: list[int] = []
    with log._commits.flush_mutex:
        leader = Thread(target=lambda: offsets.append(log.append(b"leader")))
        leader.start()
        while not log._commits.waiting:
            Event().wait(0.001)
        with signal_when(lambda: log._commits.waiting == 2):
            log.append(b"interrupted")
    leader.join()
    assert offsets == [0]
    assert log.append(b"after") == 2
    assert contents(log) == [b"leader", b"interrupted", b"after"]
    log.close()


def test_another_thread_flushes_if_the_flushing_one_is_interrupted() -> None:
    log = opened(SimDisk(Random(1)))
    offsets: list[int] = []

    def append_behind() -> None:
        while log._commits.waiting < 1:
            Event().wait(0.001)
        offsets.append(log.append(b"behind"))

    behind = Thread(target=append_behind)
    behind.start()
    with log._commits.flush_mutex, signal_when(lambda: log._commits.waiting == 2):
        log.append(b"interrupted")
    behind.join()
    assert offsets == [1]
    assert contents(log) == [b"interrupted", b"behind"]
    log.close()


def test_a_reader_at_the_end_of_the_log_can_be_interrupted() -> None:
    log = opened(SimDisk(Random(1)))
    with signal_when(lambda: log._commits.followers == 1):
        next(log.read(follow=True))
    assert log.append(b"after") == 0
    assert contents(log) == [b"after"]
    log.close()
