"""The unfinished records of each key, in one partition of an ordered queue.

An ordered queue delivers a record only when all earlier records with its key are finished.
:mod:`.queue_state` adds each record that it takes from the topic, and removes it at its end.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from quorumlog._shared.tables.containers import SortedSet

_OFFSET_BITS: Final = 64
_STEP_RECORDS: Final = 8000


class KeyOrder:
    """The order of the unfinished records within each key. Only the first can be delivered.

    Keys are known by their hashes, so two keys with the same hash wait for each other. The class
    holds only numbers, and no container for each key, so that millions of delayed records fit.

    Attributes:
        first: the offset of the oldest record of each key.
    """

    def __init__(self) -> None:
        self.first: dict[int, int] = {}
        self._later: SortedSet[int] = SortedSet()
        """All other records, each as one number: the key's hash in the high bits, and the offset in
        the low ones. So the records of a key are neighbours, in the order of their offsets."""

    def fill(self, records: Sequence[tuple[int, int]]) -> Iterator[None]:
        """Add the first records, each a hash and an offset, and yield between the steps. One sort
        is several times faster than :meth:`add` for each."""
        starts = range(0, len(records), _STEP_RECORDS)
        numbers: list[int] = []
        for at in starts:
            some = records[at : at + _STEP_RECORDS]
            numbers += [key_hash << _OFFSET_BITS | offset for key_hash, offset in some]
            numbers.sort()
            yield
        later = []
        next_key = 0
        for at in starts:
            for number in numbers[at : at + _STEP_RECORDS]:
                if number < next_key:
                    later.append(number)
                else:
                    key_hash, offset = divmod(number, 1 << _OFFSET_BITS)
                    self.first[key_hash] = offset
                    next_key = (key_hash + 1) << _OFFSET_BITS
            yield
        self._later = SortedSet(later)

    def add(self, key_hash: int, offset: int) -> None:
        """Add a record. They can come in any order, as when a new leader loads them."""
        first = self.first.setdefault(key_hash, offset)
        if offset < first:
            self.first[key_hash] = offset
        if offset != first:
            self._later.add(key_hash << _OFFSET_BITS | max(offset, first))

    def remove(self, key_hash: int, offset: int) -> int | None:
        """Remove a record. Returns the offset of the key's new first record, if there is one."""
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
