"""Tells from the keys of a consumer group or a queue how far it is, for metrics and operators.

``node/metrics/group_lag.py`` calls this on the node that leads the table. A queue can have very
many keys, so the reading pauses whenever its time slice is used up.
"""

from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.commit_notes import marks_placeholder, note_key
from quorumlog.protocol.group_keys import Member, Source
from quorumlog.protocol.group_letters import (
    Tally,
    origin_in,
    parse_tally_key,
    redrive_in,
    tally_in,
)
from quorumlog.protocol.group_progress import PartitionProgress
from quorumlog.protocol.queue_notes import picked_in
from quorumlog.server.groups.stores.store import GroupRows


@dataclass(slots=True)
class GroupProgress:
    """The progress of one consumer group or queue.

    Attributes:
        partitions: for each partition that has a position.
        complete: partition 0 of each topic whose partitions without a position begin at offset 0.
        members: the number of members that subscribe to each topic.
        other_keys: the number of keys of members and unfinished records that were read. The caller
            limits the work of one scrape by it.
        tallies: the dead letters of a consumer group, by origin topic and dead-letter partition.
    """

    partitions: dict[Source, PartitionProgress] = field(default_factory=dict)
    members: Counter[str] = field(default_factory=Counter)
    other_keys: int = 0
    has_letter_topic: bool = False
    complete: set[Source] = field(default_factory=set)
    tallies: dict[str, dict[Source, Tally]] = field(default_factory=dict)


async def read_progress(rows: GroupRows) -> GroupProgress:
    """If the table changes meanwhile, the keys differ in age."""
    group = GroupProgress()
    # A token is the number that identifies a member, and a delivered record names its holder by it.
    # So the tokens tell whether the queue consumer of a delivered record still exists.
    tokens = set()
    async for rest, value in _values(rows, keys.MEMBER):
        group.other_keys += 1
        if (member := keys.decode(Member, value)) is not None:
            tokens.add(keys.number_of(rest))
            group.members.update(member.topics)
    async for rest, value in _values(rows, keys.POSITION):
        source = Source.parse(rest)
        offset = keys.number_of(value)
        if source is not None and offset is not None:
            is_committed = not _is_placeholder(rows, source)
            group.partitions[source] = PartitionProgress(offset, offset, is_committed=is_committed)
            if source.partition == 0 and rows.has_all_positions(source):
                group.complete.add(source)
    async for rest, value in _values(rows, keys.REDRIVE):
        # A queue reads its dead letters only up to this offset, not to the end of their topic.
        source = Source.parse(rest)
        if source in group.partitions:
            group.partitions[source].end = keys.number_of(value)
    # A source is *blocked* if the queue is at a limit, so that its later records have to wait.
    async for rest, _ in _values(rows, keys.BLOCKED):
        source = Source.parse(rest)
        if source in group.partitions:
            group.partitions[source].is_blocked = True
    async for rest, value in _values(rows, keys.LOST):
        if (source := Source.parse(rest)) in group.partitions:
            group.partitions[source].lost = keys.number_of(value) or 0
    async for rest, value in _values(rows, keys.PICKED):
        if (source := Source.parse(rest)) in group.partitions:
            group.partitions[source].picked = picked_in(value)
    if rows.has_under(keys.LETTER_TOPIC):
        await _read_letters(rows, group)
    if not rows.has_under(keys.PENDING):
        return group  # a consumer group, or a queue without unfinished records
    for source, progress in group.partitions.items():
        async for rest, value in _values(rows, f"{keys.PENDING}{source}/"):
            group.other_keys += 1
            if (chunk := keys.number_of(rest)) is not None:
                progress.add_chunk(chunk, value, tokens)
        await defer_if_long(Work.REQUEST)
    return group


def _is_placeholder(rows: GroupRows, source: Source) -> bool:
    note = rows.get(note_key(source))
    if note is None or not marks_placeholder(note.value or b""):
        return False
    position = rows.get(f"{keys.POSITION}{source}")
    return position is None or position.revision == note.revision


async def _read_letters(rows: GroupRows, group: GroupProgress) -> None:
    group.has_letter_topic = True
    async for rest, value in _values(rows, keys.LETTERS):
        group.other_keys += 1
        if parsed := parse_tally_key(keys.LETTERS + rest):
            topic, dead = parsed
            group.tallies.setdefault(topic, {})[dead] = tally_in(value)
    async for rest, value in _values(rows, keys.REDRIVEN):
        group.other_keys += 1
        origin = origin_in(keys.REDRIVEN + rest)
        if origin in group.partitions:
            group.partitions[origin].add_redrive(redrive_in(value))


async def _values(rows: GroupRows, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
    """The keys that begin with ``prefix``, without it, and their values."""
    for key, row in rows.in_pages(prefix):
        yield key[len(prefix) :], row.value or b""
        await defer_if_long(Work.REQUEST)
