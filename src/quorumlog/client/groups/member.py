"""One member of a consumer group: its assignment, the readers of its partitions, and its commits.

A group is a table (``protocol/group_keys.py``). A member holds a *lease* in it, and has a *seat*:
the prefix of the keys with which the group's leader assigns partitions to it. The member watches
these keys. A partition goes through these states::

    assigned by the leader --> _offered --"assigned"--> _owned --"lost"--> _lost
                                                          |
    asked back by the leader -----------------------> _recalled --"revoked"--> committed, released

The words in quotes are the rebalances that the program is told about. All partitions are lost
when the lease ends or a commit fails. The member then joins again.

A commit is a transaction on the condition that the lease and each assignment still exist. So a
member that was paused cannot overwrite the positions of its successor.

The consumers for asyncio and for threads are thin layers on this. They read its cursor,
and call :meth:`Member.step` between two records. Only then does the program see a rebalance.

The member keeps three positions for each partition. Here the program is working on record 14::

    offsets   10  11 | 12  13 | 14 | 15  16
                     |        |    position = 15
                     |        processed = 14
                     committed = 12

An automatic commit stores ``processed``, so a crash repeats record 14 and does not lose it. A call
of ``commit`` stores ``position``, because the program thereby says that it has finished. Each
commit first waits for the outputs: the records that the producers of the client have accepted.

Background tasks do the rest: ``_follow`` watches the seat and makes the automatic commits, each
owned partition has a reader, and each commit runs in ``_try``. They wake a waiting ``step``.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, NamedTuple
from weakref import ref

from quorumlog._base.program_warnings import warn_of_loss
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import Tasks, after_failure
from quorumlog.client.consuming.consumed import prepare_codec
from quorumlog.client.consuming.mode import Callback
from quorumlog.client.consuming.reader import PartitionReader, ReaderOptions
from quorumlog.client.consuming.reader_set import ReaderSet
from quorumlog.client.consuming.record_pages import RecordCursor
from quorumlog.client.consuming.rotation import FILL_RECORDS
from quorumlog.client.consuming.topic_finder import TopicFinder
from quorumlog.client.consuming.wakeup import Wakeup
from quorumlog.client.groups import joining, missing_positions, older_members
from quorumlog.client.groups.ends import GroupEnds
from quorumlog.client.groups.inputs import Inputs
from quorumlog.client.groups.joining import (
    PARTITIONS_PER_WRITE,
    RETRY_S,
    GroupServices,
    position_key,
)
from quorumlog.client.groups.missing_positions import Entries, MissingPositions
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.owned import Owned, PartitionCommit
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.client.models import ConsumedRecord
from quorumlog.client.output_barrier import ConsumerOutputs
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.coordination.leases import AsyncLease
from quorumlog.coordination.models import Change
from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.coordination.watches import AsyncWatch
from quorumlog.errors import (
    AssignmentLost,
    Closed,
    ComparisonFailed,
    InvalidArgument,
    InvariantViolation,
    LeaseEnded,
    QuorumlogError,
    TopicRecreated,
)
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.finished_ranges import (
    MAX_RANGES,
    NO_RANGES,
    decode_ranges,
    finished_key,
)
from quorumlog.protocol.group_keys import GIVES, OWNS, Owner, Source
from quorumlog.protocol.group_letters import NO_MARKS, Marks, marks_key
from quorumlog.protocol.names import GROUP_TABLE, QUEUE_TABLE
from quorumlog.protocol.topic_id import first_group_of, text_of
from quorumlog.types import Start, V

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import Source as WorkSource
    from quorumlog.client.groups.letters.repeats import Recounts

_log = get_logger(__name__)

_STEP_S: Final = 0.05
"""The longest interval of ``step``, which checks the lease, and lets the client renew it even if
the program only computes."""
_RENEWAL_S: Final = 0.01
"""``step`` waits this long while a renewal is due, which needs several turns of the event loop."""
_RENEWAL_DUE_SHARE: Final = 0.7
"""A renewal is due when less than this share of the lease's time is left."""
_END_CHECK_S: Final = 0.2
_SHARE_CHECK_S: Final = 0.5
_LAST_RECOUNT_S: Final = 1.0
_IDLE_S: Final = 3600.0
_RANGES_PER_COMMIT: Final = 10 * MAX_RANGES
"""These fit into one command of a table."""
_NOT_RENEWED: Final = "no renewal of its lease was confirmed"


@dataclass(frozen=True, slots=True)
class MemberOptions(Generic[V]):
    """The arguments of ``AsyncClient.consumer``, which describes them."""

    start: Start
    auto_commit_s: float | None
    ttl_s: float
    instance: str | None
    rejoin_ms: int
    reader: ReaderOptions[V]
    follow: bool
    may_loop: bool = True
    """False: the program has not passed ``auto_commit_s``, which then applies only to ``work``."""
    has_on_revoked: bool = False
    topic: str = ""
    """Empty for a list of topics, or a prefix."""


class Rebalance(NamedTuple):
    """A change of the assignment. It is returned again until :meth:`Member.finish` gets it."""

    kind: Literal["assigned", "revoked", "lost"]
    partitions: list[TopicPartition]


class Callbacks(NamedTuple):
    """The program's callbacks, with a field for each kind of ``Rebalance``."""

    assigned: Callback | None
    revoked: Callback | None
    lost: Callback | None

    def call(self, rebalance: Rebalance) -> object:
        callback = getattr(self, rebalance.kind)
        return None if callback is None else callback(list(rebalance.partitions))


Beside = Callable[[AsyncTransaction[bytes]], Awaitable[None]]
"""Adds changes to a commit. It is called again if it has compared a tally that has changed."""


class Member(Generic[V]):
    """The state of one member of a consumer group.

    It runs in the event loop. A thread may take records from ``cursor`` until ``step_at_s``.

    Attributes:
        step_at_s: from this time of ``now_s`` on, no record may be returned before a ``step``.
            Consumers compare it for each record: a timer would be late after a pause.
        generation: grows when records that the program has got can no longer be committed.
        known_generation: ``generation`` at the end of the last commit or abort. The program has no
            outputs for records from before that.
        commits_automatically: with ``auto_commit_s``, until :meth:`end_automatic_commits`. By
            default, only while ``work`` runs.
    """

    def __init__(
        self, services: GroupServices, group: str, topics: Sequence[str], options: MemberOptions[V]
    ) -> None:
        self.group = group
        self.options = options
        self.commits_automatically = options.may_loop and options.auto_commit_s is not None
        self.table: AsyncTable[bytes] = AsyncTable(services.port(GROUP_TABLE + group), None)
        self.now_s = services.tables.clock.monotonic_s
        self.wakeup = Wakeup(options.reader.max_bytes, options.reader.prefetch_bytes)
        self.cursor: RecordCursor[V] = self.wakeup.cursor
        self._has_open_transaction = self.is_at_end = False
        self._is_rewound = False
        """The last records that the program has got will come again, and it has not read since."""
        self._on_request: Callable[[], None] | None = None
        """Tells ``work`` that an operator has redriven records, or wants one skipped."""
        self._unchecked: dict[Owned, None] = {}
        """The partitions whose next records may be ones that the group has as finished."""
        self._recounts: Recounts | None = None
        self._checking = asyncio.Lock()
        self.step_at_s = -inf
        self.generation = self.known_generation = 0
        self.services = services
        self._shutdown = services.readers.outputs.shutdown
        self._consumer: ref[object] | None = None
        self._finder = TopicFinder(
            topics, services.list_topics, services.readers.leader_calls, services.tables.timeout_s
        )
        self._layouts: dict[str, TopicLayout] = {}
        self._announced: dict[str, TopicLayout] | None = None
        """The topics in the key of this member. None: they are not known."""
        self._unsubscribed: set[str] = set()
        """Topics that stay in ``_layouts`` only until their partitions are revoked."""
        self._declined: dict[str, int] = {}
        """The keys that have assigned partitions of such topics, with their revisions."""
        self._lease: AsyncLease | None = None
        self._offered: dict[TopicPartition, Owned] = {}
        """Assigned, and not shown to the program yet."""
        self._owned: dict[TopicPartition, Owned] = {}
        self._recalled: dict[TopicPartition, None] = {}
        """The partitions in ``_owned`` that have to be revoked."""
        self._lost: list[TopicPartition] = []
        """Given up without a commit, and the program has not been told yet."""
        self._rebalance: Rebalance | None = None
        self._read_during: Rebalance | None = None
        self._error: QuorumlogError | None = None
        self._outage: QuorumlogError | None = None
        """It is raised once, and the member continues to try to join."""
        self._last_positions: dict[Owned, int] = {}
        """The positions when the last rebalance began."""
        self._has_begun = False
        """The program has asked for records, or has waited for its first assignment."""
        self._knows_assignment = False
        """It has got partitions, or has found that other members have all."""
        self._early_pauses: set[TopicPartition] = set()
        """Paused before the program has begun, and not assigned since."""
        self._ends: GroupEnds | None = None
        """Only without ``follow``."""
        self._outputs = ConsumerOutputs(services.readers.outputs)
        """The outputs that the client had lost when this member joined."""
        self._tasks = Tasks()
        self._readers: ReaderSet[TopicPartition, V] = ReaderSet(
            self.wakeup, self._tasks, _place_of, self._note_move
        )
        self._following: asyncio.Task[None] | None = None
        self._opening = asyncio.Lock()
        self._closing = asyncio.Lock()
        self._committing = asyncio.Lock()
        self._storing: asyncio.Task[Any] | None = None
        """The last commit."""
        self._is_open = self._has_announced_end = self._is_closed = False

    # -- membership ----------------------------------------------------------------------------

    async def open(self) -> None:
        """Join the group, unless that was done. Raises Closed."""
        services = self.services
        services.readers.nodes.affinity.check_loop(asyncio.get_running_loop())
        if not (self._is_open or self._is_closed):
            async with self._opening:
                if not self._is_open:
                    await joining.check_kind(
                        services, self.group, GROUP_TABLE, QUEUE_TABLE, "a queue"
                    )
                    await prepare_codec(self.options.reader.codec)
                    self._layouts = await self._finder.find()
                    for topic in self._finder.names:
                        self._layouts[topic] = await services.layout(topic)
                    if not self.options.follow:
                        self._ends = await GroupEnds.find(services, self.table, self._layouts)
                    await self._join()
                    if self._ends is not None:
                        self._start_task(self._watch_ends(self._ends))
                    elif self._finder.prefixes:
                        self._start_task(self._finder.watch(self._update, self._fail))
                    self._is_open = True
                    services.members[self] = None
                    if self._is_closed:  # by another task, while this one was joining
                        await self.close()
        if self._is_closed:
            raise Closed("this consumer is closed")

    async def _join(self) -> None:
        options = self.options
        layouts = dict(self._layouts)
        lease, seat, revision = await joining.join(
            self.services,
            self.table,
            layouts,
            options.start,
            options.ttl_s,
            options.instance,
            options.rejoin_ms,
            self._finder,
        )
        self._lease = lease
        self._outputs.skip_all()
        self._announced = layouts
        self._following = self._start_task(self._follow(lease, seat, revision))
        lease.on_loss(lambda: self.leave(_NOT_RENEWED, lease))

    async def _join_again(self) -> None:
        timeout_s = self.options.reader.retry_timeout_s
        try:
            await joining.join_again(
                self.services, self.group, self._join, timeout_s, self._note_outage
            )
        except QuorumlogError as error:
            self._fail(error)
        finally:
            self._outage = None

    def _note_outage(self, error: QuorumlogError) -> None:
        self._outage = error
        self._notify()

    def leave(self, reason: str, lease: AsyncLease | None = None) -> None:
        """Give up all partitions without a commit, and join again.

        The end of the lease also refuses each commit that is still on its way. With ``lease``,
        nothing happens if that is the lease of an earlier membership.
        """
        if self._lease is None or lease not in (None, self._lease) or self._is_closed:
            return
        self.services.membership_lost(self.group, reason)
        self._lease._abandon()
        if self._following is not None:
            self._following.cancel()
        self._lease, self._rebalance = None, None
        self._lost += self._owned
        if not self.cursor.is_empty:
            self.generation += 1  # a thread may be taking its next record
        self._drop(list(self._owned))
        self._offered.clear()
        self._notify()
        self._start_task(self._join_again())

    def _watch_seat(self, seat: str, revision: int) -> AsyncWatch[bytes]:
        return self.table.watch(f"{keys.SEAT}{seat}/", start_revision=revision)

    async def _follow(self, lease: AsyncLease, seat: str, revision: int) -> None:
        """Follow the keys of the seat, and commit from time to time."""
        watch = self._watch_seat(seat, revision)
        interval_s = self.options.auto_commit_s
        try:
            while True:
                due_s = self.now_s() + (_IDLE_S if interval_s is None else interval_s)
                while (remaining_s := due_s - self.now_s()) > 0:
                    await self._apply(lease, await _poll(watch, remaining_s))
                await self._store(self._automatic(self._owned.values()))
                self._close_if_dropped()
        except QuorumlogError as error:
            if joining.can_join_again(error):
                self.leave(str(error), lease)
            else:
                self._fail(error)

    async def _apply(self, lease: AsyncLease, changes: Sequence[Change[bytes]]) -> None:
        """Act on changes of the seat's keys, which assign partitions or ask for them back.

        A key ``OWNS`` assigns a partition to the lease that it names. A key ``GIVES`` asks for the
        partition back. The member releases a partition by deleting both keys (``_try``).
        """
        assigned: dict[Source, Change[bytes]] = {}
        recalled: list[TopicPartition] = []
        for change in changes:
            parsed = keys.parse_seat_key(change.key)
            if parsed is None and not change.is_deleted and self._on_request is not None:
                self._on_request()  # which writes the only other key of a seat
            if parsed is None or change.is_deleted:
                continue
            _, what, source = parsed
            if source.topic not in self._layouts and not self._finder.matches(source.topic):
                continue
            if what == GIVES:
                recalled.append(TopicPartition(source.topic, source.partition))
                continue
            owner = keys.decode(Owner, change.value)
            if owner and owner.token == lease.id:
                assigned[source] = change
                # An earlier request was for the previous member of the seat.
                recalled = [each for each in recalled if each != (source.topic, source.partition)]
        for chunk in _chunks(list(assigned)):
            wanted = [*missing_positions.keys_of(chunk), keys.GENERATION]
            wanted += [*map(finished_key, chunk), *map(marks_key, chunk)]
            stored = await self.table.get_many(wanted)
            if keys.GENERATION in stored and not stored[keys.GENERATION].value:
                await older_members.note_departure(self.table)
            for source in chunk:
                await self._offer(lease, source, assigned[source], stored)
        # The program has never seen these partitions, so they are released without a rebalance.
        unseen = [self._offered.pop(each) for each in recalled if each in self._offered]
        self._recalled.update(dict.fromkeys(each for each in recalled if each in self._owned))
        if assigned or recalled:
            self._notify()
        await self._store({}, unseen)

    async def _offer(
        self, lease: AsyncLease, source: Source, change: Change[bytes], entries: Entries
    ) -> None:
        """Find the position of a newly assigned partition, and add it to ``_offered``.

        A partition of a topic that this member no longer reads is declined instead.
        """
        place = TopicPartition(source.topic, source.partition)
        layout = self._layouts.get(source.topic)
        position = missing_positions.position_in(entries, source)
        if layout is not None:
            # A topic's number is its first Raft group, so a topic that was created again under the
            # same name has a higher one.
            if source.number < first_group_of(layout.id):
                return  # the group's leader does not know yet that this topic was deleted
            try:
                if source.number > first_group_of(layout.id):
                    current = await self.services.layout(source.topic)
                    raise TopicRecreated(source.topic, text_of(layout.id), text_of(current.id))
                if position is None:
                    start = self.options.start
                    missing = MissingPositions(self.services, self.table, lease, layout, start)
                    position = await missing.begin(source)
            except QuorumlogError as error:
                if not self._finder.drops(source.topic, error):
                    raise
                self._unsubscribe(source.topic)
        # The subscription may have changed during the calls above.
        is_read = layout is not None and self._layouts.get(source.topic) is layout
        if position is None or not is_read or source.topic in self._unsubscribed:
            self._declined[change.key] = change.revision
            return
        stored = entries.get(position_key(source))
        served = 0 if stored is None else stored.revision
        owned = self._offered[place] = Owned(
            place,
            source,
            change.key,
            change.revision,
            served,
            position,
            self._reader(place, position),
            requested=position,
        )
        if (marks := entries.get(marks_key(source))) is not None:
            owned.marks = owned.committed_marks = keys.decode(Marks, marks.value)
            owned.has_all_marks = older_members.is_trusted(marks, entries.get(keys.GENERATION))
        ranges = entries.get(finished_key(source))
        if ranges is not None and ranges.revision == served:
            owned.committed_finished = decode_ranges(ranges.value, position)
            if older_members.is_trusted(ranges, entries.get(keys.GENERATION)):
                owned.finished = owned.committed_finished

    def _start_task(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task without which the member would miss records."""
        task = self._tasks.start(work, self.group)
        after_failure(task, self._fail)
        return task

    def _fail(self, error: QuorumlogError) -> None:
        self._error = error
        self._notify()

    def _notify(self) -> None:
        """Make the consumer call ``step`` before its next record, and wake a ``step``
        that waits."""
        self.step_at_s = -inf
        self.wakeup.notify()

    def last_rebalance(self) -> Rebalance | None:
        """What to tell the program before ``close``. It is returned only once."""
        is_unusable = self.services.readers.nodes.affinity.is_unusable
        if self._has_announced_end or self._is_closed or is_unusable:
            return None
        self._has_announced_end = True
        # Another thread or task may take records until the callback has returned.
        self._last_positions = {each: each.reader.processed_offset for each in self._owned.values()}
        self._check_lease()
        if self._lost:
            return Rebalance("lost", sorted(self._lost))
        return Rebalance("revoked", self.assignment) if self._owned else None

    @property
    def needs_on_revoked(self) -> bool:
        """Whether a close has records to commit after that callback, and no other callback or
        handler may be running. Any thread may read this."""
        if not self.options.has_on_revoked or self._rebalance or self.work:
            return False
        due = self._automatic(self._owned.copy().values())
        return any(position != owned.committed for owned, position in due.items())

    @property
    def is_lost(self) -> bool:
        """Whether other members may have the partitions that the program knows of. Any thread may
        ask."""
        lease = self._lease  # first, or a new lease could vouch for partitions that were just lost
        return lease is None or bool(self._lost) or not lease.is_valid

    def _check_lease(self) -> None:
        if self._lease is not None and not self._lease.is_valid:
            self.leave(_NOT_RENEWED)

    async def close(self, *, has_revoked: bool = False) -> None:
        """Commit if that is automatic, and leave the group.

        Args:
            has_revoked: its callback for :meth:`last_rebalance` has returned.
        """
        if self.services.readers.nodes.affinity.is_unusable:
            return
        self._is_closed = True
        self._consumer = None
        self.cursor.clear()
        self.wakeup.head_start.end()
        self._notify()
        # The task that iterates gets `Closed` and also closes, which must not cancel the commit.
        async with self._closing:
            try:
                with suppress(AssignmentLost):
                    async with self._shutdown.limit_commit():
                        await self._store(self._positions_at_close(has_revoked))
                await self.finish_recounts()
            finally:
                lease, self._lease = self._lease, None
                revoking = None if lease is None else lease._abandon()
                self.services.members.pop(self, None)
                self._owned.clear()
                self._unchecked.clear()
                self._last_positions.clear()
                self._readers = ReaderSet(self.wakeup, self._tasks, _place_of)  # frees the pages
                await self._tasks.close()
                if revoking is not None:
                    with suppress(TimeoutError):  # the lease expires instead
                        async with self._shutdown.limit():
                            await asyncio.wait([revoking])

    @property
    def id(self) -> int | None:
        """The id of its lease. None: it is no member now."""
        return None if self._lease is None else self._lease.id

    @property
    def layouts(self) -> Mapping[str, TopicLayout]:
        """The topics that it subscribes to now."""
        return self._layouts

    def close_with(self, consumer: object) -> None:
        """Leave the group when ``consumer`` has become garbage."""
        self._consumer = ref(consumer, self._on_dropped)

    def _on_dropped(self, _: object) -> None:
        """The garbage collector calls this in any thread."""
        if self._following is not None and not self.services.readers.nodes.affinity.is_unusable:
            with suppress(RuntimeError):  # the event loop is closed
                self._following.get_loop().call_soon_threadsafe(self._close_if_dropped)

    def _close_if_dropped(self) -> None:
        """Leave without a commit, but only after an automatic one that is due anyway."""
        if self._consumer is None or self._consumer() is not None:
            return
        due = self._automatic(self._owned.values())
        if all(position == owned.committed for owned, position in due.items()):
            self._consumer, self.commits_automatically = None, False
            self.services.tables.tasks.start(self.close(), self.group, is_cleanup=True)

    def _positions_at_close(self, has_revoked: bool) -> dict[Owned, int]:
        positions = self._automatic(self._owned.values())
        if not self.options.has_on_revoked:
            return positions
        # The program may buffer records until `on_revoked`, and another task may read during it.
        flushed = self._last_positions if has_revoked else {}
        if not has_revoked and any(at != owned.committed for owned, at in positions.items()):
            reason = "the consumer was closed without a completed call of on_revoked"
            _log.warning("commit_skipped", group=self.group, reason=reason)
            warn_of_loss(
                f"the records of group {self.group!r} since its last commit will repeat, because "
                f"{reason}: call `stop()`, let the loop end, and then close the consumer",
                may_raise=False,
            )
        return {
            owned: min(position, flushed[owned])
            for owned, position in positions.items()
            if owned in flushed
        }

    # -- topics of prefixes --------------------------------------------------------------------

    async def _update(self, found: Mapping[str, TopicLayout]) -> None:
        """Subscribe to these topics, and keep the partitions of those that stay."""
        for topic, layout in self._layouts.items():
            is_gone = topic not in found or found[topic].id != layout.id
            if is_gone and self._finder.matches(topic) and topic not in self._unsubscribed:
                self._unsubscribe(topic)
        # A release that is on its way would fail if the leader took the partition first.
        async with self._committing:
            for topic in self._unsubscribed - {place.topic for place in self._owned}:
                self._unsubscribed.remove(topic)
                self._layouts.pop(topic, None)
        self._layouts = {**found, **self._layouts}
        if (lease := self._lease) is not None:
            try:
                await self._announce(lease)
            except QuorumlogError as error:
                if not joining.can_join_again(error):  # otherwise the next search tries again
                    raise

    async def _announce(self, lease: AsyncLease) -> None:
        """Tell the group's leader the present topics, and hand back the declined partitions."""
        options = self.options
        table = self.table
        layouts = dict(self._layouts)
        if layouts != self._announced:
            self._announced = None
            await joining.announce(table, lease, layouts, options.instance, options.rejoin_ms)
            await joining.wake_assignor(table, lease)
            await joining.store_starts(
                self.services, table, lease, layouts, options.start, self._finder
            )
            if lease is self._lease:
                self._announced = layouts
        # The leader assigns these partitions again, perhaps to this member.
        for key, revision in list(self._declined.items()):
            with suppress(ComparisonFailed):
                await table.transaction().if_revision(key, revision).delete(key).commit()
            if self._declined[key] == revision:
                del self._declined[key]

    def _unsubscribe(self, topic: str) -> None:
        """Revoke the partitions of a topic that was deleted, or that the client may not read."""
        self._unsubscribed.add(topic)
        for place in [each for each in self._offered if each.topic == topic]:
            offered = self._offered.pop(place)
            self._declined[offered.key] = offered.epoch
        for place, owned in self._owned.items():
            if place.topic == topic:
                self._recalled[place] = None
                owned.is_deleted |= not self._finder.is_denied(topic)
        self._notify()

    # -- records -------------------------------------------------------------------------------

    @property
    def assignment(self) -> list[TopicPartition]:
        return sorted(self._owned)

    async def take_first_assignment(self) -> None:
        """Wait until this member has its share of the partitions, and take them without telling
        the program of a rebalance. Does nothing if :meth:`step` has taken any."""
        deadline_s = self.now_s() + self.services.tables.timeout_s
        delay_s = _STEP_S
        while self.awaits_assignment and not await self._has_its_share():
            if self.now_s() >= deadline_s:
                break  # the rest may be waiting for a static member, or for a slow one
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, _SHARE_CHECK_S)
        if self.awaits_assignment:
            self._has_begun = self._knows_assignment = True
            if self._offered:
                self._take_offered()

    @property
    def awaits_assignment(self) -> bool:
        is_running = self._is_open and not (self._is_closed or self.cursor.is_stopped)
        return is_running and not self._knows_assignment and self.work is None

    @property
    def is_new(self) -> bool:
        """Whether it has joined, and the program has done nothing that would get it partitions."""
        return self.awaits_assignment and not self._has_begun

    async def _has_its_share(self) -> bool:
        """Whether each partition is offered to this member, or stays with another one."""
        if self._error is not None:
            raise self._error
        stored = await StoredGroup.read(self.table)
        loads = Counter(stored.owners.values())
        instance = self.options.instance
        # The leader evens out a difference of two (groups/balance.py), and a static member inherits
        # from the previous one. If these have crashed, that takes until their leases end.
        keepers = {
            other.id
            for other in stored.members
            if other.id != self.id
            and loads[other.id] < len(self._offered) + 2
            and (instance is None or other.instance != instance)
        }
        return self._lease is not None and all(
            (topic, source.partition) in self._offered or stored.owners.get(source) in keepers
            for topic, layout in self._layouts.items()
            for source in joining.sources_of(topic, layout)
        )

    def require_step(self) -> None:
        """Make the consumer call :meth:`step` before its next record. Any thread may call this."""
        self.step_at_s = -inf

    async def step(
        self, timeout_s: float | None, max_records: int = FILL_RECORDS
    ) -> Rebalance | bool | None:
        """Return the next change of the assignment, or True when ``cursor`` has records. Returns
        False after a stop or at the end, and None at the timeout.

        Call this only when the program has finished all records that it got.
        """
        cursor, loop = self.cursor, asyncio.get_running_loop()
        self._is_rewound = False
        self._has_begun = True
        self._readers.rotation.mark_processed()
        cursor.clear()
        if not self._is_open:
            await cursor.wait(self.open)
        if not cursor.is_stopped:
            self.services.readers.nodes.affinity.check_loop(loop)
            if self.now_s() >= self.step_at_s and not self._is_closed:
                await self._let_lease_renew()
        deadline_s = None if timeout_s is None else loop.time() + timeout_s
        ready, is_late = None, False
        while not cursor.is_stopped:
            if self._unchecked and self._due_for_check():
                await cursor.wait(self.end_outdated)
                continue
            ready = self._ready(max_records)
            if ready is not None or is_late:
                break
            is_late = not await cursor.wait_for(self.wakeup.next(), deadline_s)
        self.is_at_end = ready is False
        # The partitions of a rebalance may be in the assignment already, so the program is told.
        return False if cursor.is_stopped and not isinstance(ready, Rebalance) else ready

    async def _let_lease_renew(self) -> None:
        lease = self._lease
        is_due = lease is not None and lease.remaining_s < _RENEWAL_DUE_SHARE * lease.ttl_s
        await asyncio.sleep(_RENEWAL_S if is_due else 0)
        # A valid lease has at least a quarter of its time left.
        self.step_at_s = self.now_s() + min(_STEP_S, self.options.ttl_s / 10)

    def _ready(self, max_records: int) -> Rebalance | bool | None:
        """Return what the program gets next, or None if it has to wait. Rebalances come first."""
        if self._is_closed:
            raise Closed("this consumer is closed")
        if self._error is not None:
            raise self._error
        self._check_lease()
        if self._rebalance is None and (self._lost or self._recalled or self._offered):
            self._rebalance = self._next_rebalance()
        if self._rebalance is not None and self._rebalance is not self._read_during:
            self.step_at_s = -inf
            return self._rebalance
        if self._outage is not None:
            outage, self._outage = self._outage, None
            raise outage
        moving = () if self._rebalance is None else self._rebalance.partitions
        if pages := self._readers.next_pages(max_records, self.options.reader.max_bytes, moving):
            if self.work is None and not self.commits_automatically:
                for page in pages:
                    owned = self._owned[TopicPartition(page.topic, page.partition)]
                    owned.uncommitted.add(page.page, page.position.returned)
            self.cursor.fill(pages)
            return True
        if self._rebalance is not None:
            return None
        failed = self._readers.failed_reader()
        if failed is not None and failed.error is not None:
            if not self._finder.drops(failed.topic, failed.error):
                failed.raise_error()
            self._unsubscribe(failed.topic)
            return self._ready(max_records)
        return False if self._ends is not None and self._has_reached(self._ends) else None

    def _has_reached(self, ends: GroupEnds) -> bool:
        owned = self._owned.values()
        if not all(each.reader.is_finished for each in owned):
            return False
        # Two members that commit only after their loops must not wait for each other.
        commits_later = not self.commits_automatically and any(
            each.is_uncommitted for each in owned
        )
        remaining = ends.without_other_owner if commits_later else ends.unfinished
        return all(each in self._owned or each.topic in self._unsubscribed for each in remaining)

    async def _watch_ends(self, ends: GroupEnds) -> None:
        """While this member has nothing to read, let it and the others see how far they are."""
        while True:
            await asyncio.sleep(_END_CHECK_S)
            lease, owned = self._lease, self._owned.values()
            if lease is None or not all(each.reader.is_finished for each in owned):
                continue
            try:
                await self._store(self._automatic(owned))
                await ends.update(self.services, lease.id)
            except QuorumlogError as error:
                if not joining.can_join_again(error):
                    return self._fail(error)
            self.wakeup.notify()

    def _next_rebalance(self) -> Rebalance:
        if self._lost:
            return Rebalance("lost", sorted(self._lost))
        if self._recalled:
            return Rebalance("revoked", sorted(self._recalled))
        return Rebalance("assigned", self._take_offered())

    def _take_offered(self) -> list[TopicPartition]:
        offered, self._offered = self._offered, {}
        self._knows_assignment = True
        # Those that have waited longest come first, so that short runs get to all partitions.
        in_order = sorted(offered.values(), key=lambda each: each.served)
        for owned in in_order:
            self._owned[owned.place] = owned
            self._unchecked[owned] = None
            self._readers.add(owned.reader)
            self.wakeup.streams.note_assigned(owned.place, owned.committed)
            self._read(owned)
        # Otherwise the partition whose first fetch returns first would win, whatever the order.
        if in_order[0].served < in_order[-1].served:
            self.wakeup.head_start.offer(in_order[0].reader, in_order[0].served)
        if paused := self._early_pauses.intersection(offered):
            self._early_pauses -= paused
            self._readers.set_paused(paused, True)
        return sorted(offered)

    def read_during(self, rebalance: Rebalance | None) -> None:
        """Let :meth:`step` return the records of the other partitions, instead of ``rebalance``."""
        self._read_during = rebalance
        self.wake()

    def wake(self) -> None:
        self.wakeup.notify()

    def owned(self, place: TopicPartition) -> Owned | None:
        return self._owned.get(place)

    def kept(self, place: TopicPartition) -> Owned | None:
        """Return a partition if the program has it, and no rebalance is about it."""
        is_moving = self._rebalance is not None and place in self._rebalance.partitions
        return None if is_moving else self._owned.get(place)

    async def finish(self, rebalance: Rebalance) -> None:
        """The program's callback has returned. Hand over the partitions that were revoked."""
        if rebalance is not self._rebalance:
            return
        self._rebalance = None
        self.wake()
        if rebalance.kind == "lost":
            self._lost.clear()
        elif rebalance.kind == "revoked":
            self.mark_processed()
            released = self._drop(rebalance.partitions)
            with suppress(QuorumlogError):  # the member has left, which releases them too
                await self._store(self._automatic(released), released)

    def _reader(self, place: TopicPartition, offset: int) -> PartitionReader[V]:
        options = self.options.reader
        return PartitionReader(
            place.topic,
            self._layouts[place.topic].id,
            place.partition,
            offset,
            self.services.readers,
            options if self._ends is None else replace(options, end=self._ends.of(place)),
            self.wakeup.budget,
            self._readers.note_change,
        )

    def _read(self, owned: Owned) -> None:
        self._readers.start(owned.place)

    def _drop(self, places: Iterable[TopicPartition]) -> list[Owned]:
        """Stop reading these partitions, remove them from the assignment, and return them."""
        dropped = [self._owned.pop(place) for place in places]
        for owned in dropped:
            self._unchecked.pop(owned, None)
            self._readers.remove(owned.place)
            self.wakeup.streams.note_dropped(owned.place, owned.reader.next_offset)
            self._recalled.pop(owned.place, None)
        if self.work is not None:
            self.work.scheduler.set_paused([each.place for each in dropped], False)
        # The next owner reads the uncommitted records again, so their outputs must not be committed
        # here.
        self.generation += any(each.is_uncommitted for each in dropped)
        return dropped

    @property
    def paused(self) -> list[TopicPartition]:
        return sorted(self._early_pauses.union(self._readers.paused))

    def set_paused(self, topic: str | None, partition: int | None, is_paused: bool) -> None:
        """Partitions that are not assigned are ignored, because they can be lost at any time."""
        self.services.readers.nodes.affinity.check_loop(asyncio.get_running_loop())

        def is_chosen(place: TopicPartition) -> bool:
            return topic in (None, place.topic) and partition in (None, place.partition)

        if not is_paused:
            self._early_pauses = {each for each in self._early_pauses if not is_chosen(each)}
        elif topic is None and partition is not None and not self._has_begun:
            # As without a group, `pause(partition)` works before the first read.
            layout = self._layouts.get(self.options.topic)
            if layout is not None and partition not in range(layout.partitions):
                raise InvalidArgument(f"topic {self.options.topic!r} has no partition {partition}")
            self._early_pauses.add(TopicPartition(self.options.topic, partition))
        self._readers.set_paused(filter(is_chosen, self._owned), is_paused)
        self._notify()

    def set_stalled(self, place: TopicPartition, is_stalled: bool) -> None:
        self._readers.set_stalled(place, is_stalled)

    def reads(self, topic: str) -> bool:
        return topic in self._finder.names or self._finder.matches(topic)

    def _check_topic(self, topic: str) -> None:
        if not self.reads(topic):
            raise InvalidArgument(f"this consumer does not read topic {topic!r}")

    # -- positions -----------------------------------------------------------------------------

    def mark_processed(self) -> None:
        """Count all records that were returned as processed, so that automatic commits
        cover them."""
        self._readers.rotation.mark_processed()

    @property
    def is_processing(self) -> bool:
        """Whether the program has got records since it last asked for more."""
        return self._readers.rotation.is_processing

    def end_automatic_commits(self) -> None:
        """From now on, asking for more records does not mean that the earlier ones are finished."""
        self.commits_automatically = False

    def _automatic(self, partitions: Iterable[Owned]) -> dict[Owned, int]:
        """The positions of an automatic commit."""
        if not self.commits_automatically:
            return {}
        return {each: each.reader.processed_offset for each in partitions}

    def _of(self, place: TopicPartition) -> Owned:
        if place not in self._owned:
            raise InvalidArgument(
                f"partition {place.partition} of {place.topic!r} is not assigned to this consumer: "
                "see `assignment`, which changes during reads"
            )
        return self._owned[place]

    def reader_at(self, place: TopicPartition) -> PartitionReader[V]:
        return self._of(place).reader

    async def end_offsets(self, topic: str) -> dict[int, int]:
        layout = await self.services.layout(topic)  # it may have got further partitions
        known = self._layouts.get(topic, layout)
        if known.id != layout.id:
            raise TopicRecreated(topic, text_of(known.id), text_of(layout.id))
        found = await self.services.fetches.list_all(topic, layout, "latest")
        return {partition: each.offset for partition, each in found.items()}

    async def seek(self, place: TopicPartition, start: Start) -> None:
        owned = self._of(place)
        offset = await self.services.offset(place, self._layouts[place.topic].id, start)
        is_new = self.kept(place) is None and self._rebalance and self._rebalance.kind == "assigned"
        if is_new and offset == start and 0 < offset < owned.committed:
            from quorumlog.client.groups.letters.own_offsets import check_seek

            passed = range(offset, owned.committed)
            await check_seek(
                self.services, self.table, self.group, owned.source, owned.marks, passed
            )
        if self._owned.get(place) is not owned:
            raise AssignmentLost(self.group)
        self.continue_at(owned, self._readers.limit_seek(place, offset))

    def continue_at(self, owned: Owned, offset: int) -> None:
        """Deliver all records from ``offset`` on, even if they are finished."""
        self._check_again(owned, offset)
        owned.finished = NO_RANGES
        self._readers.seek(owned.place, offset)

    def _check_again(self, owned: Owned, offset: int) -> None:
        """A partition continues at ``offset``, which does not follow its last record."""
        owned.repetition = None
        has_ranges = owned.finished.edges or owned.committed_finished.edges
        if owned.marks or has_ranges or offset < owned.requested:
            self._unchecked[owned] = None

    def _due_for_check(self) -> dict[Owned, PartitionReader[Any]]:
        """A rebalance withholds the records of its partitions, and its callback may still seek."""
        return {each: each.reader for each in self._unchecked if self.kept(each.place) is each}

    async def end_outdated(self) -> None:
        """Call this before records are delivered that the group may have as finished. It commits
        that they are not, or a crash would skip the later records of their keys. It also finds out
        whether they may have dead letters."""
        async with self._checking:
            while readers := self._due_for_check():
                lease = self._lease
                try:
                    await self._commit_repetition(readers)
                    await self._find_repetitions(readers)
                except InvariantViolation:
                    raise
                except QuorumlogError as error:
                    self.leave(f"a commit has failed: {error}", lease)
                for owned, reader in readers.items():
                    if owned.reader is reader:  # otherwise the program has sought again
                        self._unchecked.pop(owned, None)

    async def _commit_repetition(self, readers: Mapping[Owned, PartitionReader[Any]]) -> None:
        async with self._committing:  # earlier commits may store ranges and dead letters
            kept = [each for each in readers if self._owned.get(each.place) is each]
        positions: dict[Owned, int] = {}
        for owned in kept:
            if not self._skips_finished:
                owned.finished = NO_RANGES
            # Only a loop itself moves its position.
            position = owned.requested if self.work is None else owned.reader.next_offset
            ends_ranges = owned.committed_finished.edges and not owned.finished.edges
            if ends_ranges or position < owned.requested:
                positions[owned] = position
        await self._store(positions)

    async def _find_repetitions(self, readers: Mapping[Owned, PartitionReader[Any]]) -> None:
        wanted: dict[Source, tuple[int, Marks | None]] = {}
        continued: dict[Owned, Mapping[Source, int]] = {}
        for owned, reader in readers.items():
            start, marks = reader.next_offset, owned.marks
            if owned.finished.end > start:
                # These are not delivered. But an earlier owner may have repeated them.
                continued[owned] = {} if marks is None else marks.ends_at(start)
                start = start if continued[owned] else owned.finished.end
            if marks is None or not owned.has_all_marks:
                wanted[owned.source] = start, None
            elif start < marks.end:
                wanted[owned.source] = start, marks
        if not wanted:
            return
        from quorumlog.client.groups.letters.repeats import find_repetitions

        found = await find_repetitions(self.services, self.table, self.group, wanted)
        now_ms = self.services.tables.clock.wall_ms()
        for owned, reader in readers.items():
            if (repetition := found.get(owned.source)) is None:
                continue
            if owned.marks is None or not owned.has_all_marks:  # so any record may have one
                last = repetition.offsets.stop - 1
                owned.marks = (owned.marks or NO_MARKS).with_letter(last, now_ms)
                owned.has_all_marks = True
            if repetition.offsets and owned.reader is reader:
                ends = continued.get(owned) or repetition.ends
                owned.repetition = repetition._replace(ends=ends)

    def _recount(self, topic: str) -> None:
        if self._recounts is None:
            from quorumlog.client.groups.letters.repeats import Recounts

            self._recounts = Recounts(self.services, self.table, self.group)
            self._start_task(self._recounts.run())
        self._recounts.add(topic)

    async def finish_recounts(self) -> None:
        if self._recounts is not None:
            with suppress(TimeoutError):  # the counts stay too high until the next full redrive
                async with asyncio.timeout(_LAST_RECOUNT_S):
                    await self._recounts.finish()

    @property
    def _skips_finished(self) -> bool:
        return self.work is not None

    def move(self, place: TopicPartition, offset: int) -> None:
        if offset > (owned := self._owned[place]).reader.next_offset:
            self._check_again(owned, offset)
        self._readers.move(place, offset)

    def _note_move(self, place: TopicPartition) -> None:
        owned, reader = self._owned[place], self._readers.readers[place]
        owned.uncommitted.note_moved(owned.reader.next_offset, reader.next_offset)
        owned.reader = reader
        self.is_at_end = False
        self._notify()

    def _committable(self, owned: Owned, position: int) -> int:
        """This also brings ``finished`` up to date."""
        if self.work is None or (window := self.work.window.partitions.get(owned.place)) is None:
            return position
        owned.finished = owned.finished.updated(window.finished_ranges(), owned.newest_ms)
        return self.work.window.committable(owned.place, position)

    def first_unfinished(self, owned: Owned) -> int:
        return self._committable(owned, owned.reader.next_offset)

    def unfinished_among(
        self, place: TopicPartition, records: list[ConsumedRecord[V]]
    ) -> list[ConsumedRecord[V]]:
        """Call this with all records that ``work`` takes."""
        owned = self._owned[place]
        owned.newest_ms = records[-1].timestamp_ms
        if records[0].offset >= owned.finished.end:
            return records
        if any(owned.finished.is_outdated_by(each.offset, each.timestamp_ms) for each in records):
            owned.finished = NO_RANGES
        return [each for each in records if not owned.finished.covers(each.offset)]

    def return_to_unfinished(self, place: TopicPartition) -> None:
        """Continue at the first record that ``work`` has not finished."""
        owned = self._owned.get(place)
        if owned is not None and not self._is_closed:
            first = self.first_unfinished(owned)
            if first < owned.reader.next_offset:
                self.move(owned.place, first)

    @property
    def work(self) -> "WorkSource | None":
        """While ``work`` runs. Its records count as returned before they are finished, so its
        window limits every commit."""
        return self.wakeup.work

    def begin_work(self, work: "WorkSource", on_request: Callable[[], None]) -> None:
        self.wakeup.begin_work(work)
        self._on_request = on_request
        self.commits_automatically |= not self.options.may_loop

    def end_work(self) -> None:
        """All records before the positions are finished, and their outputs are stored."""
        self.wakeup.end_work()
        self._read_during = self._on_request = None
        self.commits_automatically &= self.options.may_loop
        for owned in self._owned.values():
            owned.redrives = {}
            if owned.finished.edges or owned.committed_finished.edges:
                self._unchecked[owned] = None  # a loop may follow
        self.mark_processed()
        self.known_generation = self.generation
        self._outputs.skip_all()

    def note_transaction_opened(self) -> None:
        """A thread has begun a transaction, whose commit or abort an exception may prevent."""
        self._has_open_transaction = True

    def note_transaction_ended(self) -> None:
        """The commit or abort of a transaction has arrived in the event loop."""
        self._has_open_transaction = False

    @property
    def transaction_generation(self) -> int | None:
        """The ``generation`` in which a new transaction can commit.

        None if an exception has kept the last transaction from ending. A new one would commit its
        inputs without their outputs, so it must fail.
        """
        return None if self._has_open_transaction else self.known_generation

    def rewind(self) -> None:
        """Continue at the positions that the group has."""
        if self._storing is not None and not self._storing.done():
            self.leave("a transaction was aborted while a commit was on its way")
        elif not self._is_closed:
            for owned in [each for each in self._owned.values() if each.repetition]:
                self._check_again(owned, owned.committed)  # what it has read is not finished
            for owned in [each for each in self._owned.values() if each.is_uncommitted]:
                self.move(owned.place, owned.committed)
                self.generation += 1
                self._is_rewound = True
            for place in self._owned:
                self.wakeup.streams.note_seek(place)
        self.known_generation = self.generation

    async def commit(
        self, outputs: AsyncTransaction[bytes] | None = None, inputs: Inputs | None = None
    ) -> dict[TopicPartition, int]:
        """Commit the positions after ``inputs``, or after the records that were returned, together
        with ``outputs``."""
        await self.open()
        if outputs is not None and self.wakeup.streams.unfinished is not None:
            # The outputs are refused, so their inputs must be delivered again.
            self.leave("a transaction was committed during an Arrow stream")
        self.wakeup.streams.check_may_commit()
        self._outputs.skip_flushed()
        try:
            if self._lost or self._lease is None:
                raise AssignmentLost(self.group)
            if self._has_announced_end and outputs is None:
                # A call from the last `on_revoked`, which also runs after an error in a record.
                return await self._store({it: _known_finished(it) for it in self._owned.values()})
            self.mark_processed()
            if outputs is not None and self.work is None:
                self._check_inputs(inputs)
            positions = self._pass_records(inputs)
            moved = await self._store(positions, (), outputs)
            if outputs is not None and self.work is None:  # `work` commits at intervals
                marked = [it for it in self._owned.values() if it.marks != it.committed_marks]
                with suppress(QuorumlogError):  # the outputs are stored, and the member has left
                    await self._store({each: each.requested for each in marked})
            return moved
        finally:
            self.known_generation = self.generation

    def _check_inputs(self, inputs: Inputs | None) -> None:
        """Raise, and rewind, unless a transaction of a loop commits exactly its own records."""
        try:
            if inputs is None:
                self._check_one_input()
            for place, spans in (inputs or {}).items():
                self._check_topic(place.topic)
                owned = self._owned.get(place)
                if owned is None or max(each.stop for each in spans) > owned.reader.next_offset:
                    raise AssignmentLost(self.group)  # they will be delivered again
                owned.check_inputs(spans)
        except QuorumlogError:
            self.rewind()
            raise

    def _check_one_input(self) -> None:
        if self._is_rewound:
            raise AssignmentLost(self.group)
        returned = (
            offset
            for each in self._owned.values()
            for offset in each.uncommitted.before(each.reader.next_offset)
        )
        if len(list(islice(returned, 2))) > 1:
            raise InvalidArgument(
                "the consumer has returned several records since its last commit, and this "
                "transaction does not say which of them it is for: write "
                "`consumer.transaction(record)` or `consumer.transaction(records)`"
            )

    def _pass_records(self, inputs: Inputs | None) -> dict[Owned, int]:
        """Count ``inputs``, or all returned records, as committed. Returns their positions."""
        if inputs is None:
            stops = {each: each.reader.next_offset for each in self._owned.values()}
        else:
            stops = {self._owned[at]: max(it.stop for it in spans) for at, spans in inputs.items()}
        positions = {}
        for owned, stop in stops.items():
            owned.uncommitted.note_committed(stop)
            position = owned.reader.next_offset
            positions[owned] = next(owned.uncommitted.before(position), position)
        return positions

    async def commit_with(self, places: Collection[TopicPartition], beside: Beside) -> None:
        """Commit what ``work`` has finished in a few partitions, in one transaction."""
        owned = [self._owned[each] for each in sorted(places)]
        self.mark_processed()
        await self._store({each: each.reader.next_offset for each in owned}, beside=beside)

    async def commit_offsets(
        self, offsets: Mapping[str, Mapping[int, int]], *, rewind: bool = False
    ) -> dict[TopicPartition, int]:
        """Move the group to ``offsets``, by topic and partition. This ends automatic
        commits, which would pass the records that the program has not named."""
        for topic in offsets:
            self._check_topic(topic)
        self.end_automatic_commits()
        await self.open()
        self.wakeup.streams.check_may_commit()
        self._outputs.skip_flushed()
        if self._lost or self._lease is None:
            raise AssignmentLost(self.group)
        positions = {}
        for topic, in_topic in offsets.items():
            for partition, offset in in_topic.items():
                owned = self._owned.get(TopicPartition(topic, partition))
                # After a rebalance or a seek, the record may be delivered again.
                if owned is None or offset > owned.reader.next_offset:
                    continue
                owned.uncommitted.note_committed(offset)
                if rewind:
                    positions[owned] = owned.reader.skip_removed(offset)
                elif offset > owned.committed:
                    positions[owned] = max(owned.reader.skip_removed(offset), owned.requested)
        return await self._store(positions)

    async def _store(
        self,
        positions: Mapping[Owned, int],
        released: Sequence[Owned] = (),
        outputs: AsyncTransaction[bytes] | None = None,
        beside: Beside | None = None,
    ) -> dict[TopicPartition, int]:
        """Commit ``positions`` and ``outputs``, and give up the partitions ``released``. Returns
        the positions that have moved.

        Commits reach the table in the order of the calls, even if a caller is cancelled. After an
        error, this member has left the group.
        """
        lease = self._lease
        if lease is None or not (positions or released or outputs):
            return {}
        # Now, because a later transaction may finish a record while this commit waits its turn.
        commits, room = {}, _RANGES_PER_COMMIT
        for owned, offset in positions.items():
            unfinished = self._committable(owned, max(offset, owned.reader.next_offset))
            owned.requested = position = min(offset, unfinished)
            # A lower position repeats finished records, which their later ones must follow.
            count = min(room, MAX_RANGES) if position == unfinished else 0
            ranges = owned.finished.above(position, count)
            room -= len(ranges.edges) // 2
            owned.note_repeated(position)
            # The program's outputs may fill a transaction.
            commits[owned] = PartitionCommit(
                owned, position, ranges, None if outputs else owned.marks
            )
        attempt = self._try(lease, commits, released, outputs, beside)
        storing = self._tasks.start(attempt, self.group)
        self._storing = storing
        await asyncio.wait([storing])
        if storing.cancelled():
            raise Closed("this consumer is closed")
        outcome: dict[TopicPartition, int] | QuorumlogError = storing.result()
        if isinstance(outcome, QuorumlogError):
            raise outcome
        return outcome

    async def _try(
        self,
        lease: AsyncLease,
        commits: Mapping[Owned, PartitionCommit],
        released: Sequence[Owned],
        outputs: AsyncTransaction[bytes] | None,
        beside: Beside | None,
    ) -> dict[TopicPartition, int] | QuorumlogError:
        """Store ``commits`` and ``outputs``, and release partitions. Returns the moved
        positions.

        This is a task of its own, whose caller may be cancelled. So it returns an error as a value.
        """
        async with self._committing:
            if lease is not self._lease:
                # The table may still have the lease. But an earlier commit may have failed, and
                # these positions would skip its outputs.
                return AssignmentLost(self.group)
            changed = {owned: each for owned, each in commits.items() if each.is_change}
            moved = {owned.place: each.position for owned, each in changed.items() if each.moves}
            further_keys = (
                len(it.changed_redrives) + 2 * it.changes_marks for it in changed.values()
            )
            weight = max(further_keys, default=0)
            leaving = dict.fromkeys(released)
            compared = commits if beside else changed
            touched = [each for each in {**compared, **leaving} if not each.is_deleted]

            def begin(chunk: Sequence[Owned]) -> AsyncTransaction[bytes]:
                transaction = (outputs or self.table.transaction()).if_held(lease)
                for owned in chunk:
                    transaction.if_revision(owned.key, owned.epoch)
                    if owned in changed:
                        changed[owned].write(transaction)
                    if owned in leaving:
                        gives = owned.key.replace(f"/{OWNS}/", f"/{GIVES}/", 1)
                        transaction.delete(owned.key).delete(gives)
                return transaction

            try:
                if moved and self.work is None:  # `work` waits for the outputs of each record
                    await self._wait_for_outputs()
                if beside is not None:
                    await _commit_beside(partial(begin, touched), beside)
                else:
                    # Outputs must be atomic with all positions, so they need a single transaction.
                    for chunk in [touched] if outputs else _chunks(touched, weight):
                        await begin(chunk).commit()
            except QuorumlogError as error:
                self.leave(f"a commit has failed: {error}", lease)
                is_lost = isinstance(error, LeaseEnded | ComparisonFailed)
                return AssignmentLost(self.group) if is_lost else error
            for owned, each in changed.items():
                if each.ends_letters:
                    self._recount(owned.place.topic)
                each.note_stored()
            if commits and self.wakeup.streams.unfinished is None:
                self.wakeup.streams.forget(self._owned)
            return moved

    async def _wait_for_outputs(self) -> None:
        """Raises the error of an output that was lost, whose input must be delivered again."""
        if (loss := await self._outputs.first_loss()) is not None:
            raise loss


async def _commit_beside(begin: Callable[[], AsyncTransaction[bytes]], beside: Beside) -> None:
    while True:
        transaction = begin()
        await beside(transaction)
        try:
            await transaction.commit()
            return
        except ComparisonFailed as error:
            if not all(each.key.startswith(keys.LETTERS) for each in error.failed):
                raise


def _known_finished(owned: Owned) -> int:
    """The position after the records that the program has committed, or has read past."""
    return max(owned.reader.processed_offset, min(owned.requested, owned.reader.next_offset))


def _place_of(reader: PartitionReader[Any]) -> TopicPartition:
    return TopicPartition(reader.topic, reader.partition)


async def _poll(watch: AsyncWatch[bytes], timeout_s: float) -> list[Change[bytes]]:
    """Return the next changes of ``watch``, or none if the table cannot be reached.

    That is no error here, because only the lease decides whether the member stays.
    """
    try:
        return await watch.poll(timeout_s)
    except QuorumlogError as error:
        if not can_retry(error):
            raise
    await asyncio.sleep(RETRY_S)
    return []


def _chunks(items: Sequence[Any], weight: int = 1) -> list[Sequence[Any]]:
    size = max(PARTITIONS_PER_WRITE // max(weight, 1), 1)
    return [items[first : first + size] for first in range(0, len(items), size)]
