"""The unacknowledged batches of one producer and partition: their order, sequence numbers and
outcome. This module does no input or output.

At most five batches are in flight. A batch may be sent at once if none is in flight. Otherwise it
collects records until it is full, or until all earlier batches have a response. A batch keeps its
producer id and sequence number through all attempts. After any failure, all unacknowledged batches
are sent again in order: the leader acknowledges those that the log has, and refuses those that
would leave a gap.

A failed batch leaves a gap in the sequence, so the batches after it continue with a new producer
id. This duplicates nothing, because after a gap the log refuses all batches of the old id. It is
done only if the failed batch is certainly not in the log. Otherwise the outcome of the batches that
were sent after it is unknown as well, and all of them fail with ``OutcomeUnknown``.
"""

from collections import deque
from typing import Final

from quorumlog.client.producing.accumulator import ProducerBatch, ProducerIdentity
from quorumlog.errors import InvariantViolation, OutcomeUnknown, QuorumlogError

MAX_IN_FLIGHT: Final = 5
"""Maximum of batches in flight to a partition. The log remembers as many batches per producer."""


class BatchQueue:
    """``in_flight`` are sent and have no response. ``waiting`` are sent next. ``open`` accepts
    records."""

    def __init__(self, compression_level: int | None = None) -> None:
        """``compression_level`` is a zstd level. None: batches are not compressed."""
        self.identity: ProducerIdentity | None = None
        self.open: ProducerBatch | None = None
        self.waiting: deque[ProducerBatch] = deque()
        self.in_flight: deque[ProducerBatch] = deque()
        self.attempt = 0
        self._compression_level = compression_level
        self._next_sequence = 0

    @property
    def empty(self) -> bool:
        return self.open is None and not self.waiting and not self.in_flight

    @property
    def batches(self) -> tuple[ProducerBatch, ...]:
        return (*self.in_flight, *self.waiting, *((self.open,) if self.open else ()))

    @property
    def first(self) -> ProducerBatch | None:
        """The oldest batch that is not acknowledged."""
        if self.in_flight:
            return self.in_flight[0]
        return self.waiting[0] if self.waiting else self.open

    def seal(self) -> None:
        if self.open is not None:
            self.open.seal(self._compression_level)
            self.waiting.append(self.open)
            self.open = None

    def adopt(self, identity: ProducerIdentity) -> None:
        self.identity = identity
        self._next_sequence = 0

    def next_batch(self) -> ProducerBatch | None:
        """Return the batch that may be sent now, if there is one."""
        if self.waiting:
            return self.waiting[0] if len(self.in_flight) < MAX_IN_FLIGHT else None
        return None if self.in_flight else self.open

    def take(self, batch: ProducerBatch) -> ProducerIdentity:
        """Seal and number ``batch``, the :meth:`next_batch`, which is in flight from now on.
        Returns its producer id."""
        if self.identity is None:
            raise InvariantViolation("a batch without a producer id would not be deduplicated")
        if batch is self.open:
            batch.seal(self._compression_level)
            self.open = None
        else:
            self.waiting.popleft()
        if batch.identity is None:
            batch.identity = self.identity
            batch.sequence = self._next_sequence
            self._next_sequence += batch.record_count
        self.in_flight.append(batch)
        return batch.identity

    def _seal_if_nothing_waits(self) -> None:
        if not self.waiting:
            self.seal()

    def rewind(self, refused: bool = False) -> None:
        """Move all batches in flight back to the front of ``waiting``. Later responses to earlier
        attempts are ignored.

        With ``refused``, the leader refuses all of them for the same reason as the first one, so
        none can be in the log.
        """
        self.attempt += 1
        while self.in_flight:
            batch = self.in_flight.pop()
            batch.in_doubt = batch.in_doubt or (batch.answer is None and not refused)
            batch.answer = None
            self.waiting.appendleft(batch)

    def postpone(self, delay_s: float) -> None:
        """Extend the deadlines of all batches by ``delay_s``."""
        for batch in (*self.in_flight, *self.waiting):
            batch.deadline_s += delay_s
        if self.open is not None:
            self.open.deadline_s += delay_s

    def reset_producer_id(self) -> None:
        """Let a new producer id number all waiting batches."""
        self.identity = None
        for batch in self.waiting:
            batch.identity = None
            batch.in_doubt = False

    def move_to_new_topic(
        self, error: QuorumlogError
    ) -> list[tuple[ProducerBatch, QuorumlogError]]:
        """Prepare the batches for another topic of the same name, with a new producer id.

        Removes the batches that the deleted topic may have received, and returns them with their
        errors.
        """
        self.rewind()
        lost: list[tuple[ProducerBatch, QuorumlogError]] = [
            (batch, _doubt(batch, error)) for batch in self.waiting if batch.in_doubt
        ]
        self.waiting = deque(batch for batch in self.waiting if not batch.in_doubt)
        self.reset_producer_id()
        return lost

    def split_first(self) -> bool:
        """Replace the first batch by two smaller ones. Returns whether that was possible.

        Call :meth:`rewind` first: no batch may be in flight.
        """
        self._seal_if_nothing_waits()
        first = self.waiting[0]
        if first.in_doubt or len(parts := first.split()) == 1:
            return False
        self.waiting.popleft()
        self.reset_producer_id()
        self.waiting.extendleft(reversed(parts))
        return True

    def give_up_first(self, error: QuorumlogError) -> list[tuple[ProducerBatch, QuorumlogError]]:
        """Remove the first batch, and those whose outcome depends on it. Returns each with its
        error.

        Call :meth:`rewind` first: no batch may be in flight.
        """
        self._seal_if_nothing_waits()
        first = self.waiting.popleft()
        if not first.in_doubt:
            if first.identity is not None:
                self.reset_producer_id()
            return [(first, error)]
        lost = [first]
        while self.waiting and self.waiting[0].identity is not None:
            lost.append(self.waiting.popleft())
        self.reset_producer_id()
        return [(batch, _doubt(batch, error)) for batch in lost]

    def give_up_all(self, error: QuorumlogError) -> list[tuple[ProducerBatch, QuorumlogError]]:
        """Remove all batches. Returns each with its error: OutcomeUnknown for those that may be in
        the log, and ``error`` for the others."""
        self.rewind()
        self.seal()
        lost = list(self.waiting)
        self.waiting.clear()
        self.reset_producer_id()
        return [(batch, _doubt(batch, error) if batch.in_doubt else error) for batch in lost]


def _doubt(batch: ProducerBatch, error: QuorumlogError) -> OutcomeUnknown:
    doubt = OutcomeUnknown(
        f"{batch.record_count} records were sent but not acknowledged; they may or may not be in "
        f"the log: {error}"
    )
    doubt.__cause__ = error
    return doubt
