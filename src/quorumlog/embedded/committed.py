"""Hides the records of Kafka's open and aborted transactions from embedded logs and followers.

Only a node writes transactions. But a follower can read its replica, and a copy of
that can become an embedded log. Readers get a GAP for each batch that is not committed.

The outcomes take one pass over the log. It happens only when a batch with the flag TRANSACTIONAL
turns up, so the modules of the node that it needs are imported then too.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from threading import Lock
from typing import TYPE_CHECKING, Any

from quorumlog.errors import IndexOutOfRange
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import TRANSACTIONAL, Batch
from quorumlog.log.log import Log
from quorumlog.log.reading.view import STREAM_BYTES
from quorumlog.types import Index

if TYPE_CHECKING:
    from quorumlog.log.filtering.scanner import Scanned
    from quorumlog.server.partition.transaction_outcomes import TransactionOutcomes


def has_transactional(batches: list[Batch]) -> bool:
    for batch in batches:  # noqa: SIM110  # a generator would double the cost for every read
        if batch.header.flags & TRANSACTIONAL:
            return True
    return False


def new_outcomes() -> "TransactionOutcomes":
    from quorumlog.server.partition.transaction_outcomes import TransactionOutcomes

    return TransactionOutcomes()


class CommittedLog(Log):
    """The storage of an embedded log. Its reads, key index and compaction get only committed
    records. No coordinator can end a transaction here, so an open one counts as aborted."""

    def __init__(self, *parts: Any) -> None:
        """Use :meth:`open`."""
        super().__init__(*parts)
        self._outcomes: TransactionOutcomes | None = None
        self._outcomes_mutex = Lock()

    def as_read(self, batches: list[Batch]) -> list[Batch]:
        if not has_transactional(batches):
            return batches
        with self._outcomes_mutex:
            if self._outcomes is None:
                self._outcomes = self._read_outcomes()
        return [self._outcomes.for_readers(batch) for batch in batches]

    def slice(self, first_index: int, max_bytes: int) -> list[Batch]:
        return self.as_read(super().slice(first_index, max_bytes))

    def batches_at(self, offsets: Sequence[int]) -> dict[int, Batch]:
        found = super().batches_at(offsets)
        batches = list(found.values())
        if not has_transactional(batches):
            return found
        return dict(zip(found, self.as_read(batches), strict=True))

    def stream(self, first_index: int, first_bytes: int = STREAM_BYTES) -> Iterator[list[Batch]]:
        for batches in super().stream(first_index, first_bytes):
            yield self.as_read(batches)

    def batches_before(self, index: int, max_bytes: int) -> list[Batch]:
        return self.as_read(super().batches_before(index, max_bytes))

    def scan(
        self, start: int, end: int, wanted: ReadFilter, max_bytes: int = STREAM_BYTES
    ) -> "Scanned":
        scanned = super().scan(start, end, wanted, max_bytes)
        return scanned._replace(batches=self.as_read(scanned.batches))

    def scan_backward(self, start: int, end: int, wanted: ReadFilter) -> "Scanned":
        scanned = super().scan_backward(start, end, wanted)
        return scanned._replace(batches=self.as_read(scanned.batches))

    def _read_outcomes(self) -> "TransactionOutcomes":
        outcomes, next_index = new_outcomes(), Index(0)
        while True:
            # Repeated if retention deletes the next segment in the meantime.
            with suppress(IndexOutOfRange):
                lists = super().stream(max(next_index, self.start_index), STREAM_BYTES)
                for batch in chain.from_iterable(lists):
                    outcomes.add(batch)
                    next_index = batch.header.next_index
                return outcomes
