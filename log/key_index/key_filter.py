"""Tells without a query that a store does not have a key.

An append to a new key has to know this. A query takes ten times as long, and lets other threads run
while the appends that follow have to wait.
"""

from collections.abc import Collection, Iterable
from typing import Final

from quorumlog.log.key_index.store import KeyStore

_FIRST_BYTES: Final = 64 * 1024
_MAX_BYTES: Final = 16 * 1024 * 1024
"""With more keys than bytes, the share of new keys that need a query rises above 5 %."""
_GROWTH: Final = 4

_KEYS_PER_MISS: Final = 16
"""Reading this number of keys takes about as long as one query. So filling the filter costs no more
than the queries that it would have saved."""
_PAGE_KEYS: Final = 1024
_MAX_PAGES: Final = 16
"""The most pages that one call of ``fill`` reads."""


class KeyFilter:
    """A Bloom filter of the keys of ``store``. It is filled from the store in steps, and only while
    queries find nothing. Until it is complete, the store may have any key.

    Any thread may call ``may_have`` and ``missed``. The other methods must not run at the same time
    as each other, or as a write to the store.
    """

    def __init__(self, store: KeyStore) -> None:
        self._store = store
        self._complete: _Bits | None = None
        self._filling: _Bits | None = None
        """Replaces ``_complete`` when it has all keys."""
        self._misses = 0

    def may_have(self, key: bytes) -> bool:
        """False: the store has no entry of ``key``."""
        bits = self._complete
        return bits is None or bits.may_have(key)

    def missed(self) -> None:
        """Count a query that found nothing."""
        self._misses += 1

    def add(self, keys: Collection[bytes]) -> None:
        """Add ``keys`` before they are written to the store."""
        for bits in (self._complete, self._filling):
            if bits is not None:
                bits.add(keys)

    def fill(self) -> None:
        """Read some keys from the store, if the filter is incomplete or too small. Raises
        DamagedIndex."""
        for _ in range(_MAX_PAGES):
            if self._misses <= 0:
                return
            bits = self._filling = self._next_bits()
            if bits is None:
                self._misses = 0
                return
            keys = self._store.keys(b"", bits.filled_through, _PAGE_KEYS)
            self._misses -= len(keys) // _KEYS_PER_MISS
            bits.add(keys)
            if len(keys) < _PAGE_KEYS:
                self._complete, self._filling = bits, None
            else:
                bits.filled_through = keys[-1]

    def _next_bits(self) -> "_Bits | None":
        """The bits to fill. None: ``_complete`` is good enough."""
        newest = self._filling or self._complete
        if newest is None:
            return _Bits(_FIRST_BYTES)
        if newest.size_bytes < min(newest.key_count, _MAX_BYTES):
            return _Bits(_GROWTH * newest.size_bytes)
        return self._filling


class _Bits:
    """Each key sets two bits. ``size_bytes`` is a power of two.

    Attributes:
        key_count: about how many different keys were added.
        filled_through: the keys of the store through this one were added.
    """

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self.key_count = 0
        self.filled_through: bytes | None = None
        self._bytes = bytearray(size_bytes)

    def may_have(self, key: bytes) -> bool:
        data, mask, code = self._bytes, self.size_bytes - 1, hash(key)
        return bool(
            data[code >> 6 & mask] >> (code & 7) & data[code >> 32 & mask] >> (code >> 3 & 7) & 1
        )

    def add(self, keys: Iterable[bytes]) -> None:
        data, mask = self._bytes, self.size_bytes - 1
        for code in map(hash, keys):
            first, second = code >> 6 & mask, code >> 32 & mask
            before = data[first] + data[second]
            data[first] |= 1 << (code & 7)
            data[second] |= 1 << (code >> 3 & 7)
            self.key_count += data[first] + data[second] != before
