"""The batches that consumers return. Their records are decoded on demand."""

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from itertools import repeat, tee
from operator import itemgetter, length_hint
from typing import Any, Final, Generic, NoReturn, cast

from quorumlog._dataclasses import dataclass
from quorumlog.client.models import ConsumedRecord
from quorumlog.codec import Codec
from quorumlog.errors import ProtocolError, UndecodableValue
from quorumlog.log.format.batch import SPARSE, Batch, Kind, iterate_batches
from quorumlog.log.format.record_columns import RecordColumns
from quorumlog.log.format.records import parse_records
from quorumlog.log.key_index.reading import decode_versioned
from quorumlog.types import V, VersionedRecord, given_time_ms, timed_class, with_event_time


@dataclass(frozen=True, slots=True)
class ConsumedBatch(Generic[V]):
    """The records ``[start, next_offset)`` of one partition, with verified checksums.

    Iterate over it for the records. :meth:`values` is faster.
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
        return cast("list[V]", self._columns().values())

    def headers(self) -> Sequence[Mapping[str, bytes]]:
        """Return the headers of each record, in order, without decoding values."""
        return self._columns().headers()

    def records(self) -> list[ConsumedRecord[V]]:
        """Return the records with keys, headers and offsets. Raises as :meth:`values` does."""
        return list(self)

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        """Iterate over the records. After ``UndecodableValue``, the iterator can continue with the
        next record."""
        records = _Records.of(self, self._columns())
        if self.codec is None:
            return cast("Iterator[ConsumedRecord[V]]", records)
        if isinstance(self.codec, RecordCodec):
            found = decode_versioned(self.batch.header, self.batch.body, self.start)
            versions: dict[int, int] = {each.offset: each.version for each in found}
            return DecodedRecords(list(records), self.codec, versions)
        return Decoded(list(records), self.codec)

    def _columns(self) -> RecordColumns:
        return RecordColumns(self.batch.header, self.batch.body, self.start, self.next_offset)


class _Records(map):  # type: ignore[type-arg]  # `map` takes no argument at run time
    """An iterator that creates each record when it is asked for, without running Python code.

    A list of all records takes twice as long, because the garbage collector visits them. And no
    signal handler can run between taking a record and returning it.
    """

    __slots__ = ("_offsets",)
    _offsets: Iterator[int]

    @classmethod
    def of(cls, batch: ConsumedBatch[Any], columns: RecordColumns) -> Iterator[ConsumedRecord]:
        offsets = iter(columns.offsets)
        values, keys, headers, times = columns.fields()
        fields = zip(
            offsets,
            values,
            keys,
            headers,
            repeat(batch.timestamp_ms),
            repeat(batch.topic),
            repeat(batch.partition),
        )
        if not times:
            records = cls(tuple.__new__, repeat(ConsumedRecord), fields)
        elif None in times:
            # Only some records have an event time. This is rare, and takes the slow way.
            untimed = cls(tuple.__new__, repeat(ConsumedRecord), fields)
            return iter(list(map(with_event_time, untimed, times)))
        else:
            # All records have an event time. It is an attribute outside of the tuple, so a second
            # iterator over the same records sets it, just before each one is returned.
            created, same = tee(map(tuple.__new__, repeat(timed_class(ConsumedRecord)), fields))
            setting = map(setattr, same, repeat("event_time_ms"), times)
            records = cls(itemgetter(0), zip(created, setting, strict=True))
        records._offsets = offsets
        return records

    def __length_hint__(self) -> int:
        return length_hint(self._offsets)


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
    """An iterator that decodes the values of records, and can continue after one that fails."""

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
        kind: type[ConsumedRecord[Any]] = type(record)
        decoded = tuple.__new__(kind, (record.offset, value) + record[2:])  # noqa: RUF005  # faster
        if kind is not ConsumedRecord:
            decoded.__dict__ = record.__dict__  # the event time
        return decoded

    def __length_hint__(self) -> int:
        return len(self._records) - self._at


class RecordCodec(Codec[V]):
    """A codec that makes a value of a whole record with its version, also of a tombstone.

    Queues and consumer groups on an event store use it to hand out events.
    """

    def __init__(
        self,
        value_of: Callable[[VersionedRecord], V],
        prepare: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """A queue or a group calls ``prepare`` before it joins."""
        super().__init__(_needs_records, _needs_records)
        self.value_of = value_of
        self.prepare = prepare


def _needs_records(value: object) -> NoReturn:
    raise TypeError("this codec only decodes whole records")


async def prepare_codec(codec: Codec[Any] | None) -> None:
    if isinstance(codec, RecordCodec) and codec.prepare is not None:
        await codec.prepare()


class DecodedRecords(Decoded[V]):
    """A :class:`Decoded` for a :class:`RecordCodec`, which gets whole records with versions."""

    __slots__ = ("_value_of", "_versions")

    def __init__(
        self, records: Sequence[ConsumedRecord], codec: RecordCodec[V], versions: Mapping[int, int]
    ) -> None:
        """``versions`` are those of ``records``, by offset."""
        super().__init__(records, codec)
        self._value_of = codec.value_of
        self._versions = versions

    def _decode(self, record: ConsumedRecord[Any]) -> ConsumedRecord[V]:
        whole = VersionedRecord(*record[:5], self._versions[record.offset])
        return record._replace(value=self._value_of(with_event_time(whole, given_time_ms(record))))


class BatchCursor(Generic[V]):
    """A batch that a program has read in part.

    ``position`` is the offset after the last returned record. ``is_discarded`` is True after a
    ``seek`` or ``pause`` in this partition, and when the consumer's position has passed the batch:
    this cursor returns no more records.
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
