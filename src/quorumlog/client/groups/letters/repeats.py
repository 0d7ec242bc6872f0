"""What becomes of dead letters when a member reads records again that its group has given up.

Such a dead letter ends with the commit that passes its record again, or a redrive would deliver the
record once more. Going back alone ends none, because the group may never get to the record.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import aclosing, contextmanager, suppress
from typing import Final, NamedTuple

from quorumlog.client.groups.joining import GroupServices, sources_of
from quorumlog.client.groups.letters.reading import (
    LetterRange,
    SeenRecords,
    find_ranges,
    letters_in,
)
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.routing.leader_calls import PARALLEL_CALLS
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import ComparisonFailed, InvariantViolation, QuorumlogError
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import (
    LetterTopic,
    Marks,
    parse_tally_key,
    tally_in,
    tally_key,
)
from quorumlog.runtime.logger import get_logger
from quorumlog.runtime.tasks import gather
from quorumlog.scalars import datetime_of

_log = get_logger(__name__)

_REST_PER_SCAN: Final = 10
"""Between two recounts, a member rests this many times as long as the first has taken."""


class Repetition(NamedTuple):
    """The offsets from a member's position on whose records may have dead letters. These are before
    ``ends`` in their partitions."""

    offsets: range
    ends: Mapping[Source, int]


async def find_repetitions(
    services: GroupServices,
    table: AsyncTable[bytes],
    group: str,
    starts: Mapping[Source, tuple[int, Marks | None]],
) -> dict[Source, Repetition]:
    """``starts`` has the next offset that each partition delivers, and its marks. After an error, a
    partition is omitted, so its dead letters stay."""
    found: dict[Source, Repetition] = {}

    async def find(origin: Source, ends: Mapping[Source, int]) -> None:
        with _logged(group):
            offsets = range(starts[origin][0], await _end_of(services, origin, starts[origin][1]))
            found[origin] = Repetition(offsets, ends)

    with _logged(group):
        ends = await _letter_ends(table, {each.topic for each in starts})
        origins = [each for each in starts if ends.get(each.topic)]
        for first in range(0, len(origins), PARALLEL_CALLS):
            some = origins[first : first + PARALLEL_CALLS]
            await gather(*(find(each, ends[each.topic]) for each in some))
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


async def _end_of(services: GroupServices, origin: Source, marks: Marks | None) -> int:
    """The offset after the last record of a partition that can have a dead letter."""
    layout = await services.layout(origin.topic)
    if origin not in sources_of(origin.topic, layout):
        return 0
    place = TopicPartition(origin.topic, origin.partition)
    if marks is None:  # earlier releases store none
        return await services.offset(place, layout.id, "latest")
    # If the partition has lost its end, later records have the offsets of those that were given up.
    return min(await services.offset(place, layout.id, datetime_of(marks.time_ms + 1)), marks.end)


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
            tally = tally._replace(letters=max(tally.letters - before.letters, 0) + count)
            if tally.end == before.end:  # so no other member's correction is made twice
                tally = tally._replace(letters=count)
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
