"""Starts the first elections of new partitions, so that their preferred leaders win them.

All nodes open new partitions in the same order, but at their own speed. A replica that is not open
cannot vote, and a Raft group sends heartbeats until all of its replicas have answered. So the nodes
work in rounds, and keep in step: a node starts the elections of a round when it has opened the next
round, and the previous round has leaders. These leaders show that their nodes have opened this
round, too.

The *preferred leader* of a partition is its first replica, or here the next one if that node is
down or drained. :mod:`..local_replicas` calls this.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog.replication.replica import Replica

ROUND_SIZE: Final = 48
"""Partitions in a round."""

ROUND_LIMIT_S: Final = 1.0
"""About the longest wait for the leaders of a round. Some of their nodes may be down."""

_CAMPAIGNS_S: Final = (0.02, 0.1)
"""If there is only one round, the preferred leader starts an election at these times, unless there
is a leader. The other nodes open their replicas at the same time."""

_CAMPAIGNS_AT_ONCE: Final = 8
"""The first entries of these leaders share a flush of the journal. The votes of a whole round would
occupy the threads that also flush it."""
_SAVE_S: Final = 0.005
"""The next elections begin when the last vote is saved, or after this time."""

_POLL_S: Final = 0.01


class _New(NamedTuple):
    """The replica of a new partition. ``is_preferred``: this node is its preferred leader."""

    replica: Replica
    is_preferred: bool


class FirstElections:
    """The elections of the ``count`` partitions that a node is about to open."""

    def __init__(self, count: int) -> None:
        self._has_rounds = count > ROUND_SIZE
        # The present round, the one before it, and the one whose elections have begun.
        self._opening: list[_New] = []
        self._opened: list[_New] = []
        self._electing: list[_New] = []

    def add(self, replica: Replica, *, is_preferred: bool) -> None:
        """``replica`` was opened in the present round, and its group has never had a leader."""
        if self._has_rounds:
            self._opening.append(_New(replica, is_preferred))
            replica.expect_campaign(2 * ROUND_LIMIT_S)
        elif is_preferred:
            for delay_s in _CAMPAIGNS_S:
                asyncio.get_running_loop().call_later(delay_s, _campaign, replica)
        else:
            replica.expect_campaign()

    async def end_round(self) -> None:
        """Wait until the elections of the previous round are due."""
        if self._opened:
            await _wait_for_leaders(self._electing)
        self._electing, self._opened, self._opening = self._opened, self._opening, []

    async def campaign(self) -> None:
        """Start the elections that are due. The next round may be opened meanwhile."""
        due = [each.replica for each in self._electing if each.is_preferred]
        for count, replica in enumerate(due, 1):
            await defer(Work.MAINTENANCE)
            _campaign(replica)
            if count % _CAMPAIGNS_AT_ONCE == 0:
                replica.driver.drain()
                await replica.persister.wait_for_save(_SAVE_S)

    async def finish(self) -> None:
        """Start the remaining elections, after the last round has ended."""
        await self.campaign()
        await self.end_round()
        await self.campaign()


def _campaign(replica: Replica) -> None:
    if replica.core.leader_id is None:
        replica.campaign()


async def _wait_for_leaders(partitions: Sequence[_New]) -> None:
    for _ in range(round(ROUND_LIMIT_S / _POLL_S)):
        if all(each.replica.core.leader_id is not None for each in partitions):
            return
        await asyncio.sleep(_POLL_S)
