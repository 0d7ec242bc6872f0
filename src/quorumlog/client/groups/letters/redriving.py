"""An operator's redrive: hands the offsets of dead letters to the owners of their partitions.
Discarding dead letters is the same, but hands them to nobody.

It works in *steps*. Each is one transaction, which stores some offsets and moves the start of their
tally past them. So an interrupted redrive loses and repeats nothing.
"""

import sys
from collections import defaultdict
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Final

from quorumlog.client.groups.joining import (
    PARTITIONS_PER_WRITE,
    GroupServices,
    sources_of,
    wake_members,
)
from quorumlog.client.groups.letters.reading import (
    MAX_COPY_DISTANCE,
    LetterRange,
    OpenLetter,
    SeenRecords,
    find_ranges,
    letters_in,
)
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import ComparisonFailed, InvalidArgument
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import (
    MAX_COPIES,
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
    """One call of ``redrive``, or with ``discards`` of ``discard_dead_letters``, for the origin
    ``topic``."""

    def __init__(
        self,
        services: GroupServices,
        table: AsyncTable[bytes],
        group: str,
        topic: str,
        *,
        discards: bool = False,
    ) -> None:
        self._services = services
        self._table = table
        self._group = group
        self._topic = topic
        self._discards = discards
        self._origins: list[Source] = []
        self._limit = self._redriven = self._passed = self._keys = 0

    async def take_one(self, partition: int, offset: int) -> int:
        """Take the dead letter of one record, and return 1, or 0 if it has none."""
        self._origins = sources_of(self._topic, await self._services.layout(self._topic))
        while True:
            transaction = self._table.transaction()
            chosen: list[tuple[Source, int]] = []
            times_ms: list[int] = []
            for found in await find_ranges(self._services, self._table, self._topic):
                offsets = await self._offsets_of(found, partition, offset, times_ms)
                if offsets and await self._exclude(transaction, found, offsets):
                    chosen.append((found.dead, offsets[0]))
            if not chosen:
                return 0
            if not self._discards:
                dead, letter_offset = chosen[0]
                revision = (await self._table.list(keys.GENERATION, limit=1)).revision
                name = redrive_key(self._origin_of(partition), revision, 0)
                transaction.if_absent(name).put(name, keys.encode(Redrive(*dead, [letter_offset])))
            with suppress(ComparisonFailed):
                await transaction.commit()
                break
        await self._wake_members()
        return 1

    async def _offsets_of(
        self, found: LetterRange, partition: int, offset: int, times_ms: list[int]
    ) -> list[int]:
        """The copies of the first dead letter with this place, whose time is in ``times_ms``. A
        topic that was created again has other records there."""
        offsets = []
        async with aclosing(letters_in(self._services, found, self._group, self._topic)) as letters:
            async for record, _, _, at in letters:
                if (record.partition, record.offset) == (partition, offset):
                    times_ms.append(record.timestamp_ms)
                    if record.timestamp_ms == times_ms[0]:
                        offsets.append(at)
        return offsets

    async def _exclude(
        self, transaction: AsyncTransaction[bytes], found: LetterRange, offsets: list[int]
    ) -> bool:
        """Returns False if another call has taken them meanwhile."""
        key = tally_key(self._topic, found.dead)
        entry = await self._table.get(key)
        tally = tally_in(entry.value if entry else None)
        if offsets[0] < tally.start or offsets[0] in tally.copies:
            return False
        start, copies = max(tally.start, found.log_start), {*tally.copies, *offsets}
        while start in copies:
            start += 1
        kept = sorted(each for each in copies if each > start)
        if len(kept) > MAX_COPIES:
            raise InvalidArgument(
                f"group {self._group!r} has taken {MAX_COPIES} dead letters out of their order, "
                "which is the limit: first redrive or discard the oldest ones"
            )
        after = Tally(start, tally.end, max(tally.letters - len(offsets), 0), kept)
        transaction.if_revision(key, entry.revision if entry else 0).put(key, keys.encode(after))
        return True

    def _origin_of(self, partition: int) -> Source:
        """A topic that was created again may have fewer partitions."""
        return self._origins[partition % len(self._origins)]

    async def run(self, count: int | None) -> int:
        """Take up to ``count`` dead letters, and return their number."""
        self._origins = sources_of(self._topic, await self._services.layout(self._topic))
        self._limit = sys.maxsize if count is None else count
        if not self._discards:
            await self._apply_limits()
        while self._redriven < self._limit:
            with suppress(_Overtaken):
                seen = SeenRecords()
                for found in await find_ranges(self._services, self._table, self._topic):
                    if found.offsets and self._passed < MAX_COPY_DISTANCE:
                        await self._redrive(found, seen)
                break
        return self._redriven

    async def _apply_limits(self) -> None:
        stored = await StoredGroup.read(self._table)
        origins = set(self._origins)
        unfinished = sum(stored.redriven_counts[each] for each in self._origins)
        self._limit = min(MAX_REDRIVEN - unfinished, self._limit)
        self._keys = sum(origin_in(key) in origins for key in stored.redrive_keys)
        if unfinished:
            await self._wake_members()  # the last redrive may have ended before it did

    async def _redrive(self, found: LetterRange, seen: SeenRecords) -> None:
        """Beyond the limit, this only looks for copies of the records that it has redriven."""
        step, end = _Step(found.tally.start), found.offsets.stop
        letters = letters_in(self._services, found, self._group, self._topic, is_taking=True)
        try:
            async for record, _, _, offset in letters:
                if record in seen:
                    if offset > end and len(step.copies) < MAX_COPIES:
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
                step.offsets[self._origin_of(record.partition)].append(offset)
                step.count += 1
        except OpenLetter as open_letter:
            end = min(end, open_letter.offset)
        finally:
            await letters.aclose()
        await self._commit(found, step, end)

    async def _commit(self, found: LetterRange, step: _Step, end: int) -> None:
        """Store ``step``, which has all dead letters before ``end``. Raises _Overtaken."""
        key = tally_key(self._topic, found.dead)
        redrives = [
            (origin, Redrive(*found.dead, offsets[first : first + _OFFSETS_PER_KEY]))
            for origin, offsets in step.offsets.items()
            for first in range(0, len(offsets), _OFFSETS_PER_KEY)
            if not self._discards
        ]
        taken = {each for offsets in step.offsets.values() for each in offsets}
        while True:
            listing = await self._table.list(key, limit=1)  # which has the table's revision
            entry = next((each for each in listing if each.key == key), None)
            tally = tally_in(entry.value if entry else None)
            if tally.start != step.start or not taken.isdisjoint(tally.copies):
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
        if not self._discards:
            await wake_members(self._table, self._topic)


def _after(tally: Tally, step: _Step, end: int) -> Tally:
    copies = sorted(each for each in {*tally.copies, *step.copies} if each >= end)
    # The step may have dead letters that nobody has counted, which must not hide the others.
    letters = max(tally.letters - step.count, 1) if tally.end > end else 0
    return Tally(end, tally.end, letters, copies[:MAX_COPIES])
