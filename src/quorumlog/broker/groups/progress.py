"""Tells from the keys of a group how far the group is, for its metrics and for operators."""

from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import field

from quorumlog._dataclasses import dataclass
from quorumlog.broker.groups.control import rows_in_pages, rows_of
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Member, Source
from quorumlog.protocol.group_progress import PartitionProgress
from quorumlog.runtime.time_slices import TimeSlices
from quorumlog.tables.state import TableState


@dataclass(slots=True)
class GroupProgress:
    """``members`` is by topic. ``other_keys`` were read besides the positions."""

    partitions: dict[Source, PartitionProgress] = field(default_factory=dict)
    members: Counter[str] = field(default_factory=Counter)
    other_keys: int = 0


async def read_progress(state: TableState, slices: TimeSlices) -> GroupProgress:
    """If the table changes meanwhile, the keys are from different moments."""
    group, tokens = GroupProgress(), set()
    async for rest, value in _values(state, keys.MEMBER, slices):
        group.other_keys += 1
        if (member := keys.decode(Member, value)) is not None:
            tokens.add(keys.number_of(rest))
            group.members.update(member.topics)
    async for rest, value in _values(state, keys.POSITION, slices):
        source, offset = Source.parse(rest), keys.number_of(value)
        if source is not None and offset is not None:
            group.partitions[source] = PartitionProgress(offset, offset)
    async for rest, value in _values(state, keys.REDRIVE, slices):
        if (source := Source.parse(rest)) in group.partitions:
            group.partitions[source].end = keys.number_of(value)
    async for rest, _ in _values(state, keys.BLOCKED, slices):
        if (source := Source.parse(rest)) in group.partitions:
            group.partitions[source].is_blocked = True
    has_pending = any(rows_of(state, keys.PENDING, 1))
    for source, progress in group.partitions.items() if has_pending else ():
        async for rest, value in _values(state, f"{keys.PENDING}{source}/", slices):
            group.other_keys += 1
            if (chunk := keys.number_of(rest)) is not None:
                progress.add_chunk(chunk, value, tokens)
        await slices.pause_if_due()
    return group


async def _values(
    state: TableState, prefix: str, slices: TimeSlices
) -> AsyncIterator[tuple[str, bytes]]:
    """The keys that begin with ``prefix``, without it, and their values."""
    for key, row in rows_in_pages(state, prefix):
        yield key[len(prefix) :], row.value or b""
        await slices.pause_if_due()
