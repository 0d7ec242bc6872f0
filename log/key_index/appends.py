"""The rules of an append by key: duplicates, conditions and versions.

An append may have *conditions*, such as "the newest version of this key is 4", and its records may
have ids that must be new. The writer of an embedded log, or the leader of a partition, does this
for each append:

1. ``prepare`` checks ids and conditions against the end of the log (``recent.py``), and adds the
   versions to the batch.
2. The writer appends that batch. After KnownRecordId, it instead waits until the earlier append is
   committed, and returns the result of ``repeated``.

Nothing here has a thread, a task or a lock.
"""

from collections.abc import Hashable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, starmap
from operator import attrgetter
from typing import Final

from quorumlog._base.runtime.cached_reads import WouldBlock, may_block
from quorumlog.errors import (
    ConditionFailed,
    FailedCondition,
    IndexOutOfRange,
    InvalidArgument,
    OffsetOutOfRange,
    RecordIdReused,
    StorageError,
)
from quorumlog.log.format.batch import Batch, Draft, Kind
from quorumlog.log.format.compression import decompress
from quorumlog.log.format.indexed import DELETION_TYPE, TYPE, KeyedRecord, label_of
from quorumlog.log.format.loops import key_index
from quorumlog.log.format.records import decode_records
from quorumlog.log.key_index.conditions import shown_expectation
from quorumlog.log.key_index.index import IndexBehind
from quorumlog.log.key_index.reading import (
    NO_VERSION,
    decode_versioned,
    decoded,
    is_of_a_store,
    read_entries,
)
from quorumlog.log.key_index.recent import Newest, PreparedBatch, RecentKeys
from quorumlog.log.key_index.store import Entry
from quorumlog.log.key_index.versions import with_versions
from quorumlog.types import (
    ABSENT,
    TRACE_HEADERS,
    Appended,
    ExpectedVersions,
    KeySpan,
    KeyState,
    Offset,
    Record,
    RecordData,
    VersionedRecord,
)

MAX_JOINED_BYTES: Final = 256 * 1024
"""The callers do not join appends that are larger together, because a read of one record checks its
whole batch."""

_Uploaded = Mapping[int, VersionedRecord | None]
"""Records from object storage, by their offsets. None: it is removed."""

_DELETION_LABEL: Final = label_of(TYPE, DELETION_TYPE)
_IS_TOMBSTONE: Final = attrgetter("is_tombstone")


class UploadsNeeded(Exception):
    """The check needs the records at ``offsets``, which only object storage has."""

    def __init__(self, offsets: Sequence[int]) -> None:
        super().__init__(offsets)
        self.offsets = offsets


class DeletesStreams(InvalidArgument):
    """An append has plain tombstones for ``streams``, which are those of an event store."""

    streams: frozenset[bytes] = frozenset()

    @staticmethod
    def of(streams: Sequence[bytes]) -> "DeletesStreams":
        first = streams[0].decode(errors="replace")
        error = DeletesStreams(
            f"the key {first!r} is a stream of an event store, and a tombstone would delete "
            "all its events: write this record to another topic, or call `delete` of the store"
        )
        error.streams = frozenset(streams)
        return error


class KnownRecordId(Exception):
    """The record at ``offset`` has the id of a new one, which is the one at ``delta`` in its
    append. ``stamp`` is the ``removal_stamp`` of the index that has said so."""

    def __init__(self, record_id: bytes, offset: Offset, delta: int, stamp: Hashable) -> None:
        super().__init__(record_id, offset)
        self.record_id = record_id
        self.offset = offset
        self.delta = delta
        self.stamp = stamp


class ParsedAppend:
    """An append that is to be checked. The constructor raises InvalidBatch.

    Attributes:
        plain: the decompressed body.
        newest: the newest entry of each key, as the last check has found it.
        other_offsets: those of further records on which the outcome of that check depends.
        uploaded: the records that a check has asked for with ``UploadsNeeded``.
    """

    __slots__ = ("conditions", "draft", "newest", "other_offsets", "plain", "records", "uploaded")

    def __init__(self, draft: Draft, conditions: ExpectedVersions | None) -> None:
        self.draft = draft
        self.conditions = conditions
        self.plain = decompress(draft.body, draft.codec)
        self.records, _ = key_index.keyed_records(self.plain)
        self.newest: Newest = {}
        self.other_offsets: list[int] = []
        self.uploaded: dict[int, VersionedRecord | None] = {}

    def names(self) -> set[bytes]:
        """Its keys and record ids. An append with none of them cannot change its outcome."""
        names = set(self.conditions or ())
        for record in self.records:
            names.add(record.key)
            if record.record_id:
                names.add(record.record_id)
        return names

    def relies_on(self, offsets: range) -> bool:
        """Whether the last check may have another outcome without the records at ``offsets``."""
        if not offsets:
            return False
        newest = (entry.offset for entry in self.newest.values() if entry is not None)
        return any(offset in offsets for offset in chain(newest, self.other_offsets))


class KeyedAppends:
    """The checks for the next append to one log.

    Attributes:
        may_have_streams: False for a compacted topic, which an event store cannot use. Its many
            tombstones then cost no reads.
    """

    def __init__(self, recent: RecentKeys, compression_level: int | None = None) -> None:
        """With ``compression_level``, all batches are compressed. Otherwise only those that their
        producers have compressed."""
        self.recent = recent
        self.may_have_streams = True
        self._index = recent.index
        self._compression_level = compression_level

    def prepare(self, draft: Draft, conditions: ExpectedVersions | None = None) -> PreparedBatch:
        """Check the conditions, and add the versions. For the owner of ``recent``, which appends
        the result before the next call, or not at all.

        Without ``conditions``, the ids of the records are not checked either. Then a batch gets no
        versions if the index is far behind. The index assigns them later, in the order of the log.
        Only a batch that :meth:`needs_index` has to wait.

        Raises:
            KnownRecordId: the log has the record already. This is checked first.
            ConditionFailed: nothing may be appended.
            IndexBehind
            InvalidArgument: the batch is too large with the versions, or has a tombstone for the
                stream of an event store.
            InvalidBatch: the body is not a ``RecordBatch``.
        """
        if draft.kind is not Kind.RECORDS:
            return PreparedBatch(draft, (), ())
        try:
            self.recent.follow()
        except IndexBehind:
            if conditions is not None or self._index.is_damaged or self.needs_index(draft):
                raise
            plain = decompress(draft.body, draft.codec)
            return PreparedBatch(with_versions(draft, plain, (), self._compression_level), (), ())
        return self.recent.expect(self.check(ParsedAppend(draft, conditions)))

    def needs_index(self, draft: Draft) -> bool:
        """Whether only the index can tell if ``draft`` would delete a stream."""
        return self.may_have_streams and has_plain_tombstones(draft)

    def check(self, append: ParsedAppend) -> PreparedBatch:
        """The part of :meth:`prepare` after ``follow``. It changes nothing, so any thread may run
        it, as long as no other append has one of the names of this one."""
        versions = self.recent.ask(partial(self._checked_versions, append))
        draft = with_versions(append.draft, append.plain, versions, self._compression_level)
        return PreparedBatch(draft, append.records, versions)

    def _checked_versions(self, append: ParsedAppend) -> tuple[int, ...]:
        append.newest, append.other_offsets = {}, []
        if append.conditions is not None:
            stamp = self._index.removal_stamp
            self._check_record_ids(append, stamp)
            self._check(append, stamp)
        deleted = _plainly_deleted(append.records) if self.may_have_streams else []
        if deleted:
            keys = [record.key for record in deleted]
            _check_no_streams(self.recent, keys, append.newest, append.uploaded)
        return self.recent.next_versions(append.records, append.newest)

    def _check_record_ids(self, append: ParsedAppend, stamp: Hashable) -> None:
        """Raise KnownRecordId if a record that is not removed has the id of a new one."""
        for record in append.records:
            record_id = record.record_id
            offset = self.recent.offset_of(record_id) if record_id else None
            if offset is not None:
                append.other_offsets.append(offset)
                # Of several records with one id, the index has the last.
                delta = max(each.delta for each in append.records if each.record_id == record_id)
                raise KnownRecordId(record_id, offset, delta, stamp)

    def _check(self, append: ParsedAppend, stamp: Hashable) -> None:
        """Raise ConditionFailed with all conditions that are not met. A condition is a ``KeyState``
        (absent or present), a ``KeySpan`` (still exactly these records), or the newest version."""
        failed = []
        for key, wanted in (append.conditions or {}).items():
            known = self.recent.newest(key, append.newest)
            actual = None if known is None or known.is_tombstone else known.version
            if isinstance(wanted, KeyState):
                is_met = (actual is None) == (wanted is ABSENT)
            elif isinstance(wanted, KeySpan):
                is_newest = known is not None and known.offset == wanted.last_offset
                is_met = is_newest and self.recent.still_has(key, wanted.first_offset)
                append.other_offsets.append(wanted.first_offset)
            else:
                # A tombstone has a version too, which a writer may expect.
                is_met = known is not None and known.version == wanted
            if not is_met:
                failed.append(FailedCondition(key, shown_expectation(wanted), actual))
        if failed:
            self._check_has_record(append.newest[failed[0].key], stamp)
            raise ConditionFailed(failed)

    def _check_has_record(self, entry: Entry | None, stamp: Hashable) -> None:
        """An entry without its record would refuse every version that a writer can have read."""
        if entry is None or self.recent.is_recent(entry.offset):
            return
        log = self.recent.log
        try:
            # A repair gives up whole batches, so the header tells.
            header = next(log.headers(log.index_of_offset(entry.offset)))
        except (OffsetOutOfRange, IndexOutOfRange, StorageError):
            return  # a read of the key reports that, or finds the record in the bucket
        if header.kind is Kind.GAP and not self._index.may_lack_record(entry.offset, stamp):
            raise IndexBehind

    def repeated(self, draft: Draft, known: KnownRecordId, batch: Batch) -> Appended | None:
        """The result of the earlier append that ``draft`` repeats. ``batch`` is the committed one
        at ``known.offset``. Records that compaction has removed get the version -1.

        Returns:
            None if the record with the id is gone, so that ``draft`` has to be checked again.

        Raises:
            RecordIdReused: the records are not the same.
        """
        header, first = batch.header, Offset(known.offset - known.delta)
        stored: dict[int, VersionedRecord] = {}
        if header.kind is Kind.RECORDS:
            records = decode_versioned(header, batch.body, first)
            stored = {record.offset: record for record in records}
        if known.offset not in stored:
            self._index.may_lack_record(known.offset, known.stamp)
            return None
        reused = RecordIdReused(known.record_id, max(first, self._index.start_offset))
        if first < header.base_offset or first + draft.record_count > header.next_offset:
            raise reused
        versions = []
        # The stamp only gives the records their offsets. Its index, term and time do not matter.
        for wanted in decode_records(draft.stamp(1, 1, first, 0).header, draft.body):
            earlier = stored.get(wanted.offset)
            if earlier is not None and _content(earlier) != _content(wanted):
                raise reused
            if wanted.key is not None:
                versions.append(NO_VERSION if earlier is None else earlier.version)
        return Appended(first, tuple(versions), is_duplicate=True)


def has_plain_tombstones(draft: Draft) -> bool:
    """Whether ``draft`` has a tombstone that is not a deletion by an event store."""
    return draft.kind is Kind.RECORDS and bool(plain_tombstones(draft))


def plain_tombstones(draft: Draft) -> list[KeyedRecord]:
    """The tombstones in a batch of records that are not deletions by an event store."""
    return _plainly_deleted(ParsedAppend(draft, None).records)


def _plainly_deleted(records: Sequence[KeyedRecord]) -> list[KeyedRecord]:
    return [
        record
        for record in filter(_IS_TOMBSTONE, records)
        if not (record.record_id and _DELETION_LABEL in record.labels)
    ]


def _check_no_streams(
    recent: RecentKeys, keys: Sequence[bytes], newest: Newest, uploaded: _Uploaded
) -> None:
    """Raise DeletesStreams if one of ``keys`` is a stream. For a query of ``RecentKeys.ask``.

    A tombstone hides all earlier records of its key, as a plain keyed log wants. But the store's
    own deletion also tells subscribers and removes snapshots, and a producer that was given the
    wrong topic means no deletion at all. No setting says that a log is an event store, so the
    oldest and the newest record of the key decide.

    Raises:
        WouldBlock: in an event loop, for several keys or a record that is not cached.
        UploadsNeeded: in a thread. Repeat the check with these records in ``uploaded``.
    """
    entries: dict[int, Entry] = {}
    for key in keys:
        last = recent.newest(key, newest)
        if last is None or last.is_tombstone:
            continue  # there is nothing to delete
        if entries and not may_block():
            raise WouldBlock  # each record may cost the decoding of a whole batch
        entries |= {entry.offset: entry for entry in (recent.oldest(key) or last, last)}
    records = _records_of(recent, [entries[offset] for offset in sorted(entries)], uploaded)
    if streams := [record.key or b"" for record in records if is_of_a_store(record)]:
        raise DeletesStreams.of(streams)


def _records_of(
    recent: RecentKeys, entries: Sequence[Entry], uploaded: _Uploaded
) -> Iterator[VersionedRecord]:
    yield from filter(None, uploaded.values())
    while True:
        local_start = recent.log.start_offset
        local = [entry for entry in entries if entry.offset >= local_start]
        try:
            yield from starmap(decoded, chain.from_iterable(read_entries(recent.log, local)))
            break
        except OffsetOutOfRange:
            if recent.log.start_offset == local_start:
                raise
    in_bucket = range(recent.index.start_offset, local_start)
    offsets = [entry.offset for entry in entries if entry.offset in in_bucket]
    if missing := [offset for offset in offsets if offset not in uploaded]:
        if not may_block():
            raise WouldBlock  # a caller that cannot wait for the disk cannot wait for the bucket
        raise UploadsNeeded(missing)


def _content(record: Record | VersionedRecord) -> RecordData:
    """What the program appended. A repeated append belongs to another span of a trace, and may
    have a later event time."""
    headers = {name: value for name, value in record.headers.items() if name not in TRACE_HEADERS}
    return RecordData(record.value, record.key, headers)
