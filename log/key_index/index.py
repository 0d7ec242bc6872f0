"""Finds the records of a key in one log.

The records of a key have the *versions* 0, 1, 2 and so on. The index maps each key to the versions
and offsets of its records, and each record id to an offset. It keeps these *entries* in a store
(:mod:`quorumlog.log.key_index.store`).

The owner, an embedded log or the replica of a partition, calls :meth:`KeyIndex.advance` when more
batches are committed. That reads them from the log, and writes their entries together with the
index of the last batch. So after a crash the index continues from where its store ends, and a
damaged store is simply built again.

Entries go away in four ways: a *tombstone* (a record without a value) deletes the earlier records
of its key, a *truncation* command deletes the older ones, compaction removes records, and retention
moves the start of the log.

With object storage, a deleted record is still in its object until an *erasure* rewrites that
object. For the erasure, the store also notes the offsets of deleted records. A *hole* is a range of
offsets about which it cannot tell, because compaction had removed records before the index saw
them.

The word "index" also means the number of a batch in the log, as in ``covered_index``.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from itertools import chain, zip_longest
from struct import Struct
from threading import Lock
from typing import Final, Protocol

from quorumlog.errors import DiskFull, IndexOutOfRange, QuorumlogError, StorageError
from quorumlog.log.format.batch import SPARSE, Batch, BatchHeader, Kind
from quorumlog.log.key_index.selectors import Selector
from quorumlog.log.key_index.store import (
    NOTHING_COVERED,
    Changes,
    Covered,
    DamagedIndex,
    Entry,
    Found,
    KeyStore,
    Removals,
)
from quorumlog.log.key_index.truncation import Truncation, truncation_of
from quorumlog.log.key_index.versions import KeyedRecord, label_of, versions_of
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.runtime.logger import get_logger
from quorumlog.types import MAX_VERSION, Index, Offset

_log = get_logger(__name__)

_ATTEMPTS: Final = 3

_MANY_RECORDS: Final = 100_000
"""The entries of fewer deleted records are not worth a pass through the whole store."""

_REPORTED_RECORDS: Final = 100_000
"""A build logs its progress after each tenth, but only after this many records."""

_STEP_BYTES: Final = 256 * 1024
"""One step of a build reads this much of the log."""

_RETRY_S: Final = 10.0
"""The pause after maintenance has failed, as on a full disk."""

_IDENTITY: Final = Struct("<QQQ")
"""Term, base offset and timestamp of a batch."""

Parse = Callable[[Batch], tuple[Sequence[KeyedRecord], Sequence[int]]]
"""Returns the records with keys in a batch, and their versions if the batch has any."""


class OlderRecords(Protocol):
    """The records that the log no longer has, although they are not deleted: those in object
    storage."""

    @property
    def start_offset(self) -> Offset:
        """The first offset that is not deleted, here or in the log."""
        ...

    @property
    def needs_deletions(self) -> bool:
        """Whether deleted records are erased here, so that the index has to know their offsets."""
        ...

    def may_have(self, index: int) -> bool:
        """Whether batches from ``index`` on may be here. Call it after finding the log's start."""
        ...


class KeyIndex:
    """An index of the keys of a log. Any thread may call it.

    It is derived from the log: :meth:`advance` adds batches that can never be truncated. If the
    store is damaged, missing, or belongs to another log, it is cleared, and ``advance`` begins at
    the start of the log. The other methods answer from the batches that are covered so far.

    Records before the start of the log are not found, although the store may still have them.

    Attributes:
        deletions: increases after each change that may have removed entries, and before
            ``covered_index`` includes that change. A caller that caches entries empties its cache
            when this number changes. It also increases before a tombstone or truncation is written.
        discards: increases before the store is cleared. A query during which this number changes
            may have missed entries.
        missed_through: the store was closed while the log got the batches through this index. They
            have to pass :func:`check_not_compacted` before they are used together with it.
        successor: the index that will replace this one (``conversion.py``), or None. The owner
            passes it the batches of ``older`` too.
    """

    successor: "KeyIndex | None" = None
    _PROGRESS_EVENT = "key_index_building"

    def __init__(
        self, log: ReadableLog, store: KeyStore, older: OlderRecords | None = None
    ) -> None:
        """The owner passes the batches of ``older`` to :meth:`add_older`."""
        self.deletions = self.discards = 0
        self.missed_through = Index(0)
        self._log = log
        self._older = older
        self._start: ReadableLog | OlderRecords = older or log
        self._store = store
        self._advancing = Lock()
        self._covered = NOTHING_COVERED
        self._is_writing = False
        """If an error or a signal handler leaves this set, the store may be beyond ``_covered``."""
        self._is_stopped = False
        self._forgotten_to = Offset(0)
        """The entries before this offset were removed from the store."""
        self._reported_offset = 0
        self._paused_until_s = 0.0

    def open(self) -> None:
        """Continue with the store if it belongs to this log, and otherwise clear it. Blocks."""
        try:
            self._store.open(self._log.keys)
            covered = self._store.covered()
            is_ours = covered == NOTHING_COVERED or self._has(covered)
        except DamagedIndex as error:
            self._discard(str(error))
            return
        if is_ours:
            self._covered = covered
            if covered != NOTHING_COVERED:
                self.missed_through = self._log.last_index
        else:
            self._discard(f"the log has no such batch {covered.last_index}")

    def _has(self, covered: Covered) -> bool:
        """Whether the last batch in the store is a batch of this log, as far as that can be
        told."""
        log = self._log
        if covered.last_index > log.last_index:
            return False
        if covered.last_index < log.start_index:
            # It has left the log since, and so must all records that are in the store.
            return self._store.end_offset() <= log.start_offset
        batch = log.slice(covered.last_index, 1)[0]
        # A gap that has replaced the batch may not tell, and the index is then built again.
        return _identity(batch) == covered.identity

    def _discard(self, cause: str) -> None:
        """Empty the store, so that ``advance`` builds it again. ``cause`` is logged."""
        _log.warning("key_index_discarded", error=cause)
        self._covered = NOTHING_COVERED
        self.missed_through = Index(0)
        self._reported_offset = 0
        self.discards += 1
        try:
            self._clear_store()
        except DamagedIndex as error:
            raise StorageError(f"the key index cannot be written: {error}") from error
        finally:
            self.deletions += 1

    def _clear_store(self) -> None:
        self._store.clear()

    @property
    def covered_index(self) -> Index:
        """All batches through this index are in the index."""
        return self._covered.last_index

    @property
    def missing_records(self) -> int:
        """About how many records of the log are not in the index yet."""
        if self._covered.last_index >= self._log.last_index:
            return 0
        return self._log.end_offset - max(self._covered_offset, self.start_offset)

    @property
    def _covered_offset(self) -> int:
        """The base offset of the last covered batch. The index has all earlier records."""
        identity = self._covered.identity
        return _IDENTITY.unpack(identity)[1] if len(identity) == _IDENTITY.size else 0

    @property
    def start_offset(self) -> Offset:
        return self._start.start_offset

    @property
    def removal_stamp(self) -> Hashable:
        """A value that changes whenever entries may have gone, for whatever reason."""
        return self.discards, self.deletions, self._start.start_offset

    def first_needed(self, index: int) -> Index | None:
        """The first batch from ``index`` on that is not deleted.

        None: it may be only in ``older``. :meth:`advance` then adds nothing, until the owner has
        passed those batches to :meth:`add_older`.
        """
        start_index = self._log.start_index
        if index < start_index and self._older is not None and self._older.may_have(index):
            return None
        return Index(max(index, start_index))

    @property
    def lacks_older(self) -> bool:
        """Whether the next batches have to be passed to :meth:`add_older`."""
        return self.first_needed(self.covered_index + 1) is None

    def add_older(self, batches: Iterable[Batch]) -> None:
        """Add the batches after ``covered_index``, or after deleted ones. Blocks. Raises as
        :meth:`advance`."""
        with self._advancing:
            try:
                if not self._is_stopped:
                    self._write(list(batches), versions_of, [])
            except DamagedIndex as error:
                self._discard(str(error))

    def advance(
        self, through_index: int, parse: Parse = versions_of, is_step: bool = False
    ) -> None:
        """Add the batches through ``through_index``, which can never be truncated. Blocks.

        The writer of the log has parsed the newest batches already, and passes its own ``parse``.
        With ``is_step``, it adds only the next ``_STEP_BYTES`` of them.

        Raises:
            Corrupt, StorageError, LogFenced, Closed
        """
        if self._covered.last_index >= through_index:
            return
        with self._advancing:
            for _ in range(_ATTEMPTS):
                try:
                    self._advance(through_index, parse, is_step)
                    return
                except DamagedIndex as error:
                    self._discard(str(error))
                except IndexOutOfRange:
                    # The next batches were deleted in the meantime.
                    continue
        raise StorageError("the key index cannot be written")

    def _advance(self, through_index: int, parse: Parse, is_step: bool) -> None:
        if self._is_writing:
            self._covered, self._is_writing = self._store.covered(), False
        first = self.first_needed(self._covered.last_index + 1)
        if first is None or first > through_index:
            return
        for batches in self._log.stream(first, _STEP_BYTES):
            due = [batch for batch in batches if batch.header.index <= through_index]
            if self._is_stopped or not due:
                return
            self._write(due, parse, _holes_in(due))
            if self._covered.last_index >= through_index:
                break
            if is_step:
                return
        self._forget_deleted()

    def _write(self, batches: Sequence[Batch], parse: Parse, holes: list[range]) -> None:
        """Write the entries of ``batches`` to the store in one atomic step."""
        tracks_deleted = self._older is not None and self._older.needs_deletions
        changes = Changes(tracks_deleted=tracks_deleted, holes=holes)
        newest_versions: dict[bytes, int] = {}
        for batch in batches:
            self._add(batch, parse, changes, newest_versions)
        if batches:
            covered = Covered(batches[-1].header.last_index, _identity(batches[-1]))
            deletes = changes.first_versions or any(
                each.is_tombstone for _, each in changes.entries
            )
            if deletes:
                self.deletions += 1
            self._is_writing = True
            self._store.write(changes, covered)
            if deletes:
                self.deletions += 1
            self._covered, self._is_writing = covered, False
            if batches[-1].header.next_offset - self._reported_offset >= _REPORTED_RECORDS:
                self._report_progress()

    def _report_progress(self) -> None:
        start, offset, end = self.start_offset, self._covered_offset, self._log.end_offset
        if (
            end - offset >= _REPORTED_RECORDS
            and offset - self._reported_offset >= (end - start) / 10
        ):
            self._reported_offset = offset
            _log.info(
                self._PROGRESS_EVENT,
                directory=self._log.directory,
                records=max(offset - start, 0),
                of=end - start,
            )

    def _forget_deleted(self) -> None:
        """Free the space of the records before the start of the log, when there are many. This
        reads the whole store."""
        start_offset, end_offset = self.start_offset, self._log.end_offset
        deleted = start_offset - self._forgotten_to
        if deleted > max(_MANY_RECORDS, (end_offset - start_offset) // 4):
            # Reads do not depend on it, and the next batch tries again.
            with suppress(DiskFull):
                self._store.forget_before(start_offset)
                self._forgotten_to = start_offset

    def _add(self, batch: Batch, parse: Parse, changes: Changes, newest: dict[bytes, int]) -> None:
        """Add the records of ``batch`` to ``changes``. ``newest`` has the versions in them."""
        header = batch.header
        if header.index <= self.missed_through:
            check_not_compacted(header)
        if header.kind is Kind.COMMAND:
            self._truncate(truncation_of(batch.body), changes)
        if header.kind is not Kind.RECORDS:
            return
        records, versions = parse(batch)
        for record, known in zip_longest(records, versions):
            key = record.key
            offset = Offset(header.base_offset + record.delta)
            # Records that were appended before the log had an index have no version.
            newest[key] = version = self._counted(key, offset, newest) if known is None else known
            changes.add(key, Entry(version, offset, record.is_tombstone))
            if record.record_id:
                changes.record_ids.append((record.record_id, offset))
            for label in record.labels:
                changes.labels.setdefault(label, []).append(offset)
        if records and not versions:
            changes.counted_end = header.next_offset

    def _truncate(self, command: Truncation | None, changes: Changes) -> None:
        """Note in ``changes`` the first version of the key that ``command`` leaves. The command
        names an offset, and its record may be in the store or in ``changes``."""
        if command is None:
            return
        key = command.key
        offset = max(command.before_offset, self.start_offset)
        stored = self._store.entries(key, offset, 0, 1, reverse=False)
        added = (
            entry
            for entry_key, entry in changes.entries
            if entry_key == key and entry.offset >= offset
        )
        first = next(chain(stored, added), None)
        if first is not None and first.version > changes.first_versions.get(key, 0):
            changes.first_versions[key] = first.version

    def _counted(self, key: bytes, offset: int, newest: dict[bytes, int]) -> int:
        """The version for the next record of ``key``, which is at ``offset``."""
        known = newest.get(key)
        if known is None:
            entry = self._store.newest(key, self.start_offset)
            known = -1 if entry is None else entry.version
        return known + 1

    def forget_compacted(self, changed: Sequence[tuple[Batch, Batch | None]]) -> None:
        """Forget the records that compaction removes. ``changed`` has batches in their order, each
        with what remains of it. Blocks.

        Raises:
            StorageError: also if the index does not cover a removed tombstone, as in a rebuild.
            DamagedIndex
        """
        removals = Removals()
        last_tombstone_index = 0
        for batch, rest in changed:
            records, _ = versions_of(batch)
            kept: set[int] = set()
            if rest is not None:
                kept_records, _ = versions_of(rest)
                kept = {record.delta for record in kept_records}
            for record in records:
                if record.delta not in kept:
                    offset = Offset(batch.header.base_offset + record.delta)
                    removals.last_offsets[record.key] = offset
                    removals.offsets.append(offset)
                    if record.is_tombstone:
                        last_tombstone_index = batch.header.index
                    if record.record_id:
                        removals.record_ids.append((record.record_id, offset))
        with self._advancing:
            if self.covered_index < last_tombstone_index:
                raise StorageError(
                    f"the key index has yet to see a tombstone in batch {last_tombstone_index}"
                )
            self._store.forget_compacted(removals)
            self.deletions += 1

    def forget_record_id(self, record_id: bytes, offset: Offset) -> None:
        """Forget the id of a record that was erased from ``older``. Blocks. Raises as
        :meth:`forget_compacted`."""
        with self._advancing:
            self._store.forget_compacted(Removals(record_ids=[(record_id, offset)]))

    def may_have_deleted(self, ranges: Sequence[range], before_index: int) -> list[bool]:
        """For each range of offsets, whether a batch before ``before_index`` may have deleted a
        record in it. Blocks. Raises as :meth:`forget_compacted`."""
        with self._advancing:
            is_behind = self._covered.last_index + 1 < before_index
            return [is_behind or self._store.may_have_deleted(offsets) for offsets in ranges]

    def forget_deleted(self, before_index: int, *, with_holes: bool) -> None:
        """Forget which records the batches before ``before_index`` have deleted, because they are
        erased. ``with_holes`` also forgets the holes in those batches, which only a leader may do.
        Blocks. Raises as :meth:`forget_compacted`."""
        with self._advancing:
            self._store.forget_deleted(before_index, with_holes=with_holes)

    # -- maintenance ---------------------------------------------------------------------------

    def is_crowded(self) -> bool:
        """Whether a step of :meth:`advance` may take long without :meth:`maintain`."""
        return self._store.is_crowded()

    def needs_maintenance(self, now_s: float) -> bool:
        """Whether :meth:`maintain` has work at this monotonic time. It does not block."""
        return now_s >= self._paused_until_s and self.has_work(now_s)

    def has_work(self, now_s: float) -> bool:
        """As :meth:`needs_maintenance`, but also during the pause after a failure."""
        return self._store.needs_maintenance(now_s) and not self._is_stopped

    def maintain(self, now_s: float) -> QuorumlogError | None:
        """Do a short step of the work that nothing waits for. Blocks. Raises DamagedIndex, and
        returns any other error, after which the work pauses."""
        try:
            self._maintain(now_s)
        except QuorumlogError as error:
            self.pause_maintenance(now_s, error)
            return error
        return None

    def _maintain(self, now_s: float) -> None:
        self._store.maintain(now_s)

    def pause_maintenance(self, now_s: float, error: QuorumlogError) -> None:
        self._paused_until_s = now_s + _RETRY_S
        if not self._is_stopped:
            _log.warning(
                "key_index_not_maintained", directory=self._log.directory, error=str(error)
            )

    # -- queries -------------------------------------------------------------------------------

    def newest(self, key: bytes) -> Entry | None:
        """The newest record of ``key``. Raises DamagedIndex and StorageError, as all queries do."""
        return self._store.newest(key, self._start.start_offset)

    def is_present(self, key: bytes) -> bool:
        """Whether the newest record of ``key`` has a value."""
        newest = self.newest(key)
        return newest is not None and not newest.is_tombstone

    def entries(
        self, key: bytes, version: int, limit: int, *, reverse: bool = False, min_offset: int = 0
    ) -> Sequence[Entry]:
        """Up to ``limit`` records of ``key`` from ``version`` on. With ``reverse``, back from
        ``version``, newest first. Without those before ``min_offset``. The oldest one may be a
        tombstone: it deletes those before."""
        start_offset = max(min_offset, self.start_offset)
        return self._store.entries(key, start_offset, version, limit, reverse=reverse)

    def peek(
        self, key: bytes, version: int, limit: int, *, reverse: bool = False, min_offset: int = 0
    ) -> Sequence[Entry]:
        """As :meth:`entries`, but it raises WouldBlock instead of taking a lock."""
        return self.entries(key, version, limit, reverse=reverse, min_offset=min_offset)

    def truncation(self, key: bytes, before_version: int) -> Truncation | None:
        """The command that deletes the records of ``key`` before ``before_version``, except its
        newest one. None: there are no such records."""
        oldest = self.entries(key, 0, 1)
        kept = self.entries(key, before_version, 1)
        if not kept:
            # The newest record stays, because the next one continues its version.
            kept = self.entries(key, MAX_VERSION, 1, reverse=True)
        return Truncation(key, kept[0].offset) if kept and kept != oldest else None

    def version_at(self, key: bytes, offset: int) -> int:
        """The version of the first record of ``key`` that is not before ``offset``. If there is
        none, the version of the next record."""
        # Asked first, or a record that another thread adds meanwhile would count as earlier.
        newest = self.newest(key)
        found = self.entries(key, 0, 1, min_offset=offset)
        if found:
            return found[0].version
        return 0 if newest is None else newest.version + 1

    def keys(self, prefix: bytes, after: bytes | None, limit: int) -> Sequence[bytes]:
        """Up to ``limit`` keys that begin with ``prefix``, after the key ``after``, sorted. All
        records of a key may be deleted."""
        return self._store.keys(prefix, after, limit)

    def offset_of(self, record_id: bytes) -> Offset | None:
        """The offset of the record with this id."""
        offset = self._store.offset_of(record_id)
        return None if offset is None or offset < self.start_offset else offset

    def find(
        self, selectors: Sequence[Selector], offsets: range, limit: int, *, reverse: bool = False
    ) -> Found:
        """Search ``offsets``, which is not empty, for up to ``limit`` records with keys that any of
        ``selectors`` selects. The part that the index lacks so far is to be scanned."""
        discards = self.discards
        end = max(offsets.start, min(offsets.stop, self._covered_offset))
        searched, rest = range(offsets.start, end), range(end, offsets.stop)
        if not searched or (reverse and rest):
            return Found(rest, None)
        union: set[int] = set()
        for selector in selectors:
            searched, found = self._find(selector, searched, limit, reverse)
            if found is None or discards != self.discards:
                return Found(searched, None)
            union.update(found)
        return Found.among(sorted(union), searched, limit, reverse=reverse)

    def _find(self, selector: Selector, offsets: range, limit: int, reverse: bool) -> Found:
        if not selector.header:
            search = self._store.with_prefix if selector.is_prefix else self._store.with_key
            return search(selector.value, offsets, limit, reverse=reverse)
        label = label_of(selector.header, None if selector.is_prefix else selector.value)
        if label is None:
            return Found(offsets, None)
        return self._store.with_label(label, offsets, limit, reverse=reverse)

    def discard(self, error: DamagedIndex) -> None:
        """Clear the store after a query has raised ``error``. Then call :meth:`advance`."""
        discards = self.discards
        with self._advancing:
            if discards == self.discards:  # or another thread has found the same damage
                self._discard(str(error))

    def stop(self) -> None:
        """Let ``advance`` return soon. Building the index of a large log takes minutes."""
        self._is_stopped = True

    def close(self) -> None:
        self._store.close()


def check_not_compacted(missed: BatchHeader) -> None:
    """Raises DamagedIndex, because a removed tombstone may have deleted a key of the store."""
    if _is_compacted(missed):
        raise DamagedIndex(f"batch {missed.index} was compacted before the index had it")


def _is_compacted(header: BatchHeader) -> bool:
    return header.kind is Kind.GAP or bool(header.flags & SPARSE)


def _holes_in(batches: Sequence[Batch]) -> list[range]:
    """One range with all records that compaction has removed from these batches, or none. Another
    replica may still have such a record, and upload it."""
    compacted = [
        header
        for header in (batch.header for batch in batches)
        if header.record_count and _is_compacted(header)
    ]
    return [range(compacted[0].base_offset, compacted[-1].next_offset)] if compacted else []


def _identity(batch: Batch) -> bytes:
    """Bytes that tell ``batch`` from the batch with the same index in another log. Compaction does
    not change them."""
    header = batch.header
    return _IDENTITY.pack(header.term, header.base_offset, header.timestamp_ms)
