"""A consumer as the source of ``work`` (``handlers/source.py``)."""

from abc import abstractmethod
from collections.abc import Collection
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from quorumlog.client.consuming.reader import ReaderServices
from quorumlog.client.consuming.record_pages import PagePart, RecordCursor, RecordPage
from quorumlog.client.models import ConsumedRecord
from quorumlog.client.routing.retry import can_retry
from quorumlog.errors import InvalidArgument, QuorumlogError, UndecodableValue, WrongContext
from quorumlog.handlers.failures import reason_of
from quorumlog.handlers.offsets import Chunk, OffsetWindow
from quorumlog.handlers.source import ALREADY_WORKING, CallBack, Runner, Source
from quorumlog.protocol import job_headers as headers
from quorumlog.protocol.group_keys import MAX_REASON_BYTES
from quorumlog.runtime import checks
from quorumlog.types import given_time_ms

if TYPE_CHECKING:
    from quorumlog.client.producing.producer import Producer

_TOPIC_AND_PARTITION: Final = slice(5, 7)
"""The fields of a ``ConsumedRecord``. An index is faster than a name."""


def check_follow(follow: bool | None, *, is_following: bool) -> None:
    """A subscription gets ``follow`` in ``work``, but a consumer finds its end when it opens."""
    if follow is not None and follow != is_following:
        raise InvalidArgument(
            f"pass `follow` when you create the consumer: `client.consumer(..., follow={follow})`"
        )


class TopicSource(Source):
    """What consumers with and without a group share: their cursor, and the dead-letter topic.

    An undecodable record takes its turn like others, with the error as its value.
    """

    partition_of = itemgetter(_TOPIC_AND_PARTITION)
    offset_of = itemgetter(0)
    key_of = attrgetter("key")
    cursor: RecordCursor[Any]

    def __init__(
        self, cursor: RecordCursor[Any], services: ReaderServices, dead_letter_topic: str | None
    ) -> None:
        super().__init__(cursor, has_dead_letters=dead_letter_topic is not None)
        if dead_letter_topic is not None:
            checks.text("dead_letter_topic", dead_letter_topic)
        self.rng = services.rng
        self.strays = services.outputs.strays
        self._services = services
        self._dead_letter_topic = dead_letter_topic
        self._producer: Producer[bytes] | None = None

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

    def take(self, max_records: int) -> list[Any]:
        taken: list[ConsumedRecord[Any]] = []
        while len(taken) < max_records and (page := self.cursor.first_page()) is not None:
            try:
                records = self.cursor.take_many([], max_records - len(taken), max_pages=1)
            except UndecodableValue as error:
                self.has_undecodable = True
                records = [cast("ConsumedRecord[Any]", error.record)._replace(value=error)]
            if records:
                size_bytes = page.size_bytes * len(records) // page.count
                chunk = Chunk(list(map(self.offset_of, records)), size_bytes, page)
                self.window.add((page.topic, page.partition), chunk)
                taken += records
        return taken

    def note_stop(self, timeout_s: float) -> None:
        self._services.outputs.shutdown.begin(timeout_s)

    def decoding_error(self, record: Any) -> BaseException | None:
        return record.value if isinstance(record.value, UndecodableValue) else None

    async def dead_letter(self, record: Any, error: BaseException, attempts: int) -> None:
        stored = self._as_stored(record)
        added = {
            headers.ORIGIN_TOPIC: stored.topic,
            headers.ORIGIN_PARTITION: stored.partition,
            headers.ORIGIN_OFFSET: stored.offset,
            headers.ORIGIN_TIMESTAMP_MS: stored.timestamp_ms,
            headers.ATTEMPTS: attempts,
            headers.REASON: reason_of(error, stored.headers)[:MAX_REASON_BYTES],
        }
        encoded = {name: str(value).encode(errors="replace") for name, value in added.items()}
        await cast("Producer[bytes]", self._producer).send(
            stored.value,
            key=stored.key,
            headers={**stored.headers, **encoded},
            timestamp=given_time_ms(stored),
        )

    def _as_stored(self, record: ConsumedRecord[Any]) -> ConsumedRecord:
        """``record`` without the codec, and without what its handler has changed."""
        offset = record.offset
        chunks = self.window.chunks(self.partition_of(record))
        page: RecordPage[Any] = next(each.origin for each in chunks if offset in each.offsets)
        part = PagePart(page.page, offset, offset + 1, page.topic, page.partition)
        return next(next(part.record_runs()))

    def close(self) -> None:
        if self._producer is not None:
            self._producer.abort()


class _Readers(Protocol):
    window: OffsetWindow | None


class _Consumer(Protocol):
    """The part of ``RecordSource`` that ``work`` needs."""

    _cursor: RecordCursor[Any]
    _services: ReaderServices
    _has_checkpoint: bool
    _commits_at_stop: bool
    _warns_of_rest: bool

    @property
    def _wakeup(self) -> _Readers: ...

    def _reads(self, topic: str) -> bool: ...

    def _return_to_unfinished(self, topic: str, partition: int) -> None: ...

    async def _fill(self, timeout_s: float | None) -> bool | None: ...

    async def _commit_processed(self, *, has_finished: bool) -> None: ...


class CheckpointSource(TopicSource):
    """A consumer without a group. Without a checkpoint, only its position says what is finished."""

    def __init__(self, consumer: _Consumer, dead_letter_topic: str | None) -> None:
        super().__init__(consumer._cursor, consumer._services, dead_letter_topic)
        self._consumer = consumer

    def attach(self, runner: Runner, call_back: CallBack) -> None:
        consumer = self._consumer
        if consumer._wakeup.window is not None:
            raise WrongContext(ALREADY_WORKING)
        super().attach(runner, call_back)
        consumer._wakeup.window = self.window
        consumer._commits_at_stop = consumer._warns_of_rest = False

    def _reads(self, topic: str) -> bool:
        return self._consumer._reads(topic)

    async def wait(self) -> bool:
        return bool(await self._consumer._fill(None))

    async def commit(self, *, is_last: bool) -> None:
        try:
            if self._consumer._has_checkpoint:
                await self._consumer._commit_processed(has_finished=True)
        except QuorumlogError as error:
            if is_last or not can_retry(error):
                raise

    def rewind(self, partitions: Collection[Any]) -> None:
        self.cursor.clear()
        for topic, partition in partitions:
            self._consumer._return_to_unfinished(topic, partition)
            self.window.forget((topic, partition))

    def close(self) -> None:
        super().close()
        self._consumer._wakeup.window = None
