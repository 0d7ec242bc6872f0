"""What becomes of dead letters when a member reads records again that its group has given up.

Such a dead letter ends with the commit that passes its record again, or a redrive would deliver the
record once more. Going back alone ends none, because the group may never get to the record.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import aclosing, contextmanager, suppress
from typing import Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import gather
from quorumlog._base.scalars import datetime_of
from quorumlog.client.consuming.fetch_calls import losses_in
from quorumlog.client.groups.joining import GroupServices, sources_of
from quorumlog.client.groups.letters.reading import (
    LetterRange,
    SeenRecords,
    find_ranges,
    letters_in,
)
from quorumlog.client.routing.leader_calls import PARALLEL_CALLS
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import ComparisonFailed, InvariantViolation, QuorumlogError, Unavailable
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import (
    LetterTopic,
    Marks,
    parse_tally_key,
    tally_in,
    tally_key,
)
from quorumlog.protocol.topic_config import COMPACT
from quorumlog.protocol.topic_id import text_of
from quorumlog.types import Start

_log = get_logger(__name__)

_LOOKUP_S: Final = 2.0
_LOOKUP_PER_PARTITION_S: Final = 0.01
"""A partition without a leader holds up the others of a new assignment for this time."""
_REST_PER_SCAN: Final = 10
"""Between two recounts, a member rests this many times as long as the first has taken."""


class Repetition(NamedTuple):
    """The offsets from a member's position on whose records may have dead letters. These are before
    ``ends`` in their partitions. ``first_ms`` is the time of the first such record."""

    offsets: range
    first_ms: int
    ends: Mapping[Source, int]


async def find_repetitions(
    services: GroupServices,
    table: AsyncTable[bytes],
    group: str,
    starts: Mapping[Source, tuple[int, Marks | None]],
) -> dict[Source, Repetition]:
    """``starts`` has the next offset that each partition delivers, and its marks. A partition that
    fails or is late is omitted, so its dead letters stay."""
    found: dict[Source, Repetition] = {}
    turns = asyncio.Semaphore(PARALLEL_CALLS)

    async def find(origin: Source, layout: TopicLayout, ends: Mapping[Source, int]) -> None:
        async with turns:
            with _logged(group):
                offsets, first_ms = await _offsets_in(services, origin, layout, *starts[origin])
                found[origin] = Repetition(offsets, first_ms, ends)

    async def find_in(topic: str, ends: Mapping[Source, int]) -> None:
        with _logged(group):
            # A replay omits compacted records, of which the dead letter may be the only copy.
            if (await services.topic_config(topic)).cleanup != COMPACT:
                layout = await services.layout(topic)
                origins = [each for each in sources_of(topic, layout) if each in starts]
                await gather(*(find(each, layout, ends) for each in origins))

    with _logged(group):
        by_topic = await _letter_ends(table, {each.topic for each in starts})
        try:
            async with asyncio.timeout(_LOOKUP_S + _LOOKUP_PER_PARTITION_S * len(starts)):
                await gather(*(find_in(topic, ends) for topic, ends in by_topic.items() if ends))
        except TimeoutError:
            raise Unavailable("a partition has not told which records it repeats") from None
    return found


async def _letter_ends(table: AsyncTable[bytes], topics: set[str]) -> dict[str, dict[Source, int]]:
    """For each origin topic, where its dead letters end. Those of a deleted group with this name
    may not be counted yet, and precede the first use of their topic."""
    used = await table.list(keys.LETTER_TOPIC)
    if not used:
        return {}
    earlier: dict[Source, int] = {}
    for entry in used:
        first = Source.parse(entry.key.removeprefix(keys.LETTER_TOPIC))
        if first is not None and (known := keys.decode(LetterTopic, entry.value)) is not None:
            ends = enumerate(known.first_ends)
            earlier |= {first._replace(partition=at): end for at, end in ends if end}
    by_topic = {topic: dict(earlier) for topic in topics}
    for entry in await table.list(keys.LETTERS):
        if (parsed := parse_tally_key(entry.key)) is not None and parsed[0] in topics:
            topic, dead = parsed
            by_topic[topic][dead] = max(tally_in(entry.value).end, earlier.get(dead, 0))
    return by_topic


async def _offsets_in(
    services: GroupServices, origin: Source, layout: TopicLayout, start: int, marks: Marks | None
) -> tuple[range, int]:
    """The offsets from ``start`` on that can have dead letters, and the time of the first."""
    place = origin.topic, origin.partition
    # If the partition has lost its end, later records have the offsets of those that were given up.
    last: Start = "latest" if marks is None else datetime_of(marks.time_ms + 1)
    listed = await services.fetches.list_offsets(*place, last, layout.id)
    stops = [listed.offset, *(each.start for each in losses_in(listed) if each.stop > start)]
    offsets = range(start, min(stops if marks is None else [*stops, marks.end]))
    if not offsets:
        return offsets, 0
    batches = await services.fetches.fetch(*place, start, 1, 0, text_of(layout.id))
    return (offsets, batches[0].timestamp_ms) if batches else (range(offsets.stop, offsets.stop), 0)


class Recounts:
    """Corrects the tallies after commits have ended dead letters. Until then they are too high."""

    def __init__(self, services: GroupServices, table: AsyncTable[bytes], group: str) -> None:
        self._services = services
        self._table = table
        self._group = group
        self._topics: dict[str, object] = {}
        """Those that need a recount, each with a new object for each reason."""
        self._is_due = asyncio.Event()
        self._counting = asyncio.Lock()

    def add(self, topic: str) -> None:
        self._topics[topic] = object()
        self._is_due.set()

    async def run(self) -> None:
        now_s = asyncio.get_running_loop().time
        while await self._is_due.wait():
            self._is_due.clear()
            began_s = now_s()
            await self.finish()
            await asyncio.sleep((now_s() - began_s) * _REST_PER_SCAN)

    async def finish(self) -> None:
        async with self._counting:
            for topic, reason in list(self._topics.items()):
                with _logged(self._group):
                    for found in await find_ranges(self._services, self._table, topic):
                        await self._recount(topic, found)
                if self._topics[topic] is reason:
                    del self._topics[topic]

    async def _recount(self, topic: str, found: LetterRange) -> None:
        before, key = found.tally, tally_key(topic, found.dead)
        if not before.letters:
            return
        counted = found._replace(offsets=range(found.offsets.start, before.end))
        seen, count = SeenRecords(), 0
        async with aclosing(letters_in(self._services, counted, self._group, topic)) as letters:
            async for letter in letters:
                count += letter.record not in seen
                seen.add(letter.record)
        while count < before.letters and (entry := await self._table.get(key)) is not None:
            tally = tally_in(entry.value)
            if (tally.start, tally.copies) != (before.start, before.copies):
                return self.add(topic)  # a redrive has taken some meanwhile
            if tally.end > before.end:  # at most these are new
                self.add(topic)
            tally = tally._replace(
                letters=min(tally.letters, count + max(tally.end - before.end, 0))
            )
            with suppress(ComparisonFailed):
                transaction = self._table.transaction().if_revision(key, entry.revision)
                await transaction.put(key, keys.encode(tally)).commit()
                return


@contextmanager
def _logged(group: str) -> Iterator[None]:
    """A program that cannot read its dead letters must go on with its records."""
    try:
        yield
    except InvariantViolation:
        raise
    except QuorumlogError as error:
        _log.warning("dead_letters_not_read", group=group, error=str(error))
