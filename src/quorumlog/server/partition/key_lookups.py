"""Keeps the lookups of a keyed append out of the event loop, and atomic with the append.

``KeyedAppends`` checks an append against the end of the log, for which it queries the key index.
The loop does that if memory has all that it needs. Otherwise the append *claims* its keys and
record ids, and a thread checks it. Only appends with one of these wait, in the order of their
claims. So the result still holds when the thread returns, whatever was appended meanwhile.

Before that, ``RecentKeys`` has to *follow* the log to its end. After an election or a
large batch, a thread does that too, and all calls wait for it.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Set
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeVar

from quorumlog._base.runtime.cached_reads import WouldBlock, cached
from quorumlog._base.runtime.scheduler import Work
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import InvariantViolation, NotLeader, QuorumlogError, StorageError
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.indexed import LIBRARY_TAGS, TAGS
from quorumlog.log.key_index.appends import KeyedAppends, ParsedAppend, UploadsNeeded
from quorumlog.log.key_index.index import IndexBehind
from quorumlog.log.key_index.queries import ReadNeeded
from quorumlog.log.key_index.recent import PreparedBatch
from quorumlog.replication.replica import Replica
from quorumlog.types import ExpectedVersions, VersionedRecord

if TYPE_CHECKING:
    from quorumlog.log.key_index.query_check import QueryCheck

T = TypeVar("T")

_LOOP_RECORDS: Final = 256
"""Work on more records or conditions than these takes too long for the event loop."""
_LOOP_TAGS: Final = 4096
_MIN_TAG_BYTES: Final = len('"a",')


class LookupNeeded(Exception):
    """A signal that nothing was appended, because the key index needs a thread. Await ``wait()``,
    which raises nothing, and repeat the append with all its checks before the next ``await``."""

    def __init__(self, wait: Callable[[], Awaitable[None]]) -> None:
        super().__init__()
        self.wait = wait


class KeysOwner(Protocol):
    """The one that answers for the memory of the recent keys."""

    def may_follow(self) -> bool:
        """Whether the keys that the index lacks may be read into memory."""

    def count_keys(self) -> None:
        """Called after a thread has changed the recent keys."""

    async def uploaded_record(self, offset: int) -> VersionedRecord | None:
        """The record at ``offset``, from object storage. None: it is removed."""


class _LookedUp(NamedTuple):
    """The outcome of the check of an append that has waited, and is about to be repeated."""

    draft: Draft
    conditions: ExpectedVersions | None
    last_index: int
    outcome: PreparedBatch | Exception


class KeyLookups:
    """Runs the calls of a leader's ``appends``."""

    def __init__(self, replica: Replica, appends: KeyedAppends, owner: KeysOwner) -> None:
        self._owner = owner
        self._replica = replica
        self._recent = appends.recent
        self._index = appends.recent.index
        self._appends = appends
        self._term = 0
        self._following: asyncio.Task[None] | None = None
        """While this runs, a thread changes the recent keys."""
        self._claims: dict[asyncio.Event, Set[bytes]] = {}
        """The end of each claim, with its keys and ids, oldest first. A waiting call has one."""
        self._looked_up: _LookedUp | None = None
        self._is_closed = False

    @property
    def is_current(self) -> bool:
        """Whether the recent keys are of this term, and no thread changes them. For any thread."""
        return self.is_of_this_term and self._following is None

    @property
    def is_of_this_term(self) -> bool:
        """If not, the next call by key drops the recent keys."""
        return self._term == self._replica.core.term

    @property
    def has_outcome(self) -> bool:
        """Whether an append has just been checked in a thread, and is about to be repeated."""
        return self._looked_up is not None

    async def close(self) -> None:
        """Refuse the calls that wait, because their threads may find the index closed."""
        self._is_closed = True
        if self._following is not None:
            await asyncio.wait([self._following])

    def prepare(self, draft: Draft, conditions: ExpectedVersions | None) -> PreparedBatch:
        """As :meth:`KeyedAppends.prepare`. Also raises LookupNeeded and NotLeader, and IndexBehind
        even without conditions."""
        known, self._looked_up = self._looked_up, None
        if (
            known is not None
            and known.last_index == self._replica.log.last_index
            and (known.draft, known.conditions) == (draft, conditions)
        ):
            if isinstance(known.outcome, Exception):
                raise known.outcome
            return self._recent.expect(known.outcome)
        append = None
        if fits_loop(draft, conditions):
            append = ParsedAppend(draft, conditions)
            try:
                return self._recent.expect(self.check_at_once(append))
            except WouldBlock:
                pass
        raise LookupNeeded(partial(self._look_up, draft, conditions, append))

    def check_at_once(self, append: ParsedAppend) -> PreparedBatch:
        """As :meth:`KeyedAppends.check`, at the end of the log. Also raises WouldBlock and
        IndexBehind."""
        if self._claims and self._claims_on(append.names()):
            raise WouldBlock
        self.follow_at_once()
        return cached(partial(self._appends.check, append))

    def check_query(self, query: "QueryCheck") -> None:
        """As :meth:`QueryCheck.check`, just before the append. What would take long or need the
        disk is left to the read. Also raises LookupNeeded."""
        try:
            self.follow_at_once()
        except WouldBlock:
            raise LookupNeeded(self._follow_quietly) from None
        if query.is_large:
            raise ReadNeeded
        try:
            cached(partial(query.check, self._recent))
        except WouldBlock:
            raise ReadNeeded from None

    async def _follow_quietly(self) -> None:
        with suppress(IndexBehind, NotLeader, StorageError):  # the repeated append gets these
            await self.follow()

    @asynccontextmanager
    async def claim(self, names: Set[bytes]) -> AsyncIterator[None]:
        """Wait for the earlier claims on these keys and ids. Later appends with one of them wait
        until the task suspends after the block."""
        earlier = self._claims_on(names)
        ended = asyncio.Event()
        self._claims[ended] = names
        try:
            # The newest usually ends last, so the task is woken once.
            for each in reversed(earlier):
                await each.wait()
            yield
        finally:
            del self._claims[ended]
            ended.set()

    def follow_at_once(self) -> None:
        """As :meth:`RecentKeys.follow`, or raise WouldBlock."""
        if self._following is not None:
            raise WouldBlock
        term = self._replica.core.term
        if term != self._term:
            # Another node led in the meantime. The log may have other batches at its end.
            self._recent.reset()
            self._term = term
        if not self._recent.has_followed:
            if self._recent.backlog() > _LOOP_RECORDS:
                if not self._owner.may_follow():
                    self._recent.reset()
                    raise IndexBehind
                raise WouldBlock
            try:
                cached(self._recent.follow)
            except StorageError:
                raise WouldBlock from None  # a thread can wait for the repair of a corrupt batch

    async def follow(self) -> None:
        """As :meth:`RecentKeys.follow`, which holds until the next ``await``. Also raises
        NotLeader."""
        while True:
            self._check_serves()
            try:
                return self.follow_at_once()
            except WouldBlock:
                pass
            following = self._following or self._start_following()
            await asyncio.wait([following])
            self._check_serves()
            following.result()

    def drop_indexed(self) -> None:
        """Drop the recent keys that the index has by now, in the background if they are many. An
        error is left to the next call by key."""
        if self._following is not None or self._is_closed:
            return
        try:
            self.follow_at_once()
        except WouldBlock:
            self._start_following()
        except InvariantViolation:
            raise
        except (IndexBehind, QuorumlogError):
            pass

    def drop_all(self) -> None:
        """Drop the recent keys, unless a thread changes them. The next call by key reads them."""
        if self._following is None:
            self._recent.reset()

    def _start_following(self) -> "asyncio.Task[None]":
        # In a task, because the cancellation of a call would not stop the thread.
        self._following = start_task(self._follow_in_thread())
        self._following.add_done_callback(retrieve_error)
        return self._following

    async def _follow_in_thread(self) -> None:
        before = self._log_state()
        try:
            # In a class of its own, or the partition would wait behind the lookups of this client.
            await self._replica.reads.in_thread(self._recent.follow, Work.CATCH_UP)
        except Exception:
            if self._log_state() == before:
                raise
        finally:
            self._following = None
        if self._log_state() != before:
            self._recent.reset()
        self._owner.count_keys()

    async def _look_up(
        self, draft: Draft, conditions: ExpectedVersions | None, parsed: ParsedAppend | None
    ) -> None:
        """``parsed`` is None if the append is too large for the event loop."""
        outcome: PreparedBatch | Exception
        try:
            if parsed is None:
                parse = partial(_parse, draft, conditions)
                append, names = await self._replica.reads.in_thread(parse, Work.BULK_WRITE)
            else:
                append, names = parsed, parsed.names()
            async with self.claim(names):
                outcome = await self._check_claimed(append)
        except Exception as error:
            outcome = error
        self._looked_up = _LookedUp(draft, conditions, self._replica.log.last_index, outcome)
        # Another check may refuse the append before it asks for this.
        asyncio.get_running_loop().call_soon(self._forget_lookup)

    async def _check_claimed(self, append: ParsedAppend) -> PreparedBatch | Exception:
        index, check = self._index, partial(self._appends.check, append)
        reads = self._replica.reads
        run = reads.run if fits_loop(append.draft, append.conditions) else reads.in_thread
        while True:
            await self.follow()
            term, start_offset = self._term, index.start_offset
            outcome: PreparedBatch | Exception
            try:
                # Not as a read, or it would wait behind the replays of this client.
                outcome = await run(check, Work.BULK_WRITE)
            except UploadsNeeded as needed:
                for offset in needed.offsets:
                    append.uploaded[offset] = await self._owner.uploaded_record(offset)
                continue
            except InvariantViolation:
                raise
            except Exception as error:
                outcome = error
            self._check_serves()
            # Retention voids only a check that it concerns, or a long one could starve.
            is_expired = append.relies_on(range(start_offset, index.start_offset))
            is_void = is_expired or isinstance(outcome, IndexBehind)
            if term == self._replica.core.term and not is_void:
                return outcome

    def _claims_on(self, names: Set[bytes]) -> list[asyncio.Event]:
        return [ended for ended, claimed in self._claims.items() if not claimed.isdisjoint(names)]

    def _forget_lookup(self) -> None:
        self._looked_up = None

    def _check_serves(self) -> None:
        if self._is_closed:
            raise NotLeader("this node has closed the key index of the partition")
        if not self._replica.serving:
            raise NotLeader("the leader has changed during a lookup in the key index")

    def _log_state(self) -> tuple[int, ...]:
        """If this changes while a thread follows the log, its result or error is void."""
        replica, index = self._replica, self._index
        offsets = index.start_offset, replica.log.start_offset
        return replica.core.term, replica.serving, index.discards, *offsets


def fits_loop(draft: Draft, conditions: ExpectedVersions | None) -> bool:
    """Whether an append is small enough to be checked in the event loop."""
    if len(draft.body) > _LOOP_TAGS * _MIN_TAG_BYTES and _may_have_many_tags(draft):
        return False
    return draft.record_count <= _LOOP_RECORDS and len(conditions or ()) <= _LOOP_RECORDS


def _may_have_many_tags(draft: Draft) -> bool:
    """An estimate without parsing. It cannot look into a compressed body."""
    body = bytes(draft.body)
    has_tags = TAGS.encode() in body or LIBRARY_TAGS.encode() in body
    return has_tags and body.count(b'",') > _LOOP_TAGS


def _parse(draft: Draft, conditions: ExpectedVersions | None) -> tuple[ParsedAppend, Set[bytes]]:
    append = ParsedAppend(draft, conditions)
    return append, append.names()


async def after_lookups(append: Callable[[], T]) -> T:
    """Call ``append`` until it does not raise LookupNeeded."""
    while True:
        try:
            return append()
        except LookupNeeded as lookup:
            await lookup.wait()


def retrieve_error(done: "asyncio.Future[T]") -> None:
    """The caller may be gone, and asyncio would log an error that nobody has read."""
    if not done.cancelled():
        done.exception()
