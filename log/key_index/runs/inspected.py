"""The store of a key index, with the further queries that ``quorumlog log verify`` needs."""

from collections.abc import Iterator
from heapq import merge
from itertools import chain, groupby
from operator import itemgetter
from typing import Final, NamedTuple

from quorumlog.log.format.loops import key_index
from quorumlog.log.key_index.runs import rows
from quorumlog.log.key_index.runs.layers import View
from quorumlog.log.key_index.runs.rows import RemovedOffsets
from quorumlog.log.key_index.runs.run import LongValue, Value, numbers_of, pieces_of
from quorumlog.log.key_index.runs.store import RunKeyStore
from quorumlog.log.key_index.store import Entry

_PAGE_ENTRIES: Final = 10_000
_ALL_NAMES: Final = b"", b"\xff"


class Census(NamedTuple):
    """The number of entries and record ids that queries find in a range of offsets.

    Attributes:
        first_offset: of these entries, or the end of the range.
    """

    entries: int
    record_ids: int
    first_offset: int


class InspectedStore(RunKeyStore):
    """For a store that is only read."""

    def start_offset(self) -> int:
        """The argument of the last ``forget_before``, or 0."""
        return self._layers.view.state.start_offset

    def was_compacted(self) -> bool:
        """Whether ``forget_compacted`` was ever called."""
        return self._layers.view.state.removed_count > 0

    def census(self, offsets: range) -> Census:
        """Reads every block of the runs, so it raises DamagedIndex unless all are intact."""
        return self._read(lambda view: _census_of(view, offsets))


def _census_of(view: View, offsets: range) -> Census:
    pages = rows.names_with(rows.REMOVED)
    removed = RemovedOffsets(chain(*(run.rows(*pages) for run in view.runs)))
    entries = record_ids = 0
    first_offset = offsets.stop
    for name, newest_first in _all_rows(view):
        if name.startswith(rows.ID):
            offset = numbers_of(newest_first[0])[0]
            record_ids += offset in offsets and offset not in removed
        elif name.startswith(rows.KEY):
            for entry in _entries_of(newest_first, offsets.start):
                entries += entry.offset < offsets.stop
                first_offset = min(first_offset, entry.offset)
    return Census(entries, record_ids, first_offset)


def _all_rows(view: View) -> Iterator[tuple[bytes, list[Value]]]:
    """Each name with its values, newest first."""
    name_of = itemgetter(0)
    merged = merge(*(run.rows(*_ALL_NAMES) for run in reversed(view.runs)), key=name_of)
    for name, same in groupby(merged, name_of):
        values = [value for _, value in same]
        for value in values:
            if isinstance(value, LongValue):
                for _ in pieces_of(value, 0, len(value)):
                    pass  # which checks its pages
        yield name, values


def _entries_of(newest_first: list[Value], start_offset: int) -> Iterator[Entry]:
    version = 0
    while True:
        page = key_index.entries(newest_first, start_offset, version, _PAGE_ENTRIES, reverse=False)
        yield from page
        if len(page) < _PAGE_ENTRIES:
            return
        version = page[-1].version + 1
