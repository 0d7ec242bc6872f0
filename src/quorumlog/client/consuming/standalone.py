"""The mode of a consumer without a group.

It has a ``StandaloneTopic`` for each topic, and reads them round-robin. For prefixes, a
``TopicFinder`` searches at intervals, so topics are added and dropped while the program reads.
``finder.matches`` tells that only a prefix selects a topic, and ``finder.drops`` that an error ends
only the reading of such a topic.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from quorumlog._base.runtime.tasks import Tasks, after_failure
from quorumlog.client.consuming.consumed import Finished, offsets_after
from quorumlog.client.consuming.mode import ConsumerMode, ConsumerOptions
from quorumlog.client.consuming.reader import PartitionReader, ReaderServices
from quorumlog.client.consuming.record_pages import RecordPage
from quorumlog.client.consuming.rotation import FILL_RECORDS
from quorumlog.client.consuming.standalone_topic import StandaloneTopic
from quorumlog.client.consuming.stream_progress import Place
from quorumlog.client.consuming.topic_finder import TopicFinder
from quorumlog.client.consuming.wakeup import Wakeup
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.output_barrier import ConsumerOutputs
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.errors import (
    Closed,
    InvalidArgument,
    OffsetOutOfRange,
    PermissionDenied,
    QuorumlogError,
    UnknownTopic,
)
from quorumlog.protocol.topic_id import is_newer, text_of
from quorumlog.types import Start, V

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import Source

_Positions = Mapping[str, Mapping[int, int]]
"""The offsets to commit, by topic and partition."""


class StandaloneMode(ConsumerMode[V]):
    """Knows its partitions once it is open, and commits to a checkpoint in each topic.

    Attributes:
        auto_commit_s: the interval of automatic commits, until they end.
    """

    def __init__(
        self,
        options: ConsumerOptions[V],
        services: ReaderServices,
        finder: TopicFinder,
        request_timeout_s: float,
        on_closed: "Callable[[StandaloneMode[V]], object]",
    ) -> None:
        super().__init__(options, services, Wakeup(options.max_bytes, options.prefetch_bytes))
        interval_s = options.auto_commit_s
        self.auto_commit_s = None if isinstance(interval_s, str) else interval_s
        self._finder = finder
        self._request_timeout_s = request_timeout_s
        self._on_closed = on_closed
        self._topics = {name: self._new_topic(name, options.start) for name in finder.names}
        """It is replaced and never changed, because other threads read it."""
        self._rotation = list(self._topics.values())
        """The topics in the order in which they are read next."""
        self._adding: set[str] = set()
        """The topics that a search has found, and that are being opened."""
        self._tasks = Tasks()
        self._opening: asyncio.Task[QuorumlogError | None] | None = None
        self._error: QuorumlogError | None = None
        self._is_open = self._is_at_end = self._is_closed = False
        self._outputs = ConsumerOutputs(services.outputs)
        """The outputs that the client had lost when this consumer was opened, or committed."""
        self._loop_outputs: ConsumerOutputs | None = None
        """What automatic commits depend on, from the first read on. Unlike ``commit``, they cannot
        tell the program of a lost output and continue, so they never pass one."""
        self._committing = asyncio.Lock()

    # -- opening and closing -------------------------------------------------------------------

    async def open(self) -> None:
        """All callers share one task. It continues if the first caller is cancelled, for example by
        a short timeout of ``getmany``."""
        self._check_open()
        if self._is_open:
            return
        if self._opening is None:
            self._opening = self._tasks.start(self._try_to_open(), f"open-{self.options.topics[0]}")
        opening = self._opening
        await asyncio.wait([opening])
        self._check_open()
        error = opening.result()
        if error is not None:
            raise error

    def _check_open(self) -> None:
        self.services.nodes.affinity.check_loop(asyncio.get_running_loop())
        if self._is_closed:
            raise Closed("this consumer is closed")

    async def _try_to_open(self) -> QuorumlogError | None:
        """Returns an error as a value, for each caller to raise. The next call tries again."""
        start = self.options.start
        try:
            for name in await self._finder.find():
                if name not in self._topics:
                    self._add(self._new_topic(name, start))
            await self._for_each(self._topics.values(), StandaloneTopic.open)
            matched = [each for each in self._rotation if self._finder.matches(each.name)]
            if start == "latest" and any(each.has_checkpoint for each in matched):
                # A commit covers all topics, so those without one were created after it, and
                # "latest" would skip their records.
                later = [each for each in matched if not each.has_checkpoint]
                await self._for_each(later, _seek_to_beginning)
        except QuorumlogError as error:
            return error
        finally:
            self._opening = None
        self._is_open = True
        self._outputs.skip_all()
        if self._finder.prefixes and not self.options.is_bounded:
            self._start_task(self._finder.watch(self._update, self._fail), "find-topics")
        return None

    async def _for_each(
        self,
        topics: Iterable[StandaloneTopic[V]],
        call: Callable[[StandaloneTopic[V]], Awaitable[None]],
    ) -> None:
        for topic in topics:
            try:
                await call(topic)
            except QuorumlogError as error:
                self._drop_or_raise(topic, error)

    async def find_partitions(self) -> None:
        await self.open()

    async def require_partitions(self) -> None:
        while True:
            try:
                return await self.open()
            except OffsetOutOfRange as error:
                if error.topic is None or error.partition is None:
                    raise
                await self.seek(error.topic, error.partition, "earliest")

    async def close(self) -> None:
        try:
            if self._is_automatic and not self.services.nodes.affinity.is_unusable:
                async with self.services.outputs.shutdown.limit_commit():
                    await self._commit_automatically()
        finally:
            self.auto_commit_s = None
            await self.abort()

    async def close_after(self, kind: type[BaseException]) -> None:
        with suppress(QuorumlogError):
            await self.close()

    async def abort(self) -> None:
        """Stop reading, without a commit."""
        affinity = self.services.nodes.affinity
        if affinity.is_unusable:
            # Its tasks belong to another process, or to a closed event loop.
            return
        affinity.check_loop(asyncio.get_running_loop())
        self._is_closed = True
        self.cursor.clear()
        self.wakeup.notify()
        try:
            await self._tasks.clean_up()
            await self._tasks.close()
        finally:
            for topic in self._topics.values():
                await topic.close()
        self._on_closed(self)

    def _start_task(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Start a task without which the consumer would miss records or commits."""
        after_failure(self._tasks.start(work, name), self._fail)

    def _fail(self, error: QuorumlogError) -> None:
        self._error = error
        self.wakeup.notify()

    # -- topics --------------------------------------------------------------------------------

    def _new_topic(self, name: str, start: Start | Mapping[int, Start]) -> StandaloneTopic[V]:
        return StandaloneTopic(
            name, start, self.options, self.services, self.wakeup, self._request_timeout_s
        )

    def _topic(self, name: str) -> StandaloneTopic[V]:
        topic = self._topics.get(name)
        if topic is None:
            raise InvalidArgument(f"this consumer does not read topic {name!r}")
        return topic

    def reads(self, topic: str) -> bool:
        return topic in self._topics or self._finder.matches(topic)

    @property
    def topic_id(self) -> str:
        name = self.options.topic
        return text_of(self._topics[name].id) if name else ""

    async def _update(self, found: Mapping[str, TopicLayout]) -> None:
        """Act on the result of a search: end the topics that are gone, and add the new ones."""
        for name, topic in self._topics.items():
            layout = found.get(name)
            is_gone = layout is None or is_newer(layout.id, topic.id)
            if is_gone and self._finder.matches(name):
                topic.fail(UnknownTopic(name))  # paused partitions report no errors
        for name in found:
            if name not in self._topics and name not in self._adding:
                self._adding.add(name)
                self._start_task(self._add_later(name), f"add-{name}")

    async def _add_later(self, name: str) -> None:
        """Read a topic that has appeared after ``open``, from its first record.

        After a temporary error, the next search tries again.
        """
        topic = self._new_topic(name, "earliest")
        try:
            await topic.open()
            self._add(topic)
        except QuorumlogError as error:
            if not (can_retry(error) or self._finder.drops(name, error)):
                self._fail(error)
        finally:
            self._adding.discard(name)
            if name not in self._topics:
                await topic.close()

    def _add(self, topic: StandaloneTopic[V]) -> None:
        self._topics = {**self._topics, topic.name: topic}
        self._rotation.append(topic)
        if (work := self.wakeup.work) is not None:  # it may have records of a deleted namesake
            places = topic.places()
            for place in work.window.partitions.keys() & places:
                work.scheduler.note_seek(place, 0)
            work.scheduler.set_paused(places, False)
        self.wakeup.notify()

    def _drop_or_raise(self, topic: StandaloneTopic[V], error: QuorumlogError) -> None:
        """Stop reading ``topic`` if ``error`` only ends that topic. Otherwise raise it."""
        if not self._finder.drops(topic.name, error):
            raise error
        self._rotation = [each for each in self._rotation if each is not topic]
        self._topics = {name: each for name, each in self._topics.items() if each is not topic}
        self.wakeup.streams.forget(topic.places())
        self._tasks.start(topic.close(), f"close-{topic.name}", is_cleanup=True)

    # -- partitions and positions --------------------------------------------------------------

    def places(self) -> list[Place]:
        return [place for each in self._topics.values() for place in each.places()]

    def partitions(self) -> tuple[int, ...]:
        return self._topics[self.options.topic].partitions

    def reader_at(self, topic: str, partition: int) -> PartitionReader[V]:
        return self._topic(topic).reader_of(partition)

    def move(self, topic: str, partition: int, offset: int) -> None:
        self._is_at_end = False
        self._topic(topic).readers.move(partition, offset)

    async def seek(self, topic: str, partition: int, start: Start) -> None:
        self._check_open()
        if topic not in self._topics:  # a prefix may select it
            await self.open()
        while self._opening is not None:  # this attempt has begun without the seek
            await asyncio.wait([self._opening])
            self._check_open()
        sought = self._topic(topic)
        if sought.is_open or await self._open_at(sought, partition, start):
            await sought.seek(partition, start)
        self._is_at_end = False

    async def _open_at(self, topic: StandaloneTopic[V], partition: int, start: Start) -> bool:
        """Open the consumer with ``start`` in one partition, where the start of its options may be
        out of range. Returns whether the seek is still to do."""
        topic.seek_at_open(partition, start)
        try:
            await self.open()
        except OffsetOutOfRange as error:
            if (error.topic, error.partition) != (topic.name, partition):
                return False  # the next call raises the error of that other partition
            topic.withdraw_seek(partition)
            raise
        except InvalidArgument:
            topic.withdraw_seek(partition)
            raise
        return topic.withdraw_seek(partition)

    async def end_offsets(self, topic: str) -> dict[int, int]:
        return await self._topic(topic).end_offsets()

    def paused(self) -> list[Place]:
        return [(name, at) for name, each in self._topics.items() for at in each.readers.paused]

    def set_paused(self, topic: str | None, partition: int | None, is_paused: bool) -> None:
        self._check_open()
        if not self._is_open:
            raise InvalidArgument("this consumer has no partitions yet: call `open` first")
        for name, each in self._topics.items():  # a topic of a prefix may have been dropped
            if topic in (None, name):
                each.set_paused(partition, is_paused)
        if is_paused:
            self.cursor.clear()

    # -- commits -------------------------------------------------------------------------------

    async def commit(self, records: Finished | None, rewind: bool) -> dict[TopicPartition, int]:
        if records is not None:  # the program may have buffered the later ones
            self.end_automatic_commits()
        await self.open()
        async with self._committing:  # an automatic commit on its way could undo a rewind
            if self._loop_outputs is not None:
                self._loop_outputs.skip_flushed()
            self._outputs.skip_flushed()
            if records is None:
                return await self._store(self._positions(), rewind)
            offsets = offsets_after(records)
            for name in offsets:
                if not self.reads(name):
                    raise InvalidArgument(f"this consumer does not read topic {name!r}")
            topics = self._topics.items()
            positions = {name: each.positions_at(offsets, rewind) for name, each in topics}
            return await self._store(positions, rewind)

    async def commit_processed(self, *, has_finished: bool) -> None:
        """Commit the processed records. With ``has_finished``, that is all that were returned."""
        if self._is_open and not self._is_closed:
            await self._store(self._positions(processed=not has_finished), rewind=False)

    def _positions(self, *, processed: bool = False) -> _Positions:
        return {name: each.positions(processed=processed) for name, each in self._topics.items()}

    async def _store(self, positions: _Positions, rewind: bool) -> dict[TopicPartition, int]:
        checkpoint = self.options.checkpoint
        if checkpoint is None:
            raise InvalidArgument(
                "this consumer has no checkpoint: pass `checkpoint` or `group` to `consumer`"
            )
        self.wakeup.streams.check_may_commit()
        topics = self._topics  # some may be dropped during the commits
        if self.wakeup.work is None:  # `work` has waited for the outputs of each record
            await self._wait_for_outputs()
        committed: dict[TopicPartition, int] = {}
        for name, offsets in positions.items():
            try:
                moved = await topics[name].commit(checkpoint, offsets, rewind)
            except PermissionDenied:
                # If the topic can be read, the permission for the checkpoint is missing.
                if not self._finder.matches(name) or await self._finder.check(name):
                    raise
            except QuorumlogError as error:
                if not self._finder.drops(name, error):
                    raise
            else:
                committed |= {TopicPartition(name, at): offset for at, offset in moved.items()}
        return committed

    async def _wait_for_outputs(self) -> None:
        loss = await self._outputs.first_loss()
        self._outputs.skip_all()
        if loss is not None:
            raise loss

    def end_automatic_commits(self) -> None:
        self.auto_commit_s = None

    async def _commit_at_intervals(self) -> None:
        while self.auto_commit_s is not None:
            await asyncio.sleep(self.auto_commit_s)
            try:
                await self._commit_automatically()
            except QuorumlogError as error:
                if not can_retry(error) or await self._lost_output() is not None:
                    return self._fail(error)

    async def _commit_automatically(self) -> None:
        async with self._committing:
            if (loss := await self._lost_output()) is not None:
                raise loss
            if self._is_automatic:
                await self.commit_processed(has_finished=False)

    @property
    def _is_automatic(self) -> bool:
        return self.auto_commit_s is not None and self.wakeup.work is None

    async def _lost_output(self) -> QuorumlogError | None:
        if self._loop_outputs is None or not self._is_automatic:
            return None
        return await self._loop_outputs.first_loss()

    # -- records -------------------------------------------------------------------------------

    @property
    def is_at_end(self) -> bool:
        return self._is_at_end

    async def fill(self, timeout_s: float | None, max_records: int = FILL_RECORDS) -> bool | None:
        cursor = self.cursor
        deadline_s = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        if not self._is_open:
            await cursor.wait(self.open, timeout_s)
        is_late = False
        while self._is_open and not cursor.is_stopped:
            self._check_open()
            if self.auto_commit_s is not None and self._loop_outputs is None:
                self._loop_outputs = ConsumerOutputs(self.services.outputs)
                self._loop_outputs.skip_all()
                self._start_task(self._commit_at_intervals(), f"commit-{self.options.checkpoint}")
            pages = self._next_pages(max_records)
            self._is_at_end = not pages and self._has_ended()
            if pages or self._is_at_end:
                cursor.fill(pages)
                return bool(pages)
            if is_late:
                break
            is_late = not await cursor.wait_for(self.wakeup.next(), deadline_s)
        if not cursor.is_stopped:
            return None
        for topic in self._rotation:
            topic.readers.rotation.mark_processed()
        return False

    def _next_pages(self, max_records: int) -> list[RecordPage[V]]:
        """Return the pages of the next topic that has any."""
        if self._error is not None:
            raise self._error
        if len(self._rotation) > 1:
            # Otherwise each topic would keep its last pages until it is read again.
            self._rotation[-1].readers.rotation.release_finished()
        # A thread that asks for more records at a time (``FillFactor``) also gets more bytes.
        max_bytes = max(max_records // FILL_RECORDS, 1) * self.options.max_bytes
        for topic in self._rotation:
            try:
                pages = topic.next_pages(max_records, max_bytes)
            except QuorumlogError as error:
                self._drop_or_raise(topic, error)
                continue
            if pages:
                if topic is not self._rotation[-1]:
                    after = self._rotation.index(topic) + 1
                    self._rotation = self._rotation[after:] + self._rotation[:after]
                return pages
        return []

    def _has_ended(self) -> bool:
        if self._finder.prefixes and not self.options.is_bounded:
            return False
        return all(topic.has_ended for topic in self._rotation)

    # -- handlers ------------------------------------------------------------------------------

    def work_source(self, dead_letter_topic: str | None, grace_s: float) -> "Source":
        from quorumlog.client.consuming.work import CheckpointSource

        return CheckpointSource(self, dead_letter_topic)

    def return_to_unfinished(self, topic: str, partition: int) -> None:
        """Continue at the first record that ``work`` has not finished."""
        if topic in self._topics:
            self._topics[topic].return_to_unfinished(partition)
            self._is_at_end = self._is_at_end and self._has_ended()

    def set_stalled(self, topic: str, partition: int, is_stalled: bool) -> None:
        """As ``Source.set_stalled``."""
        if topic in self._topics:
            self._topics[topic].readers.set_stalled(partition, is_stalled)

    def end_work(self) -> None:
        self.wakeup.end_work()
        if self._loop_outputs is not None:
            self._loop_outputs.skip_all()  # the work has dealt with the outputs of each record


async def _seek_to_beginning(topic: StandaloneTopic[Any]) -> None:
    for partition in topic.partitions:
        await topic.seek(partition, "earliest")
