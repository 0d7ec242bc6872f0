"""The ages of the records in this node's partitions, for decisions that delete records.

A leader never deletes by age on the basis of its own wall clock alone. It uses the time that a
majority of the nodes agrees on, otherwise that of the earliest clock, or the time for which the
process itself has seen the records (:mod:`quorumlog.log.cleaning.record_ages`).

In a restored cluster, a record counts as appended at the restore at the earliest. Otherwise the
first turn would delete all that has become old in the backup.
"""

from collections.abc import Callable
from math import ceil
from typing import NamedTuple

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.logger import get_logger
from quorumlog.log.cleaning.record_ages import Aged, IsOlder, RecordAges, SteadyClock
from quorumlog.replication.clocks import ClockTrust
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.cleaning.lone_clock import LoneClock
from quorumlog.types import Offset, RaftGroupId

_log = get_logger(__name__)


class AgedRecords(NamedTuple):
    """The records before ``next_offset``, whose age counts from ``last_timestamp_ms``."""

    next_offset: Offset
    last_timestamp_ms: int


class PartitionAges:
    """The source of ages for retention, compaction and uploads on one node.

    Call :meth:`update` before each turn over the partitions.
    """

    def __init__(
        self, host: GroupHost, clock: Clock, restore_ms: Callable[[], int] = lambda: 0
    ) -> None:
        """``clock`` must be the clock that timestamps the batches: ``host.clock``. ``restore_ms``
        returns the time of the restore that has created the cluster, or 0."""
        self._restore_ms = restore_ms
        self.lone_clock: LoneClock | None = None
        """The clock of a node without a network, which knows the time between its runs; or None."""
        self.first_due_ms: int | None = None
        """The earliest wall time at which records that were too young reach their age, so that an
        idle node knows when to look again. A caller that needs it sets it to None before a turn."""
        self._host = host
        self._clock = clock
        self._ages: dict[RaftGroupId, dict[str, RecordAges]] = {}
        """By Raft group, and by the name of the limit."""
        self._steady: SteadyClock | None = None
        """Starts when a majority first agrees on the time. It ignores later steps forward, because
        all clocks may be set forward together."""
        self._now_ms: int | None = None
        """The time for the ages in this turn; None: no other node's clock is known."""
        self._is_agreed = True

    def update(self) -> None:
        """Set the time for this turn. Log when the nodes begin or cease to agree on it."""
        for group in self._ages.keys() - self._host.replicas.keys():
            del self._ages[group]
        time = self._host.cluster_time
        self._now_ms = None if time is None else time.wall_ms
        if time is None:
            return
        if self._steady is None and time.is_agreed:
            self._steady = SteadyClock(self._clock)
        if self._steady is not None:
            self._now_ms = min(time.wall_ms, self._steady.wall_ms())
        if time.is_agreed is not self._is_agreed:
            self._is_agreed = time.is_agreed
            if time.is_agreed:
                _log.info("retention_by_majority_again")
            else:
                offsets_s = {
                    node: round(ahead_s, 3) for node, ahead_s in self._host.clock_offsets_s.items()
                }
                _log.warning("retention_by_earliest_clock", peers_ahead_s=offsets_s)

    def of(self, replica: Replica, limit: str) -> RecordAges:
        """What this process has seen of the log. Each ``limit`` of age needs its own history."""
        by_limit = self._ages.setdefault(replica.group, {})
        if limit not in by_limit:
            log = replica.log
            by_limit[limit] = RecordAges(self._clock, log.end_offset, log.last_timestamp_ms)
        return by_limit[limit]

    def is_older(
        self,
        replica: Replica,
        limit: str,
        age_s: float | None,
        seen_offset: int | None = None,
        *,
        deletes: bool = True,
    ) -> IsOlder:
        """The function that tells whether records are older than ``age_s``; None: they never are.

        Args:
            limit: a name for ``age_s``.
            seen_offset: the age of the records before it counts from now at the latest. None: the
                high watermark.
            deletes: False: the limit only moves records, so their age before a restore counts.
        """
        if age_s is None:
            return _never
        is_older = self._is_older(replica, limit, age_s, seen_offset)
        restore_ms = self._restore_ms() if deletes else 0

        def noting(records: Aged) -> bool:
            if records.last_timestamp_ms < restore_ms:
                records = AgedRecords(records.next_offset, restore_ms)
            if is_older(records):
                return True
            self.note_due(records.last_timestamp_ms, age_s)
            return False

        return noting

    def note_due(self, timestamp_ms: int, age_s: float) -> None:
        """Something is due when the records with ``timestamp_ms`` are ``age_s`` old."""
        # Records with a timestamp in the future age from now on.
        due_ms = min(timestamp_ms, self._clock.wall_ms()) + ceil(1000 * age_s) + 1
        if self.first_due_ms is None or due_ms < self.first_due_ms:
            self.first_due_ms = due_ms

    def _is_older(
        self, replica: Replica, limit: str, age_s: float, seen_offset: int | None
    ) -> IsOlder:
        """Choose the best clock that is known: the cluster's, a lone node's, or the monotonic
        one."""
        ages = self.of(replica, limit)
        ages.observe(replica.high_watermark.value if seen_offset is None else seen_offset, age_s)
        if self._now_ms is not None:
            return ages.by_cluster_time(age_s, self._now_ms)
        if (lone_clock := self.lone_clock) is not None:
            is_known = ages.by_monotonic_clock(age_s)
            age_ms = 1000 * age_s
            return lambda part: lone_clock.age_ms(part.last_timestamp_ms) > age_ms or is_known(part)
        if self._host.clock_trust is ClockTrust.ALONE:
            return ages.by_local_clock(age_s)
        return ages.by_monotonic_clock(age_s)


def _never(segment: object) -> bool:
    return False
