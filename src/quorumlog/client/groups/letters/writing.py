"""Stores the dead letters of a consumer group together with the commit that passes their records.

A *round* appends the dead letters that wait, and then commits once. Each dead letter names its
writer and round. The writer's key in the group's table has the first round that is not committed,
so the dead letters of a member that is killed in between never count. Their keys wait for the
commit: a program that stores its own offsets must not get past a record whose letter may not count.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from quorumlog._base.runtime.tasks import gather
from quorumlog.client.groups.joining import can_join_again
from quorumlog.client.groups.letters.counting import LetterCounter
from quorumlog.client.groups.member import Member
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.models import RecordMetadata
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import QuorumlogError
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_letters import OpenRound, Stamp, round_key
from quorumlog.protocol.job_headers import COMMIT

_ROUND_LETTERS: Final = 100
_ROUND_PARTITIONS: Final = 16
"""With their redriven records and the tallies, they fit into one transaction."""
MAX_WRITERS: Final = 1000
"""The keys of writers that a table keeps. A member that is killed may leave one for ever."""


@dataclass(slots=True, eq=False)
class Letter:
    """A record that waits to become a dead letter.

    Attributes:
        append: appends it, with further headers.
        is_due: whether the record is still an unfinished one of this member.
        finish: lets commits pass the record.
    """

    place: TopicPartition
    append: Callable[[Mapping[str, bytes]], Awaitable[RecordMetadata]]
    is_due: Callable[[], bool]
    finish: Callable[[], None]
    is_finished: bool = False


class _Writer(NamedTuple):
    name: str
    next: OpenRound


class LetterWriter:
    """The dead letters of one call of ``work``."""

    def __init__(self, member: Member[Any], counter: LetterCounter) -> None:
        self._member = member
        self._counter = counter
        self._waiting: dict[Letter, None] = {}
        self._writer: _Writer | None = None
        self._abandoned: list[_Writer] = []
        """Those whose last round has no commit. Until their keys say so, no redrive passes it."""
        self._writing = asyncio.Lock()

    async def write(self, letter: Letter) -> None:
        """Return when ``letter`` is finished, or is no longer due."""
        self._waiting[letter] = None
        try:
            async with self._writing:
                while letter.is_due():
                    await self._write_round()
        finally:
            del self._waiting[letter]

    async def rest(self) -> None:
        """Delete the writer's key, unless a round needs it."""
        await self._close_abandoned()
        if self._writer is not None and not self._waiting:
            writer, self._writer = self._writer, None
            with suppress(QuorumlogError):  # it only takes space
                await self._member.table.delete(round_key(writer.name))

    async def _close_abandoned(self) -> None:
        for writer in list(self._abandoned):
            with suppress(QuorumlogError):  # the next call tries again
                closed = keys.encode(writer.next._replace(member=0))
                await self._member.table.put(round_key(writer.name), closed)
                self._abandoned = [each for each in self._abandoned if each is not writer]

    async def _write_round(self) -> None:
        member = self._member
        await self._close_abandoned()
        await self._counter.register()  # so that no error follows the append
        writer = await self._take_writer()
        letters = self._next_letters()
        if writer is None or not letters or writer.next.member != member.id:
            self._writer = writer
            return
        is_whole = False
        try:
            stored = await gather(*(self._append(each, writer) for each in letters))
            is_whole = all(each.is_due() for each in letters)
        finally:
            if not is_whole:
                self._abandoned.append(writer)
        if not is_whole:
            return  # the others are appended again, because a round counts whole or not at all
        for each in letters:
            each.finish()
            each.is_finished = True
        writer = writer._replace(next=writer.next._replace(round=writer.next.round + 1))
        try:
            places = {each.place for each in letters}
            await member.commit_with(places, partial(self._confirm, writer, stored))
            self._writer = writer
        except QuorumlogError as error:
            if not can_join_again(error):  # otherwise the next owners repeat the records
                raise

    def _next_letters(self) -> list[Letter]:
        letters: list[Letter] = []
        places: set[TopicPartition] = set()
        for letter in self._waiting:
            if len(letters) == _ROUND_LETTERS:
                break
            if letter.is_due() and (letter.place in places or len(places) < _ROUND_PARTITIONS):
                places.add(letter.place)
                letters.append(letter)
        return letters

    async def _take_writer(self) -> _Writer | None:
        """Return one whose key is stored. None: the member has left its group."""
        member, table = self._member, self._member.table
        writer, self._writer = self._writer, None
        if member.id is None or (writer is not None and writer.next.member == member.id):
            return writer
        name = f"{member.services.readers.rng.getrandbits(64):016x}"
        writer = _Writer(name, OpenRound(member.id, 0))
        try:
            transaction = table.transaction().put(round_key(name), keys.encode(writer.next))
            others = await table.list(keys.LETTER_ROUND)
            if len(others) >= MAX_WRITERS:
                transaction.delete(min(others, key=lambda each: each.revision).key)
            await transaction.commit()
        except QuorumlogError as error:
            if not can_join_again(error):
                raise
            member.leave(f"a commit has failed: {error}")
            return None
        return writer

    async def _append(self, letter: Letter, writer: _Writer) -> tuple[str, int]:
        stamp = Stamp(writer.name, writer.next.round)
        return await self._counter.place_of(
            letter.place.topic, await letter.append({COMMIT: str(stamp).encode()})
        )

    async def _confirm(
        self,
        writer: _Writer,
        stored: Sequence[tuple[str, int]],
        transaction: AsyncTransaction[bytes],
    ) -> None:
        transaction.put(round_key(writer.name), keys.encode(writer.next))
        await self._counter.add_to(transaction, stored)
