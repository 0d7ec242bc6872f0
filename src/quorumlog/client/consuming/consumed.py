"""The batches that consumers return. Their records are decoded on demand."""

import weakref
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, Generic, NoReturn, cast

from quorumlog._base.runtime import checks
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.client.models import ConsumedRecord
from quorumlog.codec import Codec
from quorumlog.errors import InvalidBatch, UndecodableValue
from quorumlog.log.format.batch import Batch
from quorumlog.log.format.record_forms import RecordForm
from quorumlog.log.key_index.reading import EncodedRecords, records_in
from quorumlog.types import (
    V,
    VersionedRecord,
    given_time_ms,
    subscriptable,
    with_event_time,
)

if TYPE_CHECKING:
    from quorumlog.log.format.page import Page
    from quorumlog.log.format.record_columns import RecordColumns

_MAX_SHARED_RECORDS: Final = 16
"""Batches that have more records on average are decoded faster alone."""


class _Sharing:
    """Gives a batch an attribute that is not among its fields: a weak reference to its
    ``SharedRecords``."""

    __slots__ = ("_shared",)


@subscriptable
@dataclass(frozen=True, slots=True)
class ConsumedBatch(_Sharing, Generic[V]):
    """The records ``[start, next_offset)`` of one partition, with verified checksums. ``batches``
    and ``next_batch`` of a consumer return these, and so does ``client.fetch``.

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
        if (records := self._shared_records()) is not None:
            return list(map(itemgetter(1), records))
        return cast("list[V]", list(self._columns().values()))

    def headers(self) -> Sequence[Mapping[str, bytes]]:
        """Return the headers of each record, in order, without decoding values."""
        return self._columns().headers()

    def records(self) -> list[ConsumedRecord[V]]:
        """Return the records with keys, headers and offsets. Raises as :meth:`values` does."""
        return list(self)

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        """Iterate over the records. After ``UndecodableValue``, the iterator can continue with the
        next record."""
        shared = self._shared_records()
        if shared is None:
            records = consumed_records(self._columns(), self.topic, self.partition)
        else:
            records = iter(shared)
        if self.codec is None:
            return cast("Iterator[ConsumedRecord[V]]", records)
        versions: dict[int, int] = {}
        if isinstance(self.codec, RecordCodec):
            encoded = EncodedRecords()
            encoded.add(self.batch.header, self.batch.body, self.start)
            versions = encoded.versions
        return _Decoded(list(records), self.codec, versions)

    def _shared_records(self) -> list[ConsumedRecord] | None:
        """Only the first call gets them, because a program may change their headers."""
        reference: weakref.ref[SharedRecords] | None = getattr(self, "_shared", None)
        shared = None if reference is None else reference()
        if shared is None:
            return None
        object.__setattr__(self, "_shared", None)
        return shared.between(self.start, self.next_offset)

    def _columns(self) -> "RecordColumns":
        # Every client imports this module, and many only write.
        from quorumlog.log.format.record_columns import RecordColumns

        batch = self.batch
        return RecordColumns.of_batch(batch.header, batch.body, self.start, self.next_offset)


class SharedRecords:
    """The records of a page of small batches. All are decoded when the first batch is read, because
    decoding a batch alone costs ten times as much as one record.

    They last only while the consumer has the page, so a batch that a program keeps stays small.
    """

    __slots__ = ("__weakref__", "_decoded", "_page", "_partition", "_topic")

    def __init__(self, topic: str, partition: int, page: "Page") -> None:
        self._topic = topic
        self._partition = partition
        self._page = page
        self._decoded: tuple[Sequence[int], list[ConsumedRecord], int] | None = None

    @staticmethod
    def of(topic: str, partition: int, page: "Page") -> "SharedRecords | None":
        """None: sharing saves nothing, or the records may be much larger than the page."""
        has_small_batches = page.offset_count <= _MAX_SHARED_RECORDS * len(page)
        if not has_small_batches or not page.is_plain:
            return None
        return SharedRecords(topic, partition, page)

    def lend_to(self, batch: ConsumedBatch[Any]) -> None:
        """Let a batch of the page take its records from here."""
        object.__setattr__(batch, "_shared", weakref.ref(self))

    def between(self, start: int, end: int) -> list[ConsumedRecord] | None:
        """The records ``[start, end)``. None: the page has an invalid batch, so each batch has to
        be decoded alone."""
        if self._decoded is None:
            self._decoded = self._decode()
        offsets, records, decoded_end = self._decoded
        if end > decoded_end:
            return None
        return records[bisect_left(offsets, start) : bisect_left(offsets, end)]

    def _decode(self) -> tuple[Sequence[int], list[ConsumedRecord], int]:
        from quorumlog.log.format.record_columns import RecordColumns

        try:
            columns = RecordColumns.of_page(self._page, self._page.start)
        except InvalidBatch:
            return (), [], 0
        records = list(consumed_records(columns, self._topic, self._partition))
        return columns.offsets, records, columns.end


def consumed_records(
    columns: "RecordColumns", topic: str, partition: int
) -> Iterator[ConsumedRecord]:
    return columns.records(RecordForm(ConsumedRecord, (topic, partition)))


def decoded_value(codec: Codec[V], record: ConsumedRecord, version: int) -> V:
    """Return the value of ``record``. Raises UndecodableValue."""
    return next(_Decoded([record], codec, {record.offset: version})).value


def versions_for(codec: Codec[Any], page: "Page", start: int, end: int) -> Mapping[int, int]:
    """The versions of at least the records ``[start, end)`` by offset, if ``codec`` needs them."""
    versions: dict[int, int] = {}
    while start < end and isinstance(codec, RecordCodec):
        records, start = records_in([page], start)
        versions |= records.versions
    return versions


def decoded_or_error(
    codec: Codec[V], versions: Mapping[int, int], record: ConsumedRecord
) -> ConsumedRecord[V] | UndecodableValue:
    try:
        return _decoded(codec, versions, record)
    except Exception as error:
        reraise_interruption(error)
        first = error
    # An exception can also come from another thread. Only one that repeats is the codec's own.
    if not (_is_postponed(first) or _fails(codec, versions, record)):
        raise first
    undecodable = UndecodableValue(record, type(first).__name__)
    undecodable.__cause__ = first
    return undecodable


def _is_postponed(error: Exception) -> bool:
    from quorumlog._shared.handlers.failures import RetryLater

    return isinstance(error, RetryLater)


def _fails(codec: Codec[V], versions: Mapping[int, int], record: ConsumedRecord) -> bool:
    try:
        _decoded(codec, versions, record)
    except Exception as error:
        reraise_interruption(error)
        return True
    return False


def _decoded(
    codec: Codec[V], versions: Mapping[int, int], record: ConsumedRecord[Any]
) -> ConsumedRecord[V]:
    if versions and isinstance(codec, RecordCodec):
        whole = VersionedRecord(*record[:5], versions[record.offset])
        value = codec.value_of(with_event_time(whole, given_time_ms(record)))
    else:
        value = None if record.value is None else codec.decode(record.value)
    kind: type[ConsumedRecord[Any]] = type(record)
    decoded = tuple.__new__(kind, (record.offset, value) + record[2:])  # noqa: RUF005  # faster
    if kind is not ConsumedRecord and given_time_ms(record) is not None:
        decoded.__dict__ = record.__dict__  # the event time
    return decoded


class _Decoded(Generic[V]):
    """An iterator that decodes the values of records, and can continue after any exception."""

    __slots__ = ("_at", "_codec", "_records", "_versions")

    def __init__(
        self, records: Sequence[ConsumedRecord], codec: Codec[V], versions: Mapping[int, int]
    ) -> None:
        self._records = records
        self._codec = codec
        self._versions = versions
        self._at = 0

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        return self

    def __next__(self) -> ConsumedRecord[V]:
        if self._at == len(self._records):
            raise StopIteration
        decoded = decoded_or_error(self._codec, self._versions, self._records[self._at])
        # No call after the step: an exception of a signal handler must not lose the record.
        if isinstance(decoded, UndecodableValue):
            self._at += 1
            raise decoded
        self._at += 1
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


Finished = (
    ConsumedRecord[Any] | ConsumedBatch[Any] | Collection[ConsumedRecord[Any] | ConsumedBatch[Any]]
)
"""The argument of ``commit``: the records that a program has finished."""


def spans_of(records: Finished) -> Iterator[tuple[str, int, range]]:
    """The topic, partition and offsets of each record or batch."""
    items: Collection[object] = [records]
    # No iterator: the event loop would run it, and it may read a synchronous consumer.
    if isinstance(records, Collection) and not isinstance(records, ConsumedRecord | str | bytes):
        items = records
    for item in items:
        if isinstance(item, ConsumedRecord):
            yield item.topic, item.partition, range(item.offset, item.offset + 1)
        elif isinstance(item, ConsumedBatch):
            yield item.topic, item.partition, range(item.start, item.next_offset)
        else:
            raise checks.wrong_type(
                "records", "a consumed record or batch, or a list of them", item
            )


def offsets_after(records: Finished) -> dict[str, dict[int, int]]:
    """Return the offset after the newest of ``records``, by topic and partition."""
    offsets: dict[str, dict[int, int]] = {}
    for topic, partition, span in spans_of(records):
        in_topic = offsets.setdefault(topic, {})
        in_topic[partition] = max(span.stop, in_topic.get(partition, 0))
    return offsets
