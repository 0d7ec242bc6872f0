"""All Raft groups of one node: opens, closes and removes replicas and passes messages to them."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Clock, ClockReading, Disk, Executor, PeerTransport, Space
from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS, Budgets
from quorumlog._base.runtime.cancellation import finish
from quorumlog._base.runtime.disk_reads import DiskReads
from quorumlog._base.runtime.idleness import Idleness
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import Closed, Corrupt, DiskFull, ForeignLog, InvariantViolation, StorageError
from quorumlog.log.cleaning.compaction_plan import Compaction
from quorumlog.log.log import LogConfig
from quorumlog.log.segments.disk_errors import lacks_space
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.replication.batch_memory import BatchMemory
from quorumlog.replication.catch_up.clean_points import FIRST_CLEAN_TYPE, CleanPoints
from quorumlog.replication.catch_up.generations import Generation, is_left_behind
from quorumlog.replication.catch_up.messages import is_repair_message
from quorumlog.replication.catch_up.pacing import CatchUpPacer, CommitTimer
from quorumlog.replication.catch_up.resync import ONLY_COPY, OUTDATED, only_copy_advice
from quorumlog.replication.catch_up.state_receiver import is_needed
from quorumlog.replication.clock_exchange import ClockExchange
from quorumlog.replication.clocks import CLOCK_GROUP, ClockTrust, ClusterTime
from quorumlog.replication.commit_publisher import CommitPublisher
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.ready import Event, LeaderChanged
from quorumlog.replication.disk_latency import (
    DISK_GROUP,
    SLOW_S,
    DiskLatencyMonitor,
    write_something,
)
from quorumlog.replication.file_watch import FileWatch
from quorumlog.replication.flush_place import FlushPlace, FlushRunner, FlushThreads
from quorumlog.replication.group_files import GroupFiles
from quorumlog.replication.journal.journal import Journal
from quorumlog.replication.opening import GroupSpec, Opener
from quorumlog.replication.pipeline import Pipeline
from quorumlog.replication.quiescence.heartbeat import HEARTBEAT_GROUP, NOTICE_GROUP
from quorumlog.replication.quiescence.quiescer import Quiescer
from quorumlog.replication.reopening import Reopener
from quorumlog.replication.replica import Replica
from quorumlog.replication.saved_state import MachineState
from quorumlog.replication.space_monitor import SPACE_GROUP, SpaceMonitor
from quorumlog.replication.state_machine import StateMachine
from quorumlog.replication.worklists import Worklists
from quorumlog.types import METADATA_GROUP, Index, NodeId, RaftGroupId, Term

if TYPE_CHECKING:
    from quorumlog.log.cleaning.compaction import Compactor
    from quorumlog.log.cleaning.compaction_pass import OnRemoved
    from quorumlog.log.segments.key_ring import KeyRing
    from quorumlog.replication.catch_up.takeover import SkipOffsets, Takeover
    from quorumlog.replication.repair.repairs import Repairs
    from quorumlog.replication.repair.surroundings import Contents

HARD_STATE_THREADS: Final = 4
"""Threads that save terms and votes and flush the journal, in addition to those of the executor for
everything else."""

REOPENING: Final = "it is being opened again"
"""The reason of a replica that is closed for a moment, for example to install a state."""

_log = get_logger(__name__)


@dataclass(slots=True)
class HostCounts:
    """The new leaders that the replicas of a host have seen, and the damage that it has found."""

    metadata_leaders: int = 0
    partition_leaders: int = 0
    corruptions: int = 0


class GroupHost:
    """The owner of all replicas of Raft groups on one node, and of what they share: heartbeats, the
    comparison of clocks, the journal, the reserve of space and the rate of catching up. A replica
    is stored in ``directory/<group>/``: segments, indexes, saved states, ``hard-state``.

    All calls are made in one event loop. ``events`` receives the events of the cores: elections,
    leaders, configurations.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        directory: str,
        disk: Disk,
        clock: Clock,
        executor: Executor,
        transport: PeerTransport,
        rng: random.Random,
        config: ReplicationConfig | None = None,
        events: Callable[[Replica, Event], None] = lambda replica, event: None,
        hard_state_executor: Executor | None = None,
        keys: "KeyRing | None" = None,
        read_executor: Executor | None = None,
        budgets: Budgets = DEFAULT_BUDGETS,
        contents: "Callable[[], Contents | None]" = lambda: None,
        metadata_has_grown: Callable[[], bool] = lambda: False,
    ) -> None:
        """
        Args:
            hard_state_executor: saves terms and votes and flushes the journal, so that these do not
                wait behind the flushes of all groups. None: ``executor`` does.
            keys: encrypt the journal, which serves only the groups that have this key ring.
            read_executor: reads what is not in the page cache. None: ``executor`` does.
            contents: returns what the owner knows of its logs, or None if they are no partitions.
                It is first called after damage.
            metadata_has_grown: blocks. Tells from damaged files whether a cluster that this node
                has formed alone has got further voters.
        """
        self.node_id = node_id
        self.budgets = budgets
        self.executor = executor
        self.disk = disk
        self._directory = directory
        self._config = config or ReplicationConfig()
        self._rng = rng
        self._send = transport.send
        self._events = events
        self._contents = contents
        self._metadata_has_grown = metadata_has_grown

        self.counts = HostCounts()
        self.replicas: dict[RaftGroupId, Replica] = {}
        self._specs: dict[RaftGroupId, GroupSpec] = {}
        self._restored: dict[RaftGroupId, list[str]] = {}
        """The segments to examine when their group is open."""
        self._locks: dict[RaftGroupId, asyncio.Lock] = {}
        self._work: Worklists[Replica] = Worklists()
        self._repairs: Repairs | None = None
        self._has_spare_handles = True
        self._closed = False

        self._create_peer_monitors(clock)
        self._create_storage(clock, keys, read_executor or executor)
        flushes = self._create_journal(clock, hard_state_executor or executor)
        self._create_recovery(clock)
        self._opener = self._create_opener(flushes, hard_state_executor)
        self._pipeline = self._create_pipeline(clock, transport)

    def _create_peer_monitors(self, clock: Clock) -> None:
        """Create the parts that exchange heartbeats, clocks and disk delays with other nodes."""
        self.incarnation = self._rng.getrandbits(64)
        """Differs between two runs of a node, and between nodes."""
        self.idleness = Idleness()
        """It ends when a quiesced group gets work."""
        self._quiescer = Quiescer(
            node_id=self.node_id,
            incarnation=self.incarnation,
            replicas=self.replicas,
            config=self._config,
            clock=clock,
            send=self._send,
            idleness=self.idleness,
            work=self._work,
        )
        self.readiness = self._quiescer.readiness
        self._clocks = ClockExchange(
            node_id=self.node_id,
            clock=clock,
            interval_s=self._config.clock_interval_s,
            tolerance_s=self._config.clock_tolerance_s,
            first_interval_s=self._config.raft.heartbeat_s,
            neighbours=self._quiescer.neighbours,
            send=self._send,
        )
        self.clock = self._clocks.clock
        """The clock for the timestamps of batches, and for every comparison with times of other
        nodes. It is this node's clock, corrected if a majority of the nodes contradicts it."""
        probe = partial(write_something, self.disk, self._reserve_path)
        self.disk_monitor = DiskLatencyMonitor(
            directory=self._directory,
            normal_s=self._config.raft.heartbeat_s,
            clock=clock,
            neighbours=self._quiescer.neighbours,
            send=self._send,
            probe=lambda: self.executor.run(probe),
            idleness=self.idleness,
        )

    def _create_storage(
        self, clock: Clock, keys: "KeyRing | None", read_executor: Executor
    ) -> None:
        """Create the parts that hold the batches of all groups, in memory and on disk."""
        config, directory = self._config, self._directory
        self._batch_memory = BatchMemory(self.budgets, self._unflushed_bytes, clock.monotonic_s)
        self.is_crowded = self._batch_memory.is_crowded
        self.is_read_only = config.is_read_only
        self._files = GroupFiles(
            self.disk, directory, clock, self.node_id, keys, config.journal, self.budgets.tail_bytes
        )
        self.only_copy_advice = only_copy_advice(directory, keys)
        self.reads = DiskReads(read_executor)
        self.space = SpaceMonitor(
            disk=self.disk,
            path=self._reserve_path,
            reserve_bytes=config.reserve_bytes,
            grows=config.is_alone,
            retry_s=config.disk_full_retry_s,
            clock=clock,
            executor=self.executor,
            replicas=self.replicas,
            send=self._send,
            reopen=lambda group: self.reopen(self.replicas[group], _nothing),
        )
        """Handles a full disk."""
        self.commits = CommitPublisher(self.disk, directory, self.executor)
        """Tells the programs that read the files how far they are committed, once it is started."""

    def _create_journal(self, clock: Clock, flush_executor: Executor) -> FlushRunner:
        """Returns the runner of its flushes, which also runs those of the replicas."""
        self.flush_place = FlushPlace(self._config.loop_flush_s)
        threads = None
        # Without a network, no other node could take over from a disk that hangs.
        if not self._config.is_alone and isinstance(flush_executor, FlushThreads):
            threads = flush_executor
        flushes = FlushRunner(self.flush_place, self.disk_monitor.latency, clock, threads)
        self.journal = Journal(
            files=self._files.journal,
            clock=clock,
            executor=self.executor,
            flush_executor=flush_executor,
            flushes=flushes,
            work=self._work,
            reserve=self.space.reserve,
            write_back=self.complete_files,
        )
        """Makes the small appends of all groups durable together."""
        return flushes

    def _create_recovery(self, clock: Clock) -> None:
        """Create the parts that find lost files, and make replicas complete again."""
        self._pacer = CatchUpPacer(self._config.catch_up_bytes_s, clock.monotonic_s)
        self._reopener = Reopener(
            replicas=self.replicas,
            lock_of=self.lock_of,
            reopen=self._reopen,
            retry_s=self._config.disk_full_retry_s,
        )
        self.clean_points = CleanPoints(
            node_id=self.node_id,
            rng=self._rng,
            send=self._send,
            remove=self.remove_replica,
            journal=self.journal,
        )
        self.file_watch = FileWatch(
            replicas=self.replicas,
            files=self._files,
            journal=self.journal,
            executor=self.executor,
            idleness=self.idleness,
            on_damage=self.report_damage,
            on_healed=self.count_corruption,
        )
        """Finds deleted files that no read or write has missed yet, once the owner starts it."""

    def _create_opener(self, flushes: FlushRunner, hard_state_executor: Executor | None) -> Opener:
        return Opener(
            node_id=self.node_id,
            files=self._files,
            disk=self.disk,
            clock=self.clock,
            executor=self.executor,
            send=self._send,
            rng=self._rng,
            config=self._config,
            pacer=self._pacer,
            reads=self.reads,
            mender_of=lambda group: self.repairs.mender_of(group),
            is_impaired=lambda group: bool(self._repairs and self._repairs.is_impaired(group)),
            flushes=flushes,
            work=self._work,
            journal=self.journal,
            timers=self._quiescer,
            disk_monitor=self.disk_monitor,
            hard_state_executor=hard_state_executor,
            is_closing=lambda: self._closed,
            space=self.space,
            memory=self._batch_memory,
            on_event=self._report,
            on_damage=self._damaged,
            start_empty=self.clean_points.empty,
            set_aside=self._set_aside,
            install=self._install,
        )

    def _create_pipeline(self, clock: Clock, transport: PeerTransport) -> Pipeline:
        return Pipeline(
            work=self._work,
            replicas=self.replicas,
            transport=transport,
            clock=clock,
            journal=self.journal,
            notices=self._quiescer.notices,
            publisher=self.commits,
            commit_timer=CommitTimer(self._pacer),
            receive_other=self._receive,
            memory=self._batch_memory,
        )

    @property
    def _reserve_path(self) -> str:
        """The file that only reserves space. So the probe of the disk can write to it too."""
        return f"{self._directory}.reserve"

    def _unflushed_bytes(self) -> int:
        # A fenced replica never flushes, and must not stop the others.
        return sum(each.log.unflushed_bytes for each in self.replicas.values() if each.takes_part)

    @property
    def election_timeout_s(self) -> float:
        return self._config.raft.election_timeout_s

    @property
    def is_alone(self) -> bool:
        """Whether this node has no network."""
        return self._config.is_alone

    def has_contact(self, node: NodeId) -> bool:
        """Whether a heartbeat of ``node`` has arrived within the last election timeout.

        Only nodes that share a group with this one send heartbeats.
        """
        return self._quiescer.has_contact(node)

    def wake(self) -> None:
        """A leader is needed, or a node may have failed: detect failures at the usual speed. See
        ``ReplicationConfig.idle_after_s``."""
        self._quiescer.wake()

    @property
    def is_quiesced(self) -> bool:
        """Whether all groups are quiesced, and no leader among them has unfinished work."""
        return self._quiescer.is_quiesced

    @property
    def is_resting(self) -> bool:
        """Whether this node and all that it hears have no partitions, and no work."""
        return self._quiescer.is_resting

    def contact_since(self, node: NodeId) -> float | None:
        """Since when :meth:`has_contact` has been true, by this host's clock; None: it is not."""
        return self._quiescer.contact_since(node)

    def last_contact_at(self, node: NodeId) -> float | None:
        """When the last heartbeat of ``node`` arrived, by this host's clock; None: none did."""
        return self._quiescer.last_contact_at(node)

    @property
    def timeout_slack_s(self) -> float:
        """How much longer than its timeouts this node waits for others at present. Above 0 if any
        of them is overloaded; see
        :class:`~quorumlog.replication.quiescence.round_trips.RoundTrips`."""
        return self._quiescer.timeout_slack_s()

    def timeout_slack_for(self, node: NodeId) -> float:
        """How many seconds longer than usual a round trip to ``node`` takes at present."""
        return self._quiescer.timeout_slack_for(node)

    @property
    def clock_trust(self) -> ClockTrust:
        """How this node's wall clock compares with those of the nodes that share groups with it."""
        return self._clocks.trust

    @property
    def cluster_time(self) -> ClusterTime | None:
        """The time according to this node's wall clock and those of the nodes that share groups
        with it."""
        return self._clocks.cluster_time

    @property
    def clock_offsets_s(self) -> dict[NodeId, float]:
        """How many seconds the wall clock of each node that shares groups with this one is ahead of
        this node's clock. Without nodes that have not answered lately."""
        return self._clocks.offsets_s

    @property
    def clock_readings(self) -> Mapping[NodeId, ClockReading]:
        """The newest reading of the clocks of each node that shares groups with this one."""
        return self._clocks.readings

    def leaderless(self) -> list[RaftGroupId]:
        """The groups whose local replica takes part and knows no leader. Cheap if most groups are
        quiesced."""
        return self._quiescer.leaderless()

    def inactive(self) -> dict[RaftGroupId, str]:
        """The groups whose local replica is open but takes no part, with the reasons. Checks all
        groups."""
        return {
            group: self._reason_of(replica)
            for group, replica in self.replicas.items()
            if not replica.takes_part
        }

    def _reason_of(self, replica: Replica) -> str:
        failed = self._reopener.failed.get(replica.group)
        if failed is not None:
            return f"it could not be opened again: {failed}"
        damage = self.damage_of_only_copy(replica)
        if damage is not None:
            return f"it is fenced: {damage.damage}. {damage.way_out}"
        if replica.failure is not None:
            return f"it is fenced: {replica.failure}"
        return REOPENING

    def damage_of_only_copy(self, replica: Replica) -> Corrupt | None:
        """The corruption that has fenced ``replica``, with its way out, if no peer can heal it."""
        if isinstance(replica.failure, Corrupt) and replica.core.members.voting == (self.node_id,):
            return self.with_advice(replica.failure)
        return None

    def disk_delay_of(self, node: NodeId) -> float:
        """How many seconds longer than usual a flush on the disk of ``node`` takes at present, as
        it reports itself; 0 without a report."""
        return self.disk_monitor.delay_of(node)

    def has_slower_disk(self, node: NodeId) -> bool:
        """Whether the disk of ``node`` is slow, and slower than this node's. Then it should not
        lead instead.

        There is no margin above this node's delay. Callers ask again and again, so a single slow
        flush here would be enough to move leaderships to a disk that is always slow."""
        return self.disk_monitor.delay_of(node) > max(SLOW_S, self.disk_monitor.delay_s())

    def close_idle_files(self) -> None:
        """If file descriptors become scarce, close the files that are open only for later reads.
        Connections and new partitions need the descriptors."""
        had_spare, has_spare = self._has_spare_handles, self.disk.has_spare_handles()
        self._has_spare_handles = has_spare
        # Readers close later ones at once.
        if had_spare and not has_spare:
            for replica in self.replicas.values():
                replica.log.maintenance.close_idle_files()

    def disk_space(self) -> Space | None:
        """Of the file system with the groups. Blocks."""
        return self.disk.space(self._directory)

    def path_of(self, group: RaftGroupId) -> str:
        return self._files.path_of(group)

    def create_compactor(
        self,
        replica: Replica,
        settings: Compaction,
        on_removed: "OnRemoved",
    ) -> "Compactor":
        """A compactor for the log of ``replica``, for :meth:`Trimmer.compact`."""
        from quorumlog.log.cleaning.compaction import Compactor

        config = self._specs[replica.group].log_config
        return Compactor(
            replica.log,
            self.disk,
            self.path_of(replica.group),
            config.segment_bytes,
            settings,
            self.clock,
            replica.trimmer.stop,
            config.keys,
            on_removed,
        )

    async def open_group(
        self,
        group: RaftGroupId,
        members: Members,
        state_machine: StateMachine,
        log_config: LogConfig,
    ) -> Replica:
        """Open the group's log, or create it, and take part in the group.

        Damaged batches are repaired while the replica runs. A log that cannot be opened is
        quarantined and replaced by an empty one, which cannot lead until it is complete again
        (:mod:`quorumlog.replication.catch_up.resync`). The same happens if the
        directory is missing (:mod:`quorumlog.replication.group_list`).

        When a replica receives the state of another one, it is closed and opened again with the
        same state machine. Then ``replicas`` has another object.

        Args:
            members: the configuration before the first one in the log.
            state_machine: a new one. It gets the newest saved state and the batches after it, or
                all batches.

        Raises:
            Corrupt: the log is damaged or missing, and this is the only voter, or too many
                directories are quarantined already, or term and vote are lost without a known
                limit. Nothing was changed.
            DiskFull, UnusableDirectory, OSError.
        """
        await self.space.start()
        self.close_idle_files()
        async with self.lock_of(group):
            if group in self.replicas:
                raise InvariantViolation(f"group {group} is open already")
            spec = GroupSpec(members, state_machine, log_config)
            replica = await self._open_or_resync(group, spec, None)
            self._specs[group] = spec
            if self.space.reserve.is_growing:
                self.space.reserve.add_group(replica.log.maintenance.size_bytes())
            if self._config.is_alone:
                replica.campaign()
            return replica

    def lock_of(self, group: RaftGroupId) -> asyncio.Lock:
        """Held by whoever opens, closes or changes the directories of ``group``."""
        return self._locks.setdefault(group, asyncio.Lock())

    async def _open(
        self, group: RaftGroupId, spec: GroupSpec, machine_state: MachineState
    ) -> Replica:
        try:
            replica, damaged = await self._opener.open(group, spec, machine_state)
        finally:
            self.journal.group_opened()
            self.counts.corruptions += self._files.journal.take_corruptions()
        self.replicas[group] = replica
        self._quiescer.opened(replica)
        replica.readiness.check()
        damaged += self._restored.pop(group, ())
        if damaged or self._repairs is not None:
            self.repairs.opened(replica, damaged)
        if not self._config.is_alone:
            self._clocks.start()
        self.disk_monitor.start()
        _log.info("group_opened", group=group, last_index=replica.log.last_index)
        recovery = replica.log.recovery
        if recovery.reason:
            _log.warning(
                "torn_tail_cut",
                group=group,
                cut_bytes=recovery.cut_bytes,
                cut_batches=recovery.cut_batches,
                reason=recovery.reason,
            )
        return replica

    # -- opening again -------------------------------------------------------------------------

    @property
    def repairs(self) -> "Repairs":
        """Repairs damaged batches of the running replicas."""
        if self._repairs is None:
            # Imported here, because a short script never needs them.
            from quorumlog.replication.repair.exchange import Exchange
            from quorumlog.replication.repair.repairs import Repairs
            from quorumlog.replication.repair.surroundings import Surroundings

            exchange = Exchange(
                node_id=self.node_id,
                replicas=self.replicas,
                disk=self.disk,
                reads=self.reads,
                pacer=self._pacer,
                rng=self._rng,
                send=self._send,
            )
            self._repairs = Repairs(
                Surroundings(
                    host=self,
                    replicas=self.replicas,
                    disk=self.disk,
                    clock=self.clock,
                    executor=self.executor,
                    reads=self.reads,
                    exchange=exchange,
                    contents=self._contents(),
                )
            )
        return self._repairs

    def report_damage(self, group: RaftGroupId, error: Corrupt) -> None:
        """Something that does not read through ``Replica.reads`` has found damage in the files of
        ``group``. Unless it is in a segment, the replica resyncs."""
        replica = self.replicas.get(group)
        if replica is None:
            return
        if replica.reads.is_of_log(error):
            replica.reads.report(error)
        elif self.peers_of(replica):
            replica.fail(error)
        else:
            self.count_corruption()
            _log.error(
                "only_copy_damaged", group=group, error=error.damage, way_out=self.only_copy_advice
            )

    @property
    def has_repairs(self) -> bool:
        """False: nothing has used :attr:`repairs` yet, so no damage is known."""
        return self._repairs is not None

    def damaged_only_copies(self) -> list[RaftGroupId]:
        """The open groups with damage that no other replica can repair."""
        damaged = (self.replicas.get(group) for group in self.repairs.damage())
        return [each.group for each in damaged if each is not None and not self.peers_of(each)]

    def peers_of(self, replica: Replica) -> list[NodeId]:
        """The other nodes with a replica of its group. A hole may hide some, but not the leader."""
        core = replica.core
        nodes = {*core.members.all_nodes, core.leader_id or self.node_id}
        if replica.may_hide_members and (spec := self._specs.get(replica.group)) is not None:
            nodes.update(spec.members.all_nodes)
        return sorted(nodes - {self.node_id})

    async def replace_damaged_state(self, group: RaftGroupId) -> StorageError | None:
        """Save the state of ``group`` again if its newest snapshot is damaged. Returns the damage.
        A log whose start is deleted does not open without a snapshot."""
        replica = self.replicas.get(group)
        if replica is None or replica.pending_state is not None:
            return None
        damage = await replica.trimmer.find_damaged_state()
        if damage is None or not replica.takes_part:
            return None
        self.count_corruption()
        _log.warning("state_snapshot_replaced", group=group, error=str(damage))
        await replica.trimmer.save_state()
        return damage

    def may_be_compacted(self, group: RaftGroupId) -> bool:
        """Lost segments of such a log cost a resync."""
        contents = self._contents()
        return contents is None or contents.may_be_compacted(group)

    def count_corruption(self) -> None:
        self.counts.corruptions += 1

    def reopen(self, replica: Replica, change: Callable[[], Awaitable[None]]) -> None:
        """Close ``replica``, let ``change`` work on its files, and open its group again."""
        self._reopener.begin(replica, change)

    def restore_or_resync(self, replica: Replica, error: Corrupt) -> None:
        """``error`` is beyond the repair of single batches. Create its segment again, with a hole
        for all batches. If that is impossible, quarantine the log and copy it again."""

        async def change() -> None:
            is_restorable = replica.log.loss is None
            if not (
                is_restorable and error.file in await self._restore(replica.group, replica.log.keys)
            ):
                await self._resync(replica.group, error, replica)

        self._reopener.begin(replica, change)

    async def _restore(self, group: RaftGroupId, keys: "KeyRing | None") -> list[str]:
        """Restore the segments of a closed log as far as its files tell. Returns their paths.
        Raises DiskFull, which is no reason to give up the log."""
        restore = partial(self._files.restore_segments, group, keys, self.may_be_compacted(group))
        try:
            paths = await self.executor.run(restore)
        except (StorageError, OSError) as error:
            _log.warning("segments_not_restored", group=group, error=str(error))
            if lacks_space(error):
                raise DiskFull(f"{self.path_of(group)} needs disk space for a repair") from error
            return []
        for path in paths:
            _log.error("segment_restored", group=group, file=path)
        self._restored.setdefault(group, []).extend(paths)
        return paths

    def _install(self, replica: Replica, state: StateSnapshot) -> None:
        """Replace the log by the state in the draft, unless the log has caught up in the
        meantime."""
        group = replica.group
        if state.origin is None or not is_needed(replica.log, state.origin):
            _log.info("state_outdated", group=group, index=state.index)
            return
        _log.info(
            "log_emptied",
            group=group,
            last_index=replica.log.last_index,
            start_index=state.origin.start_index,
            state_index=state.index,
        )
        self._reopener.begin(replica, partial(self._decide_install, group))

    async def _decide_install(self, group: RaftGroupId) -> None:
        try:
            await self.executor.run(partial(self._files.commit_install, group))
        except (StorageError, OSError) as error:
            # The next open finds out what is on disk. With the old log, the transfer can be
            # repeated.
            _log.warning("state_not_installed", group=group, error=str(error))

    def _damaged(self, replica: Replica, error: Corrupt) -> None:
        """``error`` has fenced ``replica``."""
        if replica.core.members.voting == (self.node_id,):
            self.count_corruption()
            _log.error("only_copy_damaged", group=replica.group, way_out=self.only_copy_advice)
        elif replica.log.loss is None and replica.reads.is_of_log(error):
            # The next replica repairs it. The pause is for a read that fails again before that.
            replica.reads.report(error)
            self._reopener.begin(replica, partial(asyncio.sleep, self.election_timeout_s))
        else:
            self.count_corruption()
            self.restore_or_resync(replica, error)

    def _set_aside(self, replica: Replica) -> None:
        group = replica.group

        async def quarantine() -> None:
            await self._discard_derived(group)
            start_resync = partial(self._files.start_resync, group, OUTDATED, is_outdated=True)
            path = await self.executor.run(start_resync)
            _log.error("outdated_log_set_aside", group=group, path=path)
            raise Closed("it opens again with a new state machine, at the next start")

        self._reopener.begin(replica, quarantine)

    async def _resync(self, group: RaftGroupId, error: Corrupt, closed: Replica | None) -> None:
        """Quarantine the log of ``group``, which was open as ``closed``, or could not be opened.
        Raises as :func:`start_resync`."""
        if self._closed:
            raise Closed("this node is closing")
        start_resync = partial(self._files.start_resync, group, error.damage)
        if closed is None:
            end = await self.executor.run(partial(self._files.known_end, group, error))
        else:
            end = _end_of(closed)
        is_outdated = closed is not None and closed.log.loss is not None
        await self._discard_derived(group)
        quarantined = await self.executor.run(
            partial(start_resync, is_outdated=is_outdated, former_end=end)
        )
        if quarantined is None:
            _log.error("missing_log_replaced", group=group, error=error.damage)
        else:
            _log.error("damaged_log_set_aside", group=group, path=quarantined, error=error.damage)

    async def _discard_derived(self, group: RaftGroupId) -> None:
        """The next log may have fewer records in the same batches, after compaction or a loss."""
        contents = self._contents()
        if contents is not None and group != METADATA_GROUP:
            try:
                await contents.discard_derived(group)
            except OSError as error:
                raise StorageError(f"the key index cannot be removed: {error}") from error

    async def _reopen(self, group: RaftGroupId, carried: StateSnapshot | None) -> None:
        await self._open_or_resync(group, self._specs[group], carried)

    async def _open_or_resync(
        self, group: RaftGroupId, spec: GroupSpec, carried: StateSnapshot | None
    ) -> Replica:
        machine_state = MachineState(carried)
        try:
            return await self._open(group, spec, machine_state)
        except Corrupt as error:
            self.counts.corruptions += 1
            if await self._is_only_copy(group, spec):
                advised = self.with_advice(error)
                _log.error(
                    "only_copy_damaged", group=group, error=error.damage, way_out=advised.way_out
                )
                raise advised from error.__cause__
            if await self._restore(group, spec.log_config.keys):
                with suppress(Corrupt):
                    return await self._open(group, spec, machine_state)
            try:
                await self._resync(group, error, None)
            except StorageError as refusal:
                _log.error("damaged_log_not_set_aside", group=group, error=str(refusal))
                if isinstance(refusal, DiskFull):
                    raise  # it needs space, and no other help
                raise error from refusal
        return await self._open(group, spec, machine_state)

    async def _is_only_copy(self, group: RaftGroupId, spec: GroupSpec) -> bool:
        """A partition is opened with its present members, but the metadata with its first ones."""
        if spec.members.voting != (self.node_id,):
            return False
        if group != METADATA_GROUP or self.is_alone:
            return True
        return not await self.executor.run(self._metadata_has_grown)

    def with_advice(self, error: Corrupt) -> Corrupt:
        """``error`` of an only copy, with the command that repairs it."""
        # A repair does not help a foreign log, and a lost journal may still be put back.
        if isinstance(error, ForeignLog) or error.way_out.startswith(ONLY_COPY):
            return error
        advice = self._files.way_out_if_gone if self._files.is_gone else self.only_copy_advice
        return type(error)(error.file, error.position, error.expected, error.got, advice)

    # -- files ---------------------------------------------------------------------------------

    async def close_group(self, group: RaftGroupId) -> None:
        """Close the group. Raises the error of the log's last flush, but the group is closed all
        the same."""
        async with self.lock_of(group):
            await self._close_group(group)

    async def _close_group(self, group: RaftGroupId) -> None:
        replica = self.replicas.get(group)
        if replica is None:
            return
        try:
            await replica.close()
        except asyncio.CancelledError:
            # It is not closed yet. :meth:`close` waits for the rest.
            raise
        except BaseException:
            self.replicas.pop(group, None)
            raise
        self.replicas.pop(group, None)

    async def complete_files(self, group: RaftGroupId) -> None:
        """Write what the journal has of ``group`` to its segments, unless the group is open. To be
        called before the files of a closed group are read.

        Raises:
            StorageError, OSError: the batches stay in the journal.
        """
        async with self.lock_of(group):
            if group not in self.replicas and self._files.journal.keeps(group):
                write_back = partial(self._files.journal.write_back, group)
                await self.executor.run(partial(self.space.reserve.covering, write_back))

    async def stored_groups(self) -> list[RaftGroupId]:
        """The groups that this node has data of, open or not, or had data of and lost it;
        sorted."""
        return await self.executor.run(self._files.stored)

    async def stored_bytes(self, groups: Sequence[RaftGroupId]) -> int:
        """The size of the segment files of these groups, open or not. Raises OSError."""
        return await self.executor.run(lambda: sum(map(self._files.size_bytes, groups)))

    async def has_incomplete_group_list(self) -> bool:
        """Whether the list of this node's groups was lost. A group without a directory may have
        been here before that, and stays closed. See :meth:`set_groups_known_from`."""
        return await self.executor.run(lambda: not self._files.listed.is_complete)

    @property
    def is_group_list_complete(self) -> bool:
        """The opposite of :meth:`has_incomplete_group_list`, without waiting. Only after a group
        was opened."""
        return self._files.listed.is_complete

    async def may_have_lost_group(self, group: RaftGroupId) -> bool:
        """Whether this node has no data of ``group``, but may have had some, because its list of
        groups was lost. Not for open groups."""
        return await self.executor.run(partial(self._files.may_have_lost_group, group))

    async def set_groups_known_from(self, group: RaftGroupId) -> None:
        """Groups from this number on were created after the list was lost, so they were not here
        before.

        Raises DiskFull, OSError.
        """
        await self.executor.run(partial(self._files.listed.set_known_from, group))

    async def remove_replica(
        self, group: RaftGroupId, settled_without: Callable[[Replica], Index | None]
    ) -> bool:
        """Close the group and delete its data, except term and vote: the replica may be added
        again. A log that a recovery has left behind is quarantined instead, because it may have
        acknowledged records that the group has lost.

        Only for a group whose committed configuration does not contain this node.
        ``settled_without`` is called at the moment from which on the replica takes no part. It
        returns the index through which the group is committed without this replica, or None if the
        replica has to stay.

        Returns:
            Whether it was removed. False if no replica is open.

        Raises:
            Corrupt: term and vote cannot be read. The group is closed.
            StorageError, OSError: a disk error. The group is closed, and :meth:`is_replica_removed`
                completes the removal if it was already decided.
        """
        async with self.lock_of(group):
            replica = self.replicas.get(group)
            settled_index = None if replica is None else settled_without(replica)
            if replica is None or settled_index is None:
                return False
            term, last_index = replica.core.term, replica.log.last_index
            is_kept = last_index > 0 and is_left_behind(term, last_index, settled_index)
            try:
                await self._close_group(group)
            except StorageError as error:
                _log.warning("group_closed_unflushed", group=group, error=str(error))
            remove = partial(self._files.remove_replica, group, settled_index, is_kept=is_kept)
            if path := await self.executor.run(remove):
                end_offset = replica.log.end_offset
                _log.warning("old_replica_set_aside", group=group, path=path, end_offset=end_offset)
            self._forget(group)
        _log.info("replica_removed", group=group)
        return True

    async def has_taken_over(self, group: RaftGroupId, generation: Generation) -> bool:
        """Whether :meth:`take_over` has ever been completed with these arguments."""
        return await self.executor.run(self._takeover(group, generation).is_complete)

    async def take_over(
        self, group: RaftGroupId, generation: Generation, config: LogConfig, skip: "SkipOffsets"
    ) -> None:
        """Make this node the only voter of the closed ``group``, whatever its members are
        (:mod:`quorumlog.replication.catch_up.takeover`). Raises as :meth:`open_group`."""
        await self.space.start()
        async with self.lock_of(group):
            if group in self.replicas:
                raise InvariantViolation(f"group {group} is open")
            run = partial(self._takeover(group, generation).run, config, skip)
            await finish(self.executor.run(partial(self.space.reserve.covering, run)))

    def _takeover(self, group: RaftGroupId, generation: Generation) -> "Takeover":
        from quorumlog.replication.catch_up.takeover import Takeover

        return Takeover(self._files, self.disk, self.clock, self.node_id, group, generation)

    async def is_replica_removed(self, group: RaftGroupId) -> bool:
        """Whether only term and vote of ``group`` are on disk. The group must not be open.

        Raises StorageError, OSError: the directory cannot be read.
        """
        return await self.executor.run(partial(self._files.is_removed, group))

    async def delete_group(self, group: RaftGroupId) -> None:
        """Close the group and delete its data. Only for a group whose deletion was committed."""
        await self._delete(group, self._files.delete)

    async def delete_files(self, group: RaftGroupId) -> None:
        """Like :meth:`delete_group`, but the group stays in the group list. If it is opened again,
        it counts as lost, not as new."""
        await self._delete(group, self._files.delete_files)

    async def _delete(self, group: RaftGroupId, delete: Callable[[RaftGroupId], None]) -> None:
        async with self.lock_of(group):
            await self._close_group(group)
            await self.executor.run(partial(delete, group))
            self._forget(group)
            self.commits.forget(group)

    def _forget(self, group: RaftGroupId) -> None:
        self._specs.pop(group, None)
        if self._repairs is not None:
            self._repairs.forget(group)

    async def close(self) -> None:
        """Close all groups. A group that cannot write any more loses only batches that were never
        acknowledged."""
        self._closed = True
        self._clocks.close()
        await self.file_watch.close()
        if self._repairs is not None:
            await self._repairs.close()
        await self.clean_points.close()
        await self._reopener.close()
        await self.journal.stop()
        for group in sorted(self.replicas):
            try:
                await self.close_group(group)
            except (StorageError, OSError) as error:
                _log.warning("group_closed_unflushed", group=group, error=str(error))
        await self.journal.close()
        await self.commits.close()
        self.disk_monitor.close()
        self._quiescer.close()
        await self.space.close()

    def _receive(self, sender: NodeId, group: RaftGroupId, payload: memoryview) -> None:
        """Handle a message that is not for a Raft core."""
        replica = self.replicas.get(group)
        if replica is not None:
            if is_repair_message(payload):
                if not self._closed:
                    self.repairs.receive(sender, group, payload)
            elif payload[0] >= FIRST_CLEAN_TYPE:
                self.clean_points.receive(sender, replica, payload)
            else:
                replica.receive_catch_up(sender, payload)
        elif group == NOTICE_GROUP:
            self._quiescer.notices.receive(sender, payload)
        elif group == HEARTBEAT_GROUP:
            self._quiescer.receive(sender, payload)
        elif group == CLOCK_GROUP:
            self._clocks.receive(sender, payload)
        elif group == DISK_GROUP:
            self.disk_monitor.receive(sender, payload)
        elif group == SPACE_GROUP:
            self.space.receive(sender, payload)

    def _report(self, replica: Replica, event: Event) -> None:
        if isinstance(event, LeaderChanged) and event.leader is not None:
            if replica.group == METADATA_GROUP:
                self.counts.metadata_leaders += 1
            else:
                self.counts.partition_leaders += 1
        self._quiescer.handle(replica, event)
        self._events(replica, event)


def _end_of(replica: Replica) -> tuple[Term, Index] | None:
    """An upper bound for all that ``replica`` has ever acknowledged, if it knows one."""
    core, end = replica.core, (replica.log.last_term, replica.log.last_index)
    if not core.recovering:
        return end
    return None if core.former_end is None else max(core.former_end, end)


async def _nothing() -> None:
    """The files of a replica that is opened again stay unchanged."""
