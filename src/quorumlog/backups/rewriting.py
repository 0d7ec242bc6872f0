"""Writes the records of a partition to a new log, as an embedded log would have written them.

Two commands use this module. ``quorumlog restore --partition`` joins the records in a bucket with
those of a backup: it calls ``add`` for the first, and ``finish`` for the others. ``quorumlog
import``, which turns embedded logs into topics, rewrites only a log that was once restored from a
partition.

Offsets, times and bodies stay the same. The terms, members, producers and commands of the old
cluster are left out, because they mean nothing elsewhere. Only the truncations of keys stay.
Kafka's transactions that have not committed become gaps.
"""

from collections.abc import Iterable
from dataclasses import replace
from functools import cached_property
from typing import Final

from quorumlog.log.format.batch import MAX_GAP, TRANSACTIONAL, Batch, Kind, gap_batch
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.log import Log
from quorumlog.server.partition.transaction_outcomes import TransactionOutcomes
from quorumlog.types import Term

EMBEDDED_TERM: Final = Term(1)
"""The term of all batches of an embedded log."""


class Rewriter:
    """A writer that appends records and truncations to an empty log. Offsets without a record
    become *gaps*, which are batches that only cover offsets.
    """

    def __init__(self, log: Log, source: Log) -> None:
        """``source`` is the local log of the partition."""
        self._log = log
        self._source = source
        self._next_index = 0
        """The index in the partition's log of the next batch to write. The last object of a bucket
        and the local log may both have a batch, which is then written once."""

    def add(self, batches: Iterable[Batch]) -> None:
        """Write those of ``batches`` that follow the ones of earlier calls."""
        for stored in batches:
            is_transactional = stored.header.flags & TRANSACTIONAL
            batch = self._outcomes.for_readers(stored) if is_transactional else stored
            header = batch.header
            if header.index < self._next_index:
                continue
            self._next_index = header.next_index
            is_truncation = header.kind is Kind.COMMAND and truncation_of(batch.body) is not None
            if header.kind is Kind.RECORDS or is_truncation:
                self._fill(header.base_offset, header.timestamp_ms)
                self._append(batch)
        self._log.flush()

    def finish(self) -> None:
        """Write the batches of the source, and end at the same offset."""
        source = self._source
        for batches in source.stream(source.start_index):
            self.add(batches)
        self._fill(source.end_offset, source.last_timestamp_ms)

    @cached_property
    def _outcomes(self) -> TransactionOutcomes:
        return TransactionOutcomes(self._source.batches(self._source.start_index))

    def _fill(self, end_offset: int, timestamp_ms: int) -> None:
        """Append gaps up to ``end_offset``."""
        log = self._log
        while log.end_offset < end_offset:
            count = min(end_offset - log.end_offset, MAX_GAP)
            gap = gap_batch(log.next_index, 1, log.end_offset, count, EMBEDDED_TERM, timestamp_ms)
            log.append([gap])

    def _append(self, batch: Batch) -> None:
        """Append it with the next index. Its producer is unknown in a new cluster, which assigns
        the same ids to others."""
        header = replace(
            batch.header,
            index=self._log.next_index,
            term=EMBEDDED_TERM,
            producer_id=0,
            sequence=0,
            producer_epoch=0,
        )
        self._log.append([Batch(header, header.encode(), batch.body)])
