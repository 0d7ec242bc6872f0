"""Keeps the number of a group's dead letters in its table, so that nobody has to scan for it."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from typing import Any, Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog.client.groups.jobs import original
from quorumlog.client.groups.joining import sources_of
from quorumlog.client.groups.letters.keeping import kept_starts
from quorumlog.client.groups.letters.reading import is_of_group, records_in
from quorumlog.client.groups.member import Member
from quorumlog.client.models import RecordMetadata
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import ComparisonFailed, InvariantViolation, PermissionDenied, QuorumlogError
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol import job_headers as headers
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import (
    LetterTopic,
    Tally,
    parse_tally_key,
    tally_in,
    tally_key,
)
from quorumlog.protocol.topic_id import first_group_of, is_newer

_log = get_logger(__name__)

_MAX_UNCOUNTED: Final = 10_000
"""The records that a member searches before it adds their dead letters to the tallies."""


class LetterCounter:
    """The counter of one call of ``work``, whose dead letters go to ``topic``."""

    def __init__(self, member: Member[Any], topic: str) -> None:
        self._member = member
        self._services = member.services
        self._table = member.table
        self._group = member.group
        self._topic = topic
        self._layout: TopicLayout | None = None
        self._ends: list[int] = []
        """Of the partitions of the topic, before this member's first dead letter."""
        self._registering = asyncio.Lock()
        self._has_tried = asyncio.Event()

    async def place_of(self, origin_topic: str, stored: RecordMetadata) -> tuple[str, int]:
        """The key of the tally and the offset of a new dead letter, for :meth:`add_to`."""
        layout = await self.register()
        offset = stored.offset
        if offset is None:  # the leader has forgotten it, so the newest one stands for it
            offset = await self._services.fetches.end(self._topic, stored.partition, layout.id) - 1
        dead = Source(self._topic, first_group_of(layout.id), stored.partition)
        return tally_key(origin_topic, dead), offset

    async def add_to(
        self, transaction: AsyncTransaction[bytes], letters: Iterable[tuple[str, int]]
    ) -> None:
        """Let ``transaction`` count dead letters. It fails if one of their tallies changes."""
        by_tally = _by_tally(letters)
        entries = await self._table.get_many(by_tally)
        for key, offsets in by_tally.items():
            entry = entries.get(key)
            tally = tally_in(entry.value if entry else None)
            # A redrive may have taken some of them already.
            count = tally.letters + sum(offset >= tally.start for offset in offsets)
            tally = tally._replace(end=max(tally.end, max(offsets) + 1), letters=count)
            transaction.if_revision(key, entry.revision if entry else 0)
            transaction.put(key, keys.encode(tally))

    async def register(self) -> TopicLayout:
        """Name the topic in the group's table: once, and when it was created again."""
        async with self._registering:
            present_id = self._services.readers.routes.topic_id(self._topic)
            if self._layout is None or is_newer(present_id, self._layout.id):
                layout = await self._services.layout(self._topic)
                await self._find_ends(layout)
                if any(self._ends):
                    await self._take_over(layout)
                await self._put_first(self._key(layout), LetterTopic(self._ends, []))
                self._layout = layout
            return self._layout

    async def wait_for_registration(self, timeout_s: float) -> None:
        """:meth:`count_earlier` makes the first attempt."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._has_tried.wait()

    async def _take_over(self, layout: TopicLayout) -> None:
        """Begin after the dead letters that a deleted group with this name has finished."""
        topics = list(self._member.layouts)
        starts = await kept_starts(self._services, self._group, topics, self._topic, layout)
        for (topic, dead), start in starts.items():
            await self._put_first(tally_key(topic, dead), Tally(start, start, 0, []))

    async def _put_first(self, key: str, value: NamedTuple) -> None:
        with suppress(ComparisonFailed):
            await self._table.transaction().if_absent(key).put(key, keys.encode(value)).commit()

    def _key(self, layout: TopicLayout) -> str:
        return f"{keys.LETTER_TOPIC}{Source(self._topic, first_group_of(layout.id), 0)}"

    async def _find_ends(self, layout: TopicLayout) -> None:
        """After a restore, a tally may be beyond its end, and would hide the next dead letters."""
        entries = await self._table.list(keys.LETTERS)  # first, because both only grow
        found = await self._services.fetches.list_all(self._topic, layout, "latest")
        sources = sources_of(self._topic, layout)
        self._ends = [found[each.partition].offset for each in sources]
        ends = {each: found[each.partition].high_watermark for each in sources}
        for entry in entries:
            parsed, tally = parse_tally_key(entry.key), tally_in(entry.value)
            end = None if parsed is None else ends.get(parsed[1])
            if end is not None and tally.start > end:
                transaction = self._table.transaction().if_revision(entry.key, entry.revision)
                with suppress(ComparisonFailed):  # another member was faster
                    await transaction.put(entry.key, keys.encode(Tally(end, end, 0, []))).commit()

    async def count_earlier(self, reads: Callable[[str], bool]) -> None:
        """Count the dead letters that their writers have not: members of releases before 0.7, and
        of a deleted group with this name. ``reads`` selects the origin topics."""
        try:
            try:
                layout = await self.register()
            finally:
                self._has_tried.set()
            while any(self._ends) and await self._search(layout, reads):
                pass
        except (ComparisonFailed, PermissionDenied):
            pass  # another member does it, or this one may only write to the topic
        except InvariantViolation:
            raise
        except QuorumlogError as error:  # the next member that starts continues
            _log.warning("dead_letters_not_read", group=self._group, error=str(error))

    async def _search(self, layout: TopicLayout, reads: Callable[[str], bool]) -> bool:
        """Search some records that no member has searched. Returns False if there are none."""
        key = self._key(layout)
        entry = await self._table.get(key)
        known = None if entry is None else keys.decode(LetterTopic, entry.value)
        if entry is None or known is None:
            return False
        first_ends, searched = (each + [0] * (layout.partitions - len(each)) for each in known)
        partition = next((at for at, end in enumerate(self._ends) if searched[at] < end), None)
        if partition is None:
            return False
        dead = Source(self._topic, first_group_of(layout.id), partition)
        offsets = range(searched[partition], self._ends[partition])
        searched[partition] = offsets.stop
        letters = []
        read = 0
        async with aclosing(records_in(self._services, dead, layout.id, offsets)) as records:
            async for record in records:
                if read == _MAX_UNCOUNTED:
                    searched[partition] = record.offset
                    break
                read += 1
                if headers.GROUP in record.headers and record.offset >= first_ends[partition]:
                    continue
                origin_topic = original(record).topic
                if is_of_group(record, self._group) and reads(origin_topic):
                    letters.append((tally_key(origin_topic, dead), record.offset))
        value = keys.encode(LetterTopic(first_ends, searched))
        await self._table.transaction().if_revision(key, entry.revision).put(key, value).commit()
        await self._add(letters)
        return True

    async def _add(self, letters: Iterable[tuple[str, int]]) -> None:
        for key, offsets in _by_tally(letters).items():
            while True:
                transaction = self._table.transaction()
                await self.add_to(transaction, ((key, each) for each in offsets))
                with suppress(ComparisonFailed):  # another member or a redrive was faster
                    await transaction.commit()
                    break


def _by_tally(letters: Iterable[tuple[str, int]]) -> dict[str, list[int]]:
    offsets = defaultdict(list)
    for key, offset in letters:
        offsets[key].append(offset)
    return offsets
