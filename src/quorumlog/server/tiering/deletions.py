"""Finds the tombstones and truncations in a log, and removes what they delete from batches.

A tombstone deletes all earlier records of its key. Erasure (``tiering/erasure.py``) removes such
records from a partition's objects in the bucket, at its leader. In each round it first collects the
deletions of a part of the log, and then passes the batches of old objects through them.

The rules are those of local compaction with ``keeps_history``: all other records stay, and so do
the tombstones. Nothing here makes a request.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from quorumlog.errors import StorageError
from quorumlog.log.cleaning.compaction_plan import Order
from quorumlog.log.cleaning.key_map import KeyMap, NewestBatches
from quorumlog.log.cleaning.record_filter import FilterRules, filter_batch, with_gaps
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.format.records import iterate_keyed
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.types import Index, Offset

_MAP_BYTES: Final = 4 * 1024 * 1024
"""For 131,000 keys. Further deletions wait for the next round."""

_KEEPS_COMMANDS: Final = Order(Offset(0), Offset(0), Index(0), Index(0))
"""Tells the filter to remove no command. It keeps no emptied batch for the sake of its producer,
because the state of a partition has its producers."""


class Deletions:
    """The deletions in a part of a log, which begins at a given place and grows with :meth:`add`.

    Attributes:
        next_offset, next_index: where the part ends.
        is_full: the next deletion does not fit. The caller then stops adding, and its next round
            continues where this part ends.
    """

    def __init__(self, offset: Offset, index: Index, most_keys: int) -> None:
        self.next_offset = offset
        self.next_index = index
        self.is_full = False
        self._keys = KeyMap(_MAP_BYTES, most_keys)
        """The records of each key before its offset are deleted."""

    def __len__(self) -> int:
        """The number of keys."""
        return len(self._keys)

    def encode_keys(self) -> bytes:
        """The hash and the offset of each key, for :meth:`restore`. Blocks."""
        return self._keys.encode()

    def restore(self, keys: bytes, next_offset: Offset, next_index: Index) -> bool:
        """Before the first :meth:`add`: take the keys and the end of an earlier instance that began
        at the same place. False: they do not fit, and nothing has changed. Blocks."""
        if not self._keys.restore(keys):
            return False
        self.next_offset = next_offset
        self.next_index = next_index
        return True

    def add(self, batches: Iterable[Batch], end_offset: int) -> None:
        """Add the batches from ``next_index`` on, up to ``end_offset``. Blocks.

        Raises:
            InvalidBatch, CodecUnavailable
        """
        for batch in batches:
            header = batch.header
            if header.base_offset >= end_offset:
                self.next_offset = Offset(max(self.next_offset, end_offset))
                return
            self.next_index = header.index
            self.next_offset = max(self.next_offset, header.base_offset)
            if not self._add_batch(batch):
                self.is_full = True
                return
            self.next_index = header.next_index
            self.next_offset = Offset(min(header.next_offset, end_offset))

    def _add_batch(self, batch: Batch) -> bool:
        """Return False if the map is full. Then ``next_offset`` may be inside the batch."""
        header = batch.header
        if header.kind is Kind.COMMAND:
            truncation = truncation_of(batch.body)
            return truncation is None or self._put(truncation.key, truncation.before_offset)
        if header.kind is not Kind.RECORDS:
            return True
        for delta, key, is_tombstone, _ in iterate_keyed(header, batch.body):
            offset = Offset(header.base_offset + delta)
            if key is None or not is_tombstone or offset < self.next_offset:
                continue
            if not self._put(key, offset):
                self.next_offset = offset
                return False
        return True

    def _put(self, key: bytes, offset: int) -> bool:
        """Note that the records of ``key`` before ``offset`` are deleted. False: the map
        is full."""
        return self._keys.put(key, max(offset, self._keys.newest(key)))

    def removed_from(self, batches: Sequence[Batch]) -> list[Batch] | None:
        """``batches`` without the deleted records. None: they have no such record. Blocks.

        Raises:
            StorageError, InvalidBatch, CodecUnavailable
        """
        # With these three offsets at 0, the filter removes neither tombstones nor records before
        # the start of the log. Only the map of keys decides.
        none = Offset(0)
        rules = FilterRules(
            self._keys, NewestBatches(0), none, none, none, _KEEPS_COMMANDS, keeps_history=True
        )
        remaining = []
        dropped = 0
        for batch in batches:
            filtered = filter_batch(batch, rules)
            if not filtered.is_clean:
                raise StorageError(
                    f"the batch at offset {batch.header.base_offset} would be too large without "
                    "its deleted records: delete the other keys in it too"
                )
            dropped += filtered.dropped
            remaining.append((batch.header, filtered.batch))
        return list(with_gaps(remaining)) if dropped else None
