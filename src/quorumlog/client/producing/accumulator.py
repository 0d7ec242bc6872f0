"""Batches of a producer: an open one collects records, a sealed one waits for its
acknowledgement."""

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import field
from typing import Any, TypeAlias, TypeVar

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._dataclasses import dataclass
from quorumlog.client.models import RecordMetadata, RunMetadata
from quorumlog.client.producing.callbacks import Calls, OnDelivery
from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import CODEC_NONE, MAX_RECORDS_PER_BATCH
from quorumlog.log.format.compression import decompress, shrink
from quorumlog.log.format.records import byte_position_of_record
from quorumlog.protocol._pb import quorumlog_pb2 as pb

Receiver: TypeAlias = "asyncio.Future[RecordMetadata] | OnDelivery"
"""What gets the outcome of a single record."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class ProducerIdentity:
    """The producer id that InitProducer returned. It is unique, so a partition can recognise
    retries."""

    producer_id: int
    epoch: int


class OpenBatch:
    """The batch of a partition that accepts further records. Anything fits into an empty one."""

    __slots__ = (
        "_limit_bytes",
        "callbacks",
        "chunk_futures",
        "deadline_s",
        "number",
        "parts",
        "record_count",
        "record_futures",
        "size_bytes",
    )

    def __init__(self, deadline_s: float, limit_bytes: int, number: int) -> None:
        self.number = number
        """Ascends with the batches of a sender. The halves of a split batch share it."""
        self._limit_bytes = limit_bytes
        self.deadline_s = deadline_s
        self.parts: list[bytes] = []
        self.size_bytes = 0
        self.record_count = 0
        self.record_futures: dict[int, asyncio.Future[RecordMetadata]] = {}
        """By the number of the record in the batch."""
        self.callbacks: dict[int, OnDelivery] = {}
        """The same, for the records without a future."""
        self.chunk_futures: list[tuple[asyncio.Future[RunMetadata], int, int]] = []
        """For records that were submitted together: their future, the number of the first one, and
        how many they are."""

    def add_record(self, encoded: bytes, receiver: Receiver) -> bool:
        """Add a record if it fits. Returns whether it did."""
        size_bytes = self.size_bytes + len(encoded)
        number = self.record_count
        if number and (size_bytes > self._limit_bytes or number >= MAX_RECORDS_PER_BATCH):
            return False
        if callable(receiver):
            self.callbacks[number] = receiver
        else:
            self.record_futures[number] = receiver
        self.parts.append(encoded)
        self.size_bytes = size_bytes
        self.record_count = number + 1
        return True

    def add_chunk(
        self, encoded: bytes, record_count: int, future: "asyncio.Future[RunMetadata]"
    ) -> bool:
        """Add the records of a chunk if they fit. Returns whether they did."""
        size_bytes = self.size_bytes + len(encoded)
        number = self.record_count
        end = number + record_count
        if number and (size_bytes > self._limit_bytes or end > MAX_RECORDS_PER_BATCH):
            return False
        self.chunk_futures.append((future, number, record_count))
        self.parts.append(encoded)
        self.size_bytes = size_bytes
        self.record_count = end
        return True

    def seal(self, compression_level: int | None = None) -> "SealedBatch":
        """Return the batch as it will be sent. It is compressed if there is a level and the result
        is smaller."""
        body = self.parts[0] if len(self.parts) == 1 else b"".join(self.parts)
        codec = CODEC_NONE
        if compression_level is not None:
            body, codec = shrink(body, compression_level)
        return SealedBatch(
            self.number,
            body,
            crc32c(body),
            codec,
            self.size_bytes,
            self.record_count,
            self.deadline_s,
            self.record_futures,
            self.callbacks,
            self.chunk_futures,
        )


@dataclass(slots=True, eq=False)
class SealedBatch:
    """A batch that accepts no further records and is not acknowledged yet.

    ``size_bytes`` is the uncompressed size, which counts for the producer's buffer. ``identity``
    and ``sequence`` are assigned at the first attempt, and retries keep them. ``in_doubt`` is True
    after an attempt whose outcome is unknown: the log may have the batch, or may still receive it.
    """

    number: int
    body: bytes
    body_crc: int
    codec: int
    size_bytes: int
    record_count: int
    deadline_s: float
    record_futures: dict[int, "asyncio.Future[RecordMetadata]"]
    callbacks: dict[int, OnDelivery]
    chunk_futures: list[tuple["asyncio.Future[RunMetadata]", int, int]]
    identity: ProducerIdentity | None = None
    sequence: int = 0
    in_doubt: bool = False
    answer: "pb.ProduceResponse | QuorumlogError | None" = field(default=None, repr=False)

    def write_to(self, message: pb.Batch) -> None:
        message.body = self.body
        message.record_count = self.record_count
        message.body_crc = self.body_crc
        if self.codec:
            message.codec = self.codec
        if self.identity is not None:
            message.producer_id = self.identity.producer_id
            message.producer_epoch = self.identity.epoch
            message.sequence = self.sequence

    def split(self) -> "list[SealedBatch]":
        """Return two batches with the same records, or this one if all were submitted together.

        After ``RecordTooLarge``, the sender halves a batch until only the record at fault fails.
        """
        starts = [
            *self.record_futures,
            *self.callbacks,
            *(number for _, number, _ in self.chunk_futures),
        ]
        later = [number for number in sorted(starts) if number > 0]
        if not later:
            return [self]
        cut = later[len(later) // 2]
        body = bytes(decompress(self.body, self.codec))
        byte_position = byte_position_of_record(body, cut)
        halves = []
        for part, first, count in (
            (body[:byte_position], 0, cut),
            (body[byte_position:], cut, self.record_count - cut),
        ):
            stored, codec = shrink(part) if self.codec != CODEC_NONE else (part, CODEC_NONE)
            end = first + count
            halves.append(
                SealedBatch(
                    self.number,
                    stored,
                    crc32c(stored),
                    codec,
                    len(part),
                    count,
                    self.deadline_s,
                    _part_of(self.record_futures, first, end),
                    _part_of(self.callbacks, first, end),
                    [
                        (each, number - first, records)
                        for each, number, records in self.chunk_futures
                        if first <= number < end
                    ],
                )
            )
        return halves

    def acknowledge(
        self, topic: str, partition: int, base_offset: int | None, timestamp_ms: int
    ) -> Calls | None:
        """Complete all futures, and return the callbacks that are due. ``base_offset`` is None if
        the log has the batch at an unknown offset."""
        if futures := self.record_futures:
            positions = _positions(futures, topic, partition, base_offset, timestamp_ms)
            for record_future, position in zip(futures.values(), positions, strict=True):
                if not record_future.done():
                    record_future.set_result(position)
        for chunk_future, number, count in self.chunk_futures:
            if not chunk_future.done():
                offset = None if base_offset is None else base_offset + number
                chunk_future.set_result(RunMetadata(topic, partition, offset, count, timestamp_ms))
        if not self.callbacks:
            return None
        positions = _positions(self.callbacks, topic, partition, base_offset, timestamp_ms)
        return zip(self.callbacks.values(), positions, strict=True)

    def fail(self, error: QuorumlogError) -> Calls | None:
        """Fail all futures, and return the callbacks that are due."""
        for future in futures_of(self):
            if not future.done():
                future.set_exception(error)
        return ((each, error) for each in self.callbacks.values()) if self.callbacks else None


def futures_of(batch: OpenBatch | SealedBatch) -> "dict[asyncio.Future[Any], int]":
    """Return all futures of a batch, each with the number of its records."""
    futures: dict[asyncio.Future[Any], int] = dict.fromkeys(batch.record_futures.values(), 1)
    futures.update((future, count) for future, _, count in batch.chunk_futures)
    return futures


class _Unfrozen:
    """A ``RecordMetadata`` whose fields can still be set."""

    __slots__ = RecordMetadata.__slots__


def _positions(
    numbers: Iterable[int], topic: str, partition: int, base_offset: int | None, timestamp_ms: int
) -> Iterator[RecordMetadata]:
    """Yield the ``RecordMetadata`` of the records with these numbers in their batch.

    The constructor of a frozen class would take five times as long for each record. So each result
    is filled as an ``_Unfrozen``, which has the same slots, and then gets its real class.
    """
    for number in numbers:
        position: Any = _Unfrozen()
        position.topic = topic
        position.partition = partition
        position.offset = None if base_offset is None else base_offset + number
        position.timestamp_ms = timestamp_ms
        position.__class__ = RecordMetadata
        yield position


def _part_of(by_number: dict[int, T], first: int, end: int) -> dict[int, T]:
    """Return the entries from ``first`` to before ``end``, numbered from 0 again."""
    return {number - first: each for number, each in by_number.items() if first <= number < end}
