"""Closes a replica, changes its files, and opens its group again."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import Closed, StorageError
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.replication.replica import Replica
from quorumlog.types import RaftGroupId

_log = get_logger(__name__)

_MAX_RETRY_S: Final = 60.0
"""The longest time between two attempts."""


class Reopener:
    """One task per group that is opened again. Called in the event loop.

    The lock of the group is free between two attempts. So a group that cannot be opened can be
    deleted, and the other groups do not wait for it.
    """

    def __init__(
        self,
        *,
        replicas: Mapping[RaftGroupId, Replica],
        lock_of: Callable[[RaftGroupId], asyncio.Lock],
        reopen: Callable[[RaftGroupId, StateSnapshot | None], Awaitable[object]],
        retry_s: float,
    ) -> None:
        """``reopen`` opens a group whose state machine has the given state, or None. It puts the
        new replica into ``replicas``, which has the old one until then."""
        self.failed: dict[RaftGroupId, str] = {}
        """The groups that could not be opened again so far, with the reasons."""
        self._replicas = replicas
        self._lock_of = lock_of
        self._reopen = reopen
        self._retry_s = retry_s
        self._tasks: set[asyncio.Task[None]] = set()
        self._closing = asyncio.Event()

    def begin(self, replica: Replica, change: Callable[[], Awaitable[None]]) -> None:
        """Stop ``replica`` now. ``change`` is called once it is closed."""
        replica.stop()
        task = start_task(self._run(replica, change))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """Wait for the attempts in progress. No further ones are made."""
        self._closing.set()
        if self._tasks:
            await asyncio.wait(tuple(self._tasks))

    async def _run(self, replica: Replica, change: Callable[[], Awaitable[None]]) -> None:
        group = replica.group
        attempt = _Attempt(replica, change, self._reopen)
        backoff = Backoff(self._retry_s, _MAX_RETRY_S)
        while not self._closing.is_set():
            async with self._lock_of(group):
                if self._replicas.get(group) is not replica:
                    break  # the group was deleted or opened with other arguments in the meantime
                try:
                    await attempt.run()
                    break
                except Closed:
                    break
                except (StorageError, OSError) as error:
                    if isinstance(error, StorageError) and not error.retryable:
                        # Only an operator can help, by repairing or restoring the log.
                        backoff = Backoff(_MAX_RETRY_S, _MAX_RETRY_S)
                    if self.failed.get(group) != str(error):
                        is_final = backoff.delay_s == _MAX_RETRY_S
                        event = "group_stays_closed" if is_final else "group_not_reopened"
                        _log.error(event, group=group, error=str(error))
                    self.failed[group] = str(error)
            await self._pause(backoff.next_s())
        self.failed.pop(group, None)

    async def _pause(self, delay_s: float) -> None:
        """Wait before the next attempt, but not if this object is closing."""
        with suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await self._closing.wait()


class _Attempt:
    """Closes a replica once, changes its files once, and opens its group until that succeeds."""

    def __init__(
        self,
        replica: Replica,
        change: Callable[[], Awaitable[None]],
        reopen: Callable[[RaftGroupId, StateSnapshot | None], Awaitable[object]],
    ) -> None:
        self._replica = replica
        self._change = change
        self._reopen = reopen
        self._is_closed = self._is_changed = False
        self._carried: StateSnapshot | None = None

    async def run(self) -> None:
        """Do the remaining steps. Raises errors of the disk."""
        group = self._replica.group
        if not self._is_closed:
            try:
                await self._replica.close()
            except StorageError as error:
                _log.warning("group_closed_unflushed", group=group, error=str(error))
            self._carried = self._replica.current_state()
            self._is_closed = True
        if not self._is_changed:
            await self._change()
            self._is_changed = True
        await self._reopen(group, self._carried)
