"""The key index of one partition on this node.

The index leads from a key and a version, the number of a record within its key, to the record's
offset. Event stores need it to read a stream, and to append only at an expected version.

The index is not replicated. Each replica derives it from its log, and builds it again if it is
damaged. Its *store* on disk follows the committed batches in the background, and has those through
``covered_index``. The leader also keeps the keys of the later batches in memory (``RecentKeys``),
so that it can check an append without waiting for the store. All partitions of a node share a
budget for these keys (:mod:`.key_memory`).

``control/key_indexes.py`` opens the index if the topic's settings ask for one, and advances it.
The index also covers the records that have moved to the bucket, so a rebuild downloads them.

The rules are in ``log/key_index/``. The event loop runs them with memory and the page cache, and
threads read the disk: for appends through :mod:`.key_lookups`, and for reads through
:mod:`.key_reads`. After ``IndexBehind``, a caller awaits ``catch_up``, and repeats its call.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from quorumlog._base.ports import Executor
from quorumlog._base.runtime.cached_reads import WouldBlock
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import (
    Corrupt,
    InvariantViolation,
    NotLeader,
    OffsetOutOfRange,
    Overloaded,
    QuorumlogError,
    StorageError,
    Unavailable,
)
from quorumlog.log.format.batch import Batch, Draft, Kind
from quorumlog.log.key_index.appends import KeyedAppends
from quorumlog.log.key_index.index import IndexBehind, KeyIndex
from quorumlog.log.key_index.queries import SearchCondition
from quorumlog.log.key_index.reading import decode_versioned
from quorumlog.log.key_index.recent import RECORD_BYTES, PreparedBatch, RecentKeys
from quorumlog.log.key_index.store import Found, KeyStore
from quorumlog.log.throttle import Stopped
from quorumlog.protocol.advice import INDEX_IS_BUILT
from quorumlog.replication.readiness import KEY_INDEX, Backlog
from quorumlog.replication.replica import Replica
from quorumlog.server.partition.bucket.reader import BucketReader
from quorumlog.server.partition.key_lookups import KeyLookups, LookupNeeded
from quorumlog.server.partition.key_memory import KeyMemory
from quorumlog.server.partition.key_pages import IndexPages, KeyPages
from quorumlog.server.partition.uploaded import UploadedRecords, count_offsets
from quorumlog.types import ExpectedVersions, Offset, VersionedRecord

_log = get_logger(__name__)

T = TypeVar("T")

_MAX_GAP: Final = 1000
"""The most batches by which the store may be behind the log for the leader to check conditions. A
new leader reads them before its first append."""

_HELD_RECORDS: Final = 4000
"""With more records in the leader's memory, the store follows at once. To drop many of them, or to
visit them in a garbage collection, would pause the event loop."""

_MAX_HELD_RECORDS: Final = 10_000
"""While the store lacks more committed records that are in the leader's memory, appends wait."""

_COUNT_STEP_BYTES: Final = 16 * 1024
"""Small appends report to the node's budget only after this much, which keeps them fast."""

_MERGE_STEPS: Final = 8
"""Steps of maintenance after each step of a busy leader's store. Without them its runs pile up
until a whole merge has to come first, and appends would wait for that."""

_BUILD_RECORDS: Final = 20_000
"""If a store lacks more records than these when it is opened or cleared, it is being *built*. Calls
by key then wait for it, although there may be few batches: reading them would fill the memory,
and do the work twice."""

_BUILD_WAIT_S: Final = 2.0
"""After this much of a build, calls are refused at once. A call that waited longer would run into
the timeout of its attempt, and its client would not learn the cause."""

_CATCH_UP_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 0.05


class PartitionKeyIndex:
    """The key index of one replica, for callers in the event loop.

    Blocking work runs on ``executor``. :meth:`advance` and :meth:`maintain` have to be called from
    time to time.
    """

    def __init__(
        self,
        replica: Replica,
        store: KeyStore,
        executor: Executor,
        reader: BucketReader,
        pages: KeyPages,
        memory: KeyMemory,
    ) -> None:
        self.replica = replica
        self._executor = executor
        self.uploaded = UploadedRecords(replica, reader)
        self._index = KeyIndex(replica.log, store, self.uploaded)
        self.recent = RecentKeys(replica.log, self._index, _MAX_GAP)
        self.appends = KeyedAppends(self.recent)
        self.pages = IndexPages(pages)
        self.lookups = KeyLookups(replica, self.appends, self)
        self._memory = memory
        self._uncounted_bytes = 0
        self._looked_up_bytes = 0
        """The memory of the appends that are being checked in threads."""
        self._prepared = 0, 0
        """The index and the memory of the last prepared batch, which is not recent yet."""
        self._stall = ""
        """Why the index has last failed to advance, or empty."""
        self._has_more_steps = False
        self._stepped = asyncio.Event()
        """Wakes the appends that wait for the store, all at once, so that none starves."""
        self.is_closing = False
        self._advancing: asyncio.Task[None] | None = None
        self._maintaining: asyncio.Task[None] | None = None
        self._build_index = 0
        """The last batch of the latest build. 0: there was none."""
        self._build_deadline_s = 0.0

    async def open(self) -> None:
        """Raises StorageError."""
        try:
            await self._executor.run(self._index.open)
        except StorageError as error:
            self.replica.reads.report(error)
            if isinstance(error, Corrupt):  # the store is open by then
                await self._executor.run(self._index.close)
            raise
        self._note_build()

    def _note_build(self) -> None:
        if self._index.missing_records > _BUILD_RECORDS:
            self._build_index = self.replica.log.last_index
            self._build_deadline_s = asyncio.get_running_loop().time() + _BUILD_WAIT_S

    def _is_building(self) -> bool:
        covered_index = self._index.covered_index
        return covered_index < self._build_index and covered_index < self.replica.applied_index

    @property
    def must_wait_for_build(self) -> bool:
        """Whether calls may not use the log in place of the store. They may if the build cannot
        continue, as on a full disk."""
        return self._build_index > 0 and not self._stall and self._is_building()

    async def close(self) -> None:
        self.is_closing = True
        self._index.stop()
        self.count_keys()
        for task in (self._advancing, self._maintaining):
            if task is not None:
                await asyncio.wait([task])
        await self.lookups.close()
        await self._executor.run(self._index.close)

    def prepare(self, draft: Draft, conditions: ExpectedVersions | None = None) -> PreparedBatch:
        """Check ``conditions``, and give the records their versions (:meth:`KeyedAppends.prepare`).

        Only for the leader, which must append the batch before the next call, or not at all. Raises
        what that method raises, and also LookupNeeded, NotLeader and Overloaded.
        """
        if conditions is not None and self.must_wait_for_build:
            raise IndexBehind
        added_bytes = RECORD_BYTES * draft.record_count
        if self._must_wait(added_bytes) and not self.lookups.has_outcome:
            raise LookupNeeded(partial(self._wait_for_store, added_bytes))
        try:
            prepared = self.lookups.prepare(draft, conditions)
        except LookupNeeded as lookup:
            raise LookupNeeded(partial(self._look_up, lookup.wait, added_bytes)) from None
        except (IndexBehind, Corrupt) as error:
            if conditions is not None:
                raise
            if self.appends.needs_index(draft):
                self.advance()
                raise Overloaded(
                    f"{INDEX_IS_BUILT}, and a tombstone has to wait for that: try again later"
                ) from error
            # An append without conditions does not have to wait for the rebuild.
            return PreparedBatch(draft, (), ())
        if self.recent.held_records > _HELD_RECORDS and not self._stall:
            self.advance()
        self._uncounted_bytes += added_bytes + len(draft.body)  # which may be mostly keys
        if self._uncounted_bytes > _COUNT_STEP_BYTES:
            self._prepared, self._uncounted_bytes = (self.replica.log.next_index, added_bytes), 0
            self.count_keys()
        return prepared

    async def _look_up(self, wait: Callable[[], Awaitable[None]], added_bytes: int) -> None:
        self._looked_up_bytes += added_bytes
        self.count_keys()
        try:
            await wait()
        finally:
            self._looked_up_bytes -= added_bytes
            self.count_keys()

    def count_keys(self) -> None:
        """Tell the node's budget what this partition keeps."""
        batch_index, prepared_bytes = self._prepared
        held_bytes = self.recent.held_bytes + self._looked_up_bytes
        if batch_index > self.recent.known_index:
            held_bytes += prepared_bytes
        if self._memory.count(self, 0 if self.is_closing else held_bytes):
            self._stepped.set()
            self._stepped.clear()

    def may_follow(self) -> bool:
        """Whether the keys that the store lacks may be in memory. If it is going to lack them for
        long, they get only what the other partitions can spare."""
        if not self._is_held_up():
            return True
        size_bytes = max(self.recent.held_bytes, RECORD_BYTES * self._index.missing_records)
        return self._memory.can_spare(self, size_bytes)

    def _is_held_up(self) -> bool:
        """Whether the store is behind, and will not follow soon."""
        is_behind = self._index.covered_index < self.replica.applied_index
        return is_behind and (bool(self._stall) or self._is_building())

    def _must_wait(self, added_bytes: int) -> bool:
        """Whether an append has to wait for the stores, because of their keys in memory."""
        if not self._memory.is_half_full:
            return self._holds_too_many()
        self._memory.hurry()
        if self._holds_too_many():
            return True
        if self._memory.admits(self, added_bytes) or self.is_closing or not self.replica.serving:
            return False
        return not self._is_held_up()

    def _holds_too_many(self) -> bool:
        """Whether appends have to wait for the store. Not if that could take long."""
        if self.recent.held_records <= _MAX_HELD_RECORDS or not self.lookups.is_of_this_term:
            return False
        index, replica = self._index, self.replica
        if self._stall or self.is_closing or self._is_building() or not replica.serving:
            return False
        uncommitted = replica.log.end_offset - replica.high_watermark.value
        is_behind = index.covered_index < replica.applied_index
        return is_behind and index.missing_records - uncommitted > _MAX_HELD_RECORDS

    async def _wait_for_store(self, added_bytes: int) -> None:
        while self._must_wait(added_bytes):
            self.advance()
            with suppress(TimeoutError):
                async with asyncio.timeout(_RETRY_S):  # to notice a failure, or another leader
                    await self._stepped.wait()

    def advance(self) -> None:
        """Add the batches that were applied since the last call, in the background."""
        self._drop_keys()
        index = self._index
        is_due = index.is_damaged or index.covered_index < self.replica.applied_index
        if is_due and self._advancing is None:
            self._advancing = start_task(self._advance())

    def _drop_keys(self) -> None:
        """Free what need not stay in memory. A partition without calls would keep it for good."""
        batch_index, prepared_bytes = self._prepared
        if self.is_closing or not (self.recent.held_bytes or prepared_bytes):
            return
        if not (self.replica.serving and self.lookups.is_of_this_term and self.may_follow()):
            self.lookups.drop_all()
            self._prepared = 0, 0
        elif not self.recent.has_released or batch_index > self.replica.log.last_index:
            self.lookups.drop_indexed()
            self._prepared = 0, 0
        self.count_keys()

    async def _advance(self) -> None:
        try:
            if self._index.is_damaged:
                await self._executor.run(self._index.discard_if_damaged)
                self._note_build()
                self.replica.readiness.state_discarded()
            if await self._add_uploaded():
                await self._add_applied()
        except QuorumlogError as error:
            # The next call tries again.
            self._stall = str(error)
            _log.warning("key_index_not_advanced", group=self.replica.group, error=str(error))
        finally:
            self._advancing = None
            self._has_more_steps = False
        if self._memory.is_half_full:
            self._drop_keys()

    async def _add_applied(self) -> None:
        """In steps, because the indexes of all partitions share one thread."""
        index, through = self._index, self.replica.applied_index
        is_step = True
        step = partial(index.advance, through, self.recent.versions_of, is_step)
        while True:
            covered_index, discards = index.covered_index, index.discards
            await self.replica.reads.retrying(partial(self._executor.run, step))
            self._stall = ""
            if index.discards != discards:
                self._note_build()
                self.replica.readiness.state_discarded()
            if index.covered_index > covered_index:
                self._stepped.set()
                self._stepped.clear()
            if not covered_index < index.covered_index < through:
                return
            self._has_more_steps = True
            await self._maintain_between_steps()

    async def _maintain_between_steps(self) -> None:
        """A build merges only when it has to, because merging many runs at once is less work."""
        index, now_s = self._index, asyncio.get_running_loop().time
        is_busy = self.replica.serving and self.recent.held_records > _HELD_RECORDS
        steps = _MERGE_STEPS if is_busy and not self._is_building() else 0
        while (steps > 0 or index.is_crowded()) and index.needs_maintenance(now_s()):
            await self._maintain_once(now_s())
            steps -= 1

    async def _maintain_once(self, now_s: float) -> None:
        await self._executor.run(partial(self._index.maintain, now_s))

    @property
    def backlog(self) -> Backlog | None:
        """What the index lacks of the applied batches; None if calls by key need not wait."""
        index, replica = self._index, self.replica
        gap = replica.applied_index - index.covered_index
        can_use_log = gap <= _MAX_GAP and not index.lacks_older
        if gap <= 0 or (self._stall and can_use_log):
            return None
        done = replica.log.end_offset - index.missing_records
        return Backlog(KEY_INDEX, done, replica.high_watermark.value, self._stall)

    def maintain(self) -> None:
        """Flush or merge the store in the background, as far as that is due. Also report
        what the writer of the position files could not read."""
        log = self.replica.log
        if log.needs_positions and log.positions.damage is not None:
            self.replica.reads.report(log.positions.damage)
            log.positions.damage = None
        if self._maintaining is None and self._needs_maintenance():
            self._maintaining = start_task(self._maintain())

    def _needs_maintenance(self) -> bool:
        if self._has_more_steps:
            return False  # it is done between these steps
        now_s = asyncio.get_running_loop().time()
        index = self._index
        is_due = index.needs_maintenance(now_s) or index.needs_tag_check(now_s)
        return self.uploaded.is_known and is_due

    async def _maintain(self) -> None:
        index, now_s = self._index, asyncio.get_running_loop().time
        try:
            while self._needs_maintenance():
                if index.needs_maintenance(now_s()):
                    await self._maintain_once(now_s())
                else:
                    await self._check_some_tags()
                await defer(Work.MAINTENANCE)
        except QuorumlogError as error:
            index.pause_maintenance(now_s(), error)
        finally:
            self._maintaining = None

    async def _check_some_tags(self) -> None:
        index, first = self._index, self._index.first_unchecked
        older = None
        if first is not None and index.first_needed(first) is None:
            older = await self.uploaded.batches_from(first)
        step = partial(self._executor.run, partial(index.check_tags, older))
        await self.replica.reads.retrying(step)

    async def check_tags(self) -> None:
        """Wait until a search for a tag need not scan. Raises as :meth:`catch_up`."""
        self._index.expect_tags()
        deadline_s = asyncio.get_running_loop().time() + _BUILD_WAIT_S
        while self._index.first_unchecked is not None:
            if asyncio.get_running_loop().time() >= deadline_s:
                raise Unavailable(
                    f"{INDEX_IS_BUILT}: it searches the records of an earlier release for tags, "
                    f"and is at batch {self._index.first_unchecked} of {self.covered_index}"
                )
            self.maintain()
            await asyncio.sleep(_RETRY_S)

    @property
    def missing_records(self) -> int:
        """About how many records the index still has to add."""
        end = self.replica.log.end_offset
        missing = range(end - self._index.missing_records, end)
        return count_offsets(self.replica, missing)

    @property
    def lacks_uploaded(self) -> bool:
        """Whether the index needs batches that only the bucket has."""
        return self._index.lacks_older

    async def _add_uploaded(self) -> bool:
        """Add the batches that only the bucket has. Returns whether those of the log can follow."""
        while self.uploaded.is_known and not self.is_closing:
            if self._index.is_damaged or not self.lacks_uploaded:
                return True
            batches = await self.uploaded.batches_from(self._index.covered_index + 1)
            await self._executor.run(partial(self._index.add_older, batches))
            self._stall = ""
        return False

    async def catch_up(self, *, is_repeated: bool = False) -> None:
        """Wait until the index contains everything that is applied now.

        A write that ``is_repeated`` by its client waits less: the timeout of its attempt would
        leave its outcome in doubt.

        Raises:
            Unavailable: it does not within some seconds, because it is being rebuilt.
        """
        wanted = self.replica.applied_index
        wait_s = _BUILD_WAIT_S if is_repeated else _CATCH_UP_TIMEOUT_S
        deadline_s = asyncio.get_running_loop().time() + wait_s
        try:
            async with asyncio.timeout_at(
                self._build_deadline_s if self._is_building() else deadline_s
            ):
                while self._index.covered_index < wanted or self._index.is_damaged:
                    covered = self._index.covered_index
                    self.advance()
                    if self._advancing is not None:
                        await asyncio.wait([self._advancing])
                    if self._index.covered_index <= covered:
                        await asyncio.sleep(_RETRY_S)
        except TimeoutError:
            stall = f". It cannot continue: {self._stall}" if self._stall else ""
            raise Unavailable(
                f"{INDEX_IS_BUILT}: {self._index.covered_index} of {wanted} batches are done{stall}"
            ) from None

    def follow_log(self) -> None:
        """Let a read in a program's thread find the newest batches, if that is quick. Otherwise the
        next call by key does this work, and gets its error."""
        try:
            self.lookups.follow_at_once()
        except InvariantViolation:
            raise
        except (WouldBlock, IndexBehind, QuorumlogError):
            pass

    async def ask(self, query: Callable[[], T]) -> T:
        """As :meth:`KeyIndex.ask`, when the index has everything that is applied now. Raises as
        :meth:`catch_up`."""
        ask = partial(self._index.ask, query, self.replica.applied_index)
        while True:
            try:
                return await self.replica.read(ask)
            except IndexBehind:
                await self.catch_up()
            except QuorumlogError as error:
                self.check_open(error)
                raise

    def check_open(self, error: QuorumlogError) -> None:
        """Let the client try again if ``error`` may come from files that were closed meanwhile."""
        if self.is_closing or self.replica.log.is_closed:
            raise NotLeader("this node has closed the key index of the partition") from error

    def find(self, condition: SearchCondition, offsets: range, limit: int) -> Found:
        """As ``KeyIndex.find``, for any thread. If the index fails, the caller has to scan."""
        with suppress(StorageError):
            found = self._index.find(condition, offsets, limit)
            if not self.is_closing:
                return found
        return Found(offsets, None)

    async def batch_at(self, offset: int) -> Batch:
        """The batch with the record at ``offset``, which need not be committed. Only for the
        leader. Raises as the reads of ``UploadedRecords``."""
        replica = self.replica
        term = replica.core.term

        def check_leads() -> None:
            # Another leader may have replaced the batch, so neither a result nor an error counts.
            if replica.core.term != term or not replica.serving:
                raise NotLeader("the leader changed before the append")

        try:
            batch = await replica.read(partial(replica.log.batch_at, offset))
        except Exception as error:
            check_leads()
            if not isinstance(error, OffsetOutOfRange) or offset >= replica.log.start_offset:
                raise
            return await self.uploaded.batch_at(offset)
        check_leads()
        return batch

    async def uploaded_record(self, offset: int) -> VersionedRecord | None:
        """The record at ``offset``, which only the bucket has. None: it is removed. Raises as the
        reads of ``UploadedRecords``."""
        try:
            batch = await self.uploaded.batch_at(offset)
        except OffsetOutOfRange:
            return None
        if batch.header.kind is not Kind.RECORDS:
            return None
        decode = partial(decode_versioned, batch.header, batch.body, offset)
        records = await self.replica.reads.in_thread(decode, Work.BULK_WRITE)
        return records[0] if records and records[0].offset == offset else None

    @property
    def covered_index(self) -> int:
        """The store has the keys of all batches through this index."""
        return self._index.covered_index

    def forget_compacted(self, changed: Sequence[tuple[Batch, Batch | None]]) -> None:
        """Forget the records that compaction removes from the ``changed`` batches.

        Called on the thread of compaction. Raises Stopped if the index is damaged or closed, or
        cannot be written.
        """
        try:
            self._index.ask(partial(self._index.forget_compacted, changed))
        except IndexBehind as error:
            raise Stopped from error
        except StorageError as error:
            _log.warning("key_index_not_compacted", group=self.replica.group, error=str(error))
            raise Stopped from error

    async def forget_record_id(self, record_id: bytes, offset: Offset) -> None:
        """Forget the id of a record that was erased from the bucket."""
        await self._run(partial(self._index.forget_record_id, record_id, offset))

    async def may_have_deleted(self, ranges: Sequence[range], before_index: int) -> list[bool]:
        """For each range of offsets, whether a batch before ``before_index`` may have deleted a
        record in it. Raises Unavailable while the index is being built."""
        await self.catch_up()
        return await self._run(partial(self._index.may_have_deleted, ranges, before_index))

    async def forget_deleted(self, before_index: int, *, with_holes: bool) -> None:
        """Forget which records the batches before ``before_index`` have deleted, because they are
        erased from the bucket now. ``with_holes``: also forget the ranges of offsets for which the
        index cannot tell whether records were deleted."""
        await self._run(partial(self._index.forget_deleted, before_index, with_holes=with_holes))

    async def _run(self, function: Callable[[], T]) -> T:
        try:
            return await self._executor.run(partial(self._index.ask, function))
        except IndexBehind as error:
            self.advance()
            raise NotLeader(
                "the key index of this partition is damaged, and is being rebuilt"
            ) from error
