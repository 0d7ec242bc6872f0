"""Short versions of the tests of the log, which find the mutants within about a second.

Each check is a function that raises an error if it finds a bug.
"""

import errno
from collections.abc import Callable
from contextlib import suppress
from random import Random
from unittest.mock import patch

from quorumlog.errors import Corrupt, DiskFull
from quorumlog.log.writing import writer
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import append, content, open_log
from sim.storage.interruptions import calls_of, io_error, power_cut
from sim.storage.keyed import KeyedLog
from sim.storage.scenarios import SCENARIOS, Scenario


def _named(name: str) -> Scenario:
    (scenario,) = [each for each in SCENARIOS if each.name == name]
    return scenario


def power_cuts(name: str, seeds: int = 3) -> Callable[[], None]:
    def run() -> None:
        scenario = _named(name)
        for call in calls_of(scenario):
            for seed in range(seeds):
                power_cut(scenario, call, seed)

    return run


def unfilled(check: Callable[[], None]) -> Callable[[], None]:
    """Return ``check`` without the zeros that the log otherwise writes ahead of small writes."""

    def run() -> None:
        with patch.object(writer, "_SMALL_WRITE_BYTES", 0):
            check()

    return run


def errors(name: str) -> Callable[[], None]:
    def run() -> None:
        scenario = _named(name)
        for call in calls_of(scenario):
            io_error(scenario, call, 0, cut=True)
            io_error(scenario, call, 0, cut=False)

    return run


def corruption() -> None:
    """Flip a bit in every tenth byte of a log. It must be detected or have no effect."""
    disk = SimDisk(Random(1))
    log = open_log(disk)
    append(log, 9, values=[b"x" * 300])
    log.flush()
    expected = content(log)
    disk.kill()
    for name in disk.list_directory("data"):
        path = f"data/{name}"
        raw = disk.content(path)
        for byte_position in [at for at in range(len(raw)) if raw[at]][::10]:
            disk.flip_bit(path, byte_position, byte_position % 8)
            copy = disk.copy()
            disk.flip_bit(path, byte_position, byte_position % 8)
            with suppress(Corrupt):
                found = content(open_log(copy))
                assert found == expected, (
                    f"bit {byte_position % 8} of byte {byte_position} of {path}"
                )


def torn_marks() -> None:
    """Cut the power while the start of the log is written a second time."""
    for seed in range(60):
        disk = SimDisk(Random(seed))
        log = open_log(disk)
        append(log, 3)
        log.flush()
        log.advance_commit_floor(3)
        log.advance_start(1)
        log.flush()
        log.advance_start(2)
        disk.crash_before(3)
        with suppress(SimulatedCrash):
            log.flush()
        disk.crash()
        assert open_log(disk).start_offset >= 1


def half_writes() -> None:
    """Truncate batches that a full disk has refused, and append fewer in their place."""
    for seed in range(40):
        disk = SimDisk(Random(seed))
        log = open_log(disk)
        append(log, 5, values=[b"same size"])
        disk.fail_at(1, errno.ENOSPC)
        with suppress(DiskFull):
            log.flush()
        log.truncate(2)
        append(log, 1, values=[b"same size"])
        log.flush()
        expected = content(log)
        disk.kill()
        assert content(open_log(disk)) == expected


def stale_index() -> None:
    """Replace index files by those from before a truncation. The log must ignore them."""
    disk = SimDisk(Random(1))
    log = open_log(disk)
    append(log, 9, values=[b"x" * 300])
    log.close()
    before = disk.copy()
    log = open_log(disk)
    log.truncate(2)
    append(log, 9, term=2, values=[b"y" * 350])
    log.close()
    for name in before.list_directory("data"):
        if name.endswith(".index") and disk.exists(f"data/{name}"):
            file = disk.open(f"data/{name}")
            file.truncate(0)
            file.write_at(0, [before.content(f"data/{name}")])
    log = open_log(disk)
    for index in range(log.last_index, 0, -1):
        assert log.slice(index, 1)[0].header.index == index


def compaction_cuts(outcomes: int = 3) -> None:
    """Cut the power at every call of a compaction, with ``outcomes`` different results for each."""
    start = SimDisk(Random(1))
    keyed = KeyedLog(start)
    for number in range(36):
        keyed.append((b"k%d" % (number % 3), b"%d" % number * 60))
    keyed.seal()
    keyed.log.close()
    call, is_done = 0, False
    while not is_done:
        call += 1
        for seed in range(outcomes):
            disk = start.copy()
            disk.rng.seed(call * 1009 + seed)
            again = _keyed_on(disk, keyed)
            disk.crash_before(call)
            try:
                again.compact()
                is_done = True
            except SimulatedCrash:
                pass
            disk.crash()
            again = _keyed_on(disk, keyed)
            again.check()
            again.compact()


def _keyed_on(disk: SimDisk, like: KeyedLog) -> KeyedLog:
    keyed = KeyedLog(disk)
    keyed.model = like.model.copy()
    keyed.log.advance_commit_floor(keyed.log.last_index)
    return keyed
