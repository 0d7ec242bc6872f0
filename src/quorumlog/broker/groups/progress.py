"""Tells from the keys of a group how far the group is, for its metrics and for operators."""

from collections import Counter
from collections.abc import AsyncIterator, Container
from dataclasses import dataclass, field

from quorumlog.broker.groups.control import rows_in_pages, rows_of
from quorumlog.broker.groups.pending import CHUNK, HOLDER, PLACE, states_in
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Member, Source
from quorumlog.runtime.time_slices import TimeSlices
from quorumlog.tables.state import TableState


@dataclass(slots=True)
class Progress:
    """A group in one partition.

    Attributes:
        position: the next offset. In a queue: the first one without a state.
        oldest: the first offset that is not finished.
        pending: the records before ``position`` that a queue has not finished.
        delivered: those of them that a worker has.
        end: for dead letters, the offset up to which they are redriven.
        is_blocked: the queue is at a limit, so the records from ``position`` on have to wait.
    """

    position: int = 0
    oldest: int = 0
    pending: int = 0
    delivered: int = 0
    end: int | None = None
    is_blocked: bool = False

    def add_chunk(self, chunk: int, value: bytes, members: Container[int | None]) -> None:
        """Count the records of a key ``pending``. ``members`` has the tokens of the workers."""
        if states := states_in(value):
            self.oldest = min(self.oldest, chunk * CHUNK + min(states)[PLACE])
            self.pending += len(states)
            self.delivered += sum(each[HOLDER] in members for each in states if each[HOLDER])

    def lag(self, start: int, end: int) -> int:
        """The records that are not finished, if the partition has the offsets ``[start, end)``."""
        unread = (end if self.end is None else self.end) - max(self.position, start)
        return max(unread, 0) + self.pending


@dataclass(slots=True)
class GroupProgress:
    """``members`` is by topic. ``other_keys`` were read besides the positions."""

    partitions: dict[Source, Progress] = field(default_factory=dict)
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
            group.partitions[source] = Progress(offset, offset)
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
