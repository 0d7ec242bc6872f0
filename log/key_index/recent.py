"""Extends the key index to the end of the log.

The index has only committed batches, and even those with a delay. But an append is checked against
the very end of the log, and a read should not wait for the index. So :class:`RecentKeys` keeps the
rest in memory:

    batches   1 ............ covered_index | ............ last_index
              in the key index             | recent

The truncation of a key is not the truncation of the log, by which Raft removes batches that were
never committed.

"The index" is always the key index. A name such as ``covered_index`` is the number of a batch.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile
from operator import attrgetter
from typing import Final, NamedTuple, TypeVar

from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.log.format.batch import Batch, BatchHeader, Draft, Kind
from quorumlog.log.key_index.index import IndexBehind, KeyIndex, check_not_compacted
from quorumlog.log.key_index.queries import Items
from quorumlog.log.key_index.store import Entry, Found
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.key_index.versions import KeyedRecord, versions_of
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.types import Index, Offset

T = TypeVar("T")

DEFAULT_MAX_GAP: Final = 10_000

RECORD_BYTES: Final = 800
"""About the memory that a recent record takes, if its key is short."""

_READ_BYTES: Final = 1 << 20

_RECORDS_PER_BATCH: Final = 8
"""To read a batch takes as long as to add this number of records."""
_DROPS_PER_RECORD: Final = 8
"""To add a record takes as long as to drop this number."""
_LABELS_PER_RECORD: Final = 8
"""Records with more labels, which their tags give them, count as several."""

_MAX_DELETIONS: Final = 1000

_KEY: Final = attrgetter("key")
_VERSION: Final = attrgetter("version")
_OFFSET: Final = attrgetter("offset")

Newest = dict[bytes, Entry | None]
"""The keys that were looked up so far, each with its newest record."""


class PreparedBatch(NamedTuple):
    """A batch to append. ``versions`` has one version for each of ``records``."""

    draft: Draft
    records: Sequence[KeyedRecord]
    versions: tuple[int, ...]


class Committed(NamedTuple):
    """The end of the committed batches: the index of the last one, and the offset after it. Also
    the start of the index, which is taken first."""

    last_index: int
    end_offset: int
    start_offset: int


def memory_of(records: Sequence[KeyedRecord]) -> int:
    """About the bytes that ``records`` take while they are recent."""
    return RECORD_BYTES * len(records) + sum(map(len, map(_KEY, records)))


class RecentKeys:
    """The keys, versions and record ids of a log, from its index and from the batches after those.

    The owner calls ``follow``, ``expect``, ``appended`` and ``reset`` from one thread at a time, in
    the order of the log. Any thread may call the other methods, which take no lock.
    """

    def __init__(self, log: ReadableLog, index: KeyIndex, max_gap: int = DEFAULT_MAX_GAP) -> None:
        """``max_gap`` is the most batches that :meth:`follow` reads from the log."""
        self.log = log
        self.index = index
        self._max_gap = max_gap
        self._discards = index.discards
        """That of the index on which the recent batches build."""
        self._known_index = Index(0)
        """The batches after those in the index, through here, are in ``_batches``."""
        self._released_index = Index(0)
        """The batches through here were dropped from ``_batches``, because the index has them."""
        self._batches: dict[Index, tuple[BatchHeader, Sequence[KeyedRecord], Sequence[int]]] = {}
        """The recent batches with records, by index, in the order of the log: the header of each,
        its records with keys, and their versions. Plain tuples, because each append makes one."""
        self._sizes: dict[Index, int] = {}
        """About the memory of each of ``_batches``."""
        self.held_bytes = 0
        """Their sum. A signal handler that interrupts the owner can leave it inexact."""
        self._first_offset = 0
        """The offset at which ``_batches`` begins."""
        self._entries: dict[bytes, list[Entry]] = {}
        """The records of each key in ``_batches``, from its newest tombstone on. Offsets increase,
        and so do the versions after the tombstone."""
        self._record_ids: dict[bytes, Offset] = {}
        """The records with an id in ``_batches``."""
        self._labels: dict[bytes, list[Offset]] = {}
        """The records with each label in ``_batches``."""
        self._deletions: deque[tuple[int, int, int]] = deque(maxlen=_MAX_DELETIONS)
        """The index, the offset and the hash of the key of the newest tombstones and truncations,
        also of those that the index has by now."""
        self._skipped = 0, 0
        """The index of the last batch that was never added, and at least the offset after it."""
        self._truncated_index = Index(0)
        """The newest known batch that truncates a key."""
        self._prepared: PreparedBatch | None = None
        """The argument of ``expect``, so that its batch is not parsed again when it is appended."""
        self._resets = 0

    @property
    def has_followed(self) -> bool:
        """Whether :meth:`follow` has nothing to do."""
        index = self.index
        return (
            self._known_index == self.log.last_index
            and self._released_index == index.covered_index
            and self._discards == index.discards
            and not index.is_damaged
        )

    @property
    def has_released(self) -> bool:
        """Whether the batches that the index has are dropped here."""
        return self._released_index == self.index.covered_index

    @property
    def known_index(self) -> Index:
        """The last batch that was added."""
        return self._known_index

    @property
    def held_records(self) -> int:
        """About how many records are in memory here, until the index has them."""
        return self.log.end_offset - self._first_offset if self._batches else 0

    def backlog(self) -> int:
        """About how much work the next call has with earlier batches, in records to add."""
        covered_index = self.index.covered_index
        held = max(self.held_records, len(self._labels) // _LABELS_PER_RECORD)
        dropped = held if covered_index != self._released_index else 0
        first = max(self._known_index, covered_index) + 1
        batches = self.log.next_index - first
        added = self.log.size_from(first)[0] if batches > 0 else 0
        if added and self._prepared is not None:
            labels = sum([len(record.labels) for record in self._prepared.records])
            added = max(added, labels // _LABELS_PER_RECORD)
        return added + batches * _RECORDS_PER_BATCH + dropped // _DROPS_PER_RECORD

    # -- changes, by the owner -------------------------------------------------------------------

    def expect(self, prepared: PreparedBatch) -> PreparedBatch:
        """Note that this is probably the next batch of the log, and return it."""
        self._prepared = prepared
        return prepared

    def appended(self, batch: Batch) -> None:
        """Note that ``batch`` was appended. Without this call, the next ``follow`` reads it from
        the log."""
        if self._known_index == batch.header.index - 1:
            with suppress(IndexBehind):
                self.index.ask(partial(self._add, batch))

    def reset(self) -> None:
        """Forget the batches that are not in the index: the log may have others now."""
        none = Index(0)
        self._resets += 1
        # Without a call in between, so that a signal handler cannot leave this half done.
        # `entries` relies on the order.
        self._known_index = self._released_index = self._truncated_index = none
        self._batches, self._entries, self._record_ids, self._labels = {}, {}, {}, {}
        self._sizes, self.held_bytes, self._prepared = {}, 0, None
        self._deletions.clear()

    def follow(self) -> None:
        """Make the recent batches those between the end of the index and the end of the log. Raises
        IndexBehind, also if that would take too long, or too much memory."""
        if not self.has_followed:
            self.index.ask(self._follow)

    def _follow(self) -> None:
        last_index, discards = self.log.last_index, self.index.discards
        if self._known_index > last_index or discards != self._discards:
            # The log was truncated, or the index was lost.
            self.reset()
            self._discards = discards
        covered_index = self.index.covered_index
        if covered_index != self._released_index:
            self._release(covered_index)
        if self._known_index == last_index:
            return
        first = self.index.first_needed(max(self._known_index, covered_index) + 1)
        if first is None:
            # The next batches are only in object storage, from where the index has to get them.
            self.reset()
            raise IndexBehind
        if first - 1 > self._known_index:
            self._skipped = first - 1, self.log.end_offset
        self._known_index = Index(first - 1)
        while self._known_index < last_index:
            if last_index - self._known_index > self._max_gap:
                self.reset()
                raise IndexBehind
            for batch in self.log.slice(self._known_index + 1, _READ_BYTES):
                self._add(batch)

    def _add(self, batch: Batch) -> None:
        """Add the batch after ``_known_index``. Can be repeated after an interruption."""
        header = batch.header
        if header.index <= self.index.missed_through:
            check_not_compacted(header)
        if header.kind is Kind.RECORDS:
            prepared, self._prepared = self._prepared, None
            if prepared is not None and prepared.draft.body is batch.body:
                _, records, versions = prepared
            else:
                records, versions = versions_of(batch)
            assigned = versions or self._counted_versions(header, records)
            if not self._batches:
                self._first_offset = header.base_offset
            self._batches[header.index] = header, records, versions
            self._sizes[header.index] = size_bytes = memory_of(records)
            self.held_bytes += size_bytes
            self._add_records(header, records, assigned)
        elif header.kind is Kind.COMMAND and (truncation := truncation_of(batch.body)) is not None:
            newest = self.newest(truncation.key, {})
            if newest is not None and newest.offset < truncation.before_offset:
                # A repair has lost the records that were to stay, so even the newest is deleted.
                self.reset()
                raise IndexBehind
            self._truncated_index = header.index
            self._deletions.append((header.index, header.base_offset, hash(truncation.key)))
        # A gap, which replaces batches that compaction has removed, covers several indexes.
        self._known_index = Index(header.index + header.index_count - 1)

    def _counted_versions(
        self, header: BatchHeader, records: Sequence[KeyedRecord]
    ) -> tuple[int, ...]:
        """The versions of a batch that has none, because the index was far behind at its append."""
        if records and header.index <= self.index.converted_through:
            self.reset()
            raise IndexBehind
        found: Newest = {}
        versions = self.next_versions(records, found)
        if any(each and each.offset >= header.base_offset for each in found.values()):
            # Another thread has just added the batch to the index, so its records counted twice.
            self.reset()
            raise IndexBehind
        return versions

    def _add_records(
        self, header: BatchHeader, records: Sequence[KeyedRecord], versions: Sequence[int]
    ) -> None:
        """Add the records of one batch to ``_entries``, ``_record_ids`` and ``_labels``."""
        base_offset = header.base_offset
        for record, version in zip(records, versions, strict=True):
            delta, key, is_tombstone, record_id, labels = record
            offset = Offset(base_offset + delta)
            entry = Entry(version, offset, is_tombstone)
            entries = self._entries.get(key)
            if entries is None or is_tombstone:
                self._entries[key] = [entry]
            else:
                while entries and entries[-1].version >= version and not entries[-1].is_tombstone:
                    # All records of the key were deleted, and its versions begin again.
                    entries.pop()
                entries.append(entry)
            if record_id:
                self._record_ids[record_id] = offset
            if is_tombstone:
                self._deletions.append((header.index, offset, hash(key)))
            for label in labels:
                offsets = self._labels.get(label)
                if offsets is None:
                    self._labels[label] = [offset]
                elif offsets[-1] < offset:
                    offsets.append(offset)

    def _release(self, covered_index: Index) -> None:
        """Forget the batches that are in the index now."""
        for index in list(takewhile(covered_index.__ge__, self._batches)):
            header, _, _ = self._batches[index]
            self._first_offset = header.next_offset
            del self._batches[index]
            self.held_bytes -= self._sizes.pop(index, 0)
        self._prepared = None  # the index may have got that batch before it was added here
        first = self._first_offset
        # Few records remain, so copying them takes less time than deleting the others.
        self._entries = {
            key: entries[bisect_left(entries, first, key=_OFFSET) :]
            for key, entries in self._entries.items()
            if entries and entries[-1].offset >= first
        }
        self._record_ids = {
            record_id: offset for record_id, offset in self._record_ids.items() if offset >= first
        }
        self._labels = {
            label: offsets[bisect_left(offsets, first) :]
            for label, offsets in self._labels.items()
            if offsets[-1] >= first
        }
        self._released_index = covered_index

    # -- queries at the end of the log, within `ask` ----------------------------------------------

    def ask(self, query: Callable[[], T]) -> T:
        """As :meth:`KeyIndex.ask`, for a query that also uses the recent batches."""
        resets = self._resets
        if self._discards != self.index.discards:
            raise IndexBehind
        try:
            result = self.index.ask(query)
        except Exception as error:
            if resets == self._resets:
                raise
            reraise_interruption(error)
            raise IndexBehind from error
        if resets != self._resets:
            raise IndexBehind
        return result

    def newest(self, key: bytes, found: Newest) -> Entry | None:
        """The newest record of ``key`` that is not deleted."""
        if key not in found:
            recent = self._entries.get(key)
            if recent and recent[-1].offset >= self.index.start_offset:
                found[key] = recent[-1]
            else:
                found[key] = self.index.newest(key)
        return found[key]

    def oldest(self, key: bytes) -> Entry | None:
        """The oldest record of ``key`` that is not deleted. It may be a tombstone."""
        recent = self._entries.get(key)
        if recent and recent[0].is_tombstone:
            return recent[0]
        return next(iter(self.index.entries(key, 0, 1) or recent or ()), None)

    def next_versions(self, records: Sequence[KeyedRecord], found: Newest) -> tuple[int, ...]:
        """The versions that ``records`` get at the end of the log. A key may occur several
        times."""
        newest: dict[bytes, int] = {}
        versions = []
        for record in records:
            version = newest.get(record.key)
            if version is None:
                known = self.newest(record.key, found)
                version = -1 if known is None else known.version
            newest[record.key] = version = version + 1
            versions.append(version)
        return tuple(versions)

    def offset_of(self, record_id: bytes) -> Offset | None:
        """The offset of the newest record with this id that is not removed."""
        offset = self._record_ids.get(record_id)
        if offset is None or offset < self.index.start_offset:
            return self.index.offset_of(record_id)
        return offset

    def is_recent(self, offset: int) -> bool:
        return bool(self._batches) and offset >= self._first_offset

    def still_has(self, key: bytes, offset: int) -> bool:
        """Whether it is certain that neither retention, a truncation nor compaction has removed
        the record of ``key`` at ``offset``. They all remove the oldest records of a key."""
        is_truncation_pending = self._truncated_index > self._released_index
        if is_truncation_pending or offset < self.index.start_offset:
            return False
        if self.is_recent(offset):
            return True
        oldest = self.index.entries(key, 0, 1)
        return bool(oldest) and oldest[0].offset <= offset

    def may_match(self, items: Items, start: int) -> bool:
        """Whether a record from the offset ``start`` on may match. It reads no record."""
        from quorumlog.log.key_index.recent_matches import matching  # only with queries

        offsets = range(start, self.log.end_offset)
        if not offsets:
            return False
        if matching(items, self._labels, self._entries, offsets, 1, reverse=False):
            return True
        if self.is_recent(start):
            return False
        return self._indexed(items, offsets, 1, reverse=False).offsets != []

    def may_have_deleted(self, keys: Iterable[bytes], start: int, after_index: int) -> bool:
        """Whether a batch after ``after_index`` may have deleted records of ``keys``, unless it
        comes before the record at the offset ``start - 1``."""
        deletions, (skipped_index, skipped_offset) = self._deletions, self._skipped
        if len(deletions) == _MAX_DELETIONS and deletions[0][0] > skipped_index:
            skipped_index, skipped_offset, _ = deletions[0]
        if after_index < skipped_index and start <= skipped_offset:
            return True
        deleted = set()
        for index, offset, key_hash in reversed(deletions):
            if index <= after_index or offset < start:
                break
            deleted.add(key_hash)
        return bool(deleted) and not deleted.isdisjoint(map(hash, keys))

    def _indexed(self, items: Items, offsets: range, limit: int, *, reverse: bool) -> Found:
        selectors = self.index.rarest(items, offsets.start)
        if selectors is None:
            return Found(offsets, None)
        return self.index.search(selectors, offsets, limit, reverse=reverse)

    # -- queries of committed records --------------------------------------------------------------

    def versions_of(self, batch: Batch) -> tuple[Sequence[KeyedRecord], Sequence[int]]:
        """As :func:`versions_of`, but a batch that is known here is not parsed again."""
        known = self._batches.get(batch.header.index)
        if known is not None:
            header, records, versions = known
            # After a truncation of the log, another batch may have the same index.
            if header is batch.header:
                return records, versions
        return versions_of(batch)

    def candidates(
        self, committed: Committed, items: Items, offsets: range, limit: int, *, reverse: bool
    ) -> Found:
        """Search committed ``offsets`` for up to ``limit`` records that may match. Raises
        IndexBehind."""
        index, last_index = self.index, committed.last_index
        search = partial(self._indexed, items, offsets, limit, reverse=reverse)
        if index.covered_index >= last_index:
            return index.ask(search, last_index)
        from quorumlog.log.key_index.recent_matches import matching

        # First, because the owner drops only what the index has by then.
        labels, resets = self._labels, self._resets
        keys = {item.key for item in items if item.key is not None}
        entries = {key: self._committed_entries(key, last_index) for key in keys}
        if self._known_index < last_index or self._labels is not labels:
            raise IndexBehind
        recent = matching(items, labels, entries, offsets, limit, reverse=reverse)
        searched, found = self.ask(search)
        if resets != self._resets:
            raise IndexBehind
        if found is None:
            return Found(searched, None)
        return Found.among(sorted(recent.union(found)), searched, limit, reverse=reverse)

    def entries(
        self,
        committed: Committed,
        key: bytes,
        version: int,
        limit: int,
        *,
        reverse: bool,
        min_offset: int,
    ) -> Sequence[Entry]:
        """As :meth:`KeyIndex.entries`, of one moment at which ``committed`` was committed.

        The result may be joined from two sources. Suppose that a key has these records::

            version   0  1  2  3 | 4  5 | 6
                      the index  | recent: 4 and 5 are committed, and 6 is not

        From version 2 with a limit of 3, the index gives 2 and 3, and ``recent`` adds 4. In reverse
        from version 6, ``recent`` gives 5 and 4, and the index adds 3.

        Raises:
            IndexBehind: also if recent batches may delete records of ``key``, because only the
                index applies deletions.
        """
        index, last_index = self.index, committed.last_index
        stamp = index.removal_stamp
        if index.covered_index >= last_index:
            query = partial(
                index.entries, key, version, limit, reverse=reverse, min_offset=min_offset
            )
            return index.ask(query, last_index)
        recent = self._committed_entries(key, last_index)
        offsets = range(min_offset, committed.end_offset)
        found = index.ask(partial(self._joined, recent, key, version, limit, offsets, reverse))
        if stamp != index.removal_stamp:
            raise IndexBehind
        return found

    def _committed_entries(self, key: bytes, last_index: int) -> list[Entry]:
        """A copy of the recent entries of ``key``, with at least those through ``last_index``."""
        entries = self._entries
        if self._known_index < last_index or self._discards != self.index.discards:
            raise IndexBehind
        recent = entries.get(key, [])[:]
        is_truncation_pending = self._truncated_index > self._released_index
        # The owner may have replaced the entries meanwhile, or be about to.
        is_outdated = self._known_index < last_index or self._entries is not entries
        if is_outdated or is_truncation_pending or (recent and recent[0].is_tombstone):
            raise IndexBehind
        return recent

    def _joined(
        self,
        recent: list[Entry],
        key: bytes,
        version: int,
        limit: int,
        offsets: range,
        reverse: bool,
    ) -> Sequence[Entry]:
        index, find = self.index, self.index.entries
        if not recent:
            return find(key, version, limit, reverse=reverse, min_offset=offsets.start)

        # Another thread may be adding the recent entries to the index. So the index is asked only
        # for lower versions, and not at all if the result cannot have any.
        first_version = recent[0].version
        # Only `recent[begin:end]` are committed and not deleted.
        begin = bisect_left(recent, max(offsets.start, index.start_offset), key=_OFFSET)
        end = bisect_left(recent, offsets.stop, key=_OFFSET)
        if reverse:
            # The newest records come first, so the index only fills what is left of the limit.
            end = min(end, bisect_right(recent, version, key=_VERSION))
            found = recent[max(begin, end - limit) : end][::-1]
            if first_version > 0 and len(found) < limit:
                version = min(version, first_version - 1)
                limit -= len(found)
                found += find(key, version, limit, reverse=True, min_offset=offsets.start)
            return found
        found = []
        if version < first_version:
            indexed = find(key, version, limit, min_offset=offsets.start)
            # By now the index may also have some of `recent`, which must not appear twice.
            found += indexed[: bisect_left(indexed, first_version, key=_VERSION)]
        else:
            begin = max(begin, bisect_left(recent, version, key=_VERSION))
        return found + recent[begin : min(end, begin + limit - len(found))]
