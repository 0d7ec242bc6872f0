"""Keeps the newest entries of a key index in memory, until ``flush`` writes all of them at once.

A key index has one *entry* for each record with a key: its offset, and its *version*, which is
the number of the record within its key. A read by key first brings the index to the end of the
log. Without this buffer, each read after an append would be a transaction of the database. And on a
full disk, the index could not be read at all.

The embedded log (``embedded/keyed.py``) needs the buffer for both reasons. A node
(``partition/key_index.py``) needs it only for a full disk, and sets ``writes_through``.

A query joins the two layers. For one key, the memory has the newer versions:

    versions   0 1 2 3 4 | 5 6
               the store | memory

The memory may also know that versions below some number are deleted (``first_versions``), while the
store still has them. A crash loses the memory, and the index then reads those batches from the log
again.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from heapq import merge
from itertools import groupby, islice
from threading import Lock
from typing import Final

from quorumlog.errors import StorageError
from quorumlog.log.key_index.key_filter import KeyFilter
from quorumlog.log.key_index.store import (
    NOTHING_COVERED,
    Changes,
    Covered,
    DamagedIndex,
    Entry,
    Found,
    KeyStore,
    MemoryKeyStore,
    Removals,
)
from quorumlog.types import Offset

_FLUSH_ENTRIES: Final = 10_000
"""``write`` flushes by itself when the memory has this many entries."""

_MAX_ENTRIES: Final = 200_000
"""While the other store cannot be written, ``write`` fails if the memory has this number."""


@dataclass(slots=True)
class _Recent:
    """The changes that are not in the other store yet, in two forms: as a store for reads, and as
    the changes to write."""

    store: MemoryKeyStore = field(default_factory=MemoryKeyStore)
    changes: Changes = field(default_factory=Changes)


class BufferedKeyStore:
    """A :class:`KeyStore` that is a buffer in front of another one, usually a SQLite file.

    A read looks into the memory first. So if a flush ends in between, it finds entries twice, and
    never misses one.
    """

    def __init__(self, store: KeyStore, *, writes_through: bool = False) -> None:
        """With ``writes_through``, the memory only has what ``store`` could not take, and each
        write does a step of :meth:`fill_filter`, which a long build needs."""
        self._store = store
        self._writes_through = writes_through
        self._recent = _Recent()
        self._filter = KeyFilter(store)
        """Knows of most new keys that the other store lacks them, which saves a query."""
        self._writing = Lock()

    def flush(self) -> None:
        """Write everything to the other store."""
        with self._writing:
            self._flush()

    def fill_filter(self) -> None:
        """Do a step of the work that saves the queries for new keys, see :class:`KeyFilter`."""
        with self._writing:
            self._filter.fill()

    def _flush(self) -> None:
        """The caller holds ``_writing``. After an error the memory is unchanged."""
        covered = self._recent.store.covered()
        if covered != NOTHING_COVERED:
            changes = self._recent.changes
            # First the filter, so that it never denies a key that the store has.
            self._filter.add({key for key, _ in changes.entries})
            self._store.write(changes, covered)
            self._recent = _Recent()

    def covered(self) -> Covered:
        """Return the last batch of the log that is in the index, in either layer."""
        covered = self._recent.store.covered()
        return self._store.covered() if covered == NOTHING_COVERED else covered

    def newest(self, key: bytes, start_offset: int) -> Entry | None:
        entry = self._recent.store.newest(key, start_offset)
        if entry is None and self._filter.may_have(key):
            entry = self._store.newest(key, start_offset)
            if entry is None:
                self._filter.missed()
        return entry

    def entries(
        self, key: bytes, start_offset: int, version: int, limit: int, *, reverse: bool
    ) -> list[Entry]:
        # Taken once, because a flush in another thread replaces it.
        recent = self._recent
        first_version = recent.changes.first_versions.get(key, 0)
        oldest = recent.store.entries(key, start_offset, 0, 1, reverse=False)
        # The memory knows nothing of this key.
        if not oldest and not first_version:
            if not self._filter.may_have(key):
                return []
            stored = self._store.entries(key, start_offset, version, limit, reverse=reverse)
            if not stored and (reverse or version == 0):
                self._filter.missed()
            return stored
        # Of the other store, only the versions from `first_version` up to the oldest one in memory
        # count. Lower ones are deleted, and higher ones are duplicates or were replaced.
        newer = recent.store.entries(key, start_offset, version, limit, reverse=reverse)
        if reverse:
            if len(newer) < limit:
                if oldest:
                    version = min(version, oldest[0].version - 1)
                older = self._store.entries(
                    key, start_offset, version, limit - len(newer), reverse=True
                )
                newer += [entry for entry in older if entry.version >= first_version]
            return newer
        older = self._store.entries(
            key, start_offset, max(version, first_version), limit, reverse=False
        )
        if oldest:
            older = [entry for entry in older if entry.version < oldest[0].version]
        return (older + newer)[:limit]

    def keys(self, prefix: bytes, after: bytes | None, limit: int) -> list[bytes]:
        recent = self._recent.store.keys(prefix, after, limit)
        # Both lists are sorted. `groupby` drops the second copy of a key that is in both.
        merged = merge(recent, self._store.keys(prefix, after, limit))
        return [key for key, _ in islice(groupby(merged), limit)]

    def offset_of(self, record_id: bytes) -> Offset | None:
        offset = self._recent.store.offset_of(record_id)
        return self._store.offset_of(record_id) if offset is None else offset

    def with_label(self, label: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        self.flush()
        return self._store.with_label(label, offsets, limit, reverse=reverse)

    def with_prefix(self, prefix: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        self.flush()
        return self._store.with_prefix(prefix, offsets, limit, reverse=reverse)

    def write(self, changes: Changes, covered: Covered) -> None:
        with self._writing:
            # This flush raises if the other store still fails, so that the memory has a limit.
            if len(self._recent.changes.entries) >= _MAX_ENTRIES:
                self._flush()
            if self._writes_through:
                # After an error, such as a full disk, the changes go into the memory below.
                with suppress(StorageError):
                    self._flush()
                    self._filter.fill()
                    self._filter.add({key for key, _ in changes.entries})
                    self._store.write(changes, covered)
                    return
            recent = self._recent
            merged = recent.changes
            merged.extend(changes)
            recent.store.write(changes, covered)
            if len(merged.entries) >= _FLUSH_ENTRIES and not self._writes_through:
                with suppress(StorageError):
                    self._flush()

    # The next four methods concern all entries, so these are first brought into one store.

    def forget_compacted(self, removals: Removals) -> None:
        self.flush()
        self._store.forget_compacted(removals)

    def forget_before(self, start_offset: int) -> None:
        self.flush()
        self._store.forget_before(start_offset)

    def may_have_deleted(self, offsets: range) -> bool:
        self.flush()
        return self._store.may_have_deleted(offsets)

    def forget_deleted(self, before_index: int, *, with_holes: bool) -> None:
        self.flush()
        self._store.forget_deleted(before_index, with_holes=with_holes)

    def clear(self) -> None:
        with self._writing:
            self._recent = _Recent()
            self._filter = KeyFilter(self._store)
            self._store.clear()

    def close(self) -> None:
        # What is not written comes from the log again.
        with suppress(DamagedIndex, StorageError):
            self.flush()
        self._store.close()
