"""A consumer of several topics, without a consumer group.

It has one ``AsyncConsumer`` for each topic, and lets them take turns. A topic is either named in
full, or selected by a prefix such as ``orders.*``. For prefixes, a ``TopicFinder`` searches at
intervals, so topics are added and dropped while the program reads. ``finder.matches`` tells that
only a prefix selects a topic, and ``finder.drops`` that an error ends only the reading of such a
topic.

The base class ``AsyncRecordSource`` has the iteration. The single consumers share its cursor.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping

from quorumlog._base.runtime.affinity import Affinity
from quorumlog.client.arguments import checks_arguments
from quorumlog.client.consuming.consumed import Finished, offsets_after
from quorumlog.client.consuming.consumer import AsyncConsumer, ConsumerOptions
from quorumlog.client.consuming.reader import PartitionReader
from quorumlog.client.consuming.record_pages import RecordPage
from quorumlog.client.consuming.standalone import AsyncStandaloneSource
from quorumlog.client.consuming.stream_progress import Place
from quorumlog.client.consuming.topic_finder import TopicFinder
from quorumlog.client.consuming.wakeup import Wakeup
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.errors import Closed, InvalidArgument, PermissionDenied, QuorumlogError, UnknownTopic
from quorumlog.protocol.topic_id import is_newer
from quorumlog.types import Start, V


@checks_arguments
class AsyncMultiTopicConsumer(AsyncStandaloneSource[V]):
    """A consumer of several topics. ``AsyncClient.multi_topic_consumer`` creates it.

    Choose it if one loop or handler serves several topics, or all topics with a prefix. It has the
    methods of ``Consumer``, and calls that name a partition also name its topic.

    Iterate over it for single records, or over :meth:`batches`. Topics take turns,
    and so do their partitions. Records of different topics or partitions are in no particular
    order. The errors are those of ``Consumer``. The iteration ends if one of the topics cannot be
    read any more. A topic that only a prefix selects is dropped instead, if it is deleted or the
    permission to read it ends.
    """

    _former_names = ("commit_positions", "position_with")

    def __init__(
        self,
        finder: TopicFinder,
        start: Start,
        options: ConsumerOptions[V],
        consume: Callable[[str, None, Start, ConsumerOptions[V], Wakeup], AsyncConsumer[V]],
        affinity: Affinity,
        on_closed: "Callable[[AsyncMultiTopicConsumer[V]], None]",
    ) -> None:
        """Use ``client.multi_topic_consumer``."""
        super().__init__(
            "",
            Wakeup(options.max_bytes, options.prefetch_bytes),
            is_bounded=options.is_bounded,
            checkpoint=options.checkpoint,
            auto_commit_s=options.auto_commit_s,
        )
        self._finder = finder
        self._start = start
        self._affinity = affinity
        self._on_closed = on_closed
        self._consume: Callable[[str, Start], AsyncConsumer[V]]
        self._consume = lambda topic, start: consume(topic, None, start, options, self._wakeup)
        self._consumers = {topic: self._consume(topic, start) for topic in finder.names}
        """It is replaced and never changed, because other threads read it."""
        self._rotation = list(self._consumers.values())
        """The consumers in the order of their next turns."""
        self._adding: set[str] = set()
        """The topics that a search has found, and whose consumers are being opened."""
        self._is_closed = False

    @property
    def partitions(self) -> dict[str, tuple[int, ...]]:
        """The partitions that this consumer reads, by topic. Empty before :meth:`open`."""
        return {topic: consumer.partitions for topic, consumer in self._consumers.items()}

    @property
    def topic_id(self) -> str:
        """Empty, because each of the topics has its own id."""
        return ""

    async def open(self) -> None:
        """Find the first offset of every partition and begin to read, as ``Consumer.open`` does."""
        await self._open_in_task("open-topics")

    def _check_open(self) -> None:
        self._affinity.check_loop(asyncio.get_running_loop())
        if self._is_closed:
            raise Closed("this consumer is closed")

    async def _try_to_begin(self) -> QuorumlogError | None:
        """Open the consumers of all topics. Returns an error as a value, for each caller
        to raise."""
        try:
            for topic in await self._finder.find():
                if topic not in self._consumers:
                    self._add(self._consume(topic, self._start))
            await self._open_all(AsyncConsumer.open, self._consumers.values())
            matched = [each for each in self._rotation if self._finder.matches(each.topic)]
            if self._start == "latest" and any(each._committed for each in matched):
                # `_committed` has the stored checkpoint. A commit covers all topics, so those
                # without one were created after it, and "latest" would skip their records.
                later = [each for each in matched if not each._committed]
                await self._open_all(AsyncConsumer.seek_to_beginning, later)
        except QuorumlogError as error:
            return error
        finally:
            self._opening = None
        self._is_open = True
        if self._finder.prefixes and not self._is_bounded:
            self._start_task(self._finder.watch(self._update, self._fail), "find-topics")
        return None

    async def _open_all(
        self,
        begin: Callable[[AsyncConsumer[V]], Awaitable[None]],
        consumers: Iterable[AsyncConsumer[V]],
    ) -> None:
        for consumer in consumers:
            try:
                await begin(consumer)
            except QuorumlogError as error:
                self._drop_or_raise(consumer, error)

    async def _update(self, found: Mapping[str, TopicLayout]) -> None:
        """Act on the result of a search: end the topics that are gone, and add the new ones."""
        for topic, consumer in self._consumers.items():
            layout = found.get(topic)
            is_gone = layout is None or is_newer(layout.id, consumer._topic_id)
            if is_gone and self._finder.matches(topic):
                consumer._fail(UnknownTopic(topic))  # paused partitions report no errors
        for topic in found:
            if topic not in self._consumers and topic not in self._adding:
                self._adding.add(topic)
                self._start_task(self._add_later(topic), f"add-{topic}")

    async def _add_later(self, topic: str) -> None:
        """Read a topic that has appeared after ``open``, from its first record.

        After a temporary error, the next search tries again.
        """
        consumer = self._consume(topic, "earliest")
        try:
            await consumer.open()
            self._add(consumer)
        except QuorumlogError as error:
            if not (can_retry(error) or self._finder.drops(topic, error)):
                self._fail(error)
        finally:
            self._adding.discard(topic)
            if topic not in self._consumers:
                await consumer._close()

    def _add(self, consumer: AsyncConsumer[V]) -> None:
        self._consumers = {**self._consumers, consumer.topic: consumer}
        self._rotation.append(consumer)
        if (work := self._wakeup.work) is not None:  # it may have records of a deleted namesake
            places = [(consumer.topic, each) for each in consumer.partitions]
            for place in work.window.partitions.keys() & places:
                work.runner.note_seek(place, 0)
            work.runner.set_paused(places, False)
        self._wakeup.notify()

    def _drop_or_raise(self, consumer: AsyncConsumer[V], error: QuorumlogError) -> None:
        """Stop reading the topic of ``consumer`` if ``error`` only ends that topic. Otherwise raise
        it."""
        if not self._finder.drops(consumer.topic, error):
            raise error
        self._rotation = [each for each in self._rotation if each is not consumer]
        self._consumers = {
            topic: other for topic, other in self._consumers.items() if other is not consumer
        }
        self._wakeup.streams.forget(consumer._places())
        self._tasks.start(consumer._close(), f"close-{consumer.topic}", is_cleanup=True)

    async def _close(self) -> None:
        if self._affinity.is_unusable:
            return
        self._affinity.check_loop(asyncio.get_running_loop())
        self._is_closed = True
        self._cursor.clear()
        self._wakeup.notify()
        await self._tasks.clean_up()
        await self._tasks.close()
        for consumer in self._consumers.values():
            await consumer._close()
        self._on_closed(self)

    def _places(self) -> list[Place]:
        return [place for each in self._consumers.values() for place in each._places()]

    def _reader_at(self, topic: str, partition: int) -> PartitionReader[V]:
        return self._of(topic)._reader_of(partition)

    def _position_with(self, current: object, topic: str, partition: int) -> int:
        """For programs of earlier releases."""
        return self.position(topic, partition)

    def _positions(self, *, processed: bool = False) -> dict[str, dict[int, int]]:
        """Any thread may call this."""
        return {
            topic: each._positions(processed=processed) for topic, each in self._consumers.items()
        }

    def _mark_processed(self) -> None:
        for consumer in self._consumers.values():
            consumer._mark_processed()

    async def _seek(self, topic: str, partition: int, start: Start) -> None:
        if topic not in self._consumers and self._finder.matches(topic):
            await self.open()
        await self._of(topic)._seek(topic, partition, start)

    def _move(self, topic: str, partition: int, offset: int) -> None:
        self._of(topic)._move(topic, partition, offset)

    async def _end_offsets(self, topic: str) -> dict[int, int]:
        return await self._of(topic)._end_offsets(topic)

    def _set_paused(self, topic: str | None, partition: int | None, is_paused: bool) -> None:
        for consumer in self._chosen(topic):
            consumer._set_paused(topic, partition, is_paused)

    @property
    def paused(self) -> dict[str, tuple[int, ...]]:
        """The partitions that are paused, by topic."""
        return {topic: each.paused for topic, each in self._consumers.items() if each.paused}

    def _chosen(self, topic: str | None) -> list[AsyncConsumer[V]]:
        if not self._is_open:
            raise InvalidArgument("this consumer has no partitions yet: call `open` first")
        if topic is not None and topic not in self._consumers and self._finder.matches(topic):
            return []  # it may have been dropped at any time
        return list(self._consumers.values()) if topic is None else [self._of(topic)]

    def _reads(self, topic: str) -> bool:
        return topic in self._consumers or self._finder.matches(topic)

    def _return_to_unfinished(self, topic: str, partition: int) -> None:
        if topic in self._consumers:
            self._consumers[topic]._return_to_unfinished(topic, partition)

    def _set_stalled(self, topic: str, partition: int, is_stalled: bool) -> None:
        if topic in self._consumers:
            self._consumers[topic]._set_stalled(topic, partition, is_stalled)

    async def commit(
        self, records: Finished | None = None, *, rewind: bool = False
    ) -> dict[str, dict[int, int]]:
        """Move the checkpoints past ``records``, or past all records that were returned, as
        ``Consumer.commit`` does. Returns the new offsets by topic and partition.

        The topics are committed one after the other, so some may be committed when an error is
        raised.
        """
        async with self._explicit_commit(records):
            return await self._commit(records, rewind)

    async def _commit(self, records: Finished | None, rewind: bool) -> dict[str, dict[int, int]]:
        for consumer in self._consumers.values():
            consumer._outputs.skip_flushed()
        if records is None:
            return await self._commit_positions(self._positions(), rewind)
        offsets = offsets_after(records)
        for topic in offsets:
            if not self._finder.matches(topic):  # otherwise it may have been dropped
                self._of(topic)  # raises for a topic that this consumer does not read
        positions = {
            topic: each._positions_at(offsets, rewind) for topic, each in self._consumers.items()
        }
        return await self._commit_positions(positions, rewind)

    async def _commit_processed(self, *, has_finished: bool) -> None:
        if self._is_open and not self._is_closed:
            await self._commit_positions(self._positions(processed=not has_finished))

    async def _commit_positions(
        self, positions: Mapping[str, Mapping[int, int]], rewind: bool = False
    ) -> dict[str, dict[int, int]]:
        """Like :meth:`commit`, with the given next offsets by topic and partition instead of this
        consumer's position."""
        self._wakeup.streams.check_may_commit()
        consumers = self._consumers  # topics may be dropped during the commits
        committed = {}
        for topic, offsets in positions.items():
            try:
                committed[topic] = await consumers[topic]._commit_positions(offsets, rewind)
            except PermissionDenied:
                # If the topic can be read, the permission for the checkpoint is missing.
                if not self._finder.matches(topic) or await self._finder.check(topic):
                    raise
            except QuorumlogError as error:
                if not self._finder.drops(topic, error):
                    raise
        return committed

    def _next_pages(self) -> list[RecordPage[V]] | None:
        if self._error is not None:
            raise self._error
        if pages := self._ready_pages():
            return pages
        if self._is_bounded and all(consumer._has_ended for consumer in self._rotation):
            return []
        return None

    def _ready_pages(self) -> list[RecordPage[V]]:
        if self._rotation:
            # Otherwise each topic would keep its last pages until its next turn.
            self._rotation[-1]._rotation.release_finished()
        for consumer in self._rotation:
            try:
                pages = consumer._ready_pages(self._fill_factor)
            except QuorumlogError as error:
                self._drop_or_raise(consumer, error)
                continue
            if pages:
                after = self._rotation.index(consumer) + 1
                self._rotation = self._rotation[after:] + self._rotation[:after]
                return pages
        return []

    def _of(self, topic: str) -> AsyncConsumer[V]:
        consumer = self._consumers.get(topic)
        if consumer is None:
            raise InvalidArgument(f"this consumer does not read topic {topic!r}")
        return consumer
