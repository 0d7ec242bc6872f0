"""How far a consumer group or queue is in one partition."""

from array import array
from collections.abc import Container, Sequence
from dataclasses import dataclass, field

from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import Redrive
from quorumlog.protocol.pending_jobs import CHUNK, HOLDER, PLACE, states_in
from quorumlog.types import count_without_losses


@dataclass(slots=True)
class PartitionProgress:
    """A consumer group or queue in one partition.

    Attributes:
        position: the next offset. In a queue: the first one without a state.
        oldest: the first offset that is not finished.
        pending: the records before ``position`` that a queue has not finished. In a consumer
            group: those that are redriven.
        delivered: those of them that a queue consumer has.
        end: for dead letters, the offset up to which they are redriven.
        is_blocked: the queue is at a limit, so the records from ``position`` on have to wait.
        is_committed: ``position`` is stored, and is not the placeholder of a Kafka group. Or
            it is offset 0 of a partition that was added while the group had the topic.
        redriven: where the dead letter of the first unfinished, redriven record of a consumer
            group is. Its age counts as lag.
        lost: the jobs that a queue has found deleted, and has passed.
        picked: the dead letters of a queue that a redrive omits.
        chunks, masks: the unfinished jobs, as the number of each chunk and a bit for each offset.
    """

    position: int = 0
    oldest: int = 0
    pending: int = 0
    delivered: int = 0
    end: int | None = None
    is_blocked: bool = False
    is_committed: bool = False
    redriven: tuple[Source, int] | None = None
    lost: int = 0
    picked: Sequence[range] = ()
    chunks: "array[int]" = field(default_factory=lambda: array("Q"))
    masks: "array[int]" = field(default_factory=lambda: array("Q"))

    def add_redrive(self, redrive: Redrive) -> None:
        self.pending += len(redrive.offsets)
        if redrive.offsets:
            first = redrive.dead, min(redrive.offsets)
            if self.redriven is None or self.redriven[0] == redrive.dead:
                self.redriven = min(first, self.redriven or first)

    def add_chunk(self, chunk: int, value: bytes, members: Container[int | None]) -> None:
        """Count the records of a key ``pending``. ``members`` has the queue consumers' tokens."""
        if states := states_in(value):
            self.chunks.append(chunk)
            self.masks.append(sum([1 << each[PLACE] for each in states]))
            self.oldest = min(self.oldest, chunk * CHUNK + min(states)[PLACE])
            self.pending += len(states)
            self.delivered += sum(each[HOLDER] in members for each in states if each[HOLDER])

    def unfinished_offsets(self) -> list[int]:
        """Those of a queue, ascending."""
        chunks = sorted(zip(self.chunks, self.masks, strict=True))
        return [at * CHUNK + bit for at, mask in chunks for bit in range(CHUNK) if mask >> bit & 1]

    def deleted(self, before_start: int, start: int) -> int:
        """The records that were deleted before they were finished, if ``before_start`` were between
        ``position`` and the ``start`` of the partition. Compaction leaves that where it is."""
        unread = before_start if self.is_committed else 0
        if self.end is not None:
            unread = min(unread, self._count_redriven(self.position, min(start, self.end)))
        return self.lost + unread + self._count_pending_before(start)

    def _count_pending_before(self, start: int) -> int:
        if self.oldest >= start:
            return 0
        last, place = divmod(start, CHUNK)
        return sum(
            (mask if chunk < last else mask % (1 << place)).bit_count()
            for chunk, mask in zip(self.chunks, self.masks, strict=True)
            if chunk <= last
        )

    def _count_redriven(self, start: int, end: int) -> int:
        return count_without_losses(range(start, end), self.picked)

    def lag(self, start: int, unread: int) -> int:
        """The records that are not finished, if the partition begins at the offset ``start``, and
        has ``unread`` records from ``position`` on."""
        if self.end is not None:
            unread = min(unread, self._count_redriven(max(self.position, start), self.end))
        return unread + self.pending
