"""The unfinished records of each key, in one partition of an ordered queue."""

from typing import Final

from quorumlog.tables.containers import SortedSet

_OFFSET_BITS: Final = 64


class KeyOrder:
    """Keys are known by their hashes. Only the first record of a key can be delivered.

    It holds only numbers, and no container for each key, so that millions of delayed records fit.

    Attributes:
        first: the offset of the oldest record of each key.
    """

    def __init__(self) -> None:
        self.first: dict[int, int] = {}
        self._later: SortedSet[int] = SortedSet()
        """Each number has a key and an offset."""

    def add(self, key_hash: int, offset: int) -> None:
        first = self.first.setdefault(key_hash, offset)
        if offset < first:
            self.first[key_hash] = offset
        if offset != first:
            self._later.add(key_hash << _OFFSET_BITS | max(offset, first))

    def remove(self, key_hash: int, offset: int) -> int | None:
        """Returns the offset of the record that becomes the first of the key by this, if any."""
        lowest = key_hash << _OFFSET_BITS
        if self.first[key_hash] != offset:
            self._later.remove(lowest | offset)
            return None
        following = self._later.first_from(lowest)
        if following is None or following >> _OFFSET_BITS != key_hash:
            del self.first[key_hash]
            return None
        self._later.remove(following)
        self.first[key_hash] = following - lowest
        return following - lowest
