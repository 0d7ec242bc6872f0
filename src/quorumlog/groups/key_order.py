"""The unfinished records of each key, in one partition of an ordered queue."""

from typing import Final

from quorumlog.tables.containers import SortedSet

_OFFSET_BITS: Final = 64


class KeyOrder:
    """Keys are known by their hashes. Only the first record of a key can be delivered.

    A record takes one number in a sorted set, so that millions of delayed ones fit.
    """

    def __init__(self) -> None:
        self._records: SortedSet[int] = SortedSet()

    def add(self, key_hash: int, offset: int) -> None:
        self._records.add(key_hash << _OFFSET_BITS | offset)

    def remove(self, key_hash: int, offset: int) -> None:
        self._records.remove(key_hash << _OFFSET_BITS | offset)

    def first(self, key_hash: int) -> int | None:
        """The offset of the oldest record with this key."""
        lowest = key_hash << _OFFSET_BITS
        found = self._records.first_from(lowest)
        return found - lowest if found is not None and found >> _OFFSET_BITS == key_hash else None
