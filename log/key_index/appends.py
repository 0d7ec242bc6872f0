"""Assigns versions to new records, and checks the conditions of appends.

The records of a key have the *versions* 0, 1, 2 and so on. An append may have *conditions*, such as
"the newest version of this key is 4", and its records may have ids that must be new. All of this
refers to the very end of the log. But the *key index*, which finds the records of a key, has only
committed batches, and even those with a delay. So :class:`KeyedAppends` keeps the rest in memory:

    batches   1 ............ covered_index | ............ last_index
              in the key index             | recent: in KeyedAppends

The writer of the log, or the leader of the partition, does this for each append:

1. ``prepare`` drops the recent batches that the index has by now, and reads those that it has not
   seen. It checks ids and conditions, and adds the versions to the batch.
2. The writer appends the batch to the log.
3. ``appended`` adds the batch to the recent ones.

The leader also finds the newest records of a key here, so that a read need not wait for the index.
A *tombstone* is a record without a value, which deletes the earlier records of its key. A
*truncation* is a command that deletes the older records of a key. It is not the truncation of the
log, by which Raft removes batches that were never committed.

"The index" is always the key index. A name such as ``covered_index`` is the number of a batch.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, takewhile
from operator import attrgetter
from typing import Final, NamedTuple

from quorumlog.errors import ConditionFailed, FailedCondition
from quorumlog.log.format.batch import Batch, BatchHeader, Draft, Kind
from quorumlog.log.format.compression import decompress
from quorumlog.log.format.records import parse_body
from quorumlog.log.key_index.conditions import shown_expectation
from quorumlog.log.key_index.index import KeyIndex, check_not_compacted
from quorumlog.log.key_index.store import Entry
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.key_index.versions import KeyedRecord, keyed_records, versions_of, with_versions
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.runtime.cached_reads import WouldBlock
from quorumlog.types import ABSENT, ExpectedVersions, Index, KeySpan, KeyState, Offset

DEFAULT_MAX_GAP: Final = 10_000

_READ_BYTES: Final = 1 << 20

_RECORDS_PER_BATCH: Final = 8
"""To read a batch takes as long as to add this number of records."""
_DROPS_PER_RECORD: Final = 8
"""To add a record takes as long as to drop this number."""

_VERSION: Final = attrgetter("version")
_OFFSET: Final = attrgetter("offset")

_Newest = dict[bytes, Entry | None]
"""The keys that were looked up so far, each with its newest record."""


class IndexBehind(Exception):
    """A signal that conditions cannot be checked, because the index is more than ``max_gap``
    batches behind the log. This happens while a new or damaged index is being built. Call
    :meth:`KeyIndex.advance`, then try again."""


class KnownRecordId(Exception):
    """The log already has a record with the id of a new one. If the new append repeats an earlier
    one, the records of that append begin at ``offset``. The record itself is at
    ``record_offset``.

    The caller normally appends nothing then, and returns the result of the earlier append."""

    def __init__(self, record_id: bytes, offset: Offset, record_offset: Offset) -> None:
        super().__init__(record_id, offset, record_offset)
        self.record_id = record_id
        self.offset = offset
        self.record_offset = record_offset


class PreparedBatch(NamedTuple):
    """A batch to append. ``versions`` has one version for each of ``records``."""

    draft: Draft
    records: Sequence[KeyedRecord]
    versions: tuple[int, ...]


class ParsedAppend:
    """An append that is to be checked. The constructor raises InvalidBatch.

    Attributes:
        plain: the decompressed body.
        newest: the newest entry of each key, as the last check has found it.
        other_offsets: those of further records on which the outcome of that check depends.
    """

    __slots__ = ("conditions", "draft", "newest", "other_offsets", "plain", "records")

    def __init__(self, draft: Draft, conditions: ExpectedVersions | None) -> None:
        self.draft = draft
        self.conditions = conditions
        self.plain = decompress(draft.body, draft.codec)
        self.records = keyed_records(parse_body(self.plain))
        self.newest: _Newest = {}
        self.other_offsets: list[int] = []

    def names(self) -> set[bytes]:
        """Its keys and record ids. An append with none of them cannot change its outcome."""
        names = set(self.conditions or ())
        for record in self.records:
            names.add(record.key)
            if record.record_id:
                names.add(record.record_id)
        return names

    def relies_on(self, offsets: range) -> bool:
        """Whether the last check may have another outcome without the records at ``offsets``."""
        if not offsets:
            return False
        newest = (entry.offset for entry in self.newest.values() if entry is not None)
        return any(offset in offsets for offset in chain(newest, self.other_offsets))


class KeyedAppends:
    """The keys, versions and record ids at the end of one log, with the checks for its next append.
    The owner calls it from one thread at a time, in the order of the log. Any thread may call
    ``check``, ``versions_of``, ``peek`` and ``held_records``."""

    def __init__(
        self,
        log: ReadableLog,
        index: KeyIndex,
        max_gap: int = DEFAULT_MAX_GAP,
        compression_level: int | None = None,
    ) -> None:
        """
        Args:
            max_gap: the maximum number of batches that one call reads from the log. It reads those
                that were not appended through this object and are not in the index.
            compression_level: compress all batches at this level. None: only those that were
                compressed by their producers.
        """
        self._log = log
        self._index = index
        self._max_gap = max_gap
        self._compression_level = compression_level
        self._known_index = Index(0)
        """The batches after those in the index, through here, are in ``_batches``."""
        self._released_index = Index(0)
        """The batches through here were dropped from ``_batches``, because the index has them."""
        self._batches: dict[Index, tuple[BatchHeader, Sequence[KeyedRecord], Sequence[int]]] = {}
        """The recent batches with records, by index, in the order of the log: the header of each,
        its records with keys, and their versions. Plain tuples, because each append makes one."""
        self._first_offset = 0
        """The offset at which ``_batches`` begins."""
        self._entries: dict[bytes, list[Entry]] = {}
        """The records of each key in ``_batches``, from its newest tombstone on. Offsets increase,
        and so do the versions after the tombstone."""
        self._record_ids: dict[bytes, Offset] = {}
        """The records with an id in ``_batches``."""
        self._truncated_index = Index(0)
        """The newest known batch that truncates a key."""
        self._prepared: PreparedBatch | None = None
        """The last result of ``prepare``, so that its batch is not parsed again when it is
        appended."""
        self.resets = 0
        """A :meth:`check` during which this number changes may have missed recent batches."""

    @property
    def has_followed(self) -> bool:
        """Whether :meth:`follow` has nothing to do."""
        is_released = self._released_index == self._index.covered_index
        return is_released and self._known_index == self._log.last_index

    @property
    def held_records(self) -> int:
        """About how many records are in memory here, until the index has them."""
        return self._log.end_offset - self._first_offset if self._batches else 0

    def backlog(self) -> int:
        """About how much work the next call has with earlier batches, in records to add."""
        covered_index = self._index.covered_index
        dropped = self.held_records if covered_index != self._released_index else 0
        first = max(self._known_index, covered_index) + 1
        batches = self._log.next_index - first
        added = self._log.size_from(first)[0] if batches > 0 else 0
        return added + batches * _RECORDS_PER_BATCH + dropped // _DROPS_PER_RECORD

    def prepare(self, draft: Draft, conditions: ExpectedVersions | None = None) -> PreparedBatch:
        """Check the conditions, and add the versions. Append the result before the next call, or
        not at all.

        Without ``conditions``, the ids of the records are not checked either. Then a batch gets no
        versions if the index is far behind. The index assigns them later, in the order of the log.

        Raises:
            KnownRecordId: the log has the record already. This is checked first.
            ConditionFailed: nothing may be appended.
            IndexBehind: there are conditions, and the index is far behind. Or another thread has
                discarded it meanwhile.
            InvalidArgument: the batch is too large with the versions.
            InvalidBatch: the body is not a ``RecordBatch``.
            DamagedIndex
        """
        if draft.kind is not Kind.RECORDS:
            return PreparedBatch(draft, (), ())
        discards = self._index.discards
        try:
            self.follow()
        except IndexBehind:
            if conditions is not None:
                raise
            plain = decompress(draft.body, draft.codec)
            return PreparedBatch(with_versions(draft, plain, (), self._compression_level), (), ())
        try:
            return self.expect(self.check(ParsedAppend(draft, conditions)))
        finally:
            if discards != self._index.discards:
                raise IndexBehind  # neither a result nor a refusal counts

    def check(self, append: ParsedAppend) -> PreparedBatch:
        """The part of :meth:`prepare` after :meth:`follow`. It changes nothing here, so it may run
        beside the owner's calls, as long as no append has one of the names of this one."""
        append.newest, append.other_offsets = {}, []
        if append.conditions is not None:
            self._check_record_ids(append)
            self._check(append)
        versions = self._next_versions(append.records, append.newest)
        draft = with_versions(append.draft, append.plain, versions, self._compression_level)
        return PreparedBatch(draft, append.records, versions)

    def expect(self, prepared: PreparedBatch) -> PreparedBatch:
        """Note that this is probably the next batch of the log, and return it."""
        self._prepared = prepared
        return prepared

    def appended(self, batch: Batch) -> None:
        """Note that ``batch`` was appended. Without this call, the next ``prepare`` reads it from
        the log."""
        if self._known_index == batch.header.index - 1:
            with suppress(IndexBehind):
                self._add(batch)

    def versions_of(self, batch: Batch) -> tuple[Sequence[KeyedRecord], Sequence[int]]:
        """As :func:`versions_of`, but a batch that is known here is not parsed again."""
        known = self._batches.get(batch.header.index)
        if known is not None:
            header, records, versions = known
            # After a truncation of the log, another batch may have the same index.
            if header is batch.header:
                return records, versions
        return versions_of(batch)

    def query(
        self, key: bytes, version: int, limit: int, offsets: range, *, reverse: bool
    ) -> Callable[[], Sequence[Entry]] | None:
        """A call of :meth:`KeyIndex.entries` that includes the batches which the index lacks now.
        Any thread may make it later. It is right unless ``KeyIndex.deletions`` has changed by then.

        The result is joined from two sources. Suppose that a key has these records::

            version   0  1  2  3 | 4  5 | 6
                      the index  | recent: 4 and 5 are committed, and 6 is not

        From version 2 with a limit of 3, the index gives 2 and 3, and ``recent`` adds 4. In reverse
        from version 6, ``recent`` gives 5 and 4, and the index adds 3.

        Args:
            offsets: those of the records to find. It ends where the committed records end.

        Returns:
            None if these batches may delete records of ``key``. Only the index applies deletions,
            so the caller must wait for the index and ask it.

        Raises:
            IndexBehind, DamagedIndex
        """
        self.follow()
        recent = self._recent(key)
        if recent is None:
            return None
        find = self._index.entries
        return partial(self._joined, find, recent, key, version, limit, offsets, reverse)

    def peek(
        self, key: bytes, version: int, limit: int, offsets: range, through: int, *, reverse: bool
    ) -> Sequence[Entry]:
        """The result of :meth:`query`, beside the owner's calls. It takes no lock, and changes
        nothing. ``through`` is the index of the last committed batch.

        Raises:
            WouldBlock: memory does not have the answer.
        """
        entries = self._entries
        if self._known_index < through or self._index.covered_index < self._released_index:
            raise WouldBlock
        recent = self._recent(key)
        # `reset` may have run meanwhile, or be running. Later batches are beyond `offsets`.
        if recent is None or self._known_index < through or self._entries is not entries:
            raise WouldBlock
        return self._joined(self._index.peek, recent, key, version, limit, offsets, reverse)

    def _recent(self, key: bytes) -> list[Entry] | None:
        """A copy of the recent entries of ``key``. None: recent batches may delete its records."""
        recent = self._entries.get(key, [])[:]
        is_truncation_pending = self._truncated_index > self._released_index
        return None if is_truncation_pending or (recent and recent[0].is_tombstone) else recent

    def _joined(
        self,
        find: Callable[..., Sequence[Entry]],
        recent: list[Entry],
        key: bytes,
        version: int,
        limit: int,
        offsets: range,
        reverse: bool,
    ) -> Sequence[Entry]:
        index = self._index
        if not recent:
            return find(key, version, limit, reverse=reverse, min_offset=offsets.start)

        # Another thread may be adding the recent entries to the index. So the index is asked only
        # for lower versions, and not at all if the result cannot have any.
        first_version = recent[0].version
        # Only `recent[begin:end]` are committed and not deleted.
        begin = bisect_left(recent, max(offsets.start, index.start_offset), key=_OFFSET)
        end = bisect_left(recent, offsets.stop, key=_OFFSET)
        if reverse:
            # The newest records come first, so the index only fills what is left of the limit.
            end = min(end, bisect_right(recent, version, key=_VERSION))
            found = recent[max(begin, end - limit) : end][::-1]
            if first_version > 0 and len(found) < limit:
                version = min(version, first_version - 1)
                limit -= len(found)
                found += find(key, version, limit, reverse=True, min_offset=offsets.start)
            return found
        found = []
        if version < first_version:
            indexed = find(key, version, limit, min_offset=offsets.start)
            # By now the index may also have some of `recent`, which must not appear twice.
            found += indexed[: bisect_left(indexed, first_version, key=_VERSION)]
        else:
            begin = max(begin, bisect_left(recent, version, key=_VERSION))
        return found + recent[begin : min(end, begin + limit - len(found))]

    def reset(self) -> None:
        """Forget the batches that are not in the index: the log may have others now."""
        none = Index(0)
        self.resets += 1
        # Without a call in between, so that a signal handler cannot leave this half done.
        # `peek` relies on the order.
        self._known_index = self._released_index = self._truncated_index = none
        self._batches, self._entries, self._record_ids = {}, {}, {}

    # -- the end of the log ---------------------------------------------------------------------

    def follow(self) -> None:
        """Make the recent batches those between the end of the index and the end of the log. Raises
        IndexBehind if that would take too long, or too much memory, and DamagedIndex."""
        last_index = self._log.last_index
        covered_index = self._index.covered_index
        if self._known_index > last_index or covered_index < self._released_index:
            # The log was truncated, or the index was lost.
            self.reset()
        if covered_index != self._released_index:
            self._release(covered_index)
        if self._known_index == last_index:
            return
        first = self._index.first_needed(max(self._known_index, covered_index) + 1)
        if first is None:
            # The next batches are only in object storage, from where the index has to get them.
            self.reset()
            raise IndexBehind
        self._known_index = Index(first - 1)
        while self._known_index < last_index:
            if last_index - self._known_index > self._max_gap:
                self.reset()
                raise IndexBehind
            for batch in self._log.slice(self._known_index + 1, _READ_BYTES):
                self._add(batch)

    def _add(self, batch: Batch) -> None:
        """Add the batch after ``_known_index``. Can be repeated after an interruption."""
        header = batch.header
        if header.index <= self._index.missed_through:
            check_not_compacted(header)
        if header.kind is Kind.RECORDS:
            prepared, self._prepared = self._prepared, None
            if prepared is not None and prepared.draft.body is batch.body:
                _, records, versions = prepared
            else:
                records, versions = versions_of(batch)
            assigned = versions or self._counted_versions(header, records)
            if not self._batches:
                self._first_offset = header.base_offset
            self._batches[header.index] = header, records, versions
            self._add_records(header.base_offset, records, assigned)
        elif header.kind is Kind.COMMAND and truncation_of(batch.body) is not None:
            self._truncated_index = header.index
        # A gap, which replaces batches that compaction has removed, covers several indexes.
        self._known_index = Index(header.index + header.index_count - 1)

    def _counted_versions(
        self, header: BatchHeader, records: Sequence[KeyedRecord]
    ) -> tuple[int, ...]:
        """The versions of a batch that has none, because the index was far behind at its append."""
        found: _Newest = {}
        versions = self._next_versions(records, found)
        if any(each and each.offset >= header.base_offset for each in found.values()):
            # Another thread has just added the batch to the index, so its records counted twice.
            self.reset()
            raise IndexBehind
        return versions

    def _add_records(
        self, base_offset: int, records: Sequence[KeyedRecord], versions: Sequence[int]
    ) -> None:
        """Add the records of one batch to ``_entries`` and ``_record_ids``."""
        for record, version in zip(records, versions, strict=True):
            delta, key, is_tombstone, record_id, _ = record
            offset = Offset(base_offset + delta)
            entry = Entry(version, offset, is_tombstone)
            entries = self._entries.get(key)
            if entries is None or is_tombstone:
                self._entries[key] = [entry]
            else:
                while entries and entries[-1].version >= version and not entries[-1].is_tombstone:
                    # All records of the key were deleted, and its versions begin again.
                    entries.pop()
                entries.append(entry)
            if record_id:
                self._record_ids[record_id] = offset

    def _release(self, covered_index: Index) -> None:
        """Forget the batches that are in the index now."""
        for index in list(takewhile(covered_index.__ge__, self._batches)):
            header, _, _ = self._batches[index]
            self._first_offset = header.next_offset
            del self._batches[index]
        first = self._first_offset
        # Few records remain, so copying them takes less time than deleting the others.
        self._entries = {
            key: entries[bisect_left(entries, first, key=_OFFSET) :]
            for key, entries in self._entries.items()
            if entries and entries[-1].offset >= first
        }
        self._record_ids = {
            record_id: offset for record_id, offset in self._record_ids.items() if offset >= first
        }
        self._released_index = covered_index

    def _find(self, key: bytes, found: _Newest) -> Entry | None:
        """The newest record of ``key`` that is not deleted."""
        if key not in found:
            recent = self._entries.get(key)
            if recent and recent[-1].offset >= self._index.start_offset:
                found[key] = recent[-1]
            else:
                found[key] = self._index.newest(key)
        return found[key]

    def _next_versions(self, records: Sequence[KeyedRecord], found: _Newest) -> tuple[int, ...]:
        """The versions that ``records`` get at the end of the log. A key may occur several
        times."""
        newest: dict[bytes, int] = {}
        versions = []
        for record in records:
            version = newest.get(record.key)
            if version is None:
                known = self._find(record.key, found)
                version = -1 if known is None else known.version
            newest[record.key] = version = version + 1
            versions.append(version)
        return tuple(versions)

    def _check_record_ids(self, append: ParsedAppend) -> None:
        """Raise KnownRecordId if a record that is not deleted has the id of a new one."""
        for record in append.records:
            if record.record_id:
                offset = self._record_ids.get(record.record_id)
                if offset is None or offset < self._index.start_offset:
                    offset = self._index.offset_of(record.record_id)
                if offset is not None:
                    # If this append repeats an earlier one, the record has the same place in both.
                    first = max(offset - record.delta, self._index.start_offset)
                    append.other_offsets.append(first)
                    raise KnownRecordId(record.record_id, Offset(first), offset)

    def _check(self, append: ParsedAppend) -> None:
        """Raise ConditionFailed with all conditions that are not met. A condition is a ``KeyState``
        (absent or present), a ``KeySpan`` (still exactly these records), or the newest version."""
        failed = []
        for key, wanted in (append.conditions or {}).items():
            known = self._find(key, append.newest)
            actual = None if known is None or known.is_tombstone else known.version
            if isinstance(wanted, KeyState):
                is_met = (actual is None) == (wanted is ABSENT)
            elif isinstance(wanted, KeySpan):
                is_newest = known is not None and known.offset == wanted.last_offset
                is_met = is_newest and self._still_has(key, wanted.first_offset)
                append.other_offsets.append(wanted.first_offset)
            else:
                # A tombstone has a version too, which a writer may expect.
                is_met = known is not None and known.version == wanted
            if not is_met:
                failed.append(FailedCondition(key, shown_expectation(wanted), actual))
        if failed:
            raise ConditionFailed(failed)

    def _still_has(self, key: bytes, offset: int) -> bool:
        """Whether it is certain that neither retention, a truncation nor compaction has removed
        the record of ``key`` at ``offset``. They all remove the oldest records of a key."""
        is_truncation_pending = self._truncated_index > self._released_index
        if is_truncation_pending or offset < self._index.start_offset:
            return False
        if self._batches and offset >= self._first_offset:
            return True
        oldest = self._index.entries(key, 0, 1)
        return bool(oldest) and oldest[0].offset <= offset
