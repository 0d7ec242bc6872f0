"""The calls of ``client.group`` that differ for a queue: its dead letters, skips and lost jobs.

To redrive dead letters, the queue gets a position in their topic, and the offset up to which it
reads there. All other changes are calls of ``AlterQueue``.
"""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from operator import attrgetter
from typing import Any, NamedTuple

from quorumlog.client.groups.jobs import original
from quorumlog.client.groups.joining import GroupServices, position_key
from quorumlog.client.groups.letters.reading import letter_of, records_in
from quorumlog.client.groups.models import DeadLetter, TopicPartition
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.client.models import ConsumedRecord
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import (
    ComparisonFailed,
    InvalidArgument,
    PermissionDenied,
    Unavailable,
)
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.names import QUEUE_TABLE, dead_letter_topic
from quorumlog.protocol.queue_notes import count_picked, is_picked, joined, picked_in
from quorumlog.protocol.topic_id import TopicId, first_group_of
from quorumlog.types import count_without_losses, without_losses

_Request = pb.AlterQueueRequest


class _DeadRange(NamedTuple):
    """The dead letters that were not redriven, apart from the ``picked`` ones. ``redriven`` is the
    value of the key that says so, and ``revision`` its revision, or 0."""

    source: Source
    topic_id: TopicId
    offsets: range
    picked: list[range]
    redriven: int
    revision: int


class QueueAdmin:
    """One topic of a queue."""

    def __init__(
        self, services: GroupServices, table: AsyncTable[bytes], group: str, topic: str
    ) -> None:
        self._services = services
        self._table = table
        self._group = group
        self._topic = topic
        self._dead_topic = dead_letter_topic(topic, group)

    # -- dead letters --------------------------------------------------------------------------

    async def count_letters(self) -> int:
        dead = await self._dead_range()
        if dead is None or not dead.offsets:
            return 0
        first = dead.offsets.start
        _, unread = await self._services.fetches.unread(self._dead_topic, 0, first, dead.topic_id)
        return max(unread.records - count_picked(dead.picked, first), 0)

    async def letters(self, start: int) -> AsyncGenerator[DeadLetter, None]:
        if (dead := await self._dead_range()) is not None:
            async with aclosing(self._letters_in(dead, start)) as letters:
                async for letter in letters:
                    yield letter

    async def take(self, count: int | None, *, discards: bool) -> int:
        """Redrive or discard the oldest dead letters, and return their number. None: all."""
        while (dead := await self._dead_range()) is not None and dead.offsets:
            losses = await self._services.fetches.lost_offsets(self._dead_topic, 0, dead.topic_id)
            omitted = joined([*losses, *dead.picked])
            offsets = _first_of(dead.offsets, count, omitted)
            if discards:
                await self._pick(_Request.ACTION_DISCARD, dead, offsets)
            elif not await self._redrive(dead, offsets):
                continue
            return count_without_losses(offsets, omitted)
        return 0

    async def _redrive(self, dead: _DeadRange, offsets: range) -> bool:
        """Returns False if ``dead`` is outdated."""
        if dead.revision and dead.redriven < offsets.start:
            # A trim has discarded these. The queue would count them as lost jobs.
            await self._pick(_Request.ACTION_DISCARD, dead, range(dead.redriven, offsets.start))
            return False
        key = f"{keys.REDRIVE}{dead.source}"
        transaction = self._table.transaction().if_revision(key, dead.revision)
        if not dead.revision:  # the first redrive
            transaction.put(position_key(dead.source), b"%d" % offsets.start)
        with suppress(ComparisonFailed):  # another redrive was faster
            await transaction.put(key, b"%d" % offsets.stop).commit()
            return True
        return False

    async def take_one(self, partition: int, offset: int, *, discards: bool) -> int:
        """Take the dead letter of one record, and return 1, or 0 if it has none. After a reset it
        may have several, of which only the last is redriven."""
        if (dead := await self._dead_range()) is None:
            return 0
        async with aclosing(self._letters_in(dead, 0)) as letters:
            times_ms = {
                each.offset: each.record.timestamp_ms
                async for each in letters
                if (each.record.partition, each.record.offset) == (partition, offset)
            }
        # A topic that was created again has other records there.
        found = [at for at, time_ms in times_ms.items() if time_ms == times_ms[min(times_ms)]]
        is_taken = False
        for at in found:
            action = (
                _Request.ACTION_DISCARD if discards or at != found[-1] else _Request.ACTION_REDRIVE
            )
            is_taken = await self._pick(action, dead, range(at, at + 1))
        return int(is_taken)

    async def _letters_in(self, dead: _DeadRange, start: int) -> AsyncGenerator[DeadLetter, None]:
        offsets = range(max(dead.offsets.start, start), dead.offsets.stop)
        records = records_in(self._services, dead.source, dead.topic_id, offsets)
        async with aclosing(records):
            async for record in records:
                if not is_picked(dead.picked, record.offset):
                    yield letter_of(record)

    async def _dead_range(self) -> _DeadRange | None:
        services = self._services
        if (layout := await services.find(self._dead_topic)) is None:
            return None
        source = Source(self._dead_topic, first_group_of(layout.id), 0)
        picked = await self._table.get(f"{keys.PICKED}{source}")
        entry = await self._table.get(f"{keys.REDRIVE}{source}")
        redriven, revision = (keys.number_of(entry.value) or 0, entry.revision) if entry else (0, 0)
        place = TopicPartition(self._dead_topic, 0)
        start = await services.offset(place, layout.id, "earliest")
        end = await services.offset(place, layout.id, "latest")
        offsets = range(max(start, redriven), end)
        ranges = picked_in(picked.value if picked else None)
        return _DeadRange(source, layout.id, offsets, ranges, redriven, revision)

    async def _pick(self, action: "_Request.Action", dead: _DeadRange, offsets: range) -> bool:
        where = {"in_dead_letters": True, "offset": offsets.start, "count": len(offsets)}
        return await self._alter(action, dead.topic_id, **where)

    # -- jobs ----------------------------------------------------------------------------------

    async def skip(self, topic_id: TopicId, partition: int, offset: int) -> None:
        """Raises InvalidArgument unless the job is unfinished, perhaps after a redrive."""
        if await self._alter(_Request.ACTION_SKIP, topic_id, partition=partition, offset=offset):
            return
        stored = await StoredGroup.read(self._table)
        if (dead := await self._dead_range()) is not None and dead.source in stored.progress:
            offsets = stored.progress[dead.source].unfinished_offsets()
            records = records_in(self._services, dead.source, dead.topic_id, offsets)
            async with aclosing(records):
                async for letter in records:
                    job, at = original(letter), range(letter.offset, letter.offset + 1)
                    is_wanted = (job.partition, job.offset) == (partition, offset)
                    if is_wanted and await self._pick(_Request.ACTION_SKIP, dead, at):
                        return
        raise InvalidArgument(
            f"queue {self._group!r} has no unfinished job {self._topic}/{partition}@{offset}: it "
            "is finished, or the queue has not reached it yet"
        )

    async def accept_loss(self, topic_id: TopicId, partition: int) -> None:
        await self._alter(_Request.ACTION_ACCEPT_LOSS, topic_id, partition=partition)

    async def name_stuck_letter(self, stored: StoredGroup) -> None:
        """Move a stuck job that was redriven to the partition of its record, as ``skip`` names it.
        A description needs no access to the dead-letter topic, so it may stay there."""
        for dead in [each for each in stored.stuck if each.topic == self._dead_topic]:
            [stuck] = stored.stuck[dead]
            with suppress(PermissionDenied, Unavailable):
                job = await self._origin_of(dead, stuck.offset)
                layout = await self._services.find(self._topic)
                if job is not None and layout is not None and job.topic == self._topic:
                    origin = Source(self._topic, first_group_of(layout.id), job.partition)
                    moved = stuck._replace(offset=job.offset, is_redriven=True)
                    stored.stuck[origin] = sorted(
                        [*stored.stuck.get(origin, ()), moved], key=attrgetter("since_ms")
                    )
                    del stored.stuck[dead]

    async def _origin_of(self, dead: Source, offset: int) -> ConsumedRecord | None:
        layout = await self._services.find(dead.topic)
        if layout is None or first_group_of(layout.id) != dead.number:
            return None
        found = [each async for each in records_in(self._services, dead, layout.id, [offset])]
        return original(found[0]) if found else None

    async def _alter(self, action: "_Request.Action", records_id: TopicId, **fields: Any) -> bool:
        """Returns whether this call may have changed something."""
        request = _Request(topic=self._topic, action=action, records_id=records_id, **fields)
        port, doubt = self._services.port(QUEUE_TABLE + self._group), Doubt()
        response = await port.call("AlterQueue", request, pb.AlterQueueResponse, doubt)
        return response.is_changed or doubt.exists


def _first_of(offsets: range, count: int | None, omitted: Sequence[range]) -> range:
    """The beginning of ``offsets`` with ``count`` that are not omitted. None: all."""
    if count is not None:
        for part in without_losses(offsets, omitted):
            if count <= len(part):
                return range(offsets.start, part.start + count)
            count -= len(part)
    return offsets
