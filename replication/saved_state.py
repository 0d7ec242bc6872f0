"""Saves the state of a Raft group beside its log, and restores it at the start.

The *state* is what the state machine has made of the committed batches. A *snapshot*, or saved
state, is a file with that state and the index of its last batch. A start applies only the committed
batches after the snapshot. If none is valid, or none can be saved, the start applies the log from
its beginning.

:class:`StateSaver` saves a snapshot when enough was applied since the last one.
:func:`find_states` runs when a replica is opened. It may also find a pending state: one that came
from another replica and is ahead of the log, and takes effect when the log has caught up.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple

from quorumlog._base.ports import Disk, Executor
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import as_future
from quorumlog.errors import InvariantViolation, ProtocolError, StorageError
from quorumlog.log.format.batch import Batch, BatchHeader, Kind, size_of
from quorumlog.log.log import Log
from quorumlog.log.segments.disk_errors import is_full, without_advice
from quorumlog.log.segments.segment import placeholder_header
from quorumlog.log.state_snapshot import (
    FoundSnapshot,
    LogOrigin,
    StateSnapshot,
    load_newest,
    save_snapshot,
)
from quorumlog.replication.core.members import Members
from quorumlog.replication.space_reserve import SpaceReserve
from quorumlog.replication.state_machine import PartwiseSnapshot, StateMachine
from quorumlog.types import Index, RaftGroupId

_NO_BOUND: Final = (1 << 64) - 1

_log = get_logger(__name__)


class StateSaver:
    """The part of a replica that saves its applied state on the executor, one snapshot at a time.
    It is called in the event loop.

    Attributes:
        last: the last batch in the state, or a placeholder for it after a restore. None: there is
            no state yet.
    """

    def __init__(
        self,
        *,
        group: RaftGroupId,
        disk: Disk,
        directory: str,
        executor: Executor,
        reserve: SpaceReserve,
        state_machine: StateMachine,
        interval_bytes: int,
        batch_bytes: int,
        offset_bytes: int,
        restored: StateSnapshot | None,
        durable_index: Callable[[], Index],
    ) -> None:
        """``interval_bytes``, ``batch_bytes`` and ``offset_bytes`` are explained in
        ``ReplicationConfig``.

        Args:
            restored: the state that ``state_machine`` already has.
            durable_index: gives the log's. The committed and applied index may be ahead of it.
        """
        self._group = group
        self._disk = disk
        self._directory = directory
        self._executor = executor
        self._reserve = reserve
        self._state_machine = state_machine
        self._interval_bytes = interval_bytes
        self._batch_bytes = batch_bytes
        self.last: BatchHeader | None = None
        self._unsaved_bytes = offset_bytes
        """What was applied since the last save, with ``batch_bytes`` more for each batch."""
        self._due_bytes = interval_bytes
        """From this many on, a save is due. It is at least the size of the newest saved state, so
        that the saved states at most double the bytes written."""
        self._durable_index = durable_index
        self._configuration = b""
        """The encoded members of the group as of the last applied batch."""
        self._configuration_index = Index(0)
        self._saved_index = Index(0)
        self._taken: BatchHeader | None = None
        """What ``last`` was when a save began that has not failed, or the state was restored."""
        self._saving: asyncio.Future[None] | None = None
        self._state_for_peer: asyncio.Future[StateSnapshot] | None = None
        if restored is not None:
            self.restored(restored)

    def restored(self, snapshot: StateSnapshot) -> None:
        """The state machine now has the state of ``snapshot``, which is already saved."""
        self._configuration = snapshot.configuration
        self._due_bytes = max(self._interval_bytes, len(snapshot.state))
        self.last = self._taken = placeholder_header(
            snapshot.index, snapshot.next_offset, snapshot.term, snapshot.timestamp_ms
        )

    def start_at(self, origin: LogOrigin, members: Members) -> None:
        """No state was restored, and the log starts at ``origin``. The present state of the state
        machine counts as the state at that point. ``members`` is the configuration there."""
        self._configuration = members.encode()
        self.last = self._taken = placeholder_header(
            Index(origin.start_index - 1),
            origin.base_offset,
            origin.prev_term,
            origin.prev_timestamp_ms,
        )

    def current(self, origin: LogOrigin | None = None) -> StateSnapshot | None:
        """The present state of the state machine; None if it has none yet.

        With ``origin`` it is for a replica whose log will start there.
        """
        if self.last is None:
            return None
        return self._snapshot_at(self.last, self._state_machine.snapshot(), origin)

    def snapshot_for_peer(self, origin: LogOrigin) -> StateSnapshot | None:
        """Like :meth:`current`, but without blocking the event loop. If the state comes in parts,
        this returns None until it is complete. Call it again then."""
        if self.last is None or not isinstance(self._state_machine, PartwiseSnapshot):
            return self.current(origin)
        if self._state_for_peer is None:
            taken = self._snapshot_at(self.last, b"", origin)
            parts = self._state_machine.snapshot_parts()
            self._state_for_peer = as_future(_complete(taken, parts))
        if not self._state_for_peer.done():
            return None
        snapshot, self._state_for_peer = self._state_for_peer.result(), None
        # If files were deleted in the meantime, the log of the other replica has to start later.
        return snapshot if snapshot.origin == origin else self.snapshot_for_peer(origin)

    @property
    def unsaved_configuration(self) -> Index | None:
        """The index of the newest applied CONFIG batch while it is in no saved state; otherwise
        None."""
        index = self._configuration_index
        return index if index > self._saved_index else None

    def applied(self, header: BatchHeader) -> bool:
        """The state now ends with the batch of ``header``. Returns whether a save is due."""
        # A GAP may begin within a restored state.
        if (
            self.last is not None
            and header.index <= self.last.index
            and header.kind is not Kind.GAP
        ):
            raise InvariantViolation(
                f"group {self._group}: batch {header.index} was applied after {self.last.index}"
            )
        self.last = header
        self._unsaved_bytes += header.size_bytes + self._batch_bytes
        return self._unsaved_bytes >= self._due_bytes

    def count_run(self, batches: Sequence[Batch]) -> None:
        """``batches`` were applied together. :meth:`applied` follows for the batch after them."""
        self._unsaved_bytes += size_of(batches) + len(batches) * self._batch_bytes

    def configured(self, batch: Batch) -> None:
        """The CONFIG ``batch`` was applied."""
        self._configuration = bytes(batch.body)
        self._configuration_index = batch.header.index

    def save_soon(self, failed: Callable[[Exception], None]) -> None:
        """Begin to save the applied state, unless it is saved or a save is in progress.

        ``failed`` is called after an unexpected exception. Errors of the disk are only logged: the
        writes of the log will report them too, and the next interval tries again.
        """
        if self.last is not None and self.last is not self._taken and self._saving is None:
            self._saving = as_future(self._save(self.last))
            self._saving.add_done_callback(partial(self._ended, failed))

    async def save_now(self, failed: Callable[[Exception], None]) -> None:
        """Save the applied state. Returns when that has succeeded or failed."""
        await self.wait_for_save()
        self.save_soon(failed)
        await self.wait_for_save()

    async def find_damage(self) -> StorageError | None:
        """What is wrong with the newest saved state. After that, the next save is not skipped."""
        await self.wait_for_save()
        taken = self._taken
        found = await self._executor.run(
            partial(load_newest, self._disk, self._directory, _NO_BOUND)
        )
        # A save meanwhile may have removed the file.
        if not found.damage or self._taken is not taken or self.last is None:
            return None
        self._taken = None
        return found.damage[0]

    def find_older_index(self) -> Index:
        """The index of the second newest saved state; 0 without two valid ones. Blocks.

        Both states are read and checked, and their batches are durable in the log. The log before
        this index can be deleted: even if one of the states is damaged later, nothing is lost.
        """
        newest = load_newest(self._disk, self._directory, self._durable_index()).snapshot
        if newest is None:
            return Index(0)
        older = load_newest(self._disk, self._directory, newest.index - 1).snapshot
        return Index(0) if older is None else older.index

    async def close(self) -> None:
        """Wait for the save in progress. Only :meth:`save_at_close` may follow."""
        if self._state_for_peer is not None:
            self._state_for_peer.cancel()
        await self.wait_for_save()

    async def wait_for_save(self) -> None:
        """Wait for the save in progress, whether it succeeds or not."""
        if self._saving is not None:
            await asyncio.wait([self._saving])

    async def save_at_close(self) -> None:
        """Save what was applied since the last snapshot. Nothing is applied any more."""
        if self.last is not None and self.last is not self._taken:
            await self._save(self.last)

    def _save(self, header: BatchHeader) -> Coroutine[Any, Any, None]:
        """Save the state as it is at this call. ``header`` belongs to the last applied batch."""
        self._taken, self._unsaved_bytes = header, 0
        return self._write(self._take(header), _parts_of(self._state_machine))

    def _take(self, header: BatchHeader) -> StateSnapshot:
        """The snapshot without the state itself."""
        return self._snapshot_at(header, b"", None)

    def _snapshot_at(
        self, header: BatchHeader, state: bytes, origin: LogOrigin | None
    ) -> StateSnapshot:
        return StateSnapshot(
            Index(header.next_index - 1),
            header.term,
            header.next_offset,
            header.timestamp_ms,
            self._configuration,
            state,
            origin,
        )

    async def _write(self, snapshot: StateSnapshot, parts: Iterator[bytes]) -> None:
        snapshot = await _complete(snapshot, parts)
        self._due_bytes = max(self._interval_bytes, len(snapshot.state))
        durable_index = self._durable_index()
        save = partial(save_snapshot, self._disk, self._directory, snapshot, durable_index)
        try:
            try:
                await self._executor.run(save)
            except OSError as error:
                if not is_full(error) or not self._state_machine.needs_saved_state:
                    raise
                # Without a saved state, no part of the log can be deleted.
                await self._executor.run(partial(self._reserve.covering, save))
        except (StorageError, OSError) as error:
            _log.warning("state_not_saved", group=self._group, error=str(error))
            # If nothing more is applied, the next attempt has to save this state.
            self._taken = None
        else:
            self._saved_index = snapshot.index

    def _ended(self, failed: Callable[[Exception], None], done: "asyncio.Future[None]") -> None:
        self._saving = None
        error = None if done.cancelled() else done.exception()
        if isinstance(error, Exception):
            failed(error)


def _parts_of(state_machine: StateMachine) -> Iterator[bytes]:
    if isinstance(state_machine, PartwiseSnapshot):
        return state_machine.snapshot_parts()
    return iter((state_machine.snapshot(),))


async def _complete(snapshot: StateSnapshot, parts: Iterator[bytes]) -> StateSnapshot:
    """``snapshot`` with the state in ``parts``. Other tasks may run between two of them."""
    taken: list[bytes] = []
    for part in parts:
        taken.append(part)
        await defer_if_long(Work.MAINTENANCE)
    return replace(snapshot, state=b"".join(taken))


async def restore_state(
    *,
    group: RaftGroupId,
    disk: Disk,
    directory: str,
    log: Log,
    executor: Executor,
    state_machine: StateMachine,
) -> StateSnapshot | None:
    """Restore ``state_machine`` from the newest saved state in ``directory`` that belongs to
    ``log``.

    Returns:
        The restored snapshot. None if the whole log has to be applied; then nothing was changed.
    """
    at_most_index: int = log.last_index
    while True:
        found = await executor.run(partial(_find, disk, directory, log, at_most_index))
        for error in found.damage:
            _log.warning("state_snapshot_refused", group=group, error=without_advice(error))
        snapshot = found.snapshot
        if snapshot is None:
            return None
        try:
            if snapshot.configuration:
                Members.decode(snapshot.configuration)
            state_machine.restore(snapshot.state)
        except ProtocolError as refusal:
            _log.warning("state_snapshot_refused", group=group, error=str(refusal))
            at_most_index = snapshot.index - 1
        else:
            return snapshot


@dataclass(slots=True)
class MachineState:
    """The state that the state machine of a group has before its replica is created; None: none
    yet."""

    state: StateSnapshot | None


class FoundStates(NamedTuple):
    """The saved states with which a replica opens. ``restored`` is the state that the state machine
    has, ``pending_state`` the one that it will get."""

    restored: StateSnapshot | None
    pending_state: StateSnapshot | None


async def find_states(
    *,
    group: RaftGroupId,
    disk: Disk,
    directory: str,
    log: Log,
    executor: Executor,
    state_machine: StateMachine,
    machine_state: MachineState,
) -> FoundStates:
    """Restore a new state machine from the newest saved state, and look for a pending state.

    The restored state is noted in ``machine_state``. A state machine that already has a state keeps
    it until the log has passed it. Otherwise users would see an older state again.
    """
    carried = machine_state.state
    if carried is None:
        machine_state.state = restored = await restore_state(
            group=group,
            disk=disk,
            directory=directory,
            log=log,
            executor=executor,
            state_machine=state_machine,
        )
        if restored is not None:
            return FoundStates(restored, None)
    above_index = log.last_index if carried is None else carried.index
    pending_state = await _find_pending(disk, directory, log, executor, above_index)
    return FoundStates(None, pending_state or carried)


async def _find_pending(
    disk: Disk, directory: str, log: Log, executor: Executor, above_index: int
) -> StateSnapshot | None:
    """The state of another replica that was installed here, if it is of a batch after
    ``above_index``. It takes effect when ``log`` has passed that batch.

    Newer states may exist: it may have taken effect before, and then a power failure removed
    batches that were applied but not durable yet.
    """
    if log.start_index == 1:
        return None
    at_most_index = _NO_BOUND
    while True:
        found = await executor.run(partial(load_newest, disk, directory, at_most_index))
        snapshot = found.snapshot
        if snapshot is None or snapshot.index <= above_index:
            return None
        if snapshot.origin is not None:
            return snapshot
        at_most_index = snapshot.index - 1


def _find(disk: Disk, directory: str, log: Log, at_most_index: int) -> FoundSnapshot:
    """The newest valid snapshot that belongs to this log."""
    refused: list[StorageError] = []
    while True:
        found = load_newest(disk, directory, at_most_index)
        refused += found.damage
        snapshot = found.snapshot
        mismatch = None if snapshot is None else _mismatch(directory, log, snapshot)
        if snapshot is None or mismatch is None:
            return FoundSnapshot(snapshot, tuple(refused))
        refused.append(mismatch)
        at_most_index = snapshot.index - 1


def _mismatch(directory: str, log: Log, snapshot: StateSnapshot) -> StorageError | None:
    """The reason why ``snapshot`` does not belong to ``log``, or None.

    If two batches have the same index and term, they and all batches before them are equal (Raft
    §5.3). These were committed when the snapshot was made. So it is enough to compare the last
    batch.
    """
    if snapshot.index < log.start_index - 1:
        return StorageError(
            f"{directory}: the state of batch {snapshot.index} is older than the log, which "
            f"begins with {log.start_index}"
        )
    try:
        term = log.term_at(snapshot.index)
    except StorageError as error:
        return error
    if term != snapshot.term:
        return StorageError(
            f"{directory}: the state of batch {snapshot.index} of term {snapshot.term} belongs "
            f"to another log: here that batch has term {term}"
        )
    return None
