"""The calls that wait for a lock, or for a change of its first holder."""

import asyncio
from bisect import bisect_right
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from quorumlog._shared.tables.state import TableState

_OBSERVER: Final = 0


@dataclass(slots=True)
class _Lock:
    """What the calls know of the lock, and their events by lease."""

    last_holder: int
    first_revision: int
    events: dict[int, dict[asyncio.Event, None]] = field(default_factory=dict)

    def wake(self, lease: int) -> None:
        for event in self.events.get(lease, ()):
            event.set()


class LockWaiters:
    """Wakes only the calls whose answer has changed, so a handover costs the same in any queue."""

    def __init__(self) -> None:
        self._locks: dict[str, _Lock] = {}

    async def wait(self, state: TableState, lock: str, lease: int, timeout_s: float) -> None:
        """Wait until ``lease`` holds the lock or has ended, but at most for ``timeout_s``.

        With 0 as ``lease``, wait until the first holder or its value changes.
        """
        if lock not in self._locks:
            self._locks[lock] = _Lock(*_holders(state, lock))
        events, changed = self._locks[lock].events, asyncio.Event()
        events.setdefault(lease, {})[changed] = None
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await changed.wait()
        finally:
            del events[lease][changed]
            if not events[lease]:
                del events[lease]
            if not events:
                del self._locks[lock]

    def wake(self, state: TableState) -> None:
        """Call this at the leader, before ``state.changed_leases`` is cleared."""
        for lock, leases in state.changed_leases.items():
            if (known := self._locks.get(lock)) is None:
                continue
            last_holder, first_revision = _holders(state, lock)
            queue = state.queue(lock).leases
            new = queue[bisect_right(queue, known.last_holder) : bisect_right(queue, last_holder)]
            for lease in (*leases, *new):
                known.wake(lease)
            if first_revision != known.first_revision:
                known.wake(_OBSERVER)
            known.last_holder, known.first_revision = last_holder, first_revision

    def wake_all(self) -> None:
        """Call this when the leadership has ended."""
        for known in self._locks.values():
            # Rows may have been undone, so any lease may become a holder again.
            known.last_holder, known.first_revision = 0, -1
            for lease in known.events:
                known.wake(lease)


def _holders(state: TableState, lock: str) -> tuple[int, int]:
    """The last holder, and the revision of the first one's value. 0: there is no holder."""
    queue = state.queue(lock)
    if not queue.leases:
        return 0, 0
    return queue.leases[queue.holders - 1], state.leases[queue.leases[0]].value_revision
