"""Small disks and wrong wall clocks, and the check of deletion by age.

Some seeds have one of the two for the whole run. The first seeds have neither, because the tests
search for other mutants with them.
"""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from quorumlog.log.format.batch import Batch, Kind
from quorumlog.server.partition.client_state_commands import is_client_state_command
from quorumlog.server.partition.start_command import StartCommand
from quorumlog.types import METADATA_GROUP
from sim.history import Violation
from sim.swarm import Swarm, rng_for

FIRST_SEED: Final = 100
_SHARE: Final = 0.08
_SEVERAL_SHARE: Final = 0.3
"""The share of seeds with small disks that have several partitions, and so a journal."""

DISK_BYTES: Final = 1024 * 1024
"""Enough for two logs with their preallocated files and some hundred records, which are less than
half of those that the producers send."""

RETENTION_MS: Final = 4000
_DAY_MS: Final = 86_400_000


def with_machine_faults(drawn: Swarm) -> Swarm:
    """Add a small disk or a wrong clock to the settings of some seeds."""
    if drawn.seed >= FIRST_SEED:
        if rng_for(drawn.seed, "small disks").random() < _SHARE:
            small = with_small_disks(drawn)
            has_several = rng_for(drawn.seed, "partitions on small disks").random() < _SEVERAL_SHARE
            return _with_three_partitions(small) if has_several else small
        if rng_for(drawn.seed, "wrong clocks").random() < _SHARE:
            return with_wrong_clocks(drawn)
    return drawn


def _plain(drawn: Swarm) -> Swarm:
    """Remove everything except clients of one topic with one partition."""
    faults = tuple(
        fault
        for fault in drawn.faults
        if fault not in ("corruption", "pause_leader", "outage", "clock_jump")
    )
    return replace(
        drawn,
        nodes=3,
        partitions=1,
        faults=faults,
        fault_interval_s=max(drawn.fault_interval_s, 0.15),
        fault_duration_s=min(drawn.fault_duration_s, 5.0),
        trims=False,
        moves=False,
        churns=False,
        replaces=False,
        recreates_topic=False,
        slow_disks=False,
        surveyors=0,
        holders=0,
        keyed=0,
    )


def with_small_disks(drawn: Swarm) -> Swarm:
    """Use disks that are too small for all records, but large enough for those that retention
    keeps."""
    return replace(
        _plain(drawn),
        disk_bytes=DISK_BYTES,
        segment_bytes=16 * 1024,
        producers=2,
        records_per_producer=300,
        max_append_bytes=min(drawn.max_append_bytes, 4096),
        max_inflight_bytes=min(drawn.max_inflight_bytes, 16 * 1024),
        record_bytes=2000,
        burst=20,
        batch_bytes=8 * 1024,
        retention_records=40,
        retention_ms=-1,
    )


def _with_three_partitions(small: Swarm) -> Swarm:
    """Retention keeps about as many records in all. Each further log has preallocated space."""
    return replace(small, partitions=3, retention_records=small.retention_records // 3)


def with_wrong_clocks(drawn: Swarm) -> Swarm:
    """Set the wall clock of one node to wrong times, and keep records for some seconds."""
    return replace(
        _plain(drawn),
        faults=(*_plain(drawn).faults, "wrong_clock"),
        wrong_clocks=True,
        max_skew_ms=100,
        retention_records=-1,
        retention_ms=RETENTION_MS,
    )


def wrong_skew_ms(rng: random.Random) -> int:
    """Return an error that is typical for a clock that was never set, or was set manually."""
    return rng.choice((-1, 1)) * rng.choice((60_000, _DAY_MS, 2 * _DAY_MS, 400 * _DAY_MS))


class AgeWatch:
    """Checks that retention deletes no record much too early in true time.

    It allows an error of half the limit, because the clocks may differ within their tolerance, and
    monotonic clocks have different speeds.
    """

    def __init__(self, now_s: Callable[[], float], retention_ms: int) -> None:
        self._now_s = now_s
        self._youngest_s = retention_ms / 2000
        self._appended: dict[tuple[int, int, int], float] = {}
        self._records: dict[int, list[float]] = {}
        """For each committed record of a group, the time when it was first appended to a log."""

    def appended(self, group: int, batch: Batch) -> None:
        header = batch.header
        self._appended.setdefault((group, header.index, header.term), self._now_s())

    def committed(self, group: int, batch: Batch) -> None:
        """Check a committed batch. Call this for all batches of a group in order."""
        header = batch.header
        records = self._records.setdefault(group, [])
        if header.kind is Kind.RECORDS:
            at_s = self._appended[group, header.index, header.term]
            records += [at_s] * header.record_count
        is_command = header.kind is Kind.COMMAND and group != METADATA_GROUP
        if is_command and not is_client_state_command(batch.body):
            self._check(group, StartCommand.decode(batch.body).first_offset)

    def _check(self, group: int, start_offset: int) -> None:
        if not start_offset:
            return
        age_s = self._now_s() - self._records[group][start_offset - 1]
        if age_s < self._youngest_s:
            raise Violation(
                f"group {group}: the record at {start_offset - 1} was deleted after {age_s:.3f} s"
            )
