"""The memory of compaction: the newest offset of each key, within a memory limit.

A key is represented by 16 bytes of its BLAKE2b hash. Nobody can find two keys with the same 16
bytes, not even on purpose. The table uses open addressing with 24 bytes per slot, and is at most
three quarters full. So it needs 32 bytes per key. A dict of bytes and ints needs about 150.
"""

from hashlib import blake2b
from struct import Struct
from typing import Final

SLOT_BYTES: Final = 24
PRODUCER_BYTES: Final = 192
"""The memory for one producer: its entry in a dict, and two integers."""

_DIGEST_BYTES: Final = 16
_WORDS_PER_SLOT: Final = SLOT_BYTES // 8
_MIN_SLOTS: Final = 4
_HALVES = Struct("<QQ")
_SLOT = Struct("<QQQ")


def _digest(key: bytes) -> tuple[int, int]:
    digest: tuple[int, int] = _HALVES.unpack(blake2b(key, digest_size=_DIGEST_BYTES).digest())
    return digest


class KeyMap:
    """The newest offset of each key, for ``capacity`` keys. Not thread-safe."""

    __slots__ = ("_count", "_words", "capacity")

    def __init__(self, map_bytes: int, most_keys: int) -> None:
        """Use at most ``map_bytes`` of memory, or less if there can be only ``most_keys`` keys."""
        slots = max(min(map_bytes // SLOT_BYTES, most_keys * 4 // 3 + 1), _MIN_SLOTS)
        self._words: memoryview[int] = memoryview(bytearray(slots * SLOT_BYTES)).cast("Q")
        self._count = 0
        self.capacity = slots * 3 // 4

    def __len__(self) -> int:
        return self._count

    @property
    def size_bytes(self) -> int:
        """The memory of the table, which never grows."""
        return self._words.nbytes

    def put(self, key: bytes, offset: int) -> bool:
        """Store that ``key`` has a record at ``offset``, which is greater than all earlier offsets.

        Returns:
            False if the map is full and does not contain ``key``. Then nothing was changed.
        """
        words = self._words
        low, high = _digest(key)
        at = low % (len(words) // _WORDS_PER_SLOT) * _WORDS_PER_SLOT
        # The third word of a slot is the offset plus one. Zero marks a free slot.
        while words[at + 2]:
            if words[at] == low and words[at + 1] == high:
                words[at + 2] = offset + 1
                return True
            at += _WORDS_PER_SLOT
            if at == len(words):
                at = 0
        if self._count == self.capacity:
            return False
        words[at] = low
        words[at + 1] = high
        words[at + 2] = offset + 1
        self._count += 1
        return True

    def newest(self, key: bytes) -> int:
        """The newest offset of ``key``, or -1 if the map does not contain it."""
        if not self._count:
            return -1
        words = self._words
        low, high = _digest(key)
        at = low % (len(words) // _WORDS_PER_SLOT) * _WORDS_PER_SLOT
        while found := words[at + 2]:
            if words[at] == low and words[at + 1] == high:
                return found - 1
            at += _WORDS_PER_SLOT
            if at == len(words):
                at = 0
        return -1

    def encode(self) -> bytes:
        """For each key, in no order: its hash, and its offset plus one as 8 bytes."""
        words = self._words
        used = (at for at in range(0, len(words), _WORDS_PER_SLOT) if words[at + 2])
        return b"".join([_SLOT.pack(*words[at : at + _WORDS_PER_SLOT]) for at in used])

    def restore(self, encoded: bytes) -> bool:
        """Fill an empty map from :meth:`encode`. False: that does not fit, and nothing changed."""
        count, rest = divmod(len(encoded), SLOT_BYTES)
        if rest or count > self.capacity:
            return False
        words = self._words
        for low, high, offset_plus_one in _SLOT.iter_unpack(encoded):
            at = low % (len(words) // _WORDS_PER_SLOT) * _WORDS_PER_SLOT
            while words[at + 2]:
                at = (at + _WORDS_PER_SLOT) % len(words)
            words[at] = low
            words[at + 1] = high
            words[at + 2] = offset_plus_one
        self._count = count
        return True


class NewestBatches:
    """The index of the newest known batch of each producer, for at most ``limit`` producers.

    If there are more, the producer that was silent the longest is forgotten, and counts as never
    seen.
    """

    __slots__ = ("_indexes", "_limit")

    def __init__(self, limit: int) -> None:
        self._indexes: dict[int, int] = {}
        self._limit = limit

    def __len__(self) -> int:
        return len(self._indexes)

    def note(self, producer_id: int, index: int) -> None:
        """Store that the producer has batch ``index``, unless a newer one is known."""
        known = self._indexes.pop(producer_id, -1)
        # Inserted again at the end, because the dict is in the order of use.
        self._indexes[producer_id] = max(known, index)
        if len(self._indexes) > self._limit:
            del self._indexes[next(iter(self._indexes))]

    def has_newer(self, producer_id: int, index: int) -> bool:
        """Whether the producer is known to have a batch after ``index``."""
        return self._indexes.get(producer_id, -1) > index
