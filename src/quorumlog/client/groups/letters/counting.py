"""Keeps the number of a group's dead letters in its table, so that nobody has to scan for it."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Final

from quorumlog.client.groups.jobs import original
from quorumlog.client.groups.joining import PARTITIONS_PER_WRITE, GroupServices, sources_of
from quorumlog.client.groups.letters.reading import is_of_group, records_in
from quorumlog.client.models import RecordMetadata
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.coordination.table import AsyncTable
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
from quorumlog.runtime.logger import get_logger

_log = get_logger(__name__)

_MAX_UNCOUNTED: Final = 10_000
"""The offsets that a member keeps in memory before it adds them to the tallies."""


class LetterCounter:
    """The counter of one call of ``work``, whose dead letters go to ``topic``."""

    def __init__(
        self, services: GroupServices, table: AsyncTable[bytes], group: str, topic: str
    ) -> None:
        self._services = services
        self._table = table
        self._group = group
        self._topic = topic
        self._layout: TopicLayout | None = None
        self._ends: list[int] = []
        """Of the partitions of the topic, before this member's first dead letter."""
        self._uncounted: list[tuple[str, int]] = []
        """The key of the tally and the offset of each dead letter since the last flush."""
        self._registering = asyncio.Lock()
        self._flushing = asyncio.Lock()

    async def prepare(self) -> None:
        """Call this before each dead letter, so that no error follows its append."""
        await self._register()
        if len(self._uncounted) >= _MAX_UNCOUNTED:
            await self.flush()

    async def note(self, origin_topic: str, stored: RecordMetadata) -> None:
        """Count a dead letter at the next flush."""
        layout = await self._register()
        offset = stored.offset
        if offset is None:  # the leader has forgotten it, so the newest one stands for it
            offset = await self._services.fetches.end(self._topic, stored.partition, layout.id) - 1
        dead = Source(self._topic, first_group_of(layout.id), stored.partition)
        self._uncounted.append((tally_key(origin_topic, dead), offset))

    async def flush(self) -> None:
        """Call this before a commit: then each dead letter of a committed record is counted."""
        async with self._flushing:
            letters = self._uncounted[:]
            await self._add(letters)
            del self._uncounted[: len(letters)]

    def forget(self) -> None:
        """The member has lost its partitions, whose next owners repeat and count the records."""
        if not self._flushing.locked():
            self._uncounted.clear()

    async def _register(self) -> TopicLayout:
        """Name the topic in the group's table: once, and when it was created again."""
        async with self._registering:
            present_id = self._services.readers.routes.topic_id(self._topic)
            if self._layout is None or is_newer(present_id, self._layout.id):
                layout = await self._services.layout(self._topic)
                await self._find_ends(layout)
                key = self._key(layout)
                value = keys.encode(LetterTopic(self._ends, []))
                with suppress(ComparisonFailed):
                    await self._table.transaction().if_absent(key).put(key, value).commit()
                self._layout = layout
            return self._layout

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
            layout = await self._register()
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

    async def _add(self, letters: Sequence[tuple[str, int]]) -> None:
        offsets = defaultdict(list)
        for key, offset in letters:
            offsets[key].append(offset)
        items = list(offsets.items())
        for first in range(0, len(items), PARTITIONS_PER_WRITE):
            await self._add_together(dict(items[first : first + PARTITIONS_PER_WRITE]))

    async def _add_together(self, letters: Mapping[str, Sequence[int]]) -> None:
        while True:
            entries = await self._table.get_many(letters)
            transaction = self._table.transaction()
            for key, offsets in letters.items():
                entry = entries.get(key)
                tally = tally_in(entry.value if entry else None)
                # A redrive may have taken some of them already.
                count = tally.letters + sum(offset >= tally.start for offset in offsets)
                tally = tally._replace(end=max(tally.end, max(offsets) + 1), letters=count)
                transaction.if_revision(key, entry.revision if entry else 0)
                transaction.put(key, keys.encode(tally))
            with suppress(ComparisonFailed):  # another member or a redrive was faster
                await transaction.commit()
                return
