"""Finds the records of a key in one log.

The index maps each key to the versions and offsets of its records, and each record id to an offset.
It keeps these *entries* in a store (:mod:`quorumlog.log.key_index.store`).

The owner, an embedded log or the replica of a partition, calls :meth:`KeyIndex.advance` when more
batches are committed. That reads them from the log, and writes their entries together with the
index of the last batch. So after a crash the index continues from where its store ends, and a
damaged store is simply built again.

Every query goes through :meth:`KeyIndex.ask`, which decides whether its result counts. If not, it
raises IndexBehind, whatever the cause. So all that an owner does is to advance and ask again.

Entries go away in four ways: a tombstone (a record without a value) deletes the earlier records
of its key, a truncation command deletes the older ones, compaction removes records, and retention
moves the start of the log.

With object storage, a deleted record is still in its object until an erasure rewrites that
object. For the erasure, the store also notes the offsets of deleted records. A *hole* is a range of
offsets about which it cannot tell, because compaction had removed records before the index saw
them.

Release 0.7 indexed records without the labels of their tags. Such batches are *unchecked*, and a
search for a tag has to scan, until :meth:`KeyIndex.check_tags` has read them once.

The word "index" also means the number of a batch in the log, as in ``covered_index``.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from math import inf
from operator import attrgetter
from struct import Struct
from threading import Lock
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import IndexOutOfRange, QuorumlogError, StorageError
from quorumlog.log.format.batch import SPARSE, Batch, BatchHeader, Kind
from quorumlog.log.format.indexed import TAG_LABEL, TAGS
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
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.types import MAX_VERSION, Index, Offset

if TYPE_CHECKING:
    from quorumlog.log.key_index.queries import Items, SearchCondition

T = TypeVar("T")

_log = get_logger(__name__)

_ATTEMPTS: Final = 3

_MANY_RECORDS: Final = 100_000
_FORGET_S: Final = 60.0
"""The entries of fewer expired records wait this long, because some stores need a whole pass."""

_REPORTED_RECORDS: Final = 100_000
"""A build logs its progress after each tenth, but only after this many records."""

_STEP_BYTES: Final = 256 * 1024
"""One step of a build reads this much of the log."""

_FEW_RECORDS: Final = 32
"""To read this many candidates costs less than to look for a rarer condition."""

_RETRY_S: Final = 10.0
"""The pause after maintenance has failed, as on a full disk."""

_IDENTITY: Final = Struct("<QQQ")
"""Term, base offset and timestamp of a batch."""

_KEY: Final = attrgetter("key")

Parse = Callable[[Batch], tuple[Sequence[KeyedRecord], Sequence[int]]]
"""Returns the records with keys in a batch, and their versions if the batch has any."""


class IndexBehind(Exception):
    """A signal that the index cannot answer yet: it lacks batches, or has to be built again. Call
    :meth:`KeyIndex.advance`, and then repeat the call."""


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
        discards: increases before the store is cleared.
        missed_through: the store was closed while the log got the batches through this index. They
            have to pass :func:`check_not_compacted` before they are used together with it.
        converted_through: the versions of records through this batch may be only in the store's
            ``predecessor``, so nobody else may count them. 0: it has none.
    """

    def __init__(
        self, log: ReadableLog, store: KeyStore, older: OlderRecords | None = None
    ) -> None:
        """The owner passes the batches of ``older`` to :meth:`add_older`."""
        self.discards = 0
        self._deletions = 0
        """Increases before and after a deletion is written, and after a compaction."""
        self._is_deleting = False
        self.deleted_through = 0
        """No later batch has deleted an entry. It increases before the entries go."""
        self._damage: DamagedIndex | None = None
        """The next :meth:`advance` clears the store, and no query is answered until then."""
        self.missed_through = Index(0)
        self.converted_through = Index(0)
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
        self._forget_at_s = -inf
        self._reported_offset = 0
        self._paused_until_s = 0.0
        self._has_met_tags = False
        """A record or a search with a tag has come while some batches were unchecked."""

    def open(self) -> None:
        """Continue with the store if it belongs to this log, and otherwise clear it. Blocks."""
        self._open_store()
        if (predecessor := self._store.predecessor) is not None:
            try:
                covered = predecessor.covered()
            finally:
                predecessor.disconnect()
            if covered != NOTHING_COVERED and self._may_have_batch(covered):
                self.converted_through = covered.last_index
            self._end_conversion()

    def _open_store(self) -> None:
        try:
            self._store.open(self._log.keys)
            covered = self._store.covered()
            is_ours = covered == NOTHING_COVERED or self._has(covered)
        except DamagedIndex as error:
            self._discard(error)
            return
        if is_ours:
            self._covered, self._forgotten_to = covered, Offset(self._store.start_offset())
            if covered != NOTHING_COVERED:
                self.missed_through = self._log.last_index
        else:
            self._discard(DamagedIndex(f"the log has no such batch {covered.last_index}"))

    def _has(self, covered: Covered) -> bool:
        """Whether the last batch in the store is a batch of this log, as far as that can be
        told."""
        log = self._log
        # A replica's start moves by a batch. That of an embedded log can go back with a restore.
        if self._older is None and self._store.start_offset() > log.start_offset:
            return False
        if covered.last_index < log.start_index:
            # It has left the log since, and so must all records that are in the store.
            return self._store.end_offset() <= log.start_offset
        return self._may_have_batch(covered)

    def _may_have_batch(self, covered: Covered) -> bool:
        log = self._log
        if not log.start_index <= covered.last_index <= log.last_index:
            return covered.last_index < log.start_index
        batch = log.slice(covered.last_index, 1)[0]
        # A gap that has replaced the batch may not tell, and the index is then built again.
        return _identity(batch) == covered.identity

    def _end_conversion(self) -> None:
        """Remove the store's predecessor once it has nothing more to tell. Otherwise it would keep
        the keys of erased records. After a failure, the next write tries again."""
        predecessor = self._store.predecessor
        if predecessor is None:
            return
        if self.converted_through and not self.has_all(self.converted_through):
            return
        with suppress(StorageError), IgnoredOSErrors():
            self._store.flush()
            predecessor.remove()
            self._store.predecessor, self.converted_through = None, Index(0)
            _log.info("key_index_converted", directory=self._log.directory)

    def note_damage(self, error: DamagedIndex, discards: int) -> None:
        """Let the index be built again, unless it was since ``discards`` had this value."""
        if discards == self.discards:
            self._damage = error

    @property
    def is_damaged(self) -> bool:
        return self._damage is not None

    def discard_if_damaged(self) -> None:
        """The first step of :meth:`advance`. Blocks. Raises StorageError."""
        if self._damage is not None:
            with self._advancing:
                if self._damage is not None:  # or another thread was faster
                    self._discard(self._damage)

    def _discard(self, cause: DamagedIndex) -> None:
        """Empty the store, so that ``advance`` builds it again."""
        _log.warning("key_index_discarded", error=str(cause))
        self._damage = cause
        self._covered = NOTHING_COVERED
        self.missed_through = Index(0)
        self._forgotten_to, self._reported_offset = Offset(0), 0
        self.discards += 1
        try:
            self._store.clear()
        except DamagedIndex as error:
            raise StorageError(f"the key index cannot be written: {error}") from error
        finally:
            self._damage = None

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
        """If this is equal at two times, no entry has gone in between, for whatever reason. Every
        deletion that the store had at the first time is then covered."""
        stamp = self.discards, self._deletions, self._start.start_offset
        return object() if self._is_deleting else stamp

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

    def has_all(self, through_index: int) -> bool:
        """Whether it has all batches through this one that are not deleted."""
        first_missing = self.first_needed(self.covered_index + 1)
        return first_missing is not None and first_missing > through_index

    def add_older(self, batches: Iterable[Batch]) -> None:
        """Add the batches after ``covered_index``, or after deleted ones. Blocks. Raises as
        :meth:`advance`."""
        with self._advancing:
            try:
                if not self._is_stopped and self._damage is None:
                    self._write(list(batches), versions_of, [])
            except DamagedIndex as error:
                self._discard(error)

    def advance(
        self, through_index: int, parse: Parse = versions_of, is_step: bool = False
    ) -> None:
        """Add the batches through ``through_index``, which can never be truncated. Blocks.

        The writer of the log has parsed the newest batches already, and passes its own ``parse``.
        With ``is_step``, it adds only the next ``_STEP_BYTES`` of them.

        Raises:
            Corrupt, StorageError, LogFenced, Closed
        """
        self.discard_if_damaged()
        if self._covered.last_index >= through_index:
            return
        with self._advancing:
            for _ in range(_ATTEMPTS):
                try:
                    self._advance(through_index, parse, is_step)
                    return
                except DamagedIndex as error:
                    self._discard(error)
                except IndexOutOfRange:
                    # The next batches were deleted in the meantime.
                    continue
        raise StorageError("the key index cannot be written")

    def _advance(self, through_index: int, parse: Parse, is_step: bool) -> None:
        if self._is_writing:
            self._covered, self._is_writing = self._store.covered(), False
            self._deletions += 1
            self._is_deleting = False
        first = self.first_needed(self._covered.last_index + 1)
        if first is None or first > through_index:
            return
        for batches in self._log.stream(first, _STEP_BYTES):
            due = [batch for batch in batches if batch.header.index <= through_index]
            if self._is_stopped or not due:
                return
            self._write(due, parse, _holes_in(due))
            if is_step or self._covered.last_index >= through_index:
                return

    def _write(self, batches: Sequence[Batch], parse: Parse, holes: list[range]) -> None:
        """Write the entries of ``batches`` to the store in one atomic step."""
        tracks_deleted = self._older is not None and self._older.needs_deletions
        changes = Changes(tracks_deleted=tracks_deleted, holes=holes)
        newest_versions: dict[bytes, int] = {}
        try:
            for batch in batches:
                self._add(batch, parse, changes, newest_versions)
        finally:
            if self._store.predecessor is not None:
                self._store.predecessor.disconnect()
        if self._store.unchecked() and any(label[:1] == TAG_LABEL for label in changes.labels):
            self._has_met_tags = True
        if batches:
            covered = Covered(batches[-1].header.last_index, _identity(batches[-1]))
            self._is_writing = True
            if changes.first_versions or changes.has_tombstone:
                self.deleted_through = covered.last_index
                self._is_deleting = True
                self._deletions += 1
            try:
                self._store.write(changes, covered)
            except StorageError:
                self._is_deleting = False  # it has changed nothing, and may fail for a long time
                raise
            self._deletions += self._is_deleting
            self._covered, self._is_writing, self._is_deleting = covered, False, False
            if batches[-1].header.next_offset - self._reported_offset >= _REPORTED_RECORDS:
                self._report_progress()
            self._end_conversion()

    def _report_progress(self) -> None:
        start, offset, end = self.start_offset, self._covered_offset, self._log.end_offset
        if (
            end - offset >= _REPORTED_RECORDS
            and offset - self._reported_offset >= (end - start) / 10
        ):
            self._reported_offset = offset
            _log.info(
                "key_index_building",
                directory=self._log.directory,
                records=max(offset - start, 0),
                of=end - start,
            )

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
        if records and not versions:
            # Records that were appended before the log had an index have no version.
            versions, predecessor = [], self._store.predecessor
            for delta, key, _, _, _ in records:
                version = self._counted(key, newest)
                if predecessor is not None and header.index <= self.converted_through:
                    version = predecessor.version_at(key, header.base_offset + delta, version)
                newest[key] = version
                versions.append(version)
            changes.counted_end = header.next_offset
        else:
            newest.update(zip(map(_KEY, records), versions, strict=True))
        changes.add_batch(header.base_offset, records, versions)

    def _truncate(self, command: Truncation | None, changes: Changes) -> None:
        """Note in ``changes`` the first version of the key that ``command`` leaves. The command
        names an offset, and its record may be in the store or in ``changes``."""
        if command is None:
            return
        key = command.key
        offset = max(command.before_offset, self.start_offset)
        added = [entry for entry_key, entry in changes.entries if entry_key == key]
        stored = self._store.entries(key, offset, 0, 1, reverse=False)
        first = next((entry for entry in chain(stored, added) if entry.offset >= offset), None)
        if first is not None:
            version = first.version
        else:
            # A repair has lost the records that were to stay. The others are still deleted.
            newest = added[-1] if added else self._store.newest(key, self.start_offset)
            version = 0 if newest is None else newest.version + 1
        if version > changes.first_versions.get(key, 0):
            changes.first_versions[key] = version

    def _counted(self, key: bytes, newest: dict[bytes, int]) -> int:
        """The version for the next record of ``key``."""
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
            self._deletions += 1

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

    # -- tags ----------------------------------------------------------------------------------

    def expect_tags(self) -> None:
        """Note that a search for a tag is coming."""
        self._has_met_tags = True

    @property
    def first_unchecked(self) -> int | None:
        """The batch with which :meth:`check_tags` has to continue. None: nothing waits for that,
        so a store without tags never reads its old batches."""
        unchecked = self._store.unchecked()
        is_due = self._has_met_tags and not self._is_stopped and self._damage is None
        return unchecked.start if unchecked and is_due else None

    def needs_tag_check(self, now_s: float) -> bool:
        """As :meth:`needs_maintenance`, for :meth:`check_tags`."""
        return now_s >= self._paused_until_s and self.first_unchecked is not None

    def check_tags(self, older: Iterable[Batch] | None = None) -> None:
        """Read some unchecked batches. If one has a tag, the index has to be built again. Blocks.

        The owner passes the batches from ``first_unchecked`` on if only ``older`` has them.

        Raises:
            Corrupt, StorageError, LogFenced, Closed
        """
        with self._advancing:
            unchecked, discards = self._store.unchecked(), self.discards
            if self._is_stopped or self._damage is not None or not unchecked:
                return
            try:
                self._check_tags(unchecked, older)
            except DamagedIndex as error:
                self.note_damage(error, discards)
            except IndexOutOfRange:
                pass  # they were deleted in the meantime

    def _check_tags(self, unchecked: range, batches: Iterable[Batch] | None) -> None:
        through = unchecked.start - 1
        if batches is None:
            first = self.first_needed(unchecked.start)
            if first is None:
                return
            through = first - 1
            batches = self._log.slice(first, _STEP_BYTES) if first in unchecked else ()
        for batch in batches:
            if batch.header.index >= unchecked.stop:
                through = unchecked.stop - 1
                break
            through = batch.header.last_index
            records = versions_of(batch)[0] if batch.header.kind is Kind.RECORDS else ()
            if any(label[:1] == TAG_LABEL for record in records for label in record.labels):
                raise DamagedIndex(f"an earlier release has indexed batch {through} without tags")
        self._store.note_checked(through)

    # -- maintenance ---------------------------------------------------------------------------

    def is_crowded(self) -> bool:
        """Whether a step of :meth:`advance` may take long without :meth:`maintain`."""
        return self._store.is_crowded()

    def needs_maintenance(self, now_s: float) -> bool:
        """Whether :meth:`maintain` has work at this monotonic time. It does not block."""
        return now_s >= self._paused_until_s and self.has_work(now_s)

    def has_work(self, now_s: float) -> bool:
        """As :meth:`needs_maintenance`, but also during the pause after a failure."""
        if self._is_stopped or self._damage is not None:
            return False
        return self.has_expired_entries(now_s) or self._store.needs_maintenance(now_s)

    def has_expired_entries(self, now_s: float) -> bool:
        """Whether it is time to tell the store where the log begins. Keys can be personal data, so
        even a few must not stay."""
        start_offset = self.start_offset
        count = start_offset - self._forgotten_to
        are_many = count > max(_MANY_RECORDS, (self._log.end_offset - start_offset) // 4)
        return are_many or (count > 0 and now_s >= self._forget_at_s)

    def maintain(self, now_s: float) -> None:
        """Do a short step of the work that nothing waits for. Blocks. After an error, the work
        pauses."""
        discards = self.discards
        try:
            self._maintain(now_s)
        except DamagedIndex as error:
            self.note_damage(error, discards)
        except QuorumlogError as error:
            self.pause_maintenance(now_s, error)

    def _maintain(self, now_s: float) -> None:
        if not self.has_expired_entries(now_s):
            self._store.maintain(now_s)
            return
        with self._advancing:
            start_offset = self.start_offset
            self._store.forget_before(start_offset)
            self._forgotten_to, self._forget_at_s = start_offset, now_s + _FORGET_S

    def pause_maintenance(self, now_s: float, error: QuorumlogError) -> None:
        self._paused_until_s = now_s + _RETRY_S
        if not self._is_stopped:
            _log.warning(
                "key_index_not_maintained", directory=self._log.directory, error=str(error)
            )

    # -- queries -------------------------------------------------------------------------------

    def ask(self, query: Callable[[], T], through_index: int = 0) -> T:
        """The result of ``query``, which uses this index. It may raise DamagedIndex.

        Raises:
            IndexBehind: the index lacks a batch through ``through_index``, or is damaged. Or
                another thread has discarded it meanwhile, so neither a result nor an error counts.
        """
        discards = self.discards
        is_behind = self._covered.last_index < through_index and not self.has_all(through_index)
        if is_behind or self._damage is not None:
            raise IndexBehind
        try:
            result = query()
        except DamagedIndex as error:
            self.note_damage(error, discards)
            raise IndexBehind from error
        except Exception as error:
            if discards == self.discards:
                raise
            reraise_interruption(error)
            raise IndexBehind from error
        if discards != self.discards:
            raise IndexBehind
        return result

    def may_lack_record(self, offset: int, stamp: Hashable) -> bool:
        """Whether there is a reason why the record at ``offset`` is missing, although the index had
        its entry at the ``removal_stamp`` ``stamp``. If not, the index is noted as damaged.

        Compaction tells the index before it removes a record. An erasure in ``older`` does not.
        """
        discards = self.discards
        if stamp != self.removal_stamp or offset < self._log.start_offset:
            return True
        self.note_damage(DamagedIndex(f"the log has no record at offset {offset}"), discards)
        return False

    def newest(self, key: bytes) -> Entry | None:
        """The newest record of ``key``. Raises DamagedIndex and StorageError, as all queries do."""
        return self._store.newest(key, self._start.start_offset)

    def entries(
        self, key: bytes, version: int, limit: int, *, reverse: bool = False, min_offset: int = 0
    ) -> Sequence[Entry]:
        """Up to ``limit`` records of ``key`` from ``version`` on. With ``reverse``, back from
        ``version``, newest first. Without those before ``min_offset``. The oldest one may be a
        tombstone: it deletes those before."""
        start_offset = max(min_offset, self.start_offset)
        return self._store.entries(key, start_offset, version, limit, reverse=reverse)

    def truncation(self, key: bytes, before_version: int) -> Truncation | None:
        """The command that deletes the records of ``key`` before ``before_version``, except its
        newest one. None: there are no such records."""
        oldest = self.entries(key, 0, 1)
        kept = self.entries(key, before_version, 1)
        if not kept:
            # The newest record stays, because the next one continues its version.
            kept = self.entries(key, MAX_VERSION, 1, reverse=True)
        return Truncation(key, kept[0].offset) if kept and kept != oldest else None

    def keys(self, prefix: bytes, after: bytes | None, limit: int) -> Sequence[bytes]:
        """Up to ``limit`` keys that begin with ``prefix``, after the key ``after``, sorted. All
        records of a key may be deleted."""
        return self._store.keys(prefix, after, limit)

    def offset_of(self, record_id: bytes) -> Offset | None:
        """The offset of the record with this id."""
        offset = self._store.offset_of(record_id)
        return None if offset is None or offset < self.start_offset else offset

    def find(
        self, condition: "SearchCondition", offsets: range, limit: int, *, reverse: bool = False
    ) -> Found:
        """Search ``offsets``, which is not empty, for up to ``limit`` records with keys that meet
        ``condition``. What the index lacks so far is to be scanned. Raises StorageError."""
        try:
            return self.ask(partial(self._find_any, condition, offsets, limit, reverse))
        except IndexBehind:
            return Found(offsets, None)

    def _find_any(
        self, condition: "SearchCondition", offsets: range, limit: int, reverse: bool
    ) -> Found:
        end = offsets.stop
        if self._covered.last_index < self._log.last_index:
            end = max(offsets.start, min(end, self._covered_offset))
        searched, rest = range(offsets.start, end), range(end, offsets.stop)
        if not searched or (reverse and rest):
            return Found(rest, None)
        if isinstance(condition, Sequence):
            return self.search(condition, searched, limit, reverse=reverse)
        # Only now that the end is fixed: `rarest` omits the items that have no records so far.
        selectors = self.rarest(condition.items, searched.start)
        if selectors is None:
            return Found(offsets, None)
        return self.search(selectors, searched, limit, reverse=reverse)

    def search(
        self, selectors: Sequence[Selector], offsets: range, limit: int, *, reverse: bool
    ) -> Found:
        """As :meth:`find`, but as a query for :meth:`ask`, which omits what the index lacks."""
        union: set[int] = set()
        for selector in selectors:
            offsets, found = self._find(selector, offsets, limit, reverse)
            if found is None:
                return Found(offsets, None)
            union.update(found)
        return Found.among(sorted(union), offsets, limit, reverse=reverse)

    def rarest(self, items: "Items", start_offset: int) -> list[Selector] | None:
        """The selectors of the rarest condition of each item. They select all records that match
        one of ``items``. None: an item has no condition."""
        selectors: dict[Selector, None] = {}
        for item in items:
            conditions = item.conditions()
            if not conditions:
                return None
            best, best_count = conditions[0], inf
            for condition in conditions if len(conditions) > 1 else ():
                count = sum([self._count(selector, start_offset) for selector in condition])
                if count < best_count:
                    best, best_count = condition, count
                if count <= _FEW_RECORDS:
                    break
            if best_count:
                selectors.update(dict.fromkeys(best))
        return list(selectors)

    def _count(self, selector: Selector, start_offset: int) -> float:
        if not selector.header:
            return self._store.count_key(selector.value, start_offset)
        label = self._label_of(selector)
        return inf if label is None else self._store.count_label(label, start_offset)

    def _label_of(self, selector: Selector) -> bytes | None:
        if selector.header == TAGS and self._store.unchecked():
            self._has_met_tags = True
            return None
        return label_of(selector.header, None if selector.is_prefix else selector.value)

    def _find(self, selector: Selector, offsets: range, limit: int, reverse: bool) -> Found:
        if not selector.header:
            search = self._store.with_prefix if selector.is_prefix else self._store.with_key
            return search(selector.value, offsets, limit, reverse=reverse)
        label = self._label_of(selector)
        if label is None:
            return Found(offsets, None)
        return self._store.with_label(label, offsets, limit, reverse=reverse)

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
