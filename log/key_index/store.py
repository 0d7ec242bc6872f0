"""The interface of the stores that hold a key index, and the store in memory.

A store maps each key to its *entries*: the version and the offset of each of its records. It also
maps record ids and *labels* (``versions.label_of``) to offsets, and knows up to which batch of the
log it is complete (*covered*).
:class:`~quorumlog.log.key_index.index.KeyIndex` reads the log, and writes the :class:`Changes`.

If deleted records are also in object storage, they have to be erased there too. For that a store
can *track* the offsets of the entries that it deletes. A *hole* is a range of offsets for which it
cannot tell, because it never saw all records in it.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from quorumlog.log.format.indexed import Entry as Entry
from quorumlog.log.format.indexed import KeyedRecord
from quorumlog.log.format.loops import key_index
from quorumlog.types import Index, Offset

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing


class Covered(NamedTuple):
    """The last batch that is in the index, and what identifies it. If the log has another batch
    there, the index belongs to another log."""

    last_index: Index
    identity: bytes


class Found(NamedTuple):
    """The result of a search in a range of offsets.

    Attributes:
        searched: the first part of the range, or the last one of a search in reverse. Not empty.
        offsets: those of all wanted records in ``searched``, in the direction of the search, also
            of deleted keys. There may be others, and some that compaction has removed. None: the
            index cannot tell, or a scan is faster.
    """

    searched: range
    offsets: Sequence[int] | None

    @staticmethod
    def among(found: Sequence[int], offsets: range, limit: int, *, reverse: bool) -> "Found":
        """The result with up to ``limit`` of ``found``, which is sorted, in ``offsets``."""
        begin, end = bisect_left(found, offsets.start), bisect_left(found, offsets.stop)
        if end - begin >= limit and reverse:
            begin = end - limit
            offsets = range(found[begin], offsets.stop)
        elif end - begin >= limit:
            end = begin + limit
            offsets = range(offsets.start, found[end - 1] + 1)
        return Found(offsets, found[begin:end][:: -1 if reverse else 1])


NOTHING_COVERED: Final = Covered(Index(0), b"")

ALL_OFFSETS: Final = range((1 << 63) - 1)

_SEARCH_OFFSETS: Final = 10_000
"""One search for a prefix in memory looks at this many records."""


@dataclass(slots=True)
class Changes:
    """What some consecutive batches add to an index."""

    entries: list[tuple[bytes, Entry]] = field(default_factory=list)
    record_ids: list[tuple[bytes, Offset]] = field(default_factory=list)
    first_versions: dict[bytes, int] = field(default_factory=dict)
    """After ``entries`` were added, the entries of these keys with lower versions are deleted."""
    tracks_deleted: bool = False
    """From these changes on, the store keeps the offsets of the entries that are deleted."""
    holes: list[range] = field(default_factory=list)
    """Offsets among which compaction had removed records before the index saw them."""
    labels: dict[bytes, list[Offset]] = field(default_factory=dict)
    counted_end: int = 0
    """The offset after the last record whose version the index had to count, or 0."""
    has_tombstone: bool = field(default=False, init=False)
    """Whether :meth:`add` or :meth:`add_batch` has added one."""

    def add(self, key: bytes, entry: Entry) -> None:
        """Add the next record of ``key``. A tombstone also deletes the versions before it."""
        self.entries.append((key, entry))
        self._note_deletion(key, entry)

    def add_batch(
        self, base_offset: int, records: Sequence[KeyedRecord], versions: Sequence[int]
    ) -> None:
        """As :meth:`add` for each record. It also adds their ids and labels."""
        entries, count = self.entries, len(self.entries)
        has_tombstone = key_index.add_entries(
            base_offset, records, versions, entries, self.record_ids, self.labels
        )
        if has_tombstone or self.first_versions:
            for key, entry in entries[count:]:
                self._note_deletion(key, entry)

    def _note_deletion(self, key: bytes, entry: Entry) -> None:
        if entry.is_tombstone:
            self.has_tombstone = True
            self.first_versions[key] = entry.version
        elif self.first_versions and self.first_versions.get(key, 0) > entry.version:
            # All records of the key were deleted, and its versions begin again.
            del self.first_versions[key]


@dataclass(slots=True)
class Removals:
    """Records that compaction removes. They are the oldest ones of their keys, except that
    scavenging keeps older tombstones. Those are deleted, so only searches have to find them."""

    last_offsets: dict[bytes, Offset] = field(default_factory=dict)
    """Of each key, the offset of the newest removed record."""
    record_ids: list[tuple[bytes, Offset]] = field(default_factory=list)
    offsets: list[Offset] = field(default_factory=list)
    """Of all removed records."""


class DamagedIndex(Exception):
    """The contents of the store are damaged. The index has to be rebuilt."""


class Predecessor(Protocol):
    """What a build needs of the index that it replaces. ``sqlite_index.py`` has the details."""

    def covered(self) -> Covered: ...

    def version_at(self, key: bytes, offset: int, counted: int) -> int: ...

    def disconnect(self) -> None: ...

    def remove(self) -> None: ...


class KeyStore(Protocol):
    """The storage of one key index. Any thread may call it, but only one at a time changes it.

    ``write`` is atomic: after a crash, the store contains all changes of a call or none, and then
    none of the later calls either. It need not be durable when it returns.

    All methods raise DamagedIndex. If the cause is outside of the store, as a full disk is, they
    raise StorageError instead: the store is intact, and the call has changed nothing. Within
    ``cached_reads.cached``, a query raises WouldBlock instead of waiting for the disk.
    """

    predecessor: Predecessor | None
    """The index of release 0.6 or earlier that this store is going to replace."""

    def open(self, keys: "KeyRing | None") -> None:
        """The first call. ``keys`` are those with which the log is encrypted."""
        ...

    def covered(self) -> Covered:
        """The last batch whose changes were written, or ``NOTHING_COVERED``."""
        ...

    def start_offset(self) -> int:
        """The highest argument of :meth:`forget_before`. 0: there is none, or it is not known."""
        ...

    def end_offset(self) -> int:
        """The offset after the last record with a key. 0: there is none, or it is not known."""
        ...

    def newest(self, key: bytes, start_offset: int) -> Entry | None:
        """The newest record of ``key`` that is not before ``start_offset``."""
        ...

    def entries(
        self, key: bytes, start_offset: int, version: int, limit: int, *, reverse: bool
    ) -> list[Entry]:
        """The records of ``key`` from ``version`` on. With ``reverse``, back from ``version``,
        newest first."""
        ...

    def keys(self, prefix: bytes, after: bytes | None, limit: int) -> list[bytes]:
        """Keys that begin with ``prefix``, in the order of their bytes, after the key ``after``.

        All their records may be deleted.
        """
        ...

    def offset_of(self, record_id: bytes) -> Offset | None:
        """The offset of the newest record with this id. It may be deleted."""
        ...

    def with_label(self, label: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        """Search covered ``offsets`` for up to ``limit`` records with this label."""
        ...

    def with_prefix(self, prefix: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        """As :meth:`with_label`, for the records whose keys begin with ``prefix``."""
        ...

    def with_key(self, key: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        """As :meth:`with_label`, for the records of ``key``."""
        ...

    def count_label(self, label: bytes, start_offset: int) -> int:
        """At least the number of records with this label from ``start_offset`` on, and about that.
        It takes no longer for a frequent label than for a rare one."""
        ...

    def count_key(self, key: bytes, start_offset: int) -> int:
        """As :meth:`count_label`, for the records of ``key``."""
        ...

    def unchecked(self) -> range:
        """The batches that a release without tags may have written, so that the labels of their
        tags would be missing. It does not block."""
        ...

    def note_checked(self, through_index: int) -> None:
        """Remove the batches through this one from :meth:`unchecked`: they have no tags."""
        ...

    def write(self, changes: Changes, covered: Covered) -> None:
        """An entry replaces those of its key with the same or a higher version. The versions of a
        key begin again when all its records were deleted."""
        ...

    def forget_compacted(self, removals: Removals) -> None:
        """Delete the entries and ids of these records, as far as the store has them."""
        ...

    def forget_before(self, start_offset: int) -> None:
        """Free the space of the entries before ``start_offset``."""
        ...

    def may_have_deleted(self, offsets: range) -> bool:
        """Whether a tombstone or a truncation may have deleted a record at one of ``offsets``,
        apart from the deletions that were forgotten. Always true before ``tracks_deleted``."""
        ...

    def forget_deleted(self, before_index: int, *, with_holes: bool) -> None:
        """Forget the deletions that were written with the batches before ``before_index``. The
        holes, and the uncertainty about the time before ``tracks_deleted``, only ``with_holes``."""
        ...

    def is_crowded(self) -> bool:
        """Whether :meth:`write` will soon take long, unless :meth:`maintain` is called first."""
        ...

    def needs_maintenance(self, now_s: float) -> bool:
        """Whether :meth:`maintain` has work at this monotonic time. It does not block."""
        ...

    def maintain(self, now_s: float) -> None:
        """Do a short step of the work that no change waits for."""
        ...

    def flush(self) -> None:
        """Let all changes so far outlast this process."""
        ...

    def clear(self) -> None:
        """Delete everything, also what is damaged."""
        ...

    def close(self) -> None: ...


class RowBudget:
    """The memory that several stores share for their unflushed rows. Any thread may call it.

    No store flushes another. So those with less than an equal part get one half, and the others
    flush when the sum exceeds the other half.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._half_bytes = limit_bytes // 2
        self._sizes: dict[object, int] = {}

    def count(self, store: object, size_bytes: int) -> None:
        self._sizes[store] = size_bytes

    def forget(self, store: object) -> None:
        self._sizes.pop(store, None)

    def is_exceeded_by(self, store: object) -> bool:
        is_large = self._sizes.get(store, 0) * len(self._sizes) > self._half_bytes
        return is_large and sum(self._sizes.copy().values()) > self._half_bytes


class MemoryKeyStore:
    """A store for logs in memory. It is also the model against which the runs are tested."""

    predecessor: Predecessor | None = None

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self._covered = NOTHING_COVERED
        self._entries: dict[bytes, list[Entry]] = {}
        """Of each key, both versions and offsets increase. Other threads may be reading a list, so
        one that loses entries is replaced."""
        self._keys: list[bytes] = []
        """The keys of ``_entries``, sorted."""
        self._record_ids: dict[bytes, Offset] = {}
        self._labels: dict[bytes, list[Offset]] = {}
        self._key_offsets: dict[bytes, list[Offset]] = {}
        """Also of the deleted records, which ``_entries`` lacks."""
        self._stale_records = 0
        """The number of removed records that ``_labels`` and ``_key_offsets`` may still have."""
        self._keys_at: dict[int, bytes] = {}
        """The key of each record by its offset, until the log loses the record."""
        self._tracks_deleted = False
        self._deleted: dict[int, Index] = {}
        """The offsets of deleted entries, each with the last batch of the write that deleted it."""
        self._holes: dict[range, Index] = {}
        """The holes, each with the last batch of the write that added it."""

    def open(self, keys: "KeyRing | None") -> None:
        """There is nothing to load."""

    def is_crowded(self) -> bool:
        return False

    def needs_maintenance(self, now_s: float) -> bool:
        return False

    def maintain(self, now_s: float) -> None:
        """Each change is complete when it returns."""

    def flush(self) -> None:
        """Nothing is held back."""

    def covered(self) -> Covered:
        return self._covered

    def start_offset(self) -> int:
        return 0

    def end_offset(self) -> int:
        return max(self._keys_at, default=-1) + 1

    def newest(self, key: bytes, start_offset: int) -> Entry | None:
        entries = self._entries.get(key)
        return entries[-1] if entries and entries[-1].offset >= start_offset else None

    def entries(
        self, key: bytes, start_offset: int, version: int, limit: int, *, reverse: bool
    ) -> list[Entry]:
        entries = self._entries.get(key, [])
        first = bisect_left(entries, start_offset, key=_offset_of)
        if reverse:
            end = bisect_right(entries, version, key=_version_of)
            return entries[max(first, end - limit) : end][::-1]
        first = max(first, bisect_left(entries, version, key=_version_of))
        return entries[first : first + limit]

    def keys(self, prefix: bytes, after: bytes | None, limit: int) -> list[bytes]:
        at = bisect_left(self._keys, prefix)
        if after is not None:
            at = max(at, bisect_right(self._keys, after))
        return [key for key in self._keys[at : at + limit] if key.startswith(prefix)]

    def offset_of(self, record_id: bytes) -> Offset | None:
        return self._record_ids.get(record_id)

    def with_label(self, label: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        return Found.among(self._labels.get(label, ()), offsets, limit, reverse=reverse)

    def with_prefix(self, prefix: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        offsets = offsets[-_SEARCH_OFFSETS:] if reverse else offsets[:_SEARCH_OFFSETS]
        found = [offset for offset in offsets if self._keys_at.get(offset, b"").startswith(prefix)]
        return Found.among(found, offsets, limit, reverse=reverse)

    def with_key(self, key: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        return Found.among(self._key_offsets.get(key, ()), offsets, limit, reverse=reverse)

    def count_label(self, label: bytes, start_offset: int) -> int:
        offsets = self._labels.get(label, ())
        return len(offsets) - bisect_left(offsets, start_offset)

    def count_key(self, key: bytes, start_offset: int) -> int:
        offsets = self._key_offsets.get(key, ())
        return len(offsets) - bisect_left(offsets, start_offset)

    def unchecked(self) -> range:
        return range(0)

    def note_checked(self, through_index: int) -> None:
        """No other release has written this store."""

    def write(self, changes: Changes, covered: Covered) -> None:
        if changes.tracks_deleted and not self._tracks_deleted:
            self._tracks_deleted = True
            if self._covered != NOTHING_COVERED:
                # Earlier batches may have deleted any record.
                self._holes[ALL_OFFSETS] = self._covered.last_index
        for key, entry in changes.entries:
            entries = self._entries.get(key)
            if entries is None:
                entries = self._entries[key] = []
                insort(self._keys, key)
            if entries and entries[-1].version >= entry.version:
                # All records of the key were deleted, and its versions begin again.
                count = bisect_left(entries, entry.version, key=_version_of)
                self._entries[key] = [*entries[:count], entry]
            else:
                entries.append(entry)
            self._keys_at[entry.offset] = key
            _extend(self._key_offsets.setdefault(key, []), [entry.offset])
        for label, offsets in changes.labels.items():
            _extend(self._labels.setdefault(label, []), offsets)
        for key, first_version in changes.first_versions.items():
            entries = self._entries.get(key, [])
            count = bisect_left(entries, first_version, key=_version_of)
            if self._tracks_deleted:
                self._deleted.update(
                    (entry.offset, covered.last_index) for entry in entries[:count]
                )
            if count:
                self._entries[key] = entries[count:]
        if self._tracks_deleted:
            self._holes.update(dict.fromkeys(changes.holes, covered.last_index))
        self._record_ids.update(changes.record_ids)
        self._covered = covered

    def forget_compacted(self, removals: Removals) -> None:
        for key, last_offset in removals.last_offsets.items():
            entries = self._entries.get(key, [])
            if kept := entries[bisect_left(entries, last_offset + 1, key=_offset_of) :]:
                self._entries[key] = kept
            elif self._entries.pop(key, None) is not None:
                del self._keys[bisect_left(self._keys, key)]
        for record_id, offset in removals.record_ids:
            if self._record_ids.get(record_id) == offset:
                del self._record_ids[record_id]
        for offset in removals.offsets:
            self._keys_at.pop(offset, None)
        self._stale_records += len(removals.offsets)
        if self._stale_records > len(self._keys_at):
            self._drop_stale_offsets()

    def _drop_stale_offsets(self) -> None:
        self._labels = self._without_stale(self._labels)
        self._key_offsets = self._without_stale(self._key_offsets)
        self._stale_records = 0

    def _without_stale(self, lists: dict[bytes, list[Offset]]) -> dict[bytes, list[Offset]]:
        return {
            name: kept
            for name, offsets in lists.items()
            if (kept := [offset for offset in offsets if offset in self._keys_at])
        }

    def forget_before(self, start_offset: int) -> None:
        self._entries = {
            key: kept
            for key, entries in self._entries.items()
            if (kept := entries[bisect_left(entries, start_offset, key=_offset_of) :])
        }
        self._keys = [key for key in self._keys if key in self._entries]
        self._record_ids = {
            record_id: offset
            for record_id, offset in self._record_ids.items()
            if offset >= start_offset
        }
        self._keys_at = {at: key for at, key in self._keys_at.items() if at >= start_offset}
        self._drop_stale_offsets()

    def may_have_deleted(self, offsets: range) -> bool:
        return (
            not self._tracks_deleted
            or any(offset in offsets for offset in self._deleted)
            or any(hole.start < offsets.stop and offsets.start < hole.stop for hole in self._holes)
        )

    def forget_deleted(self, before_index: int, *, with_holes: bool) -> None:
        self._deleted = {
            offset: index for offset, index in self._deleted.items() if index >= before_index
        }
        if with_holes:
            self._holes = {
                hole: index for hole, index in self._holes.items() if index >= before_index
            }

    def close(self) -> None:
        """There is nothing to release."""


def _extend(known: list[Offset], offsets: Sequence[Offset]) -> None:
    # A write that a signal handler has interrupted is repeated.
    known[bisect_left(known, offsets[0]) :] = offsets


def _version_of(entry: Entry) -> int:
    return entry.version


def _offset_of(entry: Entry) -> int:
    return entry.offset
