"""Decides how far the partitions that this node leads are compacted (docs/design/storage.md).

Each decision is a command, and every replica carries it out (:mod:`.local_compaction`). A key is
deleted in three steps:

1. The records are compacted up to an offset. The tombstone of the key remains.
2. When every member has done so, the leader commits that offset and the time: the *horizon*.
3. The tombstones before the horizon are removed when it is ``tombstone_retention_ms`` old and all
   checkpoints, consumer groups and queues have passed it. If an operator has changed
   ``max_tombstone_retention_ms``, they are also removed when it is that old.

A partition has one horizon at a time. Otherwise new tombstones would postpone the removal.

The last record of a partition stays, also if it is a tombstone. The horizon
then remains, so that the tombstone can be removed as soon as another record follows. Only
committed records count for that. The same loop purges the aborted ones (:mod:`.aborted`).

A tombstone must stay while any replica has an older record of its key, or that record would count
again. The clean point of a replica is the offset up to which it has compacted. Cleanup ``scavenge``
removes only the records of truncated and deleted keys, and has no horizon.

The command is a ``CompactionState``, whose fields never decrease. ``compacted_to`` and
``scavenged_to`` are the offsets of step 1 for the two cleanups, ``horizon_offset`` is that of step
2, and ``tombstones_before`` that of step 3. ``control/controller.py`` runs the reconciler in a loop
on every node.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cached_property, partial
from itertools import takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work
from quorumlog.errors import IndexOutOfRange, OffsetOutOfRange, Unavailable
from quorumlog.log.cleaning.compaction_plan import clean_point_of, has_tombstones_before
from quorumlog.log.cleaning.retention import SegmentExtent
from quorumlog.log.format.batch import Draft
from quorumlog.log.log import SegmentInfo
from quorumlog.protocol.names import is_internal_table
from quorumlog.protocol.topic_config import COMPACT, DELETE, SCAVENGE, UNSET, TopicConfig
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.cleaning.open_partitions import Deletion, OpenPartition, OpenPartitions
from quorumlog.server.cleaning.partition_ages import AgedRecords, PartitionAges
from quorumlog.server.cleaning.retention import BUSY_INTERVAL_S
from quorumlog.server.partition.bucket.objects import Extent
from quorumlog.server.partition.compaction_state import CompactionState
from quorumlog.server.partition.uploaded import stable_offset_of, start_of
from quorumlog.types import NodeId, Offset, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.server.cleaning.aborted import LastRecords, Purges

MIN_DIRTY_RATIO: Final = 0.5
"""A partition is compacted when this share of its sealed segments, by size, never was. So each
record is read about twice."""

_SURVEYS_PER_RETENTION: Final = 24
"""While a group holds tombstones back, the groups are asked this often in each
``tombstone_retention_ms``. That takes a call for each group of the cluster."""

_DEFAULT_MAX_MS: Final = TopicConfig().max_tombstone_retention_ms
"""With this ``max_tombstone_retention_ms``, overdue tombstones are only reported. The value itself
cannot change to "no limit": existing topics store it, and nodes of all releases must agree on it
when they apply the creation of a topic."""

_log = get_logger(__name__)

GroupsBehind = Callable[[Mapping[RaftGroupId, int]], Awaitable[Mapping[RaftGroupId, Sequence[str]]]]
"""See ``GroupReaders.behind`` in ``groups/readers.py``."""


class _Release(NamedTuple):
    """Tombstones before ``offset`` that are due, unless a group needs them. ``checkpoints`` have
    not reached them, which requires ``is_overdue``. Unless ``is_forced``, they stay for those."""

    partition: OpenPartition
    term: int
    offset: Offset
    is_overdue: bool
    checkpoints: Sequence[str]

    @property
    def is_forced(self) -> bool:
        limit_ms = self.partition.config.max_tombstone_retention_ms
        return self.is_overdue and limit_ms != _DEFAULT_MAX_MS


class CompactionReconciler:
    """The leader's side of compaction. It proposes one command at a time for each partition."""

    def __init__(
        self,
        *,
        host: GroupHost,
        partitions: OpenPartitions,
        ages: PartitionAges,
        interval_s: float,
        on_committed: Callable[[], None],
        groups_behind: GroupsBehind,
        unscavenged_objects: Callable[[RaftGroupId], Sequence[Extent]],
    ) -> None:
        """
        Args:
            on_committed: is called when a proposed command has its outcome, also after a failure.
                It triggers this node's local compaction.
            groups_behind: finds the consumer groups and queues that still need tombstones.
                the bucket (:mod:`.erasure`).
            unscavenged_objects: returns some objects from ``scavenged_to`` on, without a request.
        """
        self.is_busy = False
        """Whether the last call has left further steps for the next one."""
        self._unscavenged_objects = unscavenged_objects
        self._host = host
        self._partitions = partitions
        self._ages = ages
        self._busy_interval_s = min(interval_s, BUSY_INTERVAL_S)
        self._on_committed = on_committed
        self._proposed: set[RaftGroupId] = set()
        """The Raft groups whose last command has no outcome yet."""
        self._decided: list[Deletion] = []
        """The decisions of the present call. They wait until this node has confirmed that its copy
        of the topics' settings is current, so that no outdated setting deletes records."""
        self._groups_behind = groups_behind
        self._releases: dict[RaftGroupId, _Release] = {}
        """Those of the present call. One survey of the groups serves them all."""
        self._next_survey_s: dict[RaftGroupId, float] = {}
        """For the partitions whose tombstones a group has held back."""
        self._reported: set[RaftGroupId] = set()
        """The partitions whose overdue tombstones the log has reported."""

    # These two are imported at their first use, because most nodes have no transactions.

    @cached_property
    def _purges(self) -> "Purges":
        from quorumlog.server.cleaning.aborted import Purges

        return Purges(self._host)

    @cached_property
    def _last_records(self) -> "LastRecords":
        from quorumlog.server.cleaning.aborted import LastRecords

        return LastRecords()

    def purge_waits_for(self, replica: Replica) -> Sequence[NodeId]:
        """At the leader: the members that hold up the purge of aborted batches, if any."""
        return self._purges.waits_for(replica)

    async def reconcile(self) -> float | None:
        """Take the next step in each partition. If there was one, return the short time in seconds
        until the next call. None: the loop waits for its usual interval."""
        is_busy = awaits_purge = False
        self._ages.update()
        async for partition in self._partitions:
            replica = partition.replica
            if partition.machine.transactions.is_used and replica.serving:
                with self._partitions.isolated(replica, "compaction_failed"):
                    is_busy |= await self._purge(partition)
                awaits_purge |= self._purges.may_end_soon(replica)
            if partition.config.cleanup == DELETE or replica.group in self._proposed:
                continue
            catalog = partition.machine.catalog
            reaches_bucket = partition.config.cleanup == SCAVENGE
            if catalog is not None and catalog.has_records and not reaches_bucket:
                continue  # the removal of a tombstone would bring a record in the bucket back
            if replica.serving and not replica.is_low_on_space:
                with self._partitions.isolated(replica, "compaction_failed"):
                    is_busy |= await self._step(partition)
        is_busy |= await self._release_unneeded()
        decided, self._decided = self._decided, []
        await self._partitions.propose_confirmed(decided, "compaction_failed")
        self.is_busy = is_busy or bool(self._proposed)
        return self._busy_interval_s if is_busy or awaits_purge else None

    async def _purge(self, partition: OpenPartition) -> bool:
        """Take the next step in the purge of aborted batches, and return whether there was one."""
        replica = partition.replica
        if replica.group in self._proposed:
            return False
        purge = await self._purges.next_step(partition)
        frees_space = partition.machine.needs_purge
        if purge is None or (replica.is_low_on_space and not frees_space):
            return False
        self._propose_draft(replica, partition.machine.purge_draft(purge), uses_reserve=frees_space)
        return True

    async def _step(self, partition: OpenPartition) -> bool:
        """Take the next step in one partition, and return whether there was one."""
        segments, damage = await partition.replica.trimmer.segments_before_damage()
        if damage is not None:
            partition.replica.reads.report(damage)
        state = partition.machine.compaction
        if partition.config.cleanup == SCAVENGE:
            return await self._advance(partition, segments)
        if state.scavenged_to:
            return False  # this node has not applied the change of the setting yet
        if state.horizon_offset > state.tombstones_before:
            has_stepped = await self._release_tombstones(partition)
        else:
            has_stepped = await self._set_horizon(partition, segments)
        return has_stepped or await self._advance(partition, segments)

    # -- records -------------------------------------------------------------------------------

    async def _advance(self, partition: OpenPartition, segments: Sequence[SegmentInfo]) -> bool:
        """Let the replicas compact more records, if that is due. Returns whether it took a step.

        It is due if ``MIN_DIRTY_RATIO`` is reached, or if the first record that was never compacted
        is *late*: older than ``max_compaction_lag_ms``.
        """
        config = partition.config
        replica = partition.replica
        state = partition.machine.compaction
        end = stable_offset_of(replica)
        # The first offset that was never compacted.
        first = max(state.compacted_to, state.scavenged_to, start_of(replica))
        if first >= end or not replica.serving:
            return False
        parts = self._sealed_parts(partition, segments)
        term = replica.core.term
        first_ms = await _timestamp_at(replica, parts, first)
        is_same = replica.core.term == term and partition.machine.compaction == state
        if first_ms is None or not (is_same and replica.serving):
            return False
        max_lag_s = _seconds(config.max_compaction_lag_ms)
        exceeds_max_lag = self._ages.is_older(replica, "max lag", max_lag_s)
        is_late = exceeds_max_lag(AgedRecords(Offset(first + 1), first_ms))
        if is_late and replica.log.active_base_offset <= first:
            # Only sealed segments are compacted, so seal the one with the late record.
            replica.trimmer.roll()
            return True
        ready = list(takewhile(lambda part: part.next_offset <= end, parts))
        if config.min_compaction_lag_ms > 0:
            age_s = _seconds(config.min_compaction_lag_ms)
            ready = list(takewhile(self._ages.is_older(replica, "min lag", age_s), ready))
        if not ready or ready[-1].next_offset <= first:
            return False
        if not is_late and _dirty_ratio(ready, first) < MIN_DIRTY_RATIO:
            return False
        offset, applied = ready[-1].next_offset, replica.applied_index
        if config.cleanup == COMPACT:
            self._decide(partition, CompactionState(compacted_to=offset, commands_through=applied))
        else:
            self._decide(partition, CompactionState(scavenged_to=offset, commands_through=applied))
        return True

    def _sealed_parts(
        self, partition: OpenPartition, segments: Sequence[SegmentInfo]
    ) -> Sequence[SegmentExtent]:
        """The sealed segments, after the objects if the partition has records in the bucket."""
        catalog = partition.machine.catalog
        if catalog is None or not catalog.has_records:
            return segments[:-1]
        objects = catalog.outline(self._unscavenged_objects(partition.replica.group))
        local = (each for each in segments[:-1] if each.next_offset > objects[-1].next_offset)
        return [*objects, *local]

    # -- tombstones ----------------------------------------------------------------------------

    async def _set_horizon(self, partition: OpenPartition, segments: Sequence[SegmentInfo]) -> bool:
        """Commit a new horizon, if there are tombstones whose older records no member has."""
        config = partition.config
        replica = partition.replica
        machine = partition.machine
        before = machine.compaction.horizon_offset
        # The leader checks its own segments first, so that it does not ask the members in vain.
        if config.tombstone_retention_ms == UNSET or not _has_new_tombstones(
            segments, before, clean_point_of(segments)
        ):
            return False
        clean_point = await self._host.clean_points.of_members(replica)
        if clean_point is None:
            return False
        # The clean point of a log without records is its end.
        offset = min(clean_point, machine.compaction.compacted_to)
        if not _has_new_tombstones(segments, before, offset):
            return False
        now_ms = self._host.clock.wall_ms()
        self._propose(partition, CompactionState(horizon_offset=offset, horizon_ms=now_ms))
        return True

    async def _release_tombstones(self, partition: OpenPartition) -> bool:
        """Let the replicas remove the tombstones before the horizon, if that is due. Where groups
        may read the partition, :meth:`_release_unneeded` decides, and this returns False."""
        config = partition.config
        replica = partition.replica
        state = partition.machine.compaction
        offset = min(state.horizon_offset, _first_kept_offset(partition))
        aborted = partition.machine.transactions.aborted
        if aborted is not None:
            offset = min(offset, await self._last_records.offset_in(replica, aborted))
        if offset <= state.tombstones_before or not replica.serving:
            return False
        horizon = AgedRecords(state.horizon_offset, state.horizon_ms)

        def is_horizon_older(limit: str, age_ms: int) -> bool:
            is_older = self._ages.is_older(replica, limit, _seconds(age_ms), state.horizon_offset)
            return is_older(horizon)

        is_old = is_horizon_older("tombstones", config.tombstone_retention_ms)
        is_overdue = is_horizon_older("max tombstones", config.max_tombstone_retention_ms)
        # A client whose checkpoint is before a tombstone would never learn of the deletion.
        behind = _checkpoints_before(partition, offset)
        if not is_old or (behind and not is_overdue):
            return False
        release = _Release(partition, replica.core.term, offset, is_overdue, behind)
        if behind and not release.is_forced:
            self._report_wait(release, ())
            return False
        # Each group has an internal table, so asking for those would take a square number of calls.
        if is_internal_table(partition.name.partition("/")[0]):
            self._reported.discard(replica.group)
            self._decide(partition, CompactionState(tombstones_before=offset), unread_by=behind)
            return True
        now_s = asyncio.get_running_loop().time()
        if release.is_forced or now_s >= self._next_survey_s.get(replica.group, 0):
            self._releases[replica.group] = release
        return False

    def _report_wait(self, release: _Release, groups: Sequence[str]) -> None:
        """Name the readers of overdue tombstones once, because they may be abandoned."""
        at = release.partition.replica.group
        if release.is_overdue and at not in self._reported:
            self._reported.add(at)
            _log.warning(
                "tombstones_held_back",
                partition=release.partition.name,
                before_offset=release.offset,
                checkpoints=release.checkpoints,
                groups=list(groups),
            )

    async def _release_unneeded(self) -> bool:
        """Decide on the tombstones that are due in this call. Returns whether any are released."""
        releases, self._releases = self._releases, {}
        behind: Mapping[RaftGroupId, Sequence[str]] = {}
        if releases:
            try:
                offsets = {at: release.offset for at, release in releases.items()}
                behind = await self._groups_behind(offsets)
            except Unavailable:
                releases = {at: each for at, each in releases.items() if each.is_forced}
                behind = dict.fromkeys(releases, ("(unknown)",))
        now_s, has_released = asyncio.get_running_loop().time(), False
        if releases:
            self._next_survey_s = {
                at: due_s for at, due_s in self._next_survey_s.items() if due_s > now_s
            }
        for at, release in releases.items():
            partition, groups = release.partition, behind.get(at, ())
            if groups and not release.is_forced:
                self._report_wait(release, groups)
                retention_s = partition.config.tombstone_retention_ms / 1000
                self._next_survey_s[at] = now_s + retention_s / _SURVEYS_PER_RETENTION
                continue
            self._reported.discard(at)
            state = CompactionState(tombstones_before=release.offset)
            # The release replaces another step of this call: one command is proposed at a time.
            self._decided = [it for it in self._decided if it.partition is not partition]
            propose = partial(self._propose, partition, state, release.checkpoints, groups)
            self._decided.append(Deletion(partition, release.term, propose))
            has_released = True
        return has_released

    def _decide(
        self, partition: OpenPartition, state: CompactionState, unread_by: Sequence[str] = ()
    ) -> None:
        """Propose ``state`` at the end of this call, if the settings are confirmed then."""
        propose = partial(self._propose, partition, state, unread_by)
        self._decided.append(Deletion(partition, partition.replica.core.term, propose))

    def _propose(
        self,
        partition: OpenPartition,
        state: CompactionState,
        unread_by: Sequence[str] = (),
        groups: Sequence[str] = (),
    ) -> None:
        """Propose ``state``. ``unread_by`` names the checkpoints that may miss tombstones, and
        ``groups`` the consumer groups and queues."""
        replica, before = partition.replica, state.tombstones_before
        if not set(_checkpoints_before(partition, before)) <= set(unread_by):
            return  # a checkpoint was set since the decision
        self._propose_draft(replica, partition.machine.compaction_draft(state))
        if unread_by or groups:
            _log.warning(
                "tombstones_removed_unread",
                partition=partition.name,
                before_offset=before,
                checkpoints=unread_by,
                groups=list(groups),
            )

    def _propose_draft(self, replica: Replica, command: Draft, uses_reserve: bool = False) -> None:
        outcome = replica.propose(command, uses_reserve=uses_reserve)
        self._proposed.add(replica.group)

        def ended(_: "asyncio.Future[object]") -> None:
            self._proposed.discard(replica.group)
            self._on_committed()

        outcome.add_done_callback(ended)


def _first_kept_offset(partition: OpenPartition) -> Offset:
    """The offset from which tombstones stay, however old they are.

    Programs that restore their state through Kafka's protocol wait for the record before the high
    watermark. They cannot read tables."""
    end = partition.replica.high_watermark.value
    return end if partition.config.table else Offset(end - 1)


def _seconds(setting_ms: int) -> float | None:
    return None if setting_ms == UNSET else setting_ms / 1000


async def _timestamp_at(
    replica: Replica, parts: Sequence[SegmentExtent], offset: int
) -> int | None:
    """The time of the batch with ``offset``; for a record in the bucket, of the end of its part.
    None: the record has left the log during the read."""
    log = replica.log
    if offset < log.start_offset:
        return next(each.last_timestamp_ms for each in parts if each.next_offset > offset)

    def read() -> int:
        return next(log.headers(log.index_of_offset(offset))).timestamp_ms

    try:
        return await replica.read(read, Work.MAINTENANCE)
    except (OffsetOutOfRange, IndexOutOfRange):
        return None


def _dirty_ratio(segments: Sequence[SegmentExtent], first: int) -> float:
    """The share of the bytes of ``segments`` from the offset ``first`` on, as if all records of a
    segment had the same size."""
    dirty_bytes = sum(
        each.size_bytes * min((each.next_offset - first) / (each.next_offset - each.base_offset), 1)
        for each in segments
        if each.next_offset > max(first, each.base_offset)
    )
    return dirty_bytes / sum(each.size_bytes for each in segments)


def _has_new_tombstones(segments: Sequence[SegmentInfo], horizon_offset: int, offset: int) -> bool:
    """Whether there may be tombstones from ``horizon_offset`` to ``offset``."""
    return offset > horizon_offset and any(has_tombstones_before(each, offset) for each in segments)


def _checkpoints_before(partition: OpenPartition, offset: int) -> list[str]:
    """The names of the clients' checkpoints that have not reached ``offset``."""
    checkpoints = partition.machine.latest_client_state.checkpoints_of_clients
    return sorted(name for name, position in checkpoints.items() if position < offset)
