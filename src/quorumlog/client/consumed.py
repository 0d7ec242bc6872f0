"""The batches that consumers return. Their records are decoded on demand."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from operator import length_hint
from typing import Any, Final, Generic, cast

from quorumlog.client.models import ConsumedRecord
from quorumlog.codec import Codec
from quorumlog.errors import ProtocolError, UndecodableValue
from quorumlog.log._pb.record_pb2 import Record as RecordMessage
from quorumlog.log.batch import SPARSE, Batch, Kind, iterate_batches
from quorumlog.log.records import parse_records
from quorumlog.types import NO_HEADERS, Offset, V


@dataclass(frozen=True, slots=True)
class ConsumedBatch(Generic[V]):
    """The records ``[start, next_offset)`` of one partition, with verified checksums.

    Iterate over it for the records. :meth:`values` is about four times as fast as :meth:`records`.
    ``start`` can be inside ``batch``, if earlier records were delivered already, and so can
    ``end``, where the consumer stops. After compaction, some offsets have no record, but a
    batch has at least one.
    """

    topic: str
    partition: int
    start: int
    batch: Batch
    end: int | None = None
    codec: Codec[V] | None = None

    @property
    def next_offset(self) -> int:
        next_offset = self.batch.header.next_offset
        return next_offset if self.end is None else min(next_offset, self.end)

    @property
    def record_count(self) -> int:
        """The number of offsets. A batch that was compacted has fewer records."""
        return self.next_offset - self.start

    @property
    def timestamp_ms(self) -> int:
        """The time at which the leader appended these records."""
        return self.batch.header.timestamp_ms

    def values(self) -> list[V]:
        """Return the values, in order. A record without a value has None.

        Raises:
            InvalidBatch: the body does not match its header.
            CodecUnavailable: the batch is compressed, and the library for it is not installed.
            UndecodableValue: the consumer's codec cannot decode a value.
        """
        if self.codec is not None:
            return [record.value for record in self]
        values = [
            message.value or (b"" if message.HasField("value") else None)
            for message in self._messages()[1]
        ]
        return cast(list[V], values)

    def records(self) -> list[ConsumedRecord[V]]:
        """Return the records with keys, headers and offsets. Raises as :meth:`values` does."""
        return list(self)

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        """Iterate over the records. After ``UndecodableValue``, the iterator can continue with the
        next record."""
        records = self._stored_records()
        if self.codec is None:
            return cast(Iterator[ConsumedRecord[V]], iter(records))
        return Decoded(records, self.codec)

    def _stored_records(self) -> list[ConsumedRecord]:
        topic, partition, timestamp_ms = self.topic, self.partition, self.timestamp_ms
        base_offset = self.batch.header.base_offset
        return [
            ConsumedRecord(
                Offset(base_offset + delta),
                message.value if message.HasField("value") else None,
                message.key if message.HasField("key") else None,
                {header.key: header.value for header in message.headers}
                if message.headers
                else NO_HEADERS,
                timestamp_ms,
                topic,
                partition,
            )
            for delta, message in zip(*self._messages(), strict=True)
        ]

    def _messages(self) -> tuple[Sequence[int], Sequence[RecordMessage]]:
        """Return the records of ``[start, end)``, preceded by their offsets relative to the base
        offset."""
        header = self.batch.header
        deltas, messages = parse_records(header, self.batch.body)
        first = bisect_left(deltas, self.start - header.base_offset)
        if self.end is None or self.end >= header.next_offset:
            return deltas[first:], messages[first:]
        last = bisect_left(deltas, self.end - header.base_offset)
        return deltas[first:last], messages[first:last]


def batches_from(data: bytes, offset: int, topic: str, partition: int) -> Iterator[Batch]:
    """Iterate over the batches of a response that have offsets from ``offset`` on, including gaps.

    The offsets follow from the batches alone, which have checksums. So no other field of a response
    can make a client skip records.

    Raises:
        ProtocolError: a batch is damaged, or offsets are missing.
    """
    for batch in iterate_batches(data):
        header = batch.header
        if header.base_offset > offset:
            raise ProtocolError(
                f"partition {partition} of {topic!r}: expected offset {offset}, the next batch "
                f"begins at {header.base_offset}"
            )
        next_offset = header.next_offset
        if next_offset > offset:
            offset = next_offset
            yield batch


def has_records(batch: Batch, start: int, end: int | None = None) -> bool:
    """Whether compaction has left a record in ``[start, end)``, which overlaps ``batch``."""
    header = batch.header
    if not header.flags & SPARSE:
        return header.kind is Kind.RECORDS
    if start == header.base_offset and (end is None or end >= header.next_offset):
        return header.body_length > 0
    deltas, _ = parse_records(header, batch.body)
    first = bisect_left(deltas, start - header.base_offset)
    return first < len(deltas) and (end is None or header.base_offset + deltas[first] < end)


class Decoded(Generic[V]):
    """Decodes the values of records one by one, and can continue after one that fails."""

    __slots__ = ("_at", "_codec", "_records")

    def __init__(self, records: Sequence[ConsumedRecord], codec: Codec[V]) -> None:
        self._records = records
        self._codec = codec
        self._at = 0

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        return self

    def __next__(self) -> ConsumedRecord[V]:
        if self._at == len(self._records):
            raise StopIteration
        record = self._records[self._at]
        try:
            decoded = self._decode(record)
        except Exception as error:
            try:
                self._decode(record)
            except Exception:
                self._at += 1
                raise UndecodableValue(record, type(error).__name__) from error
            # The codec can decode it: this was the exception of a signal handler.
            raise
        # No call from here on: an exception of a signal handler must not lose the record.
        self._at += 1
        return decoded

    def _decode(self, record: ConsumedRecord) -> ConsumedRecord[V]:
        value = None if record.value is None else self._codec.decode(record.value)
        return cast(ConsumedRecord[V], record._replace(value=cast(bytes | None, value)))

    def __length_hint__(self) -> int:
        return len(self._records) - self._at


class BatchCursor(Generic[V]):
    """A batch that a program has read in part.

    ``position`` is the offset after the last returned record. ``is_discarded`` is True after a
    ``seek`` in this partition: the remaining records are not returned.
    """

    __slots__ = ("batch", "is_discarded", "position", "rest")

    def __init__(self, batch: ConsumedBatch[V]) -> None:
        self.batch = batch
        self.position = batch.start
        self.rest: Iterator[ConsumedRecord[V]] | None = None
        """The remaining records; None before the first one is read."""
        self.is_discarded = False

    @property
    def is_finished(self) -> bool:
        """Whether no record is left to return."""
        return self.is_discarded or (self.rest is not None and length_hint(self.rest) == 0)

    @property
    def next_offset(self) -> int:
        """``position``, or after the last record the end of the batch, whose last offsets may be
        removed."""
        is_read = self.rest is not None and length_hint(self.rest) == 0
        return self.batch.next_offset if is_read else self.position

    def take_rest(self) -> ConsumedBatch[V]:
        """Return the remaining records as a batch, and mark them as returned."""
        batch = self.batch
        end = batch.next_offset
        if self.position > batch.start:
            batch = ConsumedBatch(
                batch.topic, batch.partition, self.position, batch.batch, batch.end, batch.codec
            )
        # No call from here on: an exception of a signal handler must not lose the batch.
        self.rest = _NOTHING
        self.position = end
        return batch

    def is_of(self, topic: str, partition: int) -> bool:
        return self.batch.partition == partition and self.batch.topic == topic


_NOTHING: Final[Iterator[Any]] = iter(())
