"""The newest entries of the keys that were used last.

SQLite cannot tell whether a query will wait for the disk, so a node runs each one in a thread. That
takes longer than the rest of a short read. With this cache, the event loop itself loads and appends
to the streams that are in use. An *entry* is one version of a key with the offset of its record.
"""

from collections import OrderedDict
from collections.abc import Sequence
from threading import Lock
from typing import Final, NamedTuple

from quorumlog.log.key_index.store import Changes, Entry, KeyStore
from quorumlog.types import MAX_VERSION

MAX_BYTES: Final = 4 * 1024 * 1024
"""Beyond it, the keys that were stored first are dropped."""
_ENTRIES_PER_KEY: Final = 32

# What Python needs for an entry, and for a key in addition to its bytes.
_ENTRY_BYTES: Final = 120
_KEY_BYTES: Final = 300


class _Known(NamedTuple):
    """All ``entries`` of a key from ``version`` on that are not before ``offset``, oldest first."""

    version: int
    offset: int
    entries: Sequence[Entry]


class EntryCache:
    """Answers two queries of a :class:`KeyStore`, from memory if it can.

    Any thread may query, and waits for no lock here. The writer calls :meth:`add` or :meth:`clear`
    after each change of the store.
    """

    def __init__(self, store: KeyStore) -> None:
        self.size_bytes = 0
        self._store = store
        self._known: OrderedDict[bytes, _Known] = OrderedDict()
        self._changing = Lock()
        self._writes = 0

    def newest(self, key: bytes, start_offset: int) -> Entry | None:
        known = self._known.get(key)
        if known is not None and known.offset <= start_offset:
            if known.entries:
                return known.entries[-1] if known.entries[-1].offset >= start_offset else None
            if known.version == 0:
                return None
        writes = self._writes
        entry = self._store.newest(key, start_offset)
        if entry is None:
            self._remember(key, _Known(0, start_offset, ()), writes)
        else:
            self._remember(key, _Known(entry.version, start_offset, (entry,)), writes)
        return entry

    def peek(
        self, key: bytes, start_offset: int, version: int, limit: int, *, reverse: bool
    ) -> list[Entry] | None:
        """As :meth:`entries`, if the cache has the answer. This changes nothing."""
        known = self._known.get(key)
        if known is not None and known.offset <= start_offset and known.version <= version:
            kept = [each for each in known.entries if each.offset >= start_offset]
            if not reverse:
                return [each for each in kept if each.version >= version][:limit]
            found = [each for each in reversed(kept) if each.version <= version]
            if len(found) >= limit or known.version == 0:
                return found[:limit]
        return None

    def entries(
        self, key: bytes, start_offset: int, version: int, limit: int, *, reverse: bool
    ) -> list[Entry]:
        found = self.peek(key, start_offset, version, limit, reverse=reverse)
        if found is not None:
            return found
        writes = self._writes
        found = self._store.entries(key, start_offset, version, limit, reverse=reverse)
        if not reverse and len(found) < limit:
            self._remember(key, _Known(version, start_offset, tuple(found)), writes)
        elif reverse and version >= MAX_VERSION and limit:
            first_version = found[-1].version if len(found) == limit else 0
            self._remember(key, _Known(first_version, start_offset, found[::-1]), writes)
        return found

    def add(self, changes: Changes) -> None:
        """Follow a write to the store."""
        with self._changing:
            self._writes += 1
            for key in changes.first_versions:
                self._drop(key)
            added: dict[bytes, list[Entry]] = {}
            for key, entry in changes.entries:
                if key in self._known:
                    added.setdefault(key, []).append(entry)
            for key, entries in added.items():
                self._extend(key, entries)

    def clear(self) -> None:
        with self._changing:
            self._writes += 1
            self._known, self.size_bytes = OrderedDict(), 0

    def _extend(self, key: bytes, added: list[Entry]) -> None:
        known = self._known.get(key)
        if known is None:
            return
        first = known.entries[-1].version + 1 if known.entries else known.version
        if all(entry.version == version for version, entry in enumerate(added, first)):
            self._put(key, _Known(known.version, known.offset, (*known.entries, *added)))
        else:
            # The versions begin again, or a query has seen this write already.
            self._drop(key)

    def _remember(self, key: bytes, known: _Known, writes: int) -> None:
        """Keep the result of a query that began after this number of writes, if it is current."""
        if self._changing.acquire(blocking=False):
            try:
                if writes == self._writes:
                    self._put(key, known)
            finally:
                self._changing.release()

    def _put(self, key: bytes, known: _Known) -> None:
        if len(known.entries) > _ENTRIES_PER_KEY:
            newest = known.entries[-_ENTRIES_PER_KEY:]
            known = _Known(newest[0].version, known.offset, newest)
        self._drop(key)
        self._known[key] = known
        self.size_bytes += _size_of(key, known)
        while self.size_bytes > MAX_BYTES:
            self._drop(next(iter(self._known)))

    def _drop(self, key: bytes) -> None:
        known = self._known.pop(key, None)
        if known is not None:
            self.size_bytes -= _size_of(key, known)


def _size_of(key: bytes, known: _Known) -> int:
    return len(key) + _KEY_BYTES + len(known.entries) * _ENTRY_BYTES
