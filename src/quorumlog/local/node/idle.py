"""Lets the node of a directory, or one in memory, sleep while it has no work.

A node repeats about twenty checks each second. Without other nodes, their results change only by a
write or by the time. So a node that has written nothing for a while does what is due, finds out
when the next thing will be, and stops its routine timers until then or until the next write.
Tables keep their own timers for keys and leases that expire.

``LocalNode`` runs one :class:`Sleeper` in its event loop. *Due work* is whatever deletes, compacts
or uploads. ``host.idleness`` connects the sleeper with the rest of the node: a write sets its
``has_worked`` and ends the sleep, and the routine timers wait from ``begin`` until ``end``.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from quorumlog.errors import OutcomeUnknown, StorageError, Unavailable
from quorumlog.server.node.core import NodeCore

IDLE_AFTER_S: Final = 5.0
"""A node sleeps after one or two of these periods without a write."""

_LONGEST_WAIT_S: Final = 3600.0
"""The longest sleep if something will be due. It is limited, because timers do not count the time
for which the machine is suspended."""
_LONGEST_SLEEP_S: Final = 24 * 3600.0
"""The sleep if nothing will be due. The node then wakes to check its files for corruption."""


class Sleeper:
    """The task that begins and ends the idleness of one node.

    Args:
        interval_s: the interval of retention. Work that is overdue is tried again at this interval,
            as by a node that is awake.
        on_sleep: called whenever the node begins to sleep.
        is_read_only: the node stores no changes, so it has no due work.
    """

    def __init__(
        self, core: NodeCore, interval_s: float, on_sleep: Callable[[], None], *, is_read_only: bool
    ) -> None:
        self._controller = core.controller
        self._host = core.host
        self._interval_s = interval_s
        self._on_sleep = on_sleep
        self._is_read_only = is_read_only

    async def run(self) -> None:
        """Run until this is cancelled."""
        if self._controller.has_bucket:
            return  # other programs can change the bucket, so the node has to look at it
        idleness = self._host.idleness
        while True:
            idleness.has_worked = False
            await asyncio.sleep(IDLE_AFTER_S)
            # The second check is for writes that came during the due work.
            if self._is_quiet() and await self._has_done_all() and self._is_quiet():
                await self._sleep()

    def _is_quiet(self) -> bool:
        """Whether all Raft groups have stopped their timers (they are *quiesced*), nothing was
        written in this period, and the disk has room."""
        host = self._host
        return host.is_quiesced and not host.idleness.has_worked and not host.space.is_low

    async def _has_done_all(self) -> bool:
        """Make one turn of the due work, and return whether none is left."""
        # The turn sets this again, to the earliest time at which a record reaches a limit of age.
        self._controller.ages.first_due_ms = None
        if self._is_read_only:
            return True
        try:
            return not await self._controller.do_due_work()
        except (StorageError, Unavailable, OutcomeUnknown, OSError):
            return False  # the routine checks try again, and log the error

    async def _sleep(self) -> None:
        """Stop the routine timers until the next write, or until something is due."""
        idleness = self._host.idleness
        woken = asyncio.Event()
        for replica in self._host.replicas.values():
            replica.log.maintenance.drop_cache()
        self._on_sleep()
        idleness.begin()
        idleness.call_at_end(woken.set)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._until_due_s()):
                await woken.wait()
        idleness.end()

    def _until_due_s(self) -> float:
        """Return how long the node may sleep: until a record expires or a deleted topic is
        purged."""
        controller = self._controller
        times_ms = [topic.kept_until_ms for topic in controller.metadata.deleted_topics()]
        if controller.ages.first_due_ms is not None:
            times_ms.append(controller.ages.first_due_ms)
        if not times_ms or self._is_read_only:
            return _LONGEST_SLEEP_S
        until_due_s = (min(times_ms) - self._host.clock.wall_ms()) / 1000
        # A time that has passed waits for something else, such as a clock that is in doubt.
        wait_s = until_due_s if until_due_s > 0 else self._interval_s
        return min(wait_s, _LONGEST_WAIT_S)
