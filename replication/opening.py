"""Turns the directory of one Raft group into a running replica.

The host calls :meth:`Opener.open` when it opens a group, and again after it has changed the files
of a closed replica. The steps are:

1. Open the log and the file with term and vote, and replay the journal, on the executor.
2. Find the newest saved state that fits the log, and restore the state machine from it. A state
   that is ahead of the log is *pending*: it takes effect when the log reaches it.
3. Find the members of the group, and the changes of membership in the log.
4. Create the Raft core and the replica. This step does not wait, so the node cannot begin to close
   between the last check and the return.
"""

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from quorumlog._base.ports import Clock, Disk, Executor
from quorumlog._base.runtime.cancellation import finish
from quorumlog._base.runtime.disk_reads import DiskReads
from quorumlog.errors import Closed, Corrupt, StorageError
from quorumlog.log.log import Log, LogConfig
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.replication.batch_memory import BatchMemory
from quorumlog.replication.catch_up.catch_up import CatchUp
from quorumlog.replication.catch_up.pacing import CatchUpPacer
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.core.ready import Event
from quorumlog.replication.disk_latency import DiskLatencyMonitor
from quorumlog.replication.flush_place import FlushRunner
from quorumlog.replication.group_files import (
    FoundConfigurations,
    GroupFiles,
    OpenedFiles,
    configurations_in,
)
from quorumlog.replication.journal.journal import Journal
from quorumlog.replication.preloading import load_term
from quorumlog.replication.replica import NodeTimers, Replica
from quorumlog.replication.replica_reads import Mending, ReplicaReads
from quorumlog.replication.saved_state import FoundStates, MachineState, StateSaver, find_states
from quorumlog.replication.space_monitor import SpaceMonitor
from quorumlog.replication.state_machine import RecordsInLog, StateMachine
from quorumlog.replication.worklists import Worklists
from quorumlog.types import Index, NodeId, RaftGroupId


class GroupSpec(NamedTuple):
    """The arguments with which a group was opened. They are needed to open it again."""

    members: Members
    state_machine: StateMachine
    log_config: LogConfig


class Opener:
    """A factory for the replicas of one host. It holds what all of them share, and is called in the
    event loop."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        files: GroupFiles,
        disk: Disk,
        clock: Clock,
        executor: Executor,
        send: Callable[[NodeId, RaftGroupId, bytes], None],
        rng: random.Random,
        config: ReplicationConfig,
        pacer: CatchUpPacer,
        reads: DiskReads,
        mender_of: Callable[[RaftGroupId], Mending],
        is_impaired: Callable[[RaftGroupId], bool],
        flushes: FlushRunner,
        work: Worklists[Replica],
        journal: Journal,
        timers: NodeTimers,
        disk_monitor: DiskLatencyMonitor,
        hard_state_executor: Executor | None,
        is_closing: Callable[[], bool],
        space: SpaceMonitor,
        memory: BatchMemory,
        on_event: Callable[[Replica, Event], None],
        on_damage: Callable[[Replica, Corrupt], None],
        start_empty: Callable[[RaftGroupId, Index], None],
        set_aside: Callable[[Replica], None],
        install: Callable[[Replica, StateSnapshot], None],
    ) -> None:
        """Nothing is opened any more if ``is_closing()`` is True.

        ``install`` is called with a state that is complete in the draft of a replica. For the other
        arguments see :class:`Replica`.
        """
        self._node_id = node_id
        self._files = files
        self._disk = disk
        self._clock = clock
        self._executor = executor
        self._send = send
        self._rng = rng
        self._config = config
        self._pacer = pacer
        self._reads = reads
        self._mender_of = mender_of
        self._is_impaired = is_impaired
        self._flushes = flushes
        self._journal = journal
        self._timers = timers
        self._work = work
        self._disk_monitor = disk_monitor
        self._hard_state_executor = hard_state_executor
        self._is_closing = is_closing
        self._space = space
        self._memory = memory
        self._on_event = on_event
        self._on_damage = on_damage
        self._start_empty = start_empty
        self._set_aside = set_aside
        self._install = install

    async def open(
        self, group: RaftGroupId, spec: GroupSpec, machine_state: MachineState
    ) -> tuple[Replica, list[str]]:
        """Open the group's log, or create it. ``machine_state`` is updated with the restored state.
        Also returns the paths of the segments in which it has met holes.

        Raises:
            Corrupt: files are damaged or missing.
            Closed, DiskFull, UnusableDirectory, OSError.
        """
        open_files = partial(self._files.open, group, spec.log_config)
        # A cancellation cannot stop the executor. `finish` puts the files here even then, so that
        # they are closed below.
        taken: list[OpenedFiles] = []
        try:
            # A node with a full disk has to open its groups, because only they can free space.
            opening = self._executor.run(partial(self._space.reserve.covering, open_files))
            opened = await finish(opening, taken.append)
            if opened.recovering and spec.members.voting == (self._node_id,):
                settle = partial(self._files.journal.settle_only_copy, group)
                opened = opened._replace(recovering=not await self._executor.run(settle))
            found, members, configurations = await self._read(
                group, spec, opened.log, machine_state
            )
            if self._is_closing():
                raise Closed("this node is closing")
        except (Exception, asyncio.CancelledError):
            for files in taken:
                # An error of this close must not replace the original one.
                with suppress(StorageError):
                    await self._close(files)
            raise
        replica = self._make_replica(group, spec, opened, found, members, configurations)
        at_open = opened.log.damage_at_open
        return replica, [*configurations.damaged, *([at_open.file] if at_open else [])]

    async def _close(self, files: OpenedFiles) -> None:
        try:
            closing = self._executor.run(files.close)
        except RuntimeError:
            files.close()  # the node has stopped its threads, so the loop serves nobody
        else:
            await finish(closing)

    async def _read(
        self, group: RaftGroupId, spec: GroupSpec, log: Log, machine_state: MachineState
    ) -> tuple[FoundStates, Members, FoundConfigurations]:
        """Find the saved states and the configurations that belong to ``log``."""
        if log.recovery.was_created:
            return FoundStates(None, machine_state.state), spec.members, FoundConfigurations()
        found = await find_states(
            group=group,
            disk=self._disk,
            directory=self._files.path_of(group),
            log=log,
            executor=self._executor,
            state_machine=spec.state_machine,
            machine_state=machine_state,
        )
        if found.pending_state is not None:
            # The applier compares it.
            await self._executor.run(partial(load_term, log, found.pending_state.index))
        configurations = await self._executor.run(partial(configurations_in, log, found.restored))
        members = await self._executor.run(
            partial(
                self._files.find_members,
                group,
                log,
                found,
                tuple(configurations.entries),
                spec.members,
                self._node_id,
                spec.state_machine.needs_saved_state,
            )
        )
        _, present = configurations.entries[-1] if configurations.entries else (0, members)
        if present.voting == (self._node_id,):
            # No peer can fill a hole, so the replica serves only if its state does not need one.
            is_needed = not isinstance(spec.state_machine, RecordsInLog)
            if damage := configurations.hiding or (log.damage_at_open if is_needed else None):
                raise damage
        return found, members, configurations

    def _make_replica(
        self,
        group: RaftGroupId,
        spec: GroupSpec,
        opened: OpenedFiles,
        found: FoundStates,
        members: Members,
        configurations: FoundConfigurations,
    ) -> Replica:
        restored = found.restored
        state_machine = spec.state_machine
        if restored is not None:
            # A saved state contains only committed batches.
            opened.log.advance_commit_floor(restored.index)
        core = RaftCore(
            node_id=self._node_id,
            config=self._config.raft,
            log=opened.log,
            hard_state=opened.hard_state,
            members=members,
            commit_index=opened.log.commit_floor,
            config_entries=configurations.entries,
            rng=self._rng,
            now=self._clock.monotonic_s(),
            recovering=opened.recovering,
            former_end=opened.former_end,
        )
        saver = StateSaver(
            group=group,
            disk=self._disk,
            directory=self._files.path_of(group),
            executor=self._executor,
            reserve=self._space.reserve,
            state_machine=state_machine,
            interval_bytes=self._config.state_interval_bytes,
            batch_bytes=self._config.state_batch_bytes,
            offset_bytes=self._config.state_offset_bytes,
            restored=restored,
            # Not what the journal has. If that is lost, the log ends here, and needs a state.
            durable_index=lambda: opened.log.written_index,
        )
        has_state = restored is not None or found.pending_state is not None
        # The log has lost its beginning, and this state machine can do without a saved state. So
        # its state begins where the log does.
        if opened.log.start_index > 1 and not has_state and not state_machine.needs_saved_state:
            saver.start_at(opened.log.origin, members)
        opened.log.watch_space(self._space.reserve.note_low)
        # Other processes read the files of a node without a network.
        has_journal = not self._config.is_alone and self._journal.serves(group, spec.log_config)
        return Replica(
            group=group,
            core=core,
            log=opened.log,
            hard_state_file=opened.hard_state_file,
            state_machine=state_machine,
            restored=restored,
            pending_state=found.pending_state,
            saver=saver,
            config=self._config,
            clock=self._clock,
            executor=self._executor,
            reads=ReplicaReads(self._reads, opened.log.directory, partial(self._mender_of, group)),
            flushes=self._flushes,
            journal=self._journal if has_journal else None,
            disk=self._disk_monitor,
            space=self._space,
            memory=self._memory,
            send=self._send,
            on_event=self._on_event,
            timers=self._timers,
            work=self._work,
            catch_up=partial(self._catch_up_of, spec, opened.removed_at),
            on_damage=self._on_damage,
            start_empty=self._start_empty,
            set_aside=self._set_aside,
            hard_state_executor=self._hard_state_executor,
            may_hide_members=configurations.hiding is not None,
            is_impaired=partial(self._is_impaired, group),
        )

    def _catch_up_of(self, spec: GroupSpec, removed_at: Index | None, replica: Replica) -> CatchUp:
        return CatchUp(
            replica,
            node_id=self._node_id,
            disk=self._disk,
            directory=self._files.path_of(replica.group),
            clock=self._clock,
            executor=self._executor,
            pacer=self._pacer,
            rng=self._rng,
            send=self._send,
            install=partial(self._install, replica),
            removed_at=removed_at,
            keys=spec.log_config.keys,
        )
