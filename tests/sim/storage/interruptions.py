"""Interrupts scenarios by crashes and errors, and checks the log afterwards."""

import errno
from contextlib import suppress
from random import Random
from typing import Final

from quorumlog.errors import DiskFull, LogFenced
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import DIRECTORY, append, open_complete
from sim.storage.scenarios import Scenario
from sim.storage.tracked import Discarded, TrackedLog, check_found, check_usable

CHECKED_LOGS: set[tuple[object, ...]] = set()
"""The states of logs that were checked with :func:`check_usable`. Most states occur repeatedly, and
are checked once."""
_MAX_CHECKED_LOGS: Final = 20_000
"""Limits the memory, because ``make storage`` may run for hours."""

_SEED_STEP: Final = 1009
_ENOUGH_BYTES: Final = 160 * 1024


def count_calls(scenario: Scenario) -> int:
    """Return the number of changing calls to the disk that ``scenario`` makes."""
    disk = SimDisk(Random(0))
    tracked = TrackedLog(disk, scenario.config)
    before = disk.changes
    scenario.run(tracked)
    return disk.changes - before


def calls_of(scenario: Scenario) -> range:
    """Return the numbers of these calls, and the one after the end of the scenario."""
    return range(1, count_calls(scenario) + 2)


def bytes_in(scenario: Scenario) -> tuple[int, int]:
    """Return the bytes on the disk when the log was opened, and a size that is enough for
    ``scenario``."""
    disk = SimDisk(Random(0))
    tracked = TrackedLog(disk, scenario.config)
    lowest = _used_bytes(disk)
    scenario.run(tracked)
    return lowest, lowest + _ENOUGH_BYTES


def power_cut(scenario: Scenario, call: int, seed: int) -> None:
    """Cut the power before the changing call with the number ``call``."""
    disk, tracked = crashed(scenario, call, seed)
    disk.crash()
    _check(disk, tracked, power_cut=True)


def power_cut_twice(scenario: Scenario, call: int, second: int, seed: int) -> None:
    """Cut the power as ``power_cut`` does, and again before a call of the recovery."""
    disk, tracked = crashed(scenario, call, seed)
    disk.crash()
    disk.crash_before(second)
    with suppress(SimulatedCrash):
        open_complete(disk, scenario.config).close()
    disk.crash()
    _check(disk, tracked, power_cut=True)


def refused_at_open(scenario: Scenario, call: int, second: int, seed: int) -> None:
    """Cut the power, and let a call of the recovery fail. The next recovery succeeds."""
    disk, tracked = crashed(scenario, call, seed)
    disk.crash()
    disk.fail_at(second, errno.EIO if seed % 2 else errno.ENOSPC)
    with suppress(OSError, LogFenced, DiskFull):
        open_complete(disk, scenario.config).close()
    disk.kill()
    tracked.after_kill = tracked.after_power_cut
    tracked.kill()
    disk.crash()
    _check(disk, tracked, power_cut=True)


def killed(scenario: Scenario, call: int) -> None:
    """Kill the process before a call. Everything that the next process finds must be durable."""
    disk, tracked = crashed(scenario, call, 0)
    disk.kill()
    tracked.kill()
    disk.crash()
    _check(disk, tracked, power_cut=True)


def io_error(scenario: Scenario, call: int, seed: int, *, cut: bool) -> bool:
    """Let a call fail, and then cut the power.

    Without ``cut``, the process is killed first, and another one opens the log before the power
    cut.

    Returns:
        Whether the log was fenced. Then it must refuse everything.
    """
    disk = SimDisk(Random(seed * _SEED_STEP + call))
    tracked = TrackedLog(disk, scenario.config)
    disk.fail_at(call, errno.EIO)
    try:
        scenario.run(tracked)
    except LogFenced:
        _check_fenced(tracked)
    except OSError:
        # The scenario was opening the log again, which does not fence it.
        pass
    fenced = tracked.log.is_fenced
    if not cut:
        disk.kill()
        tracked.kill()
    disk.crash()
    _check(disk, tracked, power_cut=True)
    return fenced


def full_at_call(scenario: Scenario, call: int, seed: int, code: int = errno.ENOSPC) -> int:
    """Let one call find the disk full, and cut the power after the scenario.

    Args:
        seed: if it is odd, the batches that wait for space are truncated.
        code: EMFILE lets the process lack file descriptors instead.

    Returns:
        The number of calls of the log that reported a full disk.
    """
    disk = SimDisk(Random(seed * _SEED_STEP + call))
    tracked = TrackedLog(disk, scenario.config, discards=seed % 2 == 1)
    disk.fail_at(call, code)
    return _run_full(disk, tracked, scenario)


def full_at_byte(scenario: Scenario, capacity_bytes: int, seed: int) -> int:
    """Limit the disk to ``capacity_bytes`` until the log has found it full. Finally cut the
    power."""
    disk = SimDisk(Random(seed * _SEED_STEP + capacity_bytes))
    tracked = TrackedLog(disk, scenario.config, discards=seed % 2 == 1)
    disk.capacity_bytes = capacity_bytes
    return _run_full(disk, tracked, scenario)


def _run_full(disk: SimDisk, tracked: TrackedLog, scenario: Scenario) -> int:
    try:
        scenario.run(tracked)
    except LogFenced:
        _check_fenced(tracked)
    except Discarded:
        pass
    except (DiskFull, OSError):
        # From opening or closing a log, which the scenario does not repeat.
        tracked.freed += 1
    disk.capacity_bytes = None
    disk.crash()
    _check(disk, tracked, power_cut=True)
    return tracked.freed


def crashed(scenario: Scenario, call: int, seed: int) -> tuple[SimDisk, TrackedLog]:
    disk = SimDisk(Random(seed * _SEED_STEP + call))
    tracked = TrackedLog(disk, scenario.config)
    disk.crash_before(call)
    with suppress(SimulatedCrash):
        scenario.run(tracked)
    return disk, tracked


def _check(disk: SimDisk, tracked: TrackedLog, *, power_cut: bool) -> None:
    log = open_complete(disk, tracked.config)
    check_found(log, tracked, power_cut=power_cut)
    ends = (log.start_index, log.start_offset, log.next_index, log.durable_index, log.commit_floor)
    state = (disk.image(DIRECTORY), ends, tracked.config)
    if state not in CHECKED_LOGS:
        check_usable(disk, log, tracked.config)
        if len(CHECKED_LOGS) == _MAX_CHECKED_LOGS:
            CHECKED_LOGS.clear()
        CHECKED_LOGS.add(state)


def _check_fenced(tracked: TrackedLog) -> None:
    for action in (tracked.log.flush, lambda: append(tracked.log), tracked.log.sync):
        try:
            action()
        except LogFenced:
            continue
        raise AssertionError("a fenced log did not refuse a call")
    tracked.log.close()


def _used_bytes(disk: SimDisk) -> int:
    disk.capacity_bytes, before = 1 << 60, disk.capacity_bytes
    free_bytes = disk.free_bytes()
    disk.capacity_bytes = before
    return (1 << 60) - (free_bytes or 0)
