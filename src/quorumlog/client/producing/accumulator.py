"""A batch of a producer. It is *open* while it collects records. Then it is *sealed*, and waits for
its acknowledgement."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, TypeAlias, TypeVar

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.client.models import RecordMetadata, RunMetadata
from quorumlog.client.output_barrier import DeliveryFuture
from quorumlog.client.producing.callbacks import Calls, OnDelivery, no_callback
from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import CODEC_NONE, MAX_RECORDS_PER_BATCH
from quorumlog.log.format.compression import DEFAULT_LEVEL, decompress, shrink
from quorumlog.log.format.records import byte_position_of_record
from quorumlog.protocol._pb import quorumlog_pb2 as pb

Receiver: TypeAlias = DeliveryFuture[RecordMetadata] | OnDelivery
"""What gets the outcome of a single record."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class ProducerIdentity:
    """The producer id that InitProducer returned. It is unique, so a partition can recognise
    retries."""

    producer_id: int
    epoch: int


class ProducerBatch:
    """Records of one partition, from the first one to their outcome.

    ``size_bytes`` is the uncompressed size, which counts for the producer's buffer. ``identity``
    and ``sequence`` are assigned at the first attempt, and retries keep them. ``in_doubt`` is True
    after an attempt whose outcome is unknown: the log may have the batch, or may still receive it.
    """

    __slots__ = (
        "_chunk_futures",
        "_limit_bytes",
        "_parts",
        "_record_futures",
        "answer",
        "body",
        "body_crc",
        "callbacks",
        "codec",
        "deadline_s",
        "identity",
        "in_doubt",
        "number",
        "record_count",
        "sequence",
        "size_bytes",
    )

    def __init__(self, deadline_s: float, limit_bytes: int, number: int) -> None:
        self.number = number
        """Ascends with the batches of a sender. The halves of a split batch share it."""
        self._limit_bytes = limit_bytes
        self.deadline_s = deadline_s
        self._parts: list[bytes] = []
        self._record_futures: dict[int, DeliveryFuture[RecordMetadata]] = {}
        """By the number of the record in the batch."""
        self.callbacks: dict[int, OnDelivery] = {}
        """The same, for the records without a future."""
        self._chunk_futures: dict[int, tuple[DeliveryFuture[RunMetadata], int]] = {}
        """The same, for the first of records that were submitted together, with their number."""
        self.size_bytes = self.record_count = 0
        self.body = b""
        """Empty until the batch is sealed."""
        self.body_crc = self.sequence = 0
        self.codec = CODEC_NONE
        self.identity: ProducerIdentity | None = None
        self.in_doubt = False
        self.answer: pb.ProduceResponse | QuorumlogError | None = None

    def add_record(self, encoded: bytes, receiver: Receiver) -> bool:
        """Add a record if it fits. Returns whether it did. Anything fits into an empty batch."""
        size_bytes = self.size_bytes + len(encoded)
        number = self.record_count
        if number and (size_bytes > self._limit_bytes or number >= MAX_RECORDS_PER_BATCH):
            return False
        if callable(receiver):
            self.callbacks[number] = receiver
        else:
            self._record_futures[number] = receiver
        self._parts.append(encoded)
        self.size_bytes = size_bytes
        self.record_count = number + 1
        return True

    def add_chunk(
        self, encoded: bytes, record_count: int, future: DeliveryFuture[RunMetadata]
    ) -> bool:
        """Add the records of a chunk if they fit. Returns whether they did."""
        size_bytes = self.size_bytes + len(encoded)
        number = self.record_count
        end = number + record_count
        if number and (size_bytes > self._limit_bytes or end > MAX_RECORDS_PER_BATCH):
            return False
        self._chunk_futures[number] = future, record_count
        self._parts.append(encoded)
        self.size_bytes = size_bytes
        self.record_count = end
        return True

    def seal(self, compression_level: int | None) -> None:
        """Make the body. It is compressed if there is a level and the result is smaller."""
        body, codec = b"".join(self._parts), CODEC_NONE
        if compression_level is not None:
            body, codec = shrink(body, compression_level)
        # After all calls, so that an exception of a signal handler leaves the batch open and whole.
        self.body, self.codec, self.body_crc, self._parts = body, codec, crc32c(body), []

    def split(self) -> "list[ProducerBatch]":
        """Return two batches with the same records, or this one if all were submitted together.

        After ``RecordTooLarge``, the sender halves a batch until only the record at fault fails.
        """
        later = sorted({*self._record_futures, *self.callbacks, *self._chunk_futures} - {0})
        if not later:
            return [self]
        cut = later[len(later) // 2]
        body = bytes(decompress(self.body, self.codec))
        byte_position = byte_position_of_record(body, cut)
        return [
            self._half(body[:byte_position], 0, cut),
            self._half(body[byte_position:], cut, self.record_count),
        ]

    def _half(self, encoded: bytes, first: int, end: int) -> "ProducerBatch":
        half = ProducerBatch(self.deadline_s, self._limit_bytes, self.number)
        half._parts = [encoded]
        half._record_futures = _part_of(self._record_futures, first, end)
        half.callbacks = _part_of(self.callbacks, first, end)
        half._chunk_futures = _part_of(self._chunk_futures, first, end)
        half.size_bytes, half.record_count = len(encoded), end - first
        half.seal(None if self.codec == CODEC_NONE else DEFAULT_LEVEL)
        return half

    def acknowledge(
        self, topic: str, partition: int, base_offset: int | None, timestamp_ms: int
    ) -> Calls | None:
        """Complete all futures, and return the callbacks that are due. ``base_offset`` is None if
        the log has the batch at an unknown offset."""
        if futures := self._record_futures:
            for future, position in _placed(futures, topic, partition, base_offset, timestamp_ms):
                if not future.done():
                    future.set_result(position)
        if self._chunk_futures:
            for number, (chunk, count) in self._chunk_futures.items():
                if not chunk.done():
                    offset = None if base_offset is None else base_offset + number
                    chunk.set_result(RunMetadata(topic, partition, offset, count, timestamp_ms))
        if not self.callbacks:
            return None
        return _placed(self.callbacks, topic, partition, base_offset, timestamp_ms)

    def fail(self, error: QuorumlogError) -> Calls | None:
        """Fail all futures, and return the callbacks that are due."""
        for future in self.futures():
            if not future.done():
                future.set_exception(error)
        return ((each, error) for each in self.callbacks.values()) if self.callbacks else None

    def futures(self) -> dict[DeliveryFuture[Any], int]:
        """Return all futures, each with the number of its records."""
        futures: dict[DeliveryFuture[Any], int] = dict.fromkeys(self._record_futures.values(), 1)
        futures.update(self._chunk_futures.values())
        return futures


def _placed(
    receivers: dict[int, T], topic: str, partition: int, base_offset: int | None, timestamp_ms: int
) -> Iterator[tuple[T, RecordMetadata]]:
    """Yield each receiver with the position of its record."""
    for number, receiver in receivers.items():
        if receiver is no_callback:
            continue
        offset = None if base_offset is None else base_offset + number
        yield receiver, RecordMetadata(topic, partition, offset, timestamp_ms)


def _part_of(by_number: dict[int, T], first: int, end: int) -> dict[int, T]:
    """Return the entries from ``first`` to before ``end``, numbered from 0 again."""
    return {number - first: each for number, each in by_number.items() if first <= number < end}
