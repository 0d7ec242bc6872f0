"""Finds and reads the dead letters of a group in topics that others may share."""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import AsyncGenerator, Container, Mapping, Sequence
from contextlib import aclosing
from typing import Final, NamedTuple

from quorumlog._base.runtime.pacer import Pacer
from quorumlog.client.groups.jobs import original
from quorumlog.client.groups.joining import GroupServices, sources_of
from quorumlog.client.groups.models import DeadLetter
from quorumlog.client.models import ConsumedRecord
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import OffsetOutOfRange
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol import job_headers as headers
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import (
    Marks,
    OpenRound,
    Stamp,
    Tally,
    tally_in,
    tally_key,
)
from quorumlog.protocol.topic_id import TopicId, first_group_of, text_of

FETCH_BYTES: Final = 256 * 1024
MAX_COPY_DISTANCE: Final = 100_000
"""A second dead letter of a record is recognized within this number of dead letters."""


class LetterRules(NamedTuple):
    """What decides, apart from the tallies, which dead letters of an origin topic count.

    Attributes:
        members: the tokens of the members, which were read before ``rounds``.
        rounds: by the name of the writer.
        marks: by origin partition, also those of earlier topics with its name.
    """

    members: Container[int | None]
    rounds: Mapping[str, OpenRound]
    marks: Mapping[int, Sequence[Marks]]

    @classmethod
    async def read(cls, table: AsyncTable[bytes], topic: str) -> "LetterRules":
        """They hold for the dead letters that were appended before this call."""
        members = {each.lease for each in await table.list(keys.MEMBER)}
        rounds: dict[str, OpenRound] = {}
        marks: dict[int, list[Marks]] = {}
        for entry in await table.list(keys.LETTER_ROUND):
            if (open_round := keys.decode(OpenRound, entry.value)) is not None:
                rounds[entry.key.removeprefix(keys.LETTER_ROUND)] = open_round
        for entry in await table.list(f"{keys.LETTER_MARKS}{topic}/"):
            origin = Source.parse(entry.key.removeprefix(keys.LETTER_MARKS))
            if origin is not None and (own := keys.decode(Marks, entry.value)) is not None:
                marks.setdefault(origin.partition, []).append(own)
        return cls(members, rounds, marks)

    def counts(self, dead: Source, letter: ConsumedRecord, group: str, topic: str) -> bool:
        if not is_of_group(letter, group) or self._open_round(letter) is not None:
            return False
        record = original(letter)
        if record.topic != topic:
            return False
        place = dead, letter.offset, record.offset, record.timestamp_ms
        return not any(each.has_ended(*place) for each in self.marks.get(record.partition, ()))

    def may_count_later(self, letter: ConsumedRecord) -> bool:
        """Whether its commit may be on its way."""
        open_round = self._open_round(letter)
        return open_round is not None and open_round.member in self.members

    def _open_round(self, letter: ConsumedRecord) -> OpenRound | None:
        stamp = Stamp.parse(letter.headers.get(headers.COMMIT)) if self.rounds else None
        if stamp is None or (open_round := self.rounds.get(stamp.writer)) is None:
            return None
        return open_round if stamp.round >= open_round.round else None


class LetterRange(NamedTuple):
    """The offsets in a partition of a dead-letter topic that a group has not redriven."""

    dead: Source
    topic_id: TopicId
    offsets: range
    tally: Tally
    log_start: int
    rules: LetterRules


class SeenRecords:
    """The origins of the latest dead letters. A record that has failed again after a reset, or
    after a crash of an earlier release, has two."""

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
        rules = await LetterRules.read(table, topic)
        for dead in sources_of(first.topic, layout):
            tally, found = tally_in(tallies.get(tally_key(topic, dead))), ends[dead.partition]
            log_start = found.log_start_offset
            offsets = range(max(tally.start, log_start), found.offset)
            ranges.append(LetterRange(dead, layout.id, offsets, tally, log_start, rules))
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


class OpenLetter(Exception):
    """The dead letter at ``offset`` may still be committed, so a redrive must not pass it."""

    def __init__(self, offset: int) -> None:
        self.offset = offset


async def letters_in(
    services: GroupServices, found: LetterRange, group: str, topic: str, *, is_taking: bool = False
) -> AsyncGenerator[DeadLetter, None]:
    """The dead letters of ``group`` from the origin ``topic``. ``is_taking`` raises OpenLetter."""
    copies, rules = set(found.tally.copies), found.rules
    async with aclosing(records_in(services, found.dead, found.topic_id, found.offsets)) as records:
        async for record in records:
            if record.offset not in copies and rules.counts(found.dead, record, group, topic):
                yield letter_of(record)
            elif is_taking and rules.may_count_later(record):
                raise OpenLetter(record.offset)


def is_of_group(record: ConsumedRecord, group: str) -> bool:
    """Releases before 0.7 name no group, so theirs count for each group that uses the topic."""
    is_letter = headers.ORIGIN_TOPIC in record.headers
    return is_letter and record.headers.get(headers.GROUP) in (None, group.encode())


def letter_of(record: ConsumedRecord) -> DeadLetter:
    attempts = keys.number_of(record.headers.get(headers.ATTEMPTS)) or 0
    reason = record.headers.get(headers.REASON, b"").decode(errors="replace")
    return DeadLetter(original(record), attempts, reason, record.offset)
