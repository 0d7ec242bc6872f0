"""How far a consumer group or queue is in one partition."""

from collections.abc import Container
from dataclasses import dataclass

from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import Redrive
from quorumlog.protocol.pending_jobs import CHUNK, HOLDER, PLACE, states_in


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
        is_committed: ``position`` is stored, and is not the placeholder of a Kafka group.
        redriven: where the dead letter of the first unfinished, redriven record of a consumer
            group is. Its age counts as lag.
    """

    position: int = 0
    oldest: int = 0
    pending: int = 0
    delivered: int = 0
    end: int | None = None
    is_blocked: bool = False
    is_committed: bool = False
    redriven: tuple[Source, int] | None = None

    def add_redrive(self, redrive: Redrive) -> None:
        self.pending += len(redrive.offsets)
        if redrive.offsets:
            first = redrive.dead, min(redrive.offsets)
            if self.redriven is None or self.redriven[0] == redrive.dead:
                self.redriven = min(first, self.redriven or first)

    def add_chunk(self, chunk: int, value: bytes, members: Container[int | None]) -> None:
        """Count the records of a key ``pending``. ``members`` has the queue consumers' tokens."""
        if states := states_in(value):
            self.oldest = min(self.oldest, chunk * CHUNK + min(states)[PLACE])
            self.pending += len(states)
            self.delivered += sum(each[HOLDER] in members for each in states if each[HOLDER])

    def deleted(self, before_start: int) -> int:
        """The records that were deleted before a consumer group has read them, if ``before_start``
        were between ``position`` and the start of the partition. Compaction leaves the start where
        it is, and a redrive skips them."""
        return before_start if self.is_committed and self.end is None else 0

    def lag(self, start: int, unread: int) -> int:
        """The records that are not finished, if the partition begins at the offset ``start``, and
        has ``unread`` records from ``position`` on."""
        if self.end is not None:
            unread = min(unread, max(self.end - max(self.position, start), 0))
        return unread + self.pending
