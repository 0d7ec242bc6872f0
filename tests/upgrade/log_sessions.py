"""Random operations on an embedded log, with the code of this release or of an earlier one.

A session lasts from one open of the log to the next. It appends, deletes and compacts. It ends with
a close, a killed process or a power cut, which can happen at any call to the disk.

This module is also a program, which runs with the source of an earlier release in ``PYTHONPATH``.
It reads pickled requests from stdin, each with the name of a function and its arguments, and writes
pickled results to stdout. So it may only use what both releases have.
"""

import errno
import pickle
import sys
from contextlib import suppress
from random import Random
from typing import Final

from quorumlog import KeyRing
from quorumlog.embedded.log import EmbeddedLog
from quorumlog.embedded.options import Options
from quorumlog.errors import QuorumlogError
from quorumlog.log.cleaning.compaction_plan import Compaction
from quorumlog.log.cleaning.retention import Retention
from quorumlog.log.config import LogConfig
from quorumlog.log.inspection.repair import repair
from sim.disk import SimDisk, SimulatedCrash

DIRECTORY: Final = "data"
LOCK_NAME: Final = "lock"

Files = dict[str, bytes]
"""The contents of all files in the directory of a log, by name."""

Contents = tuple[int, int, list[tuple[int, bytes | None, bytes | None, int]]]
"""Start offset, end offset, and the records, each as offset, key, value and timestamp."""


class Clock:
    """A clock that advances only if ``now_s`` is changed. Each session begins at another time."""

    def __init__(self, now_s: float) -> None:
        self.now_s = now_s

    def monotonic_s(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return round(self.now_s * 1000)


def disk_with(files: Files, seed: int) -> SimDisk:
    """Return a disk on which ``files`` are durable."""
    disk = SimDisk(Random(seed))
    disk.make_directory(DIRECTORY)
    for name, content in sorted(files.items()):
        file = disk.open(f"{DIRECTORY}/{name}", create=True)
        file.write_at(0, [content])
        file.sync()
        file.close()
    disk.sync_directory(DIRECTORY)
    return disk


def files_on(disk: SimDisk) -> Files:
    names = disk.list_directory(DIRECTORY)
    return {
        name: disk.content(f"{DIRECTORY}/{name}")
        for name in names
        if not name.startswith("removed-")
    }


def run_session(disk: SimDisk, log_seed: int, session: int) -> Files:
    """Run a session of the log with the seed ``log_seed``. Returns the files after its end."""
    rng = Random(f"{log_seed} {session}")
    log: EmbeddedLog | None = None
    is_cut = rng.random() < 0.5
    if rng.random() < 0.6:
        disk.crash_before(rng.choice((rng.randrange(1, 30), rng.randrange(1, 400))))
    elif rng.random() < 0.1:
        disk.fail_at(rng.randrange(1, 200), rng.choice((errno.EIO, errno.ENOSPC)))
    clock = Clock(1_000_000.0 + session * 5000)
    try:
        log = _open(disk, log_seed, rng, clock)
        # No release syncs this file. The system writes it within half a minute.
        lock = disk.open(f"{DIRECTORY}/{LOCK_NAME}")
        with suppress(OSError):
            lock.sync()
        lock.close()
        for _ in range(rng.choice((0, 3, 15, 40))):
            with suppress(QuorumlogError):
                _step(disk, log, rng, clock)
        disk.capacity_bytes = None
        if rng.random() < 0.5:
            log.close()
    except (SimulatedCrash, QuorumlogError):
        pass
    disk.capacity_bytes = None
    disk.crash() if is_cut else disk.kill()
    files = files_on(disk)
    if log is not None:
        # This ends its threads. What they still write is not in `files`.
        with suppress(SimulatedCrash, QuorumlogError):
            log.close()
    return files


def read_log(disk: SimDisk, log_seed: int) -> Contents:
    """Open the log, which writes to ``disk``, and return its contents."""
    log = EmbeddedLog(disk, DIRECTORY, LogConfig(keys=keys_of(log_seed, Random(0))), Clock(2e6))
    try:
        records = [(each.offset, each.key, each.value, each.timestamp_ms) for each in log.read()]
        return log.start_offset, log.end_offset, records
    finally:
        log.close()


def damage_and_repair(disk: SimDisk, log_seed: int, session: int) -> Files:
    """Damage a random file, and repair the log as ``quorumlog log repair`` does.

    Returns:
        The repaired files, or the undamaged ones if the log cannot be repaired.
    """
    before = files_on(disk)
    rng = Random(f"damage {log_seed} {session}")
    path = f"{DIRECTORY}/{rng.choice([*files_on(disk)])}"
    if rng.random() < 0.3:
        disk.remove(path)
    elif disk.content(path):
        disk.flip_bit(path, rng.randrange(len(disk.content(path))), rng.randrange(8))
    report = repair(
        disk, DIRECTORY, Clock(1_000_000.0 + session * 5000 + 2000), keys_of(log_seed, rng)
    )
    # Without actions, the damage was not found: release 0.1 does not detect a missing last segment.
    is_repaired = report.actions and not report.refusals and not report.error
    return files_on(disk) if is_repaired else before


def _open(disk: SimDisk, log_seed: int, rng: Random, clock: Clock) -> EmbeddedLog:
    of_log = Random(log_seed)
    config = LogConfig(
        segment_bytes=of_log.choice((1024, 4096, 16_384)),
        index_interval_bytes=256,
        tail_cache_bytes=rng.choice((0, 4096)),
        fsync=of_log.choice(("always", "always", "never")),
        keys=keys_of(log_seed, rng),
    )
    options = Options(
        retention=rng.choice((None, None, Retention(records=rng.choice((10, 30, 100))))),
        compaction=rng.choice((None, Compaction(min_dirty_ratio=0.0, tombstone_delay_s=10.0))),
        housekeeping_interval_s=86_400,
    )
    return EmbeddedLog(disk, DIRECTORY, config, clock, options)


def keys_of(log_seed: int, rng: Random) -> KeyRing | None:
    """Return the keys of the log. Every fifth log is encrypted, and each open chooses one of two
    keys."""
    if log_seed % 5:
        return None
    return KeyRing(rng.choice("ab"), {"a": b"a" * 32, "b": b"b" * 32}, Random(log_seed).randbytes)


def _step(disk: SimDisk, log: EmbeddedLog, rng: Random, clock: Clock) -> None:
    match rng.choices(range(8), (10, 4, 2, 4, 1, 1, 2, 1))[0]:
        case 0:
            log.append(_value(rng), key=_key(rng))
        case 1:
            log.append_batch([(_key(rng), _value(rng)) for _ in range(rng.randrange(1, 20))])
        case 2:
            log.delete_before(rng.randint(log.start_offset, log.end_offset))
        case 3:
            log.housekeep()
        case 4:
            log.flush()
        case 5:
            clock.now_s += rng.choice((0.1, 20.0))
        case 6:
            disk.capacity_bytes = sum(map(len, files_on(disk).values())) + rng.randrange(2000)
            log.housekeep()
            if rng.random() < 0.3:
                raise SimulatedCrash("while the disk is full")
        case 7:
            disk.capacity_bytes = None


def _key(rng: Random) -> bytes | None:
    return rng.choice((None, b"%d" % rng.randrange(8)))


def _value(rng: Random) -> bytes | None:
    return rng.choice((None, b"x" * rng.choice((1, 100, 600, 3000))))


_FUNCTIONS: Final = {each.__name__: each for each in (run_session, read_log, damage_and_repair)}


def _serve() -> None:
    while True:
        try:
            function, files, *arguments = pickle.load(sys.stdin.buffer)
        except EOFError:
            return
        disk = disk_with(files, arguments[0])
        try:
            answer = _FUNCTIONS[function](disk, *arguments)
        except QuorumlogError as error:
            answer = f"{type(error).__name__}: {error}"
        pickle.dump(answer, sys.stdout.buffer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    _serve()
