"""Opens and closes the replicas of this node according to the committed metadata.

The metadata only says which node should have which partition. This reconciler runs on every node
and makes that true there. Each partition is one Raft group, and *group* in this file never means a
consumer group. One call takes these steps:

1. Once after the start, list the Raft groups on disk, to find those that were deleted or moved
   while the node was down.
2. Remove the partitions of deleted topics. If a topic can still be brought back, its replicas are
   only closed.
3. *Release* the replicas that have moved to other nodes: delete them once their Raft group no
   longer relies on them.
4. Open the assigned partitions, and reopen those whose settings have changed. A partition that an
   operator has recovered on this node is taken over first (:mod:`.takeovers`).

A node also keeps a *group list* on disk, by which it notices that the directory of a replica was
lost. Such a replica must not start again as if it were new, because it would vote without the
batches that it has acknowledged. Nor must the replica of a deleted topic, which the metadata of a
restarted node may still have: see :meth:`LocalReplicaReconciler._must_catch_up_for`.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Final

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.logger import get_logger, text_of
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog._base.runtime.tasks import TaskGroup
from quorumlog.errors import (
    Corrupt,
    DiskFull,
    InvariantViolation,
    Overloaded,
    QuorumlogError,
    StorageError,
)
from quorumlog.log.cleaning.retention import is_segment_full
from quorumlog.log.config import LogConfig
from quorumlog.log.segments.disk_errors import lacks_space
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.control.leaders.first_elections import ROUND_SIZE, FirstElections
from quorumlog.server.control.takeovers import Takeovers
from quorumlog.server.metadata.capacity import PartitionCapacity, descriptors_of
from quorumlog.server.metadata.events import Change, PartitionChanged, PartitionRemoved
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.metadata.past_groups import search_for_first_new_group
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import METADATA_GROUP, Index, NodeId, RaftGroupId

_log = get_logger(__name__)

_OPENED_AT_ONCE: Final = 4
"""Partitions that are opened at the same time. Their syncs overlap. More threads only wait for the
interpreter's lock."""

_DURABLE_POLL_S: Final = 0.02
"""How often to check whether the log of the metadata is durable, while partitions wait for it."""

_CONFIRMED_POLL_S: Final = 0.5
"""How often to check whether the metadata is up to date, while replicas wait to be created or
deleted."""

_LIST_RETRY_S: Final = 1.0
"""The delay after a failure to list the stored groups, or to write the list of groups."""

FIRST_RETRY_S: Final = 0.5
"""The delay after the first failure to open or remove a partition. It doubles with each failure."""

LAST_RETRY_S: Final = 60.0
"""The longest delay."""

DAMAGED_RETRY_S: Final = 600.0
"""The delay for a damaged log. Only an operator can repair or restore it."""


@dataclass(slots=True)
class _Failure:
    """The last failure to open, close or remove a partition."""

    reason: str
    retry_at: float
    backoff: Backoff
    lacks_space: bool


class LocalReplicaReconciler:
    """Opens the replicas that the metadata assigns to this node, and removes all others.

    It runs after each change of the metadata. ``machines`` contains the state machine of each open
    partition. A failure affects only one partition, which is tried again later: see :attr:`closed`.

    A group is opened only after the command that created it is durable on this node. So the
    metadata's log shows which groups this node may have had
    (:mod:`quorumlog.server.metadata.past_groups`).
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        metadata: MetadataState,
        log_config: Callable[[TopicConfig], LogConfig],
        is_durable: Callable[[], bool],
        is_confirmed: Callable[[RaftGroupId, int], bool],
        requeue: Callable[[], None],
        new_machine: Callable[[RaftGroupId], PartitionMachine] = lambda group: PartitionMachine(),
        capacity: PartitionCapacity | None = None,
        is_down: Callable[[NodeId], bool] = lambda node: False,
        is_caught_up: Callable[[], bool] = lambda: True,
    ) -> None:
        """
        Args:
            log_config: makes the settings of a partition's log from those of its topic.
            is_durable: tells whether all commands that ``metadata`` has applied are durable on this
                node.
            is_confirmed: tells whether ``metadata`` was confirmed after the reassignment of a group
                that began at this index.
            requeue: triggers another :meth:`reconcile`.
            new_machine: makes the state machine of a partition.
            capacity: limits the open partitions; None: no limit.
            is_down: tells whether gossip misses a node.
            is_caught_up: tells whether ``metadata`` has all that was committed before this start.
        """
        self.machines: dict[RaftGroupId, PartitionMachine] = {}
        self.has_tried_all = False
        """Whether this object has tried to open all partitions that were stored at the start."""
        self.deferred: set[RaftGroupId] = set()
        """Partitions that stay closed for now. Trigger a call after removing some."""
        self.bugs: deque[Exception] = deque(maxlen=8)
        """The last exceptions that only a bug can cause; for simulators."""
        self._node_id = node_id
        self._host = host
        self._metadata = metadata
        self._log_config = log_config
        self._is_durable = is_durable
        self._is_confirmed = is_confirmed
        self._requeue = requeue
        self._new_machine = new_machine
        self._capacity = capacity
        self._is_down = is_down
        self._is_caught_up = is_caught_up
        self._takeovers = Takeovers(node_id, host, metadata, is_confirmed)
        self._stored: frozenset[RaftGroupId] = frozenset()
        """The Raft groups that were on disk when the node started."""
        self._opened_with: dict[RaftGroupId, LogConfig] = {}
        """The settings with which this process has last opened each partition, or tried to."""
        self._reserved: dict[RaftGroupId, int] = {}
        """The file descriptors of each partition that is open or being opened."""
        self._reserved_sum = 0
        self._elections = FirstElections(0)
        self._removed: list[RaftGroupId] = []
        """The partitions of deleted topics that are still to be closed or removed."""
        self._only_listed: set[RaftGroupId] = set()
        """Those of them whose files are deleted."""
        self._leftovers: set[RaftGroupId] = set()
        """Groups that may have data on this node without an open replica."""
        self._not_yet_created: list[RaftGroupId] = []
        """Stored groups that the metadata did not have yet when they were listed."""
        self._failures: dict[RaftGroupId, _Failure] = {}
        self._has_listed_stored = False
        self._listing_error: str | None = None
        self._find_first_new: Callable[[], RaftGroupId | None] = lambda: None
        """If the group list was lost: finds the first Raft group that this node never had."""
        self._list_is_complete = False
        """Whether :meth:`complete_group_list` has ended."""
        self._waits_for_disk = False

    def record(self, change: Change) -> None:
        """Remember the partitions that are deleted: the state of the metadata does not list them.

        A changed partition whose last attempt failed is tried again at once."""
        if isinstance(change, PartitionRemoved):
            self._removed.append(change.partition.group)
        if isinstance(change, PartitionRemoved | PartitionChanged):
            failure = self._failures.get(change.partition.group)
            if failure is not None:
                failure.retry_at = 0.0

    @property
    def closed(self) -> dict[RaftGroupId, str]:
        """The partitions that could not be opened or removed, with the reasons."""
        return {group: failure.reason for group, failure in self._failures.items()}

    def lacks_space(self, group: RaftGroupId) -> bool:
        """Whether a full disk keeps this node from opening its replica of ``group``."""
        failure = self._failures.get(group)
        return failure is not None and failure.lacks_space

    @property
    def has_removals(self) -> bool:
        """Whether partitions were deleted that are still to be closed or removed."""
        return bool(self._removed)

    def has_descriptors(self, group: RaftGroupId) -> bool:
        """Whether the file descriptors are reserved that the settings of ``group`` need."""
        exists = self._metadata.group(group) is not None
        return exists and self._reserved.get(group) == self._descriptors_of(group)

    async def reconcile(self) -> float | None:
        """Open, reopen and remove replicas.

        A partition that fails is added to :attr:`closed` and tried again later.

        Raises:
            InvariantViolation: a bug in this class, not in a single partition.
        """
        waits_s: list[float] = []
        if not self._has_listed_stored and not await self._list_stored():
            waits_s.append(_LIST_RETRY_S)
        if self._not_yet_created and self._is_caught_up():
            # The metadata may have created and moved them before this node could open them.
            self._leftovers.update(filter(self._is_needed, self._not_yet_created))
            self._not_yet_created.clear()
        for group in tuple(self._removed):
            await defer(Work.MAINTENANCE)
            await self._attempt(group, partial(self._remove, group))
        if any(group not in self._failures for group in self._removed):
            waits_s.append(_CONFIRMED_POLL_S)
        if not await self._release_unassigned():
            waits_s.append(_CONFIRMED_POLL_S)
        self._waits_for_disk = False
        if not await self._open_assigned():
            waits_s.append(_CONFIRMED_POLL_S)
        if self._not_yet_created:
            waits_s.append(_CONFIRMED_POLL_S)
        if self._waits_for_disk:
            waits_s.append(_DURABLE_POLL_S)
        if self._provoke_leaders_of_outdated():
            waits_s.append(_CONFIRMED_POLL_S)
        self.has_tried_all = self.has_tried_all or not self._waits_for_disk
        if self._failures:
            retry_at = min(failure.retry_at for failure in self._failures.values())
            retry_s = retry_at - asyncio.get_running_loop().time()
            # This call may have skipped a partition that is already due, and so may the next one.
            waits_s.append(max(retry_s, FIRST_RETRY_S))
        return min(waits_s, default=None)

    # -- failures ------------------------------------------------------------------------------

    async def _attempt(self, group: RaftGroupId, work: Callable[[], Awaitable[None]]) -> None:
        """Run ``work``, unless the delay after its last failure is not over.

        Every exception is caught, even one that only a bug can cause: it closes this replica, and
        must not close the others.
        """
        now = asyncio.get_running_loop().time()
        before = self._failures.get(group)
        if before is not None and now < before.retry_at:
            return
        try:
            await work()
        except Exception as error:
            is_expected = isinstance(error, QuorumlogError | OSError)
            if isinstance(error, InvariantViolation) or not is_expected:
                self.bugs.append(error)
                _log.error("partition_failed", group=group, error=repr(error), exc_info=error)
            self._record_failure(group, error, now)
        else:
            self._failures.pop(group, None)

    def _record_failure(self, group: RaftGroupId, error: Exception, now: float) -> None:
        before = self._failures.get(group)
        reason = text_of(error)
        backoff = Backoff(FIRST_RETRY_S, LAST_RETRY_S) if before is None else before.backoff
        if isinstance(error, Corrupt):
            backoff.delay_s = DAMAGED_RETRY_S
        if before is None or before.reason != reason:
            if isinstance(error, Corrupt):
                _log.error("partition_damaged", group=group, error=reason)
            else:
                _log.warning("partition_closed", group=group, error=reason)
        self._failures[group] = _Failure(
            reason, now + backoff.next_s(), backoff, lacks_space(error)
        )

    def metadata_opened(self, metadata_replica: Replica) -> None:
        """Call this in the turn of the event loop in which the metadata's replica was opened."""
        if not self._host.is_group_list_complete:
            self._find_first_new = search_for_first_new_group(self._metadata, metadata_replica)

    async def complete_group_list(self, caught_up: Callable[[], Awaitable[object]]) -> None:
        """If the list of this node's groups was lost, determine which groups are certainly new.

        These are the groups that the metadata's log had not created when this node started. If the
        log does not show that (``past_groups.py``), they are the groups that are created after
        ``caught_up`` returns. Until the result is written, groups that this node may have had are
        not opened. Afterwards the host reports them as damaged.
        """
        if await self._host.has_incomplete_group_list():
            first_new = await self._host.reads.in_thread(self._find_first_new, Work.MAINTENANCE)
            if first_new is None:
                await caught_up()
                first_new = RaftGroupId(self._metadata.next_group)
            await self._write_first_new(first_new)
        self._list_is_complete = True
        self._requeue()

    async def _write_first_new(self, group: RaftGroupId) -> None:
        """Write the result, and retry until that succeeds."""
        while True:
            try:
                await self._host.set_groups_known_from(group)
            except (DiskFull, OSError) as error:
                _log.warning("group_list_not_settled", error=str(error))
            else:
                return
            await asyncio.sleep(_LIST_RETRY_S)

    async def _list_stored(self) -> bool:
        """Find the groups on disk that were deleted or reassigned before the last snapshot.

        The changes after the snapshot are reported by :meth:`record`, the earlier ones are not. A
        group below ``next_group`` that the metadata does not contain was deleted, because numbers
        are not used again. Returns false if the directory cannot be listed. Then the partitions are
        opened when the metadata has caught up, and a later call tries again.
        """
        try:
            stored = await self._host.stored_groups()
        except (StorageError, OSError) as error:
            if self._listing_error != str(error):
                self._listing_error = str(error)
                _log.error("stored_partitions_not_listed", error=str(error))
            return False
        self._has_listed_stored = True
        self._stored = frozenset(stored)
        for group in stored:
            was_created = METADATA_GROUP < group < self._metadata.next_group
            if not was_created:
                if group != METADATA_GROUP:
                    self._not_yet_created.append(group)
            elif self._is_needed(group):
                self._leftovers.add(group)
            elif group not in self._removed:
                self._removed.append(group)
        return True

    async def _remove(self, group: RaftGroupId) -> None:
        """Close a deleted partition, and delete its files unless its topic can be brought back."""
        self.machines.pop(group, None)
        if self._is_needed(group):
            if group in self._host.replicas:
                self._leftovers.add(group)
            await self._host.close_group(group)
        elif self._is_durable():
            await self._host.delete_group(group)
            self._only_listed.discard(group)
            self._leftovers.discard(group)
        else:
            # A power failure could still take the deletion from this node, so the group stays in
            # the group list. The files cannot wait, because the metadata may need their space.
            if group not in self._only_listed:
                await self._host.delete_files(group)
                self._only_listed.add(group)
            return
        self._removed.remove(group)

    def _is_needed(self, group: RaftGroupId) -> bool:
        """Whether its topic exists, or can be brought back."""
        return self._metadata.group(group) is not None or self._metadata.is_kept(group)

    # -- replicas that were reassigned to other nodes ------------------------------------------

    async def _release_unassigned(self) -> bool:
        """Delete the replicas that are not assigned to this node any more.

        Returns false if some wait for a confirmation of the metadata. They may have been assigned
        to this node again in the meantime. To delete them would be safe, but they would have to be
        copied again."""
        are_confirmed = True
        for group in sorted({*self._host.replicas, *self._leftovers} - {METADATA_GROUP}):
            partition = self._metadata.group(group)
            if partition is None or not self._is_unassigned(group):
                continue
            if self._is_confirmed(group, partition.reassignment_index):
                await self._attempt(group, partial(self._release, group))
            else:
                are_confirmed = False
        return are_confirmed

    def _is_unassigned(self, group: RaftGroupId) -> bool:
        partition = self._metadata.group(group)
        return partition is not None and self._node_id not in partition.holders

    async def _release(self, group: RaftGroupId) -> None:
        """Delete a replica that has moved away, unless its Raft group may still rely on it.

        Only the replica's log can tell that, so a closed replica is opened first.
        """
        self._leftovers.add(group)
        if group not in self._host.replicas:
            if await self._host.is_replica_removed(group):
                self._leftovers.discard(group)
                return
            partition = self._metadata.group(group)
            if partition is None:
                return
            await self._open(partition, self._log_config(self._metadata.topic_of(group).config))
        if await self._host.remove_replica(group, self._config_index_without):
            self.machines.pop(group, None)
            self._leftovers.discard(group)

    def _config_index_without(self, replica: Replica) -> Index | None:
        """The index through which this node is not a member of the group. None if the group may
        rely on the data of ``replica``.

        Through ``config_index`` the members of the group are known, and this node is not among
        them. A leader that did not know the present assignment may have added the node again. Then
        the configuration that added it is after that index in the log of ``replica``: it must be
        there before the group can count an acknowledgement of this replica.
        """
        partition = self._metadata.group(replica.group)
        if partition is None or self._node_id in partition.holders:
            return None
        core = replica.core
        known_index = core.members_index or replica.restored_index
        if self._node_id in core.members.all_nodes and known_index > partition.config_index:
            return None
        return Index(partition.config_index)

    # -- replicas that are assigned to this node -----------------------------------------------

    async def _open_assigned(self) -> bool:
        """Open the partitions that are not open with their present settings, in the order of their
        groups, as the other nodes do. Returns false if some wait for the metadata to catch up."""
        are_known = True
        config_of = cache(self._log_config)
        for group in self._reserved.keys() - self._host.replicas.keys():
            self._reserve(group, 0)
        due: list[tuple[RaftGroupId, LogConfig]] = []
        for topic, partition in self._metadata.groups_of(self._node_id):
            if partition.group in self.deferred:
                continue
            if self._must_catch_up_for(partition.group):
                are_known = False
                continue
            group, config = partition.group, config_of(topic.config)
            is_open = group in self._host.replicas and self._opened_with[group] == config
            is_reserved = self._reserved.get(group) == descriptors_of(topic.config)
            is_ready = is_open and is_reserved and self._takeovers.due(partition) is None
            if not is_ready or group in self._failures:
                due.append((group, config))
        self._elections = FirstElections(len(due))
        for first in range(0, len(due), ROUND_SIZE):
            await self._open_round(deque(due[first : first + ROUND_SIZE]))
            await self._elections.end_round()
        await self._elections.finish()
        return are_known

    def _must_catch_up_for(self, group: RaftGroupId) -> bool:
        """Whether ``group`` may be missing on disk because this node deleted it before its start.

        A start begins with the last snapshot of the metadata, which may be older than the deletion.
        An empty replica could then elect a leader that lacks committed batches.
        """
        return group not in self._stored and not self._is_caught_up()

    def _provoke_leaders_of_outdated(self) -> bool:
        """Returns whether a replica takes itself for the only voter, although its partition has
        grown since. A quiesced leader would never tell it (``catch_up/outdated.py``)."""
        has_any = False
        for _, partition in self._metadata.groups_of(self._node_id):
            if not partition.config_index or len(partition.replicas) == 1:
                continue
            replica = self._host.replicas.get(partition.group)
            if replica is None or not replica.takes_part or not replica.core.is_only_voter:
                continue
            if partition.config_index > max(replica.core.members_index, replica.restored_index):
                replica.provoke(each for each in partition.replicas if each != self._node_id)
                has_any = True
        return has_any

    async def _open_round(self, due: deque[tuple[RaftGroupId, LogConfig]]) -> None:
        """Open the partitions in ``due``, ``_OPENED_AT_ONCE`` at a time, while an earlier round
        has its elections."""

        async def open_due() -> None:
            while due:
                group, config = due.popleft()
                await defer(Work.MAINTENANCE)
                await self._attempt(group, partial(self._ensure_open, group, config))

        async with TaskGroup() as tasks:
            tasks.create_task(self._elections.campaign())
            for _ in range(min(len(due), _OPENED_AT_ONCE)):
                tasks.create_task(open_due())

    async def _ensure_open(self, group: RaftGroupId, config: LogConfig) -> None:
        partition = self._metadata.group(group)
        if partition is None or self._node_id not in partition.holders:
            return  # deleted or reassigned while others were opened: the next call removes it
        needed = self._descriptors_of(group)
        if group in self._host.replicas:
            is_same = self._opened_with[group] == config and self._takeovers.due(partition) is None
            if is_same and not self._refusal(group, needed):
                self._reserve(group, needed)
                return
            await self._host.close_group(group)
        if group not in self._opened_with and not await self._may_open(group):
            return
        if not await self._takeovers.complete(partition, config):
            return
        try:
            if refusal := self._refusal(group, needed):
                raise Overloaded(refusal)
            self._reserve(group, needed)
            await self._open(partition, config)
        except BaseException:
            self._reserve(group, 0)
            raise

    def _descriptors_of(self, group: RaftGroupId) -> int:
        return descriptors_of(self._metadata.topic_of(group).config)

    def _refusal(self, group: RaftGroupId, needed: int) -> str:
        """The error if ``group`` would take file descriptors that connections need, or empty."""
        if self._capacity is None:
            return ""
        is_here = group in self._stored or group in self._opened_with
        used = self._reserved_sum - self._reserved.get(group, 0)
        # A partition whose data is here already has a higher limit than a new one.
        limit = self._capacity.stored if is_here else self._capacity.new
        return "" if used + needed <= limit else self._capacity.refusal(used, needed)

    def _reserve(self, group: RaftGroupId, descriptors: int) -> None:
        """Replace the number of file descriptors that are reserved for ``group``."""
        self._reserved_sum += descriptors - self._reserved.pop(group, 0)
        if descriptors:
            self._reserved[group] = descriptors

    async def _may_open(self, group: RaftGroupId) -> bool:
        """Whether ``group`` can be opened for the first time now. If not, a later call does it."""
        if not self._is_durable():
            self._waits_for_disk = True
            return False
        return self._list_is_complete or not await self._host.may_have_lost_group(group)

    async def _open(self, partition: PartitionInfo, config: LogConfig) -> None:
        group = partition.group
        self.machines[group] = machine = self._new_machine(group)
        self._opened_with[group] = config
        config = replace(config, is_segment_full=partial(self._is_segment_full, group))
        # A replica that was added later gets the configuration from the group's leader.
        is_member = self._node_id in partition.replicas
        members = Members(partition.replicas if is_member else ())
        try:
            replica = await self._host.open_group(group, members, machine, config)
        except BaseException:
            # There may be data on the disk nevertheless.
            self._leftovers.add(group)
            del self.machines[group]
            raise
        # The partition is new: its log is empty, and its members have never changed.
        if replica.log.last_index == 0 and not partition.config_index:
            self._elections.add(
                replica, is_preferred=self._first_leader(partition) == self._node_id
            )

    def _is_segment_full(self, group: RaftGroupId, size_bytes: int, records: int) -> bool:
        """Uses the present limits of the topic, so that changing them reopens no partition."""
        try:
            config = self._metadata.topic_of(group).config
        except KeyError:
            return False  # the topic was deleted
        if is_segment_full(config.retention, size_bytes, records):
            return True
        return config._is_tiered and is_segment_full(config._local_retention, size_bytes, records)

    def _first_leader(self, partition: PartitionInfo) -> NodeId:
        """The first replica of a new partition that can lead it now. Otherwise the others would
        wait an election timeout for a node that is down."""
        for node in partition.replicas:
            is_up = node == self._node_id or not self._is_down(node)
            if is_up and self._metadata.may_lead(node):
                return node
        return partition.replicas[0]
