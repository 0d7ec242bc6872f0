"""A consumer as the source of ``work`` (``handlers/source.py``)."""

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from operator import attrgetter, itemgetter, methodcaller
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from quorumlog._base.runtime import checks
from quorumlog._shared.handlers.failures import postponement, reason_of, span_of
from quorumlog._shared.handlers.runner import CallBack
from quorumlog._shared.handlers.source import Read, ReadSize, Source, SourceScheduler
from quorumlog.client.consuming.chunks import RecordChunk, in_place_of
from quorumlog.client.consuming.mode import ConsumerOptions
from quorumlog.client.consuming.reader import ReaderServices
from quorumlog.client.consuming.record_pages import PagePart, RecordCursor, RecordPage
from quorumlog.client.consuming.wakeup import Wakeup
from quorumlog.client.models import ConsumedRecord, RecordMetadata
from quorumlog.client.routing.retry import can_retry
from quorumlog.errors import (
    InvalidArgument,
    QuorumlogError,
    UndecodableValue,
    UnknownTopic,
)
from quorumlog.protocol import job_headers as headers
from quorumlog.protocol.group_keys import MAX_REASON_BYTES
from quorumlog.types import given_time_ms

if TYPE_CHECKING:
    from quorumlog.client.producing.producer import AsyncProducer

_MAX_NAMED: Final = 10


def check_follow(follow: bool | None, *, is_following: bool) -> None:
    """A subscription gets ``follow`` in ``work``, but a consumer finds its end when it opens."""
    if follow is not None and follow != is_following:
        raise InvalidArgument(
            f"pass `follow` when you create the consumer: `client.consumer(..., follow={follow})`"
        )


class TopicSource(Source):
    """What consumers with and without a group share: their cursor, and the dead-letter topic."""

    time_ms_of = attrgetter("timestamp_ms")
    offset_of = itemgetter(0)
    key_of = attrgetter("key")
    cursor: RecordCursor[Any]

    def __init__(
        self, wakeup: Wakeup, services: ReaderServices, dead_letter_topic: str | None
    ) -> None:
        has_dead_letters = dead_letter_topic is not None
        super().__init__(wakeup.cursor, wakeup.left_running, has_dead_letters=has_dead_letters)
        if dead_letter_topic is not None:
            checks.text("dead_letter_topic", dead_letter_topic)
        self.rng = services.rng
        self.now_s = services.now_s
        self.client = services.for_handlers()
        self._services = services
        self._dead_letter_topic = dead_letter_topic
        self._producer: AsyncProducer[bytes] | None = None

    async def open(self) -> None:
        if (topic := self._dead_letter_topic) is None:
            return
        if self._reads(topic):
            raise InvalidArgument(
                f"this consumer would read its own dead letters in {topic!r}: choose another topic"
            )
        self._producer = await self._services.dead_letter_producer(topic)

    @abstractmethod
    def _reads(self, topic: str) -> bool: ...

    def take(self, read_size: ReadSize) -> Iterator[Read]:
        for page in self.cursor.remove_pages():
            place = page.topic, page.partition
            while not (page.is_finished or place in self.held_back or self.cursor.is_stopped):
                if max_records := read_size(place, page.size_bytes // page.count):
                    self.cursor.fill([page])
                    yield from self._take_from(page, max_records)

    def _take_from(self, page: RecordPage[Any], max_records: int) -> Iterator[Read]:
        place, postponed = (page.topic, page.partition), set()
        records: list[Any] = []
        while len(records) < max_records:
            try:
                records += self.cursor.take_many(max_records - len(records))
            except UndecodableValue as error:
                self.has_undecodable = True
                records.append(in_place_of(error))
                if postponement(error) is not None:
                    postponed.add(records[-1].offset)
            except BaseException:
                if records:  # no commit may pass them
                    page.position.returned = page.position.processed = records[0].offset
                raise
            else:
                if page.held is None or self.cursor.is_stopped:
                    break
        if records and (records := self._unfinished_among(place, records)):
            offsets = list(map(self.offset_of, records))
            size_bytes = page.size_bytes * len(records) // page.count
            part = PagePart(page.page, offsets[0], offsets[-1] + 1, *place)
            yield place, RecordChunk(offsets, size_bytes, page.codec, part), records
            if postponed:  # the codec may work again when it is their turn
                self.window.mark_dirty(place, postponed.intersection(offsets))

    def _unfinished_among(self, place: Any, records: list[Any]) -> list[Any]:
        return records

    def topic_of(self, partition: tuple[str, int]) -> str:
        return partition[0]

    def describe(self, records: Sequence[Any]) -> str:
        offsets: dict[str, list[int]] = {}
        for record in records:
            offsets.setdefault(f"{record.topic}/{record.partition}", []).append(record.offset)
        places = [f"{name}@{span_of(some)}" for name, some in offsets.items()]
        if len(records) == 1:
            return f"record {places[0]}"
        more = " and further partitions" if len(places) > _MAX_NAMED else ""
        return f"a batch of {len(records)} records in {', '.join(places[:_MAX_NAMED])}{more}"

    def note_stop(self, timeout_s: float) -> None:
        self._services.outputs.shutdown.begin(timeout_s)

    def decoding_error(self, record: Any) -> BaseException | None:
        return record.value if isinstance(record.value, UndecodableValue) else None

    async def dead_letter(
        self, partition: Any, offset: int, error: BaseException, attempts: int
    ) -> bool:
        await self._appender(partition, offset, error, attempts)({})
        return True

    def _appender(
        self, partition: Any, offset: int, error: BaseException, attempts: int
    ) -> Callable[[Mapping[str, bytes]], Awaitable[RecordMetadata]]:
        """Return a function that appends the dead letter of a record, with further headers."""
        chunk = cast(RecordChunk, self.window.partitions[partition].chunk_of(offset))
        stored = chunk.stored(offset)
        version = chunk.version(offset)
        origin = headers.Origin(
            stored.topic,
            stored.partition,
            stored.offset,
            stored.timestamp_ms,
            version if version >= 0 else None,
        )
        encoded = reason_of(error, stored.headers).encode(errors="replace")
        reason = encoded[:MAX_REASON_BYTES].decode(errors="ignore")
        added = headers.dead_letter_headers(origin, self.group or "", attempts, reason)
        return lambda more: self._append_letter(stored, {**added, **more})

    async def _append_letter(
        self, stored: ConsumedRecord, added: Mapping[str, bytes]
    ) -> RecordMetadata:
        send = methodcaller(
            "send",
            stored.value,
            key=stored.key,
            headers={**stored.headers, **added},
            timestamp=given_time_ms(stored),
        )
        try:
            return cast(RecordMetadata, await send(self._producer))
        except UnknownTopic as error:  # an operator has discarded the earlier dead letters
            async with await self._services.dead_letter_producer(error.topic) as producer:
                return cast(RecordMetadata, await send(producer))

    def close(self) -> None:
        if self._producer is not None:
            self._producer.abort()


class _Consumer(Protocol):
    """The part of ``StandaloneMode`` that ``work`` needs."""

    services: ReaderServices
    options: ConsumerOptions[Any]
    auto_commit_s: float | None
    wakeup: Wakeup

    def end_work(self) -> None: ...

    def reads(self, topic: str) -> bool: ...

    def places(self) -> list[tuple[str, int]]: ...

    def return_to_unfinished(self, topic: str, partition: int) -> None: ...

    def set_stalled(self, topic: str, partition: int, is_stalled: bool) -> None: ...

    async def fill(self, timeout_s: float | None) -> bool | None: ...

    async def commit_processed(self, *, has_finished: bool) -> None: ...


class CheckpointSource(TopicSource):
    """A consumer without a group. Without a checkpoint, only its position says what is finished."""

    def __init__(self, consumer: _Consumer, dead_letter_topic: str | None) -> None:
        super().__init__(consumer.wakeup, consumer.services, dead_letter_topic)
        self.name = consumer.options.checkpoint or ""
        self.commit_interval_s = consumer.auto_commit_s or self.commit_interval_s
        self._consumer = consumer

    def attach(self, scheduler: SourceScheduler, call_back: CallBack) -> None:
        self._consumer.wakeup.begin_work(self)
        super().attach(scheduler, call_back)

    def _reads(self, topic: str) -> bool:
        return self._consumer.reads(topic)

    def count_partitions(self) -> int:
        return len(self._consumer.places())

    async def wait(self) -> bool:
        return bool(await self._consumer.fill(None))

    def wake(self) -> None:
        self._consumer.wakeup.notify()

    def set_stalled(self, partition: Any, is_stalled: bool) -> None:
        topic, number = partition
        self._consumer.set_stalled(topic, number, is_stalled)

    async def commit(self, *, is_last: bool) -> None:
        try:
            if self._consumer.options.checkpoint is not None:
                await self._consumer.commit_processed(has_finished=True)
        except QuorumlogError as error:
            if is_last or not can_retry(error):
                raise

    def rewind(self, partitions: Collection[Any]) -> None:
        self.cursor.clear()
        for topic, partition in partitions:
            self._consumer.return_to_unfinished(topic, partition)
            self.window.forget((topic, partition))

    def close(self) -> None:
        super().close()
        self._consumer.end_work()
