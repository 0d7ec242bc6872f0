"""An operator's redrive: hands the offsets of dead letters to the owners of their partitions.

It works in *steps*. Each is one transaction, which stores some offsets and moves the start of their
tally past them. So an interrupted redrive loses and repeats nothing.
"""

from collections import defaultdict
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Final

from quorumlog.client.groups.joining import PARTITIONS_PER_WRITE, GroupServices, sources_of
from quorumlog.client.groups.letters.reading import (
    MAX_COPY_DISTANCE,
    LetterRange,
    SeenRecords,
    find_ranges,
    letters_in,
)
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import ComparisonFailed
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Member, Source
from quorumlog.protocol.group_letters import (
    WAKE,
    Redrive,
    Tally,
    origin_in,
    redrive_key,
    tally_in,
    tally_key,
)

MAX_REDRIVEN: Final = 1_000_000
"""The redriven records of a topic that can be unfinished. Each takes space in the group's table."""
MAX_KEYS: Final = 20_000
"""With hundreds of origin partitions, a key may have only a few of them."""
_STEP_LETTERS: Final = 10_000
_OFFSETS_PER_KEY: Final = 200
"""A commit writes the rest of a key again, and a handler may commit each record."""
_MAX_COPIES: Final = 10_000
_WAKE_TTL_S: Final = 1.0


class _Overtaken(Exception):
    """Another redrive has taken the dead letters of a step."""


@dataclass(slots=True)
class _Step:
    """The dead letters from ``start`` on, with their offsets by origin partition."""

    start: int
    offsets: dict[Source, list[int]] = field(default_factory=lambda: defaultdict(list))
    count: int = 0
    copies: list[int] = field(default_factory=list)


class Redriver:
    """One call of ``redrive``, for the origin ``topic``."""

    def __init__(
        self, services: GroupServices, table: AsyncTable[bytes], group: str, topic: str
    ) -> None:
        self._services = services
        self._table = table
        self._group = group
        self._topic = topic
        self._origins: list[Source] = []
        self._limit = self._redriven = self._passed = self._keys = 0

    async def run(self, count: int | None) -> int:
        """Redrive up to ``count`` dead letters, and return their number."""
        self._origins = sources_of(self._topic, await self._services.layout(self._topic))
        stored = await StoredGroup.read(self._table)
        origins = set(self._origins)
        unfinished = sum(stored.redriven_counts[each] for each in self._origins)
        self._limit = min(MAX_REDRIVEN - unfinished, MAX_REDRIVEN if count is None else count)
        self._keys = sum(origin_in(key) in origins for key in stored.redrive_keys)
        if unfinished:
            await self._wake_members()  # the last redrive may have ended before it did
        while self._redriven < self._limit:
            with suppress(_Overtaken):
                seen = SeenRecords()
                for found in await find_ranges(self._services, self._table, self._topic):
                    if found.offsets and self._passed < MAX_COPY_DISTANCE:
                        await self._redrive(found, seen)
                break
        return self._redriven

    async def _redrive(self, found: LetterRange, seen: SeenRecords) -> None:
        """Beyond the limit, this only looks for copies of the records that it has redriven."""
        step, end = _Step(found.tally.start), found.offsets.stop
        async with aclosing(letters_in(self._services, found, self._group, self._topic)) as letters:
            async for record, _, _, offset in letters:
                if record in seen:
                    if offset > end and len(step.copies) < _MAX_COPIES:
                        step.copies.append(offset)
                    continue
                if self._redriven + step.count == self._limit or self._keys >= MAX_KEYS:
                    end = min(end, offset)
                    self._passed += 1
                    if self._passed == MAX_COPY_DISTANCE:
                        break
                    continue
                if step.count == _STEP_LETTERS or len(step.offsets) == PARTITIONS_PER_WRITE:
                    await self._commit(found, step, offset)
                    step = _Step(offset)
                seen.add(record)
                # A topic that was created again may have fewer partitions.
                step.offsets[self._origins[record.partition % len(self._origins)]].append(offset)
                step.count += 1
        await self._commit(found, step, end)

    async def _commit(self, found: LetterRange, step: _Step, end: int) -> None:
        """Store ``step``, which has all dead letters before ``end``. Raises _Overtaken."""
        key = tally_key(self._topic, found.dead)
        redrives = [
            (origin, Redrive(*found.dead, offsets[first : first + _OFFSETS_PER_KEY]))
            for origin, offsets in step.offsets.items()
            for first in range(0, len(offsets), _OFFSETS_PER_KEY)
        ]
        while True:
            listing = await self._table.list(key, limit=1)  # which has the table's revision
            entry = next((each for each in listing if each.key == key), None)
            tally = tally_in(entry.value if entry else None)
            if tally.start != step.start:
                raise _Overtaken
            transaction = self._table.transaction().if_revision(key, entry.revision if entry else 0)
            transaction.put(key, keys.encode(_after(tally, step, end)))
            for number, (origin, redrive) in enumerate(redrives):
                name = redrive_key(origin, listing.revision, number)
                transaction.if_absent(name).put(name, keys.encode(redrive))
            with suppress(ComparisonFailed):  # a member has counted further dead letters
                await transaction.commit()
                break
        self._redriven += step.count
        self._keys += len(redrives)
        if step.count:
            await self._wake_members()

    async def _wake_members(self) -> None:
        """Members watch only their seats. Those that join later look for redrives themselves."""
        members = [keys.decode(Member, each.value) for each in await self._table.list(keys.MEMBER)]
        seats = sorted({each.seat for each in members if each and self._topic in each.topics})
        for first in range(0, len(seats), PARTITIONS_PER_WRITE):
            transaction = self._table.transaction()
            for seat in seats[first : first + PARTITIONS_PER_WRITE]:
                transaction.put(f"{keys.SEAT}{seat}/{WAKE}", b"", ttl_s=_WAKE_TTL_S)
            await transaction.commit()


def _after(tally: Tally, step: _Step, end: int) -> Tally:
    copies = sorted(each for each in {*tally.copies, *step.copies} if each >= end)
    # The step may have dead letters that nobody has counted, which must not hide the others.
    letters = max(tally.letters - step.count, 1) if tally.end > end else 0
    return Tally(end, tally.end, letters, copies[:_MAX_COPIES])
