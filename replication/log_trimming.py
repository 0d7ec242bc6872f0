"""Limits the size of a log that only feeds a state machine, by deleting files that are not needed.

It is used for the metadata of a cluster and for the state machines of users. The state of every
replica contains the effect of the deleted batches. A file is deleted under two conditions. First,
all members that the leader had contact with lately have it, which the leader announces by a
command. So a short absence does not require a transfer of the whole state. Second, the file is
before the *older* of this replica's two state snapshots, so that one damaged snapshot loses
nothing.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.idleness import Idleness
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import (
    Closed,
    Corrupt,
    InvariantViolation,
    LogFenced,
    QuorumlogError,
    Unavailable,
)
from quorumlog.log.format.batch import Draft
from quorumlog.replication.replica import Replica
from quorumlog.types import Index

_log = get_logger(__name__)

_AGAIN_IF_LOW_S: Final = 0.5
"""The interval while the disk is short of space."""


class LogTrimming:
    """One task (:meth:`run`) per replica."""

    def __init__(
        self,
        *,
        replica: Callable[[], Replica],
        clock: Clock,
        interval_s: float,
        max_lag_s: float,
        trim_draft: Callable[[Index], Draft],
        on_damage: Callable[[Corrupt], object],
        saves_states: bool = False,
        idleness: Idleness | None = None,
        prepare: Callable[[Replica], Awaitable[None]] | None = None,
    ) -> None:
        """Does nothing before :meth:`run`.

        Args:
            replica: returns the replica, or raises Unavailable while there is none.
            clock: that of the replica's host.
            interval_s: between two turns.
            max_lag_s: members without contact for this time are not waited for.
            trim_draft: creates the command that releases the batches through an index.
            on_damage: called if a segment cannot be read.
            saves_states: save a state whenever only that prevents the removal of a file. Otherwise
                files wait for the states that are saved anyway.
            idleness: while the node is idle, only :meth:`wake` starts a turn.
            prepare: called at the start of each turn, and may release further files.
        """
        self._replica = replica
        self._clock = clock
        self._interval_s = interval_s
        self._max_lag_s = max_lag_s
        self._trim_draft = trim_draft
        self._on_damage = on_damage
        self._saves_states = saves_states
        self._idleness = idleness or Idleness()
        self._prepare = prepare
        self._wake = asyncio.Event()

    def wake(self) -> None:
        """Start the next turn now."""
        self._wake.set()

    async def run(self) -> None:
        """Repeat :meth:`run_once`. Raises only InvariantViolation, which is a bug."""
        while True:
            with suppress(TimeoutError):
                async with self._idleness.routine_timeout(self._pause_s()):
                    await self._wake.wait()
            self._wake.clear()
            await self.take_turn()

    async def take_turn(self) -> None:
        """Call :meth:`run_once`, and handle its errors, except InvariantViolation."""
        try:
            await self.run_once()
        except (Closed, LogFenced, Unavailable):
            pass  # the replica closes, or another node leads now
        except Corrupt as error:
            self._on_damage(error)
        except InvariantViolation:
            raise
        except (QuorumlogError, OSError) as error:
            _log.warning("trimming_failed", error=str(error))

    def _pause_s(self) -> float:
        with suppress(Unavailable):
            if not self._replica().is_low_on_space:
                return self._interval_s
        # Also before the replica is open, because no event reports a disk that was already full
        # then.
        return min(self._interval_s, _AGAIN_IF_LOW_S)

    async def run_once(self) -> int:
        """Remove files that are not needed. Returns their number.

        Raises:
            Unavailable, Closed, LogFenced, OutcomeUnknown, StorageError.
            Corrupt: the first segment cannot be read.
        """
        replica = self._replica()
        if self._prepare is not None:
            await self._prepare(replica)
        segments, damage = await replica.trimmer.segments_before_damage()
        if isinstance(damage, Corrupt):
            self._on_damage(damage)
        sealed = [each.next_index - 1 for each in segments[:-1]]
        if not sealed:
            return 0
        free_index = replica.state_machine.log_start.free_index
        if replica.serving:
            spare = free_index_of(replica, self._clock.monotonic_s(), self._max_lag_s)
            if any(free_index < last_index <= spare for last_index in sealed):
                await replica.propose(self._trim_draft(spare), uses_reserve=True)
                free_index = replica.state_machine.log_start.free_index
        if sealed[0] > free_index:
            return 0
        saved_index = await replica.trimmer.older_saved_index()
        if sealed[0] > saved_index:
            if self._saves_states or replica.is_low_on_space:
                # This has to happen in two turns, because the older of two states counts.
                await replica.trimmer.save_state()
            if replica.is_low_on_space and replica.serving:
                # The next state has to differ, and only this command can still be written.
                await replica.propose(self._trim_draft(free_index), uses_reserve=True)
            return 0
        return await replica.trimmer.remove_deleted(min(free_index, saved_index))


def free_index_of(replica: Replica, now_s: float, max_lag_s: float) -> Index:
    """The last batch whose file no member needs, or 0 if this node does not lead.

    All members that had contact lately have it durably, and it is applied here. If its disk is
    short of space, the leader waits for no member: those that lack the removed batches get the
    state instead.
    """
    leadership = replica.core.leadership
    if leadership is None:
        return Index(0)
    free_index: int = replica.applied_index
    if replica.is_low_on_space:
        return Index(free_index)
    for peer in replica.core.members.all_nodes:
        progress = leadership.progress_of(peer)
        if progress is not None and now_s - progress.last_contact_at <= max_lag_s:
            free_index = min(free_index, progress.match_index)
    return Index(free_index)
