"""Reads records together with their versions.

In a log with a key index, the records of each key have the versions 0, 1, 2 and so on. A batch
stores them as a list beside its records, with one number for each record that has a key. A record
without a stored version is read with the version -1. Clients, nodes and embedded logs use this
module in two ways:

- To read a log in order, :class:`EncodedRecords` takes whole pages (``format/page.py``).
- To read one key, :func:`read_entries` and :class:`PageReader` take entries of the key index. The
  log returns single records where it has their positions. The others are picked out of their
  batches, whose bodies are split in one call.

Both leave each record as bytes until it is needed, because parsing is the expensive step. After
compaction a batch is SPARSE: it lists the deltas (offset minus base offset) of the records that
it still has.

An *entry* of the key index leads from one version of a key to the offset of its record.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import chain, starmap
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from quorumlog.errors import CodecUnavailable, InvalidBatch
from quorumlog.log.format import loops
from quorumlog.log.format.batch import SPARSE, Batch, BatchHeader
from quorumlog.log.format.compression import MAX_DECODED_BYTES, decompress
from quorumlog.log.format.indexed import CODEC, DELETION_TYPE, TYPE
from quorumlog.log.format.messages import parse_body_as, parse_record
from quorumlog.types import (
    PAGE_BYTES,
    RECORD_ID,
    Buffer,
    VersionedRecord,
)

if TYPE_CHECKING:
    from quorumlog.log._pb.columns_pb2 import EncodedBatch
    from quorumlog.log.format.page import Joined, Page

    # Clients use this module too, and do not need the storage engine.
    from quorumlog.log.key_index.store import Entry

EncodedRecord = tuple[bytes, int, int, int]
"""A message ``Record`` as it is stored, its offset, the time of its append, and its version."""

Stored = Mapping[int, EncodedRecord | Batch]
"""By offset, the record or its whole batch."""

Find = Callable[[Sequence[int]], Stored]
"""As ``LogView.records_at``."""

_Place = tuple[int | None, int, int, int]
"""As :data:`EncodedRecord`, with a number in place of the message. None: compaction removed it."""

_MAX_PARSED_BYTES: Final = 32 * 1024 * 1024
"""A page also ends when the batches of its records have this size. A thousand small records in as
many large batches would take longer than a client waits."""

_STEP_BATCHES: Final = 64
_STEP_BYTES: Final = 256 * 1024
"""One step of a :class:`PageReader` ends at either limit."""

NO_VERSION: Final = -1
_OFFSET: Final = itemgetter(1)


class _Part(NamedTuple):
    """The fields of :data:`EncodedRecord`, as lists."""

    records: Sequence[bytes]
    offsets: Sequence[int]
    timestamps_ms: Sequence[int]
    versions: Sequence[int]


class EncodedRecords(Sequence[VersionedRecord]):
    """A sequence of the records of some batches. They are decoded on demand, so a reader that needs
    only some fields can take them from ``encoded``. It equals their list, which release 0.2
    returned."""

    __slots__ = ("_list", "_parts", "_size_bytes")

    def __init__(self, encoded: Sequence[EncodedRecord] = ()) -> None:
        self._parts = [_Part(*zip(*encoded, strict=True))] if encoded else []
        self._size_bytes = 0
        self._list: list[VersionedRecord] = []
        """The decoded records. It is filled only for access by index."""

    def add(self, header: BatchHeader, body: Buffer, start: int) -> None:
        """Add the records of a batch from offset ``start``. Errors as :func:`decode_versioned`."""
        self._add_batch(header, body, start, header.next_offset)

    def _add_pages(self, pages: Iterable["Page"], start: int) -> int:
        offset = start
        try:
            for page in pages:
                while page and offset < page.next_offset:
                    if self._size_bytes >= MAX_DECODED_BYTES:
                        return offset
                    offset = self._add_joined(page, offset)
                offset = max(offset, page.next_offset)
        except (InvalidBatch, CodecUnavailable):
            if offset == start:
                raise
        return offset

    def _add_joined(self, page: "Page", start: int) -> int:
        """Add the records of at least one batch, and return the offset after them."""
        if len(page) == 1:  # a large batch, or the end of the log: there is nothing to join
            batch = page.batch(0)
            self._add_batch(batch.header, batch.body, start, page.next_offset)
            return page.next_offset
        joined = page.joined(start)
        part = _part_of(joined)
        if part is not None:
            self._add_part(part, joined.wanted, len(joined.body))
            return joined.end
        first = page.number_at(start)
        for number in range(first, page.number_at(joined.end - 1) + 1):
            batch = page.batch(number)
            try:
                self._add_batch(batch.header, batch.body, start, joined.end)
            except InvalidBatch:
                if number == first:
                    raise
                return page.offset_of(number)
        return joined.end

    def _add_batch(self, header: BatchHeader, body: Buffer, start: int, end: int) -> None:
        plain = decompress(body, header.codec)
        message = split_body(plain)
        records = message.records[:]
        base_offset = header.base_offset
        offsets: Sequence[int] = range(base_offset, header.next_offset)
        if header.flags & SPARSE:
            offsets = [base_offset + delta for delta in message.offset_deltas[:]]
        if len(records) != len(offsets):
            raise InvalidBatch(
                f"the batch header says {len(offsets)} records, but the body has {len(records)}"
            )
        versions, _ = versions_by_record(records, message.key_versions[:])
        part = _Part(records, offsets, [header.timestamp_ms] * len(records), versions)
        wanted = slice(bisect_left(offsets, start), bisect_left(offsets, end))
        self._add_part(part, wanted, len(plain))

    def _add_part(self, part: _Part, wanted: slice, size_bytes: int) -> None:
        if wanted.stop - wanted.start < len(part.records):
            part = _Part._make(column[wanted] for column in part)
        if part.records:
            self._parts.append(part)
        self._size_bytes += size_bytes

    @property
    def size_bytes(self) -> int:
        """The plain size of the batches that were added."""
        return self._size_bytes

    @property
    def encoded(self) -> Iterator[EncodedRecord]:
        return chain.from_iterable(starmap(zip, self._parts))

    @property
    def versions(self) -> dict[int, int]:
        """The version of each record, by its offset."""
        pairs = (zip(part.offsets, part.versions, strict=True) for part in self._parts)
        return dict(chain.from_iterable(pairs))

    def __bool__(self) -> bool:
        return bool(self._parts)

    def __len__(self) -> int:
        return sum(len(part.records) for part in self._parts)

    def __iter__(self) -> Iterator[VersionedRecord]:
        return starmap(decoded, self.encoded)

    def __getitem__(self, at: Any) -> Any:
        if len(self._list) != len(self):
            self._list = [*self]
        return self._list[at]

    def __eq__(self, other: object) -> bool:
        return bool(self[:] == other)


def records_in(pages: Iterable["Page"], start: int) -> tuple[EncodedRecords, int]:
    """As many records of consecutive ``pages`` from offset ``start`` on as a reader can hold at
    once, and the offset after them. They end before a batch that cannot be decoded.

    Raises:
        InvalidBatch, CodecUnavailable: that is the first batch.
    """
    records = EncodedRecords()
    return records, records._add_pages(pages, start)


def _part_of(joined: "Joined") -> _Part | None:
    """Split the bodies of several batches in one call. None: each has to be split alone, because
    one is invalid, or because only some have versions, as around the start of a key index."""
    try:
        message = split_body(joined.body)
        records = message.records[:]
        versions, is_exact = versions_by_record(records, message.key_versions[:])
    except InvalidBatch:
        return None
    if not is_exact or len(records) != len(joined.offsets):
        return None
    return _Part(records, joined.offsets, joined.timestamps_ms, versions)


def split_body(body: Buffer) -> "EncodedBatch":
    """The message in a plain body, in which each record stays bytes. Raises InvalidBatch."""
    return parse_body_as(_view(), body)


@cache
def _view() -> "type[EncodedBatch]":
    # Not at the top: a program that only appends needs no protobuf.
    from quorumlog.log._pb.columns_pb2 import EncodedBatch

    return EncodedBatch


def versions_by_record(
    records: Sequence[bytes], stored: Sequence[int]
) -> tuple[Sequence[int], bool]:
    """A version for each record, and whether ``stored`` has one for each key, or none at all."""
    if len(stored) == len(records):
        return stored, True
    if not stored:
        return [NO_VERSION] * len(records), True
    # Some records have no key. Only parsing shows to which ones the versions belong.
    has_keys = [parse_record(record).HasField("key") for record in records]
    rest = iter(stored)
    versions = [next(rest, NO_VERSION) if has_key else NO_VERSION for has_key in has_keys]
    return versions, sum(has_keys) == len(stored)


def decode_versioned(header: BatchHeader, body: Buffer, start: int = 0) -> list[VersionedRecord]:
    """The records of a batch from offset ``start``. Raises InvalidBatch and CodecUnavailable."""
    records = EncodedRecords()
    records.add(header, body, start)
    return [*records]


def is_of_a_store(record: VersionedRecord) -> bool:
    """Whether ``record`` has all headers of an event, or deletes a stream."""
    headers = record.headers
    is_typed = CODEC in headers or headers.get(TYPE) == DELETION_TYPE
    return is_typed and TYPE in headers and RECORD_ID in headers


def decoded(encoded: bytes, offset: int, timestamp_ms: int, version: int) -> VersionedRecord:
    """Decode an :data:`EncodedRecord`. Raises InvalidBatch."""
    return loops.loads.decoded(encoded, offset, timestamp_ms, version)


class _Log(Protocol):
    """What a read by key needs of ``LogView``, which uses this module."""

    def records_at(self, offsets: Sequence[int]) -> Stored: ...


def read_entries(log: _Log, entries: Sequence["Entry"]) -> Iterator[list[EncodedRecord]]:
    """The records of ``entries``, some at a time, without those that compaction removed in the
    meantime.

    Raises:
        OffsetOutOfRange: the next record was deleted in the meantime.
        Corrupt, StorageError, LogFenced, Closed
    """
    page = PageReader(entries)
    while page.count < len(entries):
        page.read_some(log.records_at)
        yield page.take()


class PageReader:
    """Collects the records of some entries for one response, in steps. The record of an entry
    with the version -1 gets the version that its batch stores.

    Attributes:
        records: those of the first ``count`` entries.
        count: includes the entries whose records compaction has removed. So a page can be empty,
            and the caller continues after that number of entries.
        size_bytes: of ``records``.
    """

    def __init__(self, entries: Sequence["Entry"]) -> None:
        self.records: list[EncodedRecord] = []
        self.count = 0
        self._entries = entries
        self._found: Stored = {}
        self._offsets = list(map(_OFFSET, entries))
        self.size_bytes = self._parsed_bytes = 0

    @property
    def is_complete(self) -> bool:
        return (
            self.count == len(self._entries)
            or self.size_bytes >= PAGE_BYTES
            or self._parsed_bytes >= _MAX_PARSED_BYTES
        )

    @property
    def unread_offsets(self) -> Sequence[int]:
        return self._offsets[self.count :]

    def read_all(self, find: Find) -> None:
        """Call :meth:`read_some` until the page is complete."""
        while not self.read_some(find):
            pass

    def read_some(self, find: Find) -> bool:
        """Add some records, with at most one call of ``find``. Returns whether the page is
        complete. If ``find`` raises, nothing has changed."""
        if self.count == len(self._entries):
            return True
        offset = self._offsets[self.count]
        if offset not in self._found:
            self._found = find(self._offsets[self.count : self.count + _STEP_BATCHES])
        if isinstance(self._found[offset], Batch):
            self._add_from_batches()
        else:
            self._add_records()
        return self.is_complete

    def _add_records(self) -> None:
        found, records, size_bytes = self._found, self.records, self.size_bytes
        count = len(records)
        for version, offset, _ in self._entries[self.count : self.count + len(found)]:
            record = found.get(offset)
            if not isinstance(record, tuple) or size_bytes >= PAGE_BYTES:
                break
            encoded, _, timestamp_ms, stored_version = record
            if version != stored_version and version != NO_VERSION:
                record = encoded, offset, timestamp_ms, version  # older than the key index
            records.append(record)
            size_bytes += len(encoded)
        self.count += len(records) - count
        self.size_bytes = size_bytes

    def _add_from_batches(self) -> None:
        stored, places = self._split_batches(self._found)
        for number, offset, timestamp_ms, version in places:
            self.count += 1
            if number is not None:
                record = stored[number]
                self.records.append((record, offset, timestamp_ms, version))
                self.size_bytes += len(record)
                if self.size_bytes >= PAGE_BYTES:
                    return

    def take(self) -> list[EncodedRecord]:
        """Return ``records``, and begin a new page at the next entry."""
        records, self.records = self.records, []
        self.size_bytes = self._parsed_bytes = 0
        return records

    def _split_batches(self, batches: Stored) -> tuple[Sequence[bytes], list[_Place]]:
        """All records in the batches of the next entries, and the places of these entries."""
        bodies: list[Buffer] = []
        places: list[_Place] = []
        deltas: Sequence[int] | None = None
        versions: Sequence[int] = ()
        begin = end = timestamp_ms = first = total = size_bytes = 0
        max_bytes = min(_STEP_BYTES, _MAX_PARSED_BYTES - self._parsed_bytes)
        for version, offset, _ in self._entries[self.count :]:
            # The last batch has the offsets `[begin, end)`, and the records `[first, total)`.
            if not begin <= offset < end:
                batch = batches.get(offset)
                is_full = size_bytes >= max_bytes or len(bodies) == _STEP_BATCHES
                if is_full or not isinstance(batch, Batch):
                    break
                header = batch.header
                begin, timestamp_ms = header.base_offset, header.timestamp_ms
                end = begin + header.record_count
                body = decompress(batch.body, header.codec) if header.codec else batch.body
                is_dense = body and not header.flags & SPARSE  # a GAP has no body
                deltas = None if is_dense else split_body(body).offset_deltas
                first, versions = total, ()
                total += header.record_count if deltas is None else len(deltas)
                bodies.append(body)
                size_bytes += len(body)
            delta = offset - begin
            number = first + delta if deltas is None else _number_among(deltas, delta, first)
            if version == NO_VERSION and number is not None:
                versions = versions or _stored_versions(bodies[-1], total - first)
                places.append((number, offset, timestamp_ms, versions[number - first]))
            else:
                places.append((number, offset, timestamp_ms, version))
        stored = split_body(b"".join(bodies)).records
        if len(stored) != total:
            raise InvalidBatch(
                f"the batch headers say {total} records, but the bodies have {len(stored)}"
            )
        self._parsed_bytes += size_bytes
        return stored, places


def _stored_versions(body: Buffer, count: int) -> Sequence[int]:
    """The version of each of the ``count`` records in a plain ``body``."""
    message = split_body(body)
    if len(message.records) != count:
        raise InvalidBatch(
            f"the batch header says {count} records, but the body has {len(message.records)}"
        )
    return versions_by_record(message.records, message.key_versions)[0]


def _number_among(deltas: Sequence[int], delta: int, first: int) -> int | None:
    """The number of ``delta`` if ``deltas`` are counted from ``first``. None: it is missing."""
    at = bisect_left(deltas, delta)
    return first + at if at < len(deltas) and deltas[at] == delta else None
