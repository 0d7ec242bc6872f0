"""Tells from the keys of a consumer group or a queue how far it is, for metrics and operators.

It reads the state of the group's table in memory (``protocol/group_keys.py`` lists the keys). A
*source* is one partition of a topic. A queue can have very many keys, so the reading pauses
whenever its time slice is used up.

``node/metrics/group_lag.py`` calls this on the node that leads the table. A *position* is the next
offset that the group reads in a source. A queue also has keys for the records that it has taken and
not finished. Each of these keys is a *chunk*, with the states of up to 64 consecutive offsets.
"""

from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.tables.state import TableState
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
from quorumlog.server.groups.control import has_all_positions, rows_in_pages, rows_of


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


async def read_progress(state: TableState, scope: str = "") -> GroupProgress:
    """Read the progress from ``state``. If that changes meanwhile, the keys differ in age.
    ``scope`` is that of a group in the shared table, which has no queues."""
    group = GroupProgress()
    # A token is the number that identifies a member, and a delivered record names its holder by it.
    # So the tokens tell whether the queue consumer of a delivered record still exists.
    tokens = set()
    async for rest, value in _values(state, scope + keys.MEMBER):
        group.other_keys += 1
        if (member := keys.decode(Member, value)) is not None:
            tokens.add(keys.number_of(rest))
            group.members.update(member.topics)
    async for rest, value in _values(state, scope + keys.POSITION):
        source = Source.parse(rest)
        offset = keys.number_of(value)
        if source is not None and offset is not None:
            is_committed = not _is_placeholder(state, scope, source)
            group.partitions[source] = PartitionProgress(offset, offset, is_committed=is_committed)
            if source.partition == 0 and has_all_positions(state, source, scope):
                group.complete.add(source)
    async for rest, value in _values(state, keys.REDRIVE):
        # A queue reads its dead letters only up to this offset, not to the end of their topic.
        source = Source.parse(rest)
        if source in group.partitions:
            group.partitions[source].end = keys.number_of(value)
    # A source is *blocked* if the queue is at a limit, so that its later records have to wait.
    async for rest, _ in _values(state, keys.BLOCKED):
        source = Source.parse(rest)
        if source in group.partitions:
            group.partitions[source].is_blocked = True
    async for rest, value in _values(state, keys.LOST):
        if (source := Source.parse(rest)) in group.partitions:
            group.partitions[source].lost = keys.number_of(value) or 0
    async for rest, value in _values(state, keys.PICKED):
        if (source := Source.parse(rest)) in group.partitions:
            group.partitions[source].picked = picked_in(value)
    if any(rows_of(state, keys.LETTER_TOPIC, 1)):
        await _read_letters(state, group)
    if not any(rows_of(state, keys.PENDING, 1)):
        return group  # a consumer group, or a queue without unfinished records
    for source, progress in group.partitions.items():
        async for rest, value in _values(state, f"{keys.PENDING}{source}/"):
            group.other_keys += 1
            if (chunk := keys.number_of(rest)) is not None:
                progress.add_chunk(chunk, value, tokens)
        await defer_if_long(Work.REQUEST)
    return group


def _is_placeholder(state: TableState, scope: str, source: Source) -> bool:
    note = state.rows.get(f"{scope}{note_key(source)}".encode())
    if note is None or not marks_placeholder(note.value or b""):
        return False
    position = state.rows.get(f"{scope}{keys.POSITION}{source}".encode())
    return position is None or position.revision == note.revision


async def _read_letters(state: TableState, group: GroupProgress) -> None:
    group.has_letter_topic = True
    async for rest, value in _values(state, keys.LETTERS):
        group.other_keys += 1
        if parsed := parse_tally_key(keys.LETTERS + rest):
            topic, dead = parsed
            group.tallies.setdefault(topic, {})[dead] = tally_in(value)
    async for rest, value in _values(state, keys.REDRIVEN):
        group.other_keys += 1
        origin = origin_in(keys.REDRIVEN + rest)
        if origin in group.partitions:
            group.partitions[origin].add_redrive(redrive_in(value))


async def _values(state: TableState, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
    """The keys that begin with ``prefix``, without it, and their values."""
    for key, row in rows_in_pages(state, prefix):
        yield key[len(prefix) :], row.value or b""
        await defer_if_long(Work.REQUEST)
