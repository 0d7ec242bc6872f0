"""What follows the position of a reader in a partition, as the leader of the partition sees it.

The metrics for the lag of consumer groups use this. The node that leads a group's table knows the
positions, but only the leaders of the partitions know their ends and the times of their records.
``backlogs_at`` asks such a leader, and ``backlogs_here`` answers.

``api/peers/reports.py`` serves that call, with ``backlogs_reply``. The metrics for the lag of
checkpoints call ``backlogs_here`` directly.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.errors import QuorumlogError
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.host import GroupHost
from quorumlog.server.partition.uploaded import (
    is_full,
    losses_of,
    stable_offset_of,
    start_of,
    timestamp_of,
)
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId, count_without_losses

Position = tuple[RaftGroupId, int]
"""A partition, and an offset in it."""

COUNT_S: Final = 0.5
"""A request for lags counts records for this time. The next one continues."""


class Backlog(NamedTuple):
    """What a reader has not read yet in one partition.

    The partition has the offsets ``[start, end)``. ``age_ms`` is the age of the first record from
    the reader's position on, or 0 if there is none. ``holes`` is the number of offsets from that
    position on that have no record. ``skipped`` is the number of those before ``start`` that a
    recovery has given up.
    """

    start: int
    end: int
    age_ms: int
    holes: int = 0
    skipped: int = 0

    def records_from(self, position: int) -> int:
        """The number of records. ``position`` is the one that was asked for."""
        return max(self.end - max(position, self.start), 0) - self.holes

    def deleted_from(self, position: int) -> int:
        """The number of records that were deleted from that position on."""
        return max(self.start - position - self.skipped, 0)


async def backlogs_here(host: GroupHost, positions: Sequence[Position]) -> dict[Position, Backlog]:
    """The backlogs in those partitions that this node leads and can read. The result lacks all
    other positions."""
    by_group: dict[RaftGroupId, list[int]] = {}
    for group, offset in positions:
        by_group.setdefault(group, []).append(offset)
    backlogs = {}
    until_s = asyncio.get_running_loop().time() + COUNT_S
    for group, offsets in by_group.items():
        await defer_if_long(Work.REQUEST)
        replica = host.replicas.get(group)
        if group == METADATA_GROUP or replica is None or not replica.serving:
            continue
        start, end = start_of(replica), stable_offset_of(replica)
        losses = losses_of(replica)
        counted: Mapping[int, tuple[int, int]] = {}
        if not is_full(replica, range(max(min(offsets), start), end)):
            # Imported here, because most nodes count nothing.
            from quorumlog.server.partition.record_counts import RecordCounts

            with suppress(QuorumlogError, OSError):
                counted = await RecordCounts(replica, None, until_s).unread(offsets)
        for offset in offsets:
            await defer_if_long(Work.REQUEST)
            unread = range(max(offset, start), end)
            estimate = count_without_losses(unread, losses), unread.start
            records, first = counted.get(offset, estimate)
            deleted = range(offset, start)
            skipped = len(deleted) - count_without_losses(deleted, losses)
            # A damaged record only leaves its position out. Consumers and the scrubber report it.
            with suppress(QuorumlogError, OSError):
                age_ms = host.clock.wall_ms() - await timestamp_of(replica, first) if records else 0
                backlogs[group, offset] = Backlog(
                    start, end, max(age_ms, 0), len(unread) - records, skipped
                )
    return backlogs


async def backlogs_at(
    calls: PeerCalls, node: NodeId, positions: Sequence[Position]
) -> dict[Position, Backlog]:
    """Ask another node for the backlogs in the partitions that it leads. Raises QuorumlogError."""
    request = peer_pb2.BacklogsRequest()
    for group, offset in positions:
        request.positions.add(group=group, offset=offset)
    reply = await calls.ask_node("Backlogs", request, node)
    return {
        (entry.group, entry.offset): Backlog(
            entry.start, entry.end, entry.age_ms, entry.holes, entry.skipped
        )
        for entry in reply.backlogs
    }


async def backlogs_reply(backlogs: Mapping[Position, Backlog]) -> peer_pb2.BacklogsReply:
    """Encode for another node. Other tasks can run in between."""
    reply = peer_pb2.BacklogsReply()
    for (group, offset), backlog in backlogs.items():
        reply.backlogs.add(group=group, offset=offset, **backlog._asdict())
        await defer_if_long(Work.REQUEST)
    return reply
