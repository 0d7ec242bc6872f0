"""Replaces the SQLite store of an earlier release by runs, while the index serves.

The old store answers all queries, and is kept current. In steps of maintenance, a second index, the
*successor*, builds the new store from the log. When it has caught up, the first index *adopts* that
store, and is an ordinary one from then on. If the old store is empty or damaged, it has nothing to
serve, and the adoption happens at once.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import StorageError
from quorumlog.log.format.batch import Batch
from quorumlog.log.key_index.index import KeyIndex, OlderRecords
from quorumlog.log.key_index.store import (
    NOTHING_COVERED,
    Conversion,
    Covered,
    DamagedIndex,
    Entry,
    KeyStore,
)
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.types import Index, Offset

T = TypeVar("T")

_log = get_logger("quorumlog.log.key_index.conversion")  # the released name


class ConvertingIndex(KeyIndex):
    """The index that serves. Its ``successor`` becomes None at the adoption."""

    def __init__(
        self, log: ReadableLog, conversion: Conversion, older: OlderRecords | None
    ) -> None:
        super().__init__(log, conversion.old, older)
        self._conversion = conversion
        self.successor: _Successor | None = _Successor(log, conversion.new, older, self)

    def open(self) -> None:
        if self.successor is not None:
            self.successor.open()
        super().open()
        if self._covered == NOTHING_COVERED:
            self._adopt()

    def stop(self) -> None:
        super().stop()
        if (successor := self.successor) is not None:
            successor.stop()

    def close(self) -> None:
        super().close()
        if (successor := self.successor) is not None:
            successor.close()
            self._conversion.suspend()

    def forget_compacted(self, changed: Sequence[tuple[Batch, Batch | None]]) -> None:
        successor = self.successor
        if successor is not None and changed:
            # It must see each tombstone before that is removed.
            last, _ = changed[-1]
            successor.advance(last.header.last_index)
            with self._advancing:
                if self.successor is not None:
                    if successor.covered_index < last.header.last_index:
                        raise StorageError("the key index is being converted")
                    successor.forget_compacted(changed)
        super().forget_compacted(changed)

    def has_work(self, now_s: float) -> bool:
        if self.successor is None:
            return super().has_work(now_s)
        return not (self._is_stopped or self.is_damaged)

    def _maintain(self, now_s: float) -> None:
        successor, through_index = self.successor, self.covered_index
        if successor is None:
            super()._maintain(now_s)
            return
        successor.advance(through_index, is_step=True)
        if not successor.has_all(through_index):
            return
        with self._advancing:
            # The old store may have advanced during that step.
            successor.advance(self.covered_index)
            if successor.has_all(self.covered_index):
                self._conversion.new.flush()
                self._adopt()
                _log.info("key_index_converted", directory=self._log.directory)

    def _clear_store(self) -> None:
        self._adopt()
        super()._clear_store()

    def _adopt(self) -> None:
        """Use the new store and remove the old one, unless that is done."""
        conversion, successor = self._conversion, self.successor
        if successor is None:
            return
        covered = successor.finish()
        if self._covered == NOTHING_COVERED:
            conversion.new.clear()  # what has spoiled the old store may concern it too
        elif covered.last_index > self.covered_index:
            self._covered = covered  # an object or a gap ends later
            self._deletions += 1
        self._store, self.successor, self._forgotten_to = conversion.new, None, Offset(0)
        conversion.old.close()
        with IgnoredOSErrors():  # then the next opening converts it again
            conversion.finish()

    # -- queries -------------------------------------------------------------------------------

    def newest(self, key: bytes) -> Entry | None:
        return self._ask(partial(super().newest, key))

    def entries(
        self, key: bytes, version: int, limit: int, *, reverse: bool = False, min_offset: int = 0
    ) -> Sequence[Entry]:
        query = partial(
            super().entries, key, version, limit, reverse=reverse, min_offset=min_offset
        )
        return self._ask(query)

    def keys(self, prefix: bytes, after: bytes | None, limit: int) -> Sequence[bytes]:
        return self._ask(partial(super().keys, prefix, after, limit))

    def offset_of(self, record_id: bytes) -> Offset | None:
        return self._ask(partial(super().offset_of, record_id))

    def _ask(self, query: Callable[[], T]) -> T:
        """Retry ``query`` if the adoption has closed its store."""
        store = self._store
        try:
            return query()
        except StorageError:
            if store is self._store:
                raise
        return query()


class _Successor(KeyIndex):
    """Builds the new store of the index ``serving``."""

    _PROGRESS_EVENT = "key_index_converting"

    def __init__(
        self, log: ReadableLog, store: KeyStore, older: OlderRecords | None, serving: KeyIndex
    ) -> None:
        super().__init__(log, store, older)
        self._serving = serving

    def open(self) -> None:
        super().open()
        # It has missed no removal that the old store has not missed too.
        self.missed_through = Index(0)

    def finish(self) -> Covered:
        """Add no more batches, and return the last one in the store."""
        self.stop()
        with self._advancing:
            return self._covered

    def _counted(self, key: bytes, offset: int, newest: dict[bytes, int]) -> int:
        """The old store may have counted records that are deleted by now, and programs have its
        versions."""
        version = super()._counted(key, offset, newest)
        with suppress(DamagedIndex):
            given = self._serving.entries(key, version, 1, min_offset=offset)
            if given and given[0].offset == offset:
                return given[0].version
        return version
