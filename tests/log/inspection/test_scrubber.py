"""The scrubber finds corruption in cold segments at its rate, and reports no change as
corruption."""

import errno
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from quorumlog.errors import ConfigError
from quorumlog.log.config import LogConfig
from quorumlog.log.inspection.damage import Finding, Flaw, Severity, Span
from quorumlog.log.inspection.examine import examine
from quorumlog.log.inspection.examined import Examined, Progress, Task
from quorumlog.log.inspection.scrubber import Scrubber
from quorumlog.log.inspection.verify import verify
from quorumlog.log.log import Log
from quorumlog.log.segments.paths import parent_of
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.throttle import Stopped
from sim.disk import SimDisk
from sim.storage.batches import DIRECTORY, FixedClock, append, content, open_log
from support.events import logged

BYTES_S = 10_000


class Stop:
    """A signal that waits by moving the clock; ``on_wait`` sees each wait."""

    def __init__(self, clock: FixedClock) -> None:
        self.clock = clock
        self.is_stopped = False
        self.waited: list[float] = []
        self.on_wait: Callable[[], None] = lambda: None

    def is_set(self) -> bool:
        return self.is_stopped

    def wait(self, timeout: float) -> bool:
        self.waited.append(timeout)
        self.clock.now_s += timeout
        self.on_wait()
        return self.is_stopped


class Setting:
    """A log of several segments, and a scrubber on it."""

    def __init__(self, bytes_s: int = BYTES_S) -> None:
        self.disk = SimDisk(Random(1))
        self.clock = FixedClock()
        self.log: Log = open_log(self.disk, clock=self.clock)
        append(self.log, 40, values=[b"x" * 200])
        self.log.advance_commit_floor(40)
        self.log.flush()
        self.stop = Stop(self.clock)
        self.found: list[Finding] = []
        self.scrubber = Scrubber(
            self.log,
            self.disk,
            self.clock,
            self.stop,
            bytes_s=bytes_s,
            pause_s=60.0,
            on_finding=self.found.append,
        )
        self.paths = [info.path for info in self.log.segments()]

    def round(self) -> list[str]:
        """One round; the files that were checked."""
        paths = []
        while (checked := self.scrubber.check_next()) is not None:
            paths.append(checked.path)
        return paths


@pytest.fixture
def setting() -> Setting:
    return Setting()


def test_a_pass_checks_all_segments(setting: Setting) -> None:
    assert len(setting.paths) > 3
    assert setting.round() == setting.paths
    assert setting.round() == setting.paths
    assert setting.found == []


def test_corruption_is_reported_once_with_file_position_and_offsets(setting: Setting) -> None:
    setting.disk.flip_bit(setting.paths[1], DATA_START + 90, 3)
    setting.round()
    setting.round()
    [finding] = setting.found
    assert (finding.severity, finding.flaw) == (Severity.DAMAGE, Flaw.BATCHES)
    assert (finding.file, finding.position) == (setting.paths[1], DATA_START)
    first = setting.log.segments()[1].base_offset
    assert finding.offsets == Span(first, first + 1)


@pytest.mark.parametrize("byte_position", [9, 4096 + 8, 8192 + 8])
def test_headers_and_marks_are_checked_too(setting: Setting, byte_position: int) -> None:
    setting.disk.flip_bit(setting.paths[2], byte_position, 1)
    setting.round()
    assert [finding.file for finding in setting.found] == [setting.paths[2]]


def test_an_unreadable_header_does_not_prevent_checks_of_other_segments() -> None:
    setting = Setting()
    setting.log.close()
    setting.disk.flip_bit(setting.paths[0], DATA_START + 90, 1)
    setting.disk.flip_bit(setting.paths[1], 9, 1)
    log = open_log(setting.disk, clock=setting.clock)
    scrubber = Scrubber(
        log,
        setting.disk,
        setting.clock,
        setting.stop,
        bytes_s=BYTES_S,
        on_finding=setting.found.append,
    )
    while scrubber.check_next() is not None:
        pass
    assert {finding.file for finding in setting.found} >= {setting.paths[0], setting.paths[1]}
    log.close()


def test_the_scrubber_reads_at_its_rate(setting: Setting) -> None:
    setting.round()
    setting.round()
    assert setting.scrubber.bytes_read > 4 * BYTES_S
    assert setting.clock.now_s == pytest.approx(setting.scrubber.bytes_read / BYTES_S, rel=0.05)


def test_the_pause_after_a_pass_ends_when_the_scrubber_is_stopped(setting: Setting) -> None:
    def stop_at_pause() -> None:
        setting.stop.is_stopped = setting.stop.waited[-1] == 60.0

    setting.stop.on_wait = stop_at_pause
    setting.scrubber.run()
    assert setting.scrubber.segments_checked == len(setting.paths)
    setting.stop.is_stopped = True
    with pytest.raises(Stopped):
        setting.scrubber.check_next()


@pytest.mark.parametrize("now_ms", [0, 1, 2, 7])
def test_the_first_pass_begins_at_a_segment_that_depends_on_the_time(
    setting: Setting, monkeypatch: pytest.MonkeyPatch, now_ms: int
) -> None:
    """So that lives shorter than a round do not all read the same segments."""
    monkeypatch.setattr(setting.clock, "wall_ms", lambda: now_ms)
    sealed = setting.paths[:-1]
    begin = now_ms % len(sealed)
    assert setting.round() == sealed[begin:] + sealed[:begin] + setting.paths[-1:]
    assert setting.round() == setting.paths


def test_an_error_is_logged_and_the_other_segments_are_checked(
    setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A bug, or no memory, in one segment ends neither the thread nor the round."""
    looked_at: list[str] = []

    def failing(disk: SimDisk, task: Task, progress: Progress) -> Examined:
        looked_at.append(task.source.path)
        if task.source.path == setting.paths[1]:
            raise MemoryError
        return examine(disk, task, progress)

    monkeypatch.setattr("quorumlog.log.inspection.scrubber.examine", failing)

    def stop_at_second_pause() -> None:
        setting.stop.is_stopped = setting.stop.waited.count(60.0) == 2

    setting.stop.on_wait = stop_at_second_pause
    with logged("scrub_failed") as events:
        setting.scrubber.run()
        assert events.get_nowait()["level"] == "error"
    assert looked_at == setting.paths


def test_segments_that_are_deleted_during_a_check_are_not_corrupt() -> None:
    setting = Setting(bytes_s=4096)
    log = setting.log
    end = log.segments()[2].base_offset

    def delete() -> None:
        log.advance_start(end)
        log.flush()
        log.remove_deleted()

    setting.stop.on_wait = delete
    paths = setting.round()
    assert setting.found == []
    assert paths[-1] == setting.paths[-1]
    assert not setting.disk.exists(setting.paths[0])


def test_a_segment_that_changes_during_a_check_is_checked_again(setting: Setting) -> None:
    """A torn write of a mark is there at the first look and gone at the second."""
    path = setting.paths[0]
    setting.disk.flip_bit(path, 4096 + 8, 1)
    looks = 0

    def repair() -> None:
        nonlocal looks
        looks += 1
        if looks == 4:
            setting.disk.flip_bit(path, 4096 + 8, 1)

    slow = Scrubber(
        setting.log,
        setting.disk,
        setting.clock,
        setting.stop,
        bytes_s=4096,
        on_finding=setting.found.append,
    )
    setting.stop.on_wait = repair
    # A wait comes behind each of the first three pages; at the next one the mark was looked at.
    slow.check_next()
    assert looks > 5
    assert setting.found == []


def test_appends_and_rolls_continue_during_a_check(setting: Setting) -> None:
    left = iter(range(20))
    setting.stop.on_wait = lambda: _append(setting.log) if next(left, None) is not None else None
    assert setting.round() == setting.paths
    assert len(setting.round()) > len(setting.paths)
    assert setting.found == []
    assert len(content(setting.log)) > 40
    setting.log.close()
    before = len(setting.found)
    setting.scrubber.run()
    assert len(setting.found) == before


def _append(log: Log) -> None:
    append(log, 1, values=[b"x" * 400])
    log.flush()


def test_invalid_settings_are_refused(setting: Setting) -> None:
    with pytest.raises(ConfigError, match="not 1 and"):
        Scrubber(setting.log, setting.disk, setting.clock, setting.stop, bytes_s=1)
    assert DIRECTORY in setting.paths[0]


def test_a_segment_that_another_program_has_deleted_is_reported(setting: Setting) -> None:
    setting.disk.remove(setting.paths[1])
    setting.round()
    assert [(each.flaw, each.file) for each in setting.found] == [
        (Flaw.MISSING_SEGMENT, setting.paths[1])
    ]


def test_the_indexes_that_a_power_failure_tears_are_no_findings(setting: Setting) -> None:
    disk = setting.disk
    disk.crash()
    assert Flaw.INDEX in {
        each.flaw for each in verify(disk, parent_of(setting.paths[0]))[0].findings
    }
    log = open_log(disk, clock=setting.clock)
    scrubber = Scrubber(
        log, disk, setting.clock, setting.stop, bytes_s=BYTES_S, on_finding=setting.found.append
    )
    while scrubber.check_next() is not None:
        pass
    assert scrubber.segments_checked > 2
    assert setting.found == []


class Quiet(Setting):
    """A log whose only segment is the active one, with 3 committed and 3 uncommitted batches."""

    def __init__(self) -> None:
        self.disk = SimDisk(Random(1))
        self.clock = FixedClock()
        self.log = Log.open(self.disk, DIRECTORY, LogConfig(), self.clock)
        append(self.log, 6, values=[b"x" * 200])
        self.log.advance_commit_floor(3)
        self.log.flush()
        self.path = self.log.segments()[0].path
        self.batch_bytes = (self.log.segments()[0].size_bytes - DATA_START) // 6
        self.stop = Stop(self.clock)
        self.found = []
        self.scrubber = Scrubber(
            self.log, self.disk, self.clock, self.stop, bytes_s=4096, on_finding=self.found.append
        )

    def flip(self, offset: int) -> None:
        self.disk.flip_bit(self.path, DATA_START + offset * self.batch_bytes + 90, 3)


def test_every_damaged_place_of_the_active_segment_is_reported() -> None:
    quiet = Quiet()
    for offset in (0, 2, 5):
        quiet.flip(offset)
    quiet.round()
    assert [each.offsets for each in quiet.found] == [Span(0, 1), Span(2, 3), Span(5, 6)]


def test_corruption_of_the_active_segment_is_found_while_batches_are_appended() -> None:
    quiet = Quiet()
    quiet.flip(1)
    quiet.stop.on_wait = lambda: _append(quiet.log)
    quiet.round()
    assert [each.offsets for each in quiet.found] == [Span(1, 2)]


@pytest.mark.parametrize("is_seen_intact", [True, False])
def test_a_place_that_is_repaired_and_damaged_again_is_reported_again(is_seen_intact: bool) -> None:
    quiet = Quiet()
    intact = quiet.disk.content(quiet.path)
    quiet.flip(1)
    quiet.round()
    file = quiet.disk.open(quiet.path)
    file.write_at(0, [intact])
    file.sync()
    file.close()
    if is_seen_intact:
        quiet.round()
    quiet.flip(1)
    quiet.round()
    assert [each.offsets for each in quiet.found] == [Span(1, 2)] * 2


def test_a_truncation_during_each_check_causes_no_finding(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each check reads the same mark, and then misses the same batches."""
    quiet = Quiet()

    def truncate_after_the_mark(*arguments: Any) -> None:
        quiet.log.truncate(4)
        quiet.log.flush()

    def refill_and_examine(disk: SimDisk, task: Task, progress: Progress) -> Examined:
        append(quiet.log, 7 - quiet.log.next_index, values=[b"x" * 200])
        quiet.log.flush()
        examined = examine(disk, task, progress)
        assert examined.findings
        return examined

    monkeypatch.setattr("quorumlog.log.inspection.examine.load_index", truncate_after_the_mark)
    monkeypatch.setattr("quorumlog.log.inspection.scrubber.examine", refill_and_examine)
    checked = quiet.scrubber.check_next()
    assert quiet.found == []
    assert "has changed during each check" in checked.obstacle


@pytest.mark.parametrize("seed", range(30))
def test_no_change_of_the_log_between_two_reads_causes_a_finding(seed: int) -> None:
    rng, setting = Random(seed), Setting(bytes_s=4096)
    log = setting.log

    def change() -> None:
        choice = rng.random()
        if choice < 0.4:
            append(log, rng.randint(1, 6), values=[b"x" * rng.choice([200, 400])])
        elif choice < 0.7:
            log.truncate(rng.randint(log.commit_floor + 1, log.next_index))
        elif choice < 0.8:
            log.roll()
        elif choice < 0.9:
            log.advance_commit_floor(rng.randint(log.commit_floor, log.last_index))
        else:
            log.advance_start(log.committed_offset())
            log.flush()
            log.remove_deleted()
        if rng.random() < 0.7:
            log.flush()

    setting.stop.on_wait = change
    for _ in range(20):
        setting.round()
    assert setting.scrubber.segments_checked >= 20
    assert setting.found == []


def test_a_lack_of_file_descriptors_is_no_finding(monkeypatch: pytest.MonkeyPatch) -> None:
    quiet = Quiet()

    def refuse(path: str) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(quiet.disk, "open_readonly", refuse)
    with pytest.raises(OSError, match="Too many"):
        quiet.scrubber.check_next()
    assert quiet.found == []
