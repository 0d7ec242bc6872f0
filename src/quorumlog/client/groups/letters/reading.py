"""Finds and reads the dead letters of a group in topics that others may share."""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Final, NamedTuple

from quorumlog.client.groups.jobs import original
from quorumlog.client.groups.joining import GroupServices, sources_of
from quorumlog.client.groups.models import DeadLetter
from quorumlog.client.models import ConsumedRecord
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import OffsetOutOfRange
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol import job_headers as headers
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import Tally, tally_in, tally_key
from quorumlog.protocol.topic_id import TopicId, first_group_of, text_of
from quorumlog.runtime.pacer import Pacer

FETCH_BYTES: Final = 256 * 1024
MAX_COPY_DISTANCE: Final = 100_000
"""A second dead letter of a record is recognized within this number of dead letters."""


class LetterRange(NamedTuple):
    """The offsets in a partition of a dead-letter topic that a group has not redriven."""

    dead: Source
    topic_id: TopicId
    offsets: range
    tally: Tally


class SeenRecords:
    """The origins of the latest dead letters. A crash before a commit stores a record twice."""

    def __init__(self) -> None:
        self._origins: OrderedDict[tuple[int, int, int], None] = OrderedDict()

    def __contains__(self, record: ConsumedRecord) -> bool:
        return (record.partition, record.offset, record.timestamp_ms) in self._origins

    def add(self, record: ConsumedRecord) -> None:
        self._origins[record.partition, record.offset, record.timestamp_ms] = None
        if len(self._origins) > MAX_COPY_DISTANCE:
            self._origins.popitem(last=False)


async def find_ranges(
    services: GroupServices, table: AsyncTable[bytes], topic: str
) -> list[LetterRange]:
    """The ranges for the origin ``topic``. The topic that the group used first comes first."""
    tallies = {each.key: each.value for each in await table.list(f"{keys.LETTERS}{topic}/")}
    used = await table.list(keys.LETTER_TOPIC)
    ranges = []
    for entry in sorted(used, key=lambda each: each.created_revision):
        first = Source.parse(entry.key.removeprefix(keys.LETTER_TOPIC))
        layout = None if first is None else await services.find(first.topic)
        if first is None or layout is None or first_group_of(layout.id) != first.number:
            continue
        ends = await services.fetches.list_all(first.topic, layout, "latest")
        for dead in sources_of(first.topic, layout):
            tally, found = tally_in(tallies.get(tally_key(topic, dead))), ends[dead.partition]
            offsets = range(max(tally.start, found.log_start_offset), found.offset)
            ranges.append(LetterRange(dead, layout.id, offsets, tally))
    return ranges


async def records_in(
    services: GroupServices, dead: Source, topic_id: TopicId, offsets: Sequence[int]
) -> AsyncGenerator[ConsumedRecord, None]:
    """The records at the ascending ``offsets``, without those that are deleted meanwhile."""
    wanted = offsets if isinstance(offsets, range) else set(offsets)
    pacer = Pacer()  # the JSON API does this in the event loop of a node
    index = 0
    while index < len(offsets):
        try:
            batches = await services.fetches.fetch(
                dead.topic, dead.partition, offsets[index], FETCH_BYTES, 0, text_of(topic_id)
            )
        except OffsetOutOfRange as error:
            if error.start <= offsets[index]:
                return
            index = bisect_left(offsets, error.start)
            continue
        if not batches:
            return
        for batch in batches:
            if index == len(offsets) or batch.next_offset <= offsets[index]:
                continue
            for record in batch:
                if record.offset in wanted:
                    await pacer.pace()
                    yield record
            index = bisect_left(offsets, batch.next_offset)


async def letters_in(
    services: GroupServices, found: LetterRange, group: str, topic: str
) -> AsyncGenerator[DeadLetter, None]:
    """The dead letters of ``group`` from the origin ``topic``."""
    copies = set(found.tally.copies)
    async with aclosing(records_in(services, found.dead, found.topic_id, found.offsets)) as records:
        async for record in records:
            if record.offset not in copies and is_of_group(record, group):
                letter = letter_of(record)
                if letter.record.topic == topic:
                    yield letter


def is_of_group(record: ConsumedRecord, group: str) -> bool:
    """Releases before 0.7 name no group, so theirs count for each group that uses the topic."""
    is_letter = headers.ORIGIN_TOPIC in record.headers
    return is_letter and record.headers.get(headers.GROUP) in (None, group.encode())


def letter_of(record: ConsumedRecord) -> DeadLetter:
    attempts = keys.number_of(record.headers.get(headers.ATTEMPTS)) or 0
    reason = record.headers.get(headers.REASON, b"").decode(errors="replace")
    return DeadLetter(original(record), attempts, reason, record.offset)
