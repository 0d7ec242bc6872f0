"""The store of a key index in a directory of runs."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from contextlib import suppress
from heapq import merge
from itertools import chain, groupby, islice
from math import inf, isqrt
from struct import Struct
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.cached_reads import WouldBlock, may_block
from quorumlog.errors import StorageError
from quorumlog.log.format.indexed import Numbers
from quorumlog.log.format.loops import key_index
from quorumlog.log.key_index.runs import histories, rows
from quorumlog.log.key_index.runs.layers import Layers, Memory, View
from quorumlog.log.key_index.runs.rows import (
    CHECKED,
    DELETED,
    ID,
    KEY,
    LABEL,
    RemovedOffsets,
    State,
    name_of,
)
from quorumlog.log.key_index.runs.run import Run, Value, numbers_of, value_of
from quorumlog.log.key_index.store import (
    ALL_OFFSETS,
    NOTHING_COVERED,
    Changes,
    Covered,
    DamagedIndex,
    Entry,
    Found,
    Predecessor,
    Removals,
    RowBudget,
)
from quorumlog.types import Offset

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_FLUSH_S: Final = 5.0
"""Rows wait this long for a flush."""
_PURGE_S: Final = 3000.0
"""The keys and ids of removed records leave the files after this time, even if they are few. The
promise is an hour."""
_PURGE_BYTES_PER_RECORD: Final = 256
"""With one removed record for this many bytes, about a quarter of the index is useless."""

_BYTES_PER_SCANNED_RECORD: Final = 128
"""To search this much of a run takes about as long as to scan one record of the log."""
_MAX_SEARCH_BYTES: Final = 16 * 1024 * 1024
_MAX_SEARCH_OFFSETS: Final = 250_000
"""A prefix with more than either in one run is scanned."""

_PAGE_ENTRIES: Final = 10_000
_NUMBER: Final = Struct("=Q")


class RunKeyStore:
    """A :class:`~quorumlog.log.key_index.store.KeyStore`, which documents the methods. Its files
    are in the directory ``path``, which is the data directory ``root`` or below it."""

    def __init__(self, disk: Disk, root: str, path: str, budget: RowBudget | None = None) -> None:
        self.predecessor: Predecessor | None = None
        self._layers = Layers(disk, root, path, budget)
        self._read = self._layers.read
        self._flush_at_s: float | None = None
        self._purge_at_s = -inf
        self._unchecked = range(0)

    def open(self, keys: "KeyRing | None") -> None:
        self._layers.open(keys)
        self._unchecked = self._read(_unchecked_in)

    def covered(self) -> Covered:
        return self._layers.view.state.covered

    def start_offset(self) -> int:
        return self._layers.view.state.start_offset

    def end_offset(self) -> int:
        return self._layers.view.state.end_offset

    def newest(self, key: bytes, start_offset: int) -> Entry | None:
        name = name_of(KEY, key)
        return self._read(lambda view: histories.newest(view.values(name), start_offset))

    def entries(
        self, key: bytes, start_offset: int, version: int, limit: int, *, reverse: bool
    ) -> list[Entry]:
        name = name_of(KEY, key)

        def query(view: View) -> list[Entry]:
            return key_index.entries(view.values(name), start_offset, version, limit, reverse)

        return self._read(query)

    def keys(self, prefix: bytes, after: bytes | None, limit: int) -> list[bytes]:
        _leave_event_loop()
        start, stop = rows.names_with(name_of(KEY, prefix))
        if after is not None:
            start = max(start, name_of(KEY, after) + b"\0")

        def query(view: View) -> list[bytes]:
            names = merge(*((name for name, _ in each.rows(start, stop)) for each in view.layers))
            return [rows.text_of(name) for name, _ in islice(groupby(names), limit)]

        return self._read(query)

    def offset_of(self, record_id: bytes) -> Offset | None:
        return self._read(lambda view: _offset_of(view, record_id))

    def with_label(self, label: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        def query(view: View) -> list[int]:
            found: list[int] = []
            layers = _offsets_from(view, label, offsets.start)
            for numbers in layers if reverse else reversed(layers):
                missing = limit - len(found)
                if missing and numbers[0] < offsets.stop:
                    wanted = _places_of(numbers, offsets)
                    wanted = wanted[-missing:] if reverse else wanted[:missing]
                    found += numbers[wanted.start : wanted.stop]
            return sorted(found)

        return Found.among(self._read(query), offsets, limit, reverse=reverse)

    def with_prefix(self, prefix: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        _leave_event_loop()
        return self._read(lambda view: _with_prefix(view, prefix, offsets, limit, reverse))

    def with_key(self, key: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        name = name_of(KEY, key)
        return self._read(lambda view: _with_key(view, name, offsets, limit, reverse))

    def count_label(self, label: bytes, start_offset: int) -> int:
        return self._read(lambda view: sum(map(len, _offsets_from(view, label, start_offset))))

    def count_key(self, key: bytes, start_offset: int) -> int:
        def query(view: View) -> int:
            # A search of the records before `counted_end` is a scan.
            count = max(view.state.counted_end - start_offset, 0)
            for numbers in map(numbers_of, view.values(name_of(KEY, key))):
                count += len(numbers) // 2 - 1
                if len(numbers) > 2 and numbers[3] >> 1 <= start_offset:
                    break
            return count

        return self._read(query)

    def unchecked(self) -> range:
        return self._unchecked

    def may_have_deleted(self, offsets: range) -> bool:
        names = rows.numbered(DELETED, offsets.start), rows.numbered(DELETED, offsets.stop)

        def query(view: View) -> bool:
            state = view.state
            deleted = chain(*(each.rows(*names) for each in view.layers))
            return (
                not state.tracks_deleted
                or any(
                    start < offsets.stop and offsets.start < end for start, end, _ in state.holes
                )
                or any(numbers_of(value)[0] >= state.deleted_from for _, value in deleted)
            )

        return self._read(query)

    # -- changes, by one thread at a time --------------------------------------------------------

    def write(self, changes: Changes, covered: Covered) -> None:
        state = _state_after(self._layers.view.state, changes, covered)
        new = _rows_of(changes)
        if changes.first_versions:
            new |= self._read(lambda view: _deletions(view, new, changes, state))
        new[CHECKED] = _checked_row(self._unchecked, covered)
        self._layers.add(new, state)

    def note_checked(self, through_index: int) -> None:
        state, before = self._layers.view.state, self._unchecked
        unchecked = range(max(before.start, through_index + 1), before.stop)
        self._layers.add({CHECKED: _checked_row(unchecked, state.covered)}, state)
        self._unchecked = unchecked

    def forget_compacted(self, removals: Removals) -> None:
        removed = RemovedOffsets()
        of_ids = (offset for _, offset in removals.record_ids)
        for offset in chain(removals.offsets, removals.last_offsets.values(), of_ids):
            removed.add(offset)
        new = removed.rows()
        for key, offset in removals.last_offsets.items():
            new[name_of(KEY, key)] = histories.removing_before(offset + 1)
        state = self._layers.view.state
        count = state.removed_count + max(len(removals.offsets), 1)
        self._layers.add(new, state._replace(removed_count=count))
        # Afterwards the log cannot tell these removals again.
        self._layers.flush()

    def forget_before(self, start_offset: int) -> None:
        state = self._layers.view.state
        if start_offset > state.start_offset:
            self._layers.add({}, state._replace(start_offset=start_offset))
            self._layers.flush()

    def forget_deleted(self, before_index: int, *, with_holes: bool) -> None:
        state = self._layers.view.state
        changed = state._replace(
            deleted_from=max(state.deleted_from, min(before_index, state.covered.last_index + 1)),
            holes=tuple(each for each in state.holes if not with_holes or each[2] >= before_index),
        )
        if changed != state:
            self._layers.add({}, changed)

    def is_crowded(self) -> bool:
        return self._layers.is_crowded()

    def needs_maintenance(self, now_s: float) -> bool:
        return self._needs_flush(now_s) or self._layers.needs_merge() or self._needs_purge(now_s)

    def maintain(self, now_s: float) -> None:
        if self._needs_flush(now_s):
            self._layers.flush()
            self._flush_at_s = None
        elif self._layers.needs_merge():
            self._layers.merge_some()
        elif self._needs_purge(now_s):
            self._layers.merge_some(of_all=True)
            self._purge_at_s = now_s + _PURGE_S

    def _needs_flush(self, now_s: float) -> bool:
        if not self._layers.view.memory.size_bytes:
            return False
        flush_at_s = self._flush_at_s = self._flush_at_s or now_s + _FLUSH_S
        return now_s >= flush_at_s

    def _needs_purge(self, now_s: float) -> bool:
        runs = self._layers.view.runs
        if len(runs) < 2:
            return False
        purged, last = State.decode(runs[0].state), State.decode(runs[-1].state)
        count = last.removed_count - purged.removed_count + last.start_offset - purged.start_offset
        are_many = count * _PURGE_BYTES_PER_RECORD >= sum(run.blocks.size_bytes for run in runs)
        return are_many or (count > 0 and now_s >= self._purge_at_s)

    def flush(self) -> None:
        self._layers.flush()

    def clear(self) -> None:
        self._layers.clear()
        self._unchecked = range(0)

    def close(self) -> None:
        try:
            # What is not written comes from the log again.
            with suppress(DamagedIndex, StorageError):
                self._layers.flush()
        finally:
            self._layers.close()


def _leave_event_loop() -> None:
    """A search of a range can take long, even if it needs no disk."""
    if not may_block():
        raise WouldBlock


def _checked_row(unchecked: range, covered: Covered) -> bytes:
    return value_of((unchecked.start, unchecked.stop, covered.last_index))


def _unchecked_in(view: View) -> range:
    start, stop, last_index = numbers_of(next(iter(view.values(CHECKED)), value_of((0, 0, 0))))[:]
    covered_index = view.state.covered.last_index
    if last_index == covered_index:
        return range(start, stop)
    return range(start if start < stop else last_index + 1, covered_index + 1)


def _offsets_from(view: View, label: bytes, start_offset: int) -> list[Numbers]:
    """The offsets of ``label`` in each layer, newest first, without older layers than necessary."""
    layers = []
    for numbers in map(numbers_of, view.values(name_of(LABEL, label))):
        if start_offset and numbers[len(numbers) - 1] < start_offset:
            break
        layers.append(numbers)
    return layers


def _places_of(numbers: Numbers, offsets: range) -> range:
    """Where ``offsets`` are in ``numbers``. A search of a long value reads a page in each step."""
    end = len(numbers)
    if numbers[end - 1] >= offsets.stop:
        end = bisect_left(numbers, offsets.stop)
    return range(bisect_left(numbers, offsets.start, hi=end) if offsets.start else 0, end)


def _offset_of(view: View, record_id: bytes) -> Offset | None:
    for value in view.values(name_of(ID, record_id)):
        offset = Offset(numbers_of(value)[0])
        name = RemovedOffsets.name_for(offset)
        removed = RemovedOffsets((name, each) for each in view.values(name))
        return None if offset in removed else offset
    return None


def _with_key(view: View, name: bytes, offsets: range, limit: int, reverse: bool) -> Found:
    """A history may lack records before ``counted_end``, so those are scanned."""
    border = min(max(view.state.counted_end, offsets.start), offsets.stop)
    counted, rest = range(offsets.start, border), range(border, offsets.stop)
    if counted and not (reverse and rest):
        return Found(counted, None)
    found: list[int] = []
    for value in view.values(name):
        found += histories.offsets_in(value, rest, limit, reverse)
    return Found.among(sorted(found), rest, limit, reverse=reverse)


def _with_prefix(view: View, prefix: bytes, offsets: range, limit: int, reverse: bool) -> Found:
    """Search layer by layer, up to one in which a scan is faster."""
    names = rows.names_with(name_of(KEY, prefix))
    found: list[int] = []
    searched = range(0)
    for layer, span in list(_spans(view))[:: -1 if reverse else 1]:
        part = range(max(span.start, offsets.start), min(span.stop, offsets.stop))
        if not part:
            continue
        more = None if layer is None else _search(layer, names, len(span), part, limit, reverse)
        if more is None and not searched:
            return Found(part, None)
        if more is None:
            break
        found += more
        searched = range(part.start, offsets.stop) if reverse else range(offsets.start, part.stop)
        if len(found) >= limit:
            break
    return Found.among(sorted(found), searched, limit, reverse=reverse)


def _spans(view: View) -> Iterator[tuple[Run | Memory | None, range]]:
    """All offsets, in ranges, each with the layer that has all its records, if any has."""
    start = view.state.counted_end
    yield None, range(start)
    for run in view.runs:
        stop = max(start, State.decode(run.state).end_offset)
        yield run, range(start, stop)
        start = stop
    yield view.memory, range(start, ALL_OFFSETS.stop)


def _search(
    layer: Run | Memory,
    names: tuple[bytes, bytes],
    record_count: int,
    offsets: range,
    limit: int,
    reverse: bool,
) -> list[int] | None:
    """At least the first or last ``limit`` records of these keys. None: a scan is faster."""
    # A search reads all n entries of the keys. A scan reads limit * record_count / n records.
    scanned = min(len(offsets), isqrt(limit * record_count))
    if layer.least_bytes(*names) > min(scanned * _BYTES_PER_SCANNED_RECORD, _MAX_SEARCH_BYTES):
        return None
    found: list[int] = []
    for _, value in layer.rows(*names):
        found += histories.offsets_in(value, offsets, limit, reverse)
        if len(found) > _MAX_SEARCH_OFFSETS:
            return None
    return found


def _rows_of(changes: Changes) -> dict[bytes, bytes]:
    new = key_index.id_rows(changes.record_ids)
    for label, offsets in changes.labels.items():
        new[name_of(LABEL, label)] = value_of(offsets)
    for name, values in key_index.add_key_rows(new, changes.entries).items():
        new[name] = rows.whole(histories.joined(values))
    return new


def _state_after(state: State, changes: Changes, covered: Covered) -> State:
    holes, tracks_deleted = state.holes, state.tracks_deleted or changes.tracks_deleted
    if tracks_deleted and not state.tracks_deleted and state.covered != NOTHING_COVERED:
        # Earlier batches may have deleted any record.
        holes += ((ALL_OFFSETS.start, ALL_OFFSETS.stop, state.covered.last_index),)
    if tracks_deleted:
        holes += tuple((hole.start, hole.stop, covered.last_index) for hole in changes.holes)
    return state._replace(
        covered=covered,
        end_offset=changes.entries[-1][1].offset + 1 if changes.entries else state.end_offset,
        counted_end=changes.counted_end or state.counted_end,
        tracks_deleted=tracks_deleted,
        holes=holes,
    )


def _deletions(
    view: View, new: dict[bytes, bytes], changes: Changes, state: State
) -> dict[bytes, bytes]:
    """The rows that ``first_versions`` adds to ``new``, or replaces there."""
    changed: dict[bytes, bytes] = {}
    batch = _NUMBER.pack(state.covered.last_index)
    for key, first_version in changes.first_versions.items():
        name = name_of(KEY, key)
        added: list[Value] = [new[name]] if name in new else []
        values = [*added, *view.values(name)]
        deleted = key_index.entries(values, 0, first_version - 1, 1, reverse=True)
        if deleted:
            hiding = histories.hiding_before(deleted[0].offset + 1)
            changed[name] = rows.whole(histories.joined([*added, hiding]))
            if state.tracks_deleted:
                for entry in _entries_before(values, first_version):
                    changed[rows.numbered(DELETED, entry.offset)] = batch
    return changed


def _entries_before(newest_first: Iterable[Value], version: int) -> Iterator[Entry]:
    while page := key_index.entries(newest_first, 0, version - 1, _PAGE_ENTRIES, reverse=True):
        yield from page
        version = page[-1].version
