"""Decides which records of a batch compaction keeps, and creates gaps for batches without records.

All functions are pure. Index, offset, term and timestamp of the remaining records never change.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log.cleaning.compaction_plan import Order, PurgeOrder
from quorumlog.log.cleaning.key_map import KeyMap, NewestBatches
from quorumlog.log.format.batch import (
    CODEC_KAFKA,
    CODEC_NONE,
    MAX_BODY_BYTES,
    MAX_GAP,
    SPARSE,
    TRANSACTIONAL,
    Batch,
    BatchHeader,
    Kind,
    gap_batch,
)
from quorumlog.log.format.compression import shrink_like
from quorumlog.log.format.records import encode_sparse_body, iterate_keyed
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.key_index.versions import remaining_versions
from quorumlog.types import Buffer, Offset

if TYPE_CHECKING:
    from quorumlog.log.reading.aborted import AbortedRanges


@dataclass(frozen=True, slots=True)
class FilterRules:
    """Which records may be removed.

    Attributes:
        keys: a record is removed if this map has a newer offset of its key.
        producers: a batch without remaining records is removed if its producer has a newer batch.
        cleaned_to: ``keys`` contains all records from the clean point up to this offset.
        start_offset: records before this offset are deleted, so they are removed.
        tombstones_before: a tombstone that is the newest record of its key is removed if it is
            before this offset.
        order: in a replica of a partition, it decides about commands, and replaces ``producers``.
        keeps_history: ``keys`` removes no tombstone. A reader that has seen older records of the
            key must meet it before any newer record, also while only some segments are rewritten.
    """

    keys: KeyMap
    producers: NewestBatches
    cleaned_to: Offset
    start_offset: Offset
    tombstones_before: Offset
    order: Order | None = None
    keeps_history: bool = False

    def needs_header(self, header: BatchHeader) -> bool:
        """Whether a batch without remaining records is needed to recognize duplicates."""
        if not header.producer_id:
            return False
        if self.order is not None:
            return header.base_offset in self.order.remembered
        return not self.producers.has_newer(header.producer_id, header.index)

    def is_repeated(self, batch: Batch) -> bool:
        """Whether ``batch`` is a command whose effect a later command repeats."""
        return (
            self.order is not None
            and batch.header.kind == Kind.COMMAND
            and batch.header.index <= self.order.commands_through
            and truncation_of(batch.body) is None
        )


@dataclass(frozen=True, slots=True)
class FilteredBatch:
    """What remains of a batch.

    Attributes:
        batch: the unchanged batch if all records remain, a SPARSE batch if some do, or None if a
            gap can replace it.
        tombstones: number of remaining tombstones before ``cleaned_to``.
        dropped: number of removed records.
        is_clean: False: some records should have been removed, but the batch cannot be stored
            without them.
    """

    batch: Batch | None
    tombstones: int = 0
    dropped: int = 0
    is_clean: bool = True


def filter_batch(
    batch: Batch, rules: FilterRules, limit_bytes: int = MAX_BODY_BYTES
) -> FilteredBatch:
    """Apply ``rules`` to ``batch``, which is not encrypted and whose body has been checked.

    A record without a key is never superseded.

    Raises:
        InvalidBatch: the body does not match the header.
        CodecUnavailable: the library for the codec of the batch is not installed.
    """
    header = batch.header
    if header.kind == Kind.GAP:
        return FilteredBatch(None)
    if header.kind != Kind.RECORDS:
        return FilteredBatch(None if rules.is_repeated(batch) else batch)
    if rules.order is not None and rules.order.removes_as_aborted(header):
        return FilteredBatch(rest_of_aborted(header, rules.order), dropped=header.record_count)
    kept, tombstones, dropped = _select(header, batch.body, rules)
    if not kept and not rules.needs_header(header):
        return FilteredBatch(None, dropped=dropped)
    if not dropped:
        return FilteredBatch(batch, tombstones)
    body = encode_sparse_body(kept)
    if kept and not header.codec & CODEC_KAFKA:  # Kafka's body has no versions
        body += remaining_versions(batch, kept)
    if len(body) > limit_bytes:
        # With tiny records, the list of remaining offsets takes more bytes than the removed
        # records.
        return FilteredBatch(batch, tombstones, is_clean=False)
    return FilteredBatch(_sparse(header, body), tombstones, dropped)


def rest_of_aborted(header: BatchHeader, order: Order | PurgeOrder) -> Batch | None:
    """What remains of an aborted batch in a log: its header if the state remembers it, or nothing.

    Without records, it needs no outcome. So it loses its flag, and no later pass looks at it."""
    if header.base_offset not in order.remembered:
        return None
    return _sparse(replace(header, flags=header.flags & ~TRANSACTIONAL), b"")


def without_aborted(batches: Iterable[Batch], aborted: "AbortedRanges") -> Iterator[Batch]:
    """The consecutive ``batches``, with gaps in the place of the aborted ones."""

    def rest_of(batch: Batch) -> Batch | None:
        return None if batch.header.kind == Kind.GAP or aborted.has_batch(batch.header) else batch

    return with_gaps((batch.header, rest_of(batch)) for batch in batches)


def _select(
    header: BatchHeader, body: Buffer, rules: FilterRules
) -> tuple[list[tuple[int, bytes]], int, int]:
    """The remaining records, as offset deltas and encoded fields, and the numbers of remaining
    tombstones and of removed records."""
    kept: list[tuple[int, bytes]] = []
    tombstones = dropped = 0
    base_offset = header.base_offset
    for delta, key, is_tombstone, field in iterate_keyed(header, body):
        offset = base_offset + delta
        is_superseded = key is not None and rules.keys.newest(key) > offset
        if is_tombstone and rules.keeps_history:
            is_superseded = False
        if is_superseded or offset < rules.start_offset:
            dropped += 1
            continue
        if is_tombstone and key is not None and offset < rules.cleaned_to:
            if offset < rules.tombstones_before:
                dropped += 1
                continue
            tombstones += 1
        kept.append((delta, field))
    return kept, tombstones, dropped


def _sparse(header: BatchHeader, body: bytes) -> Batch:
    """The batch with ``body``. It is compressed as it was before, if that makes it smaller."""
    stored, codec = shrink_like(body, header.codec) if body else (body, CODEC_NONE)
    filtered = replace(
        header,
        body_crc=crc32c(stored),
        body_length=len(stored),
        codec=codec,
        flags=header.flags | SPARSE,
    )
    return Batch(filtered, filtered.encode(), stored)


def with_gaps(filtered: Iterable[tuple[BatchHeader, Batch | None]]) -> Iterator[Batch]:
    """Consecutive batches, with as few gaps as possible for batches without remaining records.

    Args:
        filtered: the header of each batch, which may be a gap, and what remains of the batch.
    """
    first: BatchHeader | None = None
    index_count = record_count = timestamp_ms = 0
    for header, batch in filtered:
        if first is not None and (
            batch is not None
            or header.term != first.term
            or index_count + header.index_count > MAX_GAP
            or record_count + header.record_count > MAX_GAP
        ):
            yield _gap(first, index_count, record_count, timestamp_ms)
            first = None
        if batch is not None:
            yield batch
            continue
        if first is None:
            first = header
            index_count = record_count = 0
        index_count += header.index_count
        record_count += header.record_count
        # The last timestamp, because the next batch must not have an earlier one.
        timestamp_ms = header.timestamp_ms
    if first is not None:
        yield _gap(first, index_count, record_count, timestamp_ms)


def _gap(first: BatchHeader, index_count: int, record_count: int, timestamp_ms: int) -> Batch:
    return gap_batch(
        first.index, index_count, first.base_offset, record_count, first.term, timestamp_ms
    )
