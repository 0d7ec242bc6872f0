"""Asks the consumer groups and queues of the cluster which records they still need.

Their positions are in their own tables, so a partition does not know its groups. Before a rare and
irreversible step, a node therefore reads the tables from their leaders: the leader of a compacted
partition before it removes tombstones, and the guard of topics before dead letters or jobs can be
deleted.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from copy import copy
from typing import Final, NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import for_each
from quorumlog.errors import InvariantViolation, NotFound, QuorumlogError, Unavailable
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import redrive_in
from quorumlog.protocol.names import (
    GROUP_TABLE,
    QUEUE_TABLE,
    SHARED_GROUPS,
    dead_letter_topic,
    group_of_table,
)
from quorumlog.protocol.pending_jobs import CHUNK, PLACE, states_in
from quorumlog.protocol.queue_notes import joined, picked_in
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import RaftGroupId

ListKeys = Callable[[pb.ListRequest], Awaitable[pb.ListResponse]]
"""Reads a page of keys from the leader of a table."""

_PARALLEL_CALLS: Final = 16
_PAGE_S: Final = 2.0
"""A table without a leader must not hold up the cleaning of partitions, or an operator."""


class Redriven(NamedTuple):
    """Dead letters in one partition that a group or queue has redriven, and has not finished."""

    group: str
    partition: int
    offsets: list[range]


class GroupReaders:
    """The methods raise Unavailable if the table of a group cannot be read now."""

    def __init__(self, metadata: MetadataState, list_keys: ListKeys) -> None:
        self._metadata = metadata
        self._list_keys = list_keys

    async def behind(self, offsets: Mapping[RaftGroupId, int]) -> dict[RaftGroupId, list[str]]:
        """For each of these partitions: the groups with unfinished records before its offset."""
        # As in a ``Source``, but without the name: a topic can be undeleted under another one.
        wanted: dict[tuple[int, int], RaftGroupId] = {}
        for at in offsets:
            if (partition := self._metadata.group(at)) is not None:
                wanted[self._metadata.topic_of(at).partitions[0].group, partition.partition] = at
        found: dict[RaftGroupId, set[str]] = defaultdict(set)

        def note(group: str, source: Source | None, offset: int | None) -> None:
            at = None if source is None else wanted.get((source.number, source.partition))
            if at is not None and offset is not None and offset < offsets[at]:
                found[at].add(group)

        async def ask(table: str) -> None:
            group = group_of_table(table) or table
            for entry in await self._entries(table, keys.POSITION):
                source = Source.parse(entry.key.removeprefix(keys.POSITION))
                note(group, source, keys.number_of(entry.value))
                is_wanted = source is not None and (source.number, source.partition) in wanted
                if source is not None and is_wanted and table.startswith(QUEUE_TABLE):
                    note(group, source, min(await self._pending_jobs(table, source), default=None))

        # The shared table first, because a group can only move from there to its own table.
        if self._tables(SHARED_GROUPS):
            group = ""
            for entry in await self._entries(SHARED_GROUPS, "", _is_id_or_position):
                _, _, key = entry.key.partition("/")
                if key == keys.SHARED_ID:  # which sorts before the group's positions
                    shared_id = keys.decode(keys.SharedId, entry.value)
                    group = shared_id.group if shared_id else ""
                else:
                    source = Source.parse(key.removeprefix(keys.POSITION))
                    note(group, source, keys.number_of(entry.value))
                await defer_if_long(Work.MAINTENANCE)
        await self._ask_all(ask, GROUP_TABLE, QUEUE_TABLE)
        return {at: sorted(groups) for at, groups in found.items()}

    async def queues_on(self, topic: str) -> list[str]:
        """The queues that have had a consumer for ``topic``, sorted."""
        found: list[str] = []

        async def ask(table: str) -> None:
            if await self._value(table, f"{keys.SETTINGS}{topic}") is not None:
                found.append(table.removeprefix(QUEUE_TABLE))

        await self._ask_all(ask, QUEUE_TABLE)
        return sorted(found)

    async def redriven(self, topic: str, number: int) -> list[Redriven]:
        """The unfinished redrives from the dead-letter ``topic``, whose first Raft group is
        ``number``. They can include dead letters that are deleted already."""
        found: list[Redriven] = []

        async def ask_group(table: str) -> None:
            for entry in await self._entries(table, keys.REDRIVEN):
                redrive = redrive_in(entry.value)
                if redrive.number == number:
                    group = table.removeprefix(GROUP_TABLE)
                    found.append(Redriven(group, redrive.partition, _ranges_of(redrive.offsets)))
                await defer_if_long(Work.REQUEST)

        for table in self._tables(QUEUE_TABLE):
            queue = table.removeprefix(QUEUE_TABLE)
            if topic.endswith(dead_letter_topic("", queue)):
                offsets = await self._redriven_jobs(table, Source(topic, number, 0))
                found.append(Redriven(queue, 0, offsets))
        await self._ask_all(ask_group, GROUP_TABLE)
        return [each for each in found if each.offsets]

    async def _redriven_jobs(self, table: str, dead: Source) -> list[range]:
        """A job moves from beyond the position to a state, and from there perhaps to a key
        ``dead/``. The keys are read in that order, so none is missed."""
        picked = picked_in(await self._value(table, f"{keys.PICKED}{dead}"))
        position = keys.number_of(await self._value(table, f"{keys.POSITION}{dead}")) or 0
        end = keys.number_of(await self._value(table, f"{keys.REDRIVE}{dead}")) or 0
        taken = await self._pending_jobs(table, dead)
        for entry in await self._entries(table, f"{keys.DEAD}{dead}/"):
            if parsed := keys.parse_numbered(entry.key, keys.DEAD):
                _, offset = parsed
                taken.append(offset)
        return joined([*_without(range(position, end), picked), *_ranges_of(taken)])

    async def _pending_jobs(self, table: str, source: Source) -> list[int]:
        """The offsets that a queue has taken, and has not finished."""
        offsets: list[int] = []
        for entry in await self._entries(table, f"{keys.PENDING}{source}/"):
            if parsed := keys.parse_numbered(entry.key, keys.PENDING):
                _, chunk = parsed
                offsets += (chunk * CHUNK + state[PLACE] for state in states_in(entry.value))
            await defer_if_long(Work.MAINTENANCE)
        return offsets

    async def _ask_all(self, ask: Callable[[str], Awaitable[None]], *prefixes: str) -> None:
        tables = self._tables(*prefixes)
        await for_each(tables, ask, min(len(tables), _PARALLEL_CALLS))

    def _tables(self, *prefixes: str) -> list[str]:
        topics = self._metadata.topics()
        return [
            each.name for each in topics if each.config.table and each.name.startswith(prefixes)
        ]

    async def _value(self, table: str, key: str) -> bytes | None:
        entries = await self._entries(table, key)
        return next((entry.value for entry in entries if entry.key == key), None)

    async def _entries(
        self, table: str, prefix: str, is_needed: Callable[[str], bool] = bool
    ) -> list[pb.Entry]:
        """A table that was deleted meanwhile has none. The result has copies of the entries whose
        keys are needed, so that it keeps no whole pages in memory."""
        entries: list[pb.Entry] = []
        after = ""
        with suppress(NotFound):
            while True:
                page = await self._page(pb.ListRequest(table=table, prefix=prefix, after=after))
                entries += (copy(entry) for entry in page.entries if is_needed(entry.key))
                if not page.has_more:
                    return entries
                after = page.entries[-1].key
        return []

    async def _page(self, request: pb.ListRequest) -> pb.ListResponse:
        try:
            async with asyncio.timeout(_PAGE_S):
                return await self._list_keys(request)
        except (InvariantViolation, NotFound):
            raise
        except (QuorumlogError, TimeoutError) as error:
            raise Unavailable(f"table {request.table!r} cannot be read now") from error


def _is_id_or_position(scoped_key: str) -> bool:
    _, _, key = scoped_key.partition("/")
    return key == keys.SHARED_ID or key.startswith(keys.POSITION)


def _ranges_of(offsets: Iterable[int]) -> list[range]:
    return joined(range(offset, offset + 1) for offset in offsets)


def _without(offsets: range, omitted: Iterable[range]) -> Iterator[range]:
    """The parts of ``offsets`` between the ascending ranges ``omitted``. Some may be empty."""
    start = offsets.start
    for each in omitted:
        yield range(start, min(each.start, offsets.stop))
        start = max(start, each.stop)
    yield range(start, offsets.stop)
