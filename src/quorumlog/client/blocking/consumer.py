"""The consumers of ``Client``, for programs without asyncio.

The consumer itself runs in the client's background event loop, and fills its cursor there. The
program's thread takes the records from the cursor without the loop. The methods that return records
follow the rules of ``runtime/cursor.py``, so an exception of a signal handler loses none.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from types import TracebackType
from typing import Any, Generic, Self

from quorumlog import lazy
from quorumlog.client.consuming.consumed import ConsumedBatch, Finished
from quorumlog.client.consuming.consumer import Consumer
from quorumlog.client.consuming.handling import UNFINISHED, Ending, Handling
from quorumlog.client.consuming.multi_topic import MultiTopicConsumer
from quorumlog.client.consuming.record_source import (
    ArrowStream,
    RecordSource,
    in_time,
    record_limit,
)
from quorumlog.client.consuming.rotation import FillFactor
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import Closed, WrongContext
from quorumlog.handlers.defaults import (
    DEFAULT_BATCH_WAIT_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RECORD_GRACE_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog.runtime.background_loop import BackgroundLoop
from quorumlog.runtime.checks import number_of_seconds
from quorumlog.types import Start, V


class Batches(Generic[V]):
    """The result of ``batches``. A generator would end silently after its first exception."""

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def __init__(
        self, next_batch: Callable[[], ConsumedBatch[V] | None], handling: Handling
    ) -> None:
        self._next_batch = next_batch
        self._handling = handling
        self._is_closed = False

    def __iter__(self) -> Self:
        return self._handling.watched(self, self.__next__)

    def __next__(self) -> ConsumedBatch[V]:
        batch = None if self._is_closed else self._next_batch()
        if batch is None:
            raise StopIteration
        return batch

    def close(self) -> None:
        self._is_closed = True


class SyncRecordSource(Generic[V]):
    """The base class of synchronous consumers. Iterate over it for single records, or over
    :meth:`batches` for the batches as they were written. Both can be mixed.

    Only one thread can iterate at a time. Any thread can stop or close the consumer.
    """

    def __init__(self, source: RecordSource[V], background: BackgroundLoop) -> None:
        self._background = background
        self._source = source
        self._cursor = source._cursor
        self._handling = source._handling
        self._watcher = source._watcher
        self._waiting_thread: int | None = None
        self._fill_factor = FillFactor()
        self._on_drop = background.on_drop(self, source._close)

    def __enter__(self) -> Self:
        self._background.run(self._source.open())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if kind is None:
            self.close()
        else:
            self._close(UNFINISHED)

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        if not self._source._has_checkpoint:
            return self
        self._handling.note_read(threading.get_ident())
        return self._handling.watched(self, self.__next__)

    def work(
        self,
        handler: Callable[[Any], object],
        *,
        concurrency: int = 1,
        batch_size: int | None = None,
        batch_wait_s: float = DEFAULT_BATCH_WAIT_S,
        max_attempts: int = 1,
        retry_delay_s: float = DEFAULT_RETRY_DELAY_S,
        max_retry_delay_s: float = DEFAULT_MAX_RETRY_DELAY_S,
        dead_letter_topic: str | None = None,
        stop: threading.Event | None = None,
        grace_s: float = DEFAULT_RECORD_GRACE_S,
        follow: bool | None = None,
        log_messages: bool = False,
    ) -> None:
        """Call ``handler`` for each record, and move the checkpoint past those that are finished.

        ``SyncGroupConsumer.work`` describes the arguments. After the call, the position of each
        partition is its first unfinished record, also without a checkpoint.
        """
        from quorumlog.client.consuming.work import CheckpointSource, check_follow
        from quorumlog.handlers.drivers import work_in_threads
        from quorumlog.handlers.options import RecordOptions

        check_follow(follow, is_following=not self._source._is_bounded)
        options = RecordOptions(
            concurrency,
            retry_delay_s,
            max_retry_delay_s,
            None,
            grace_s,
            log_messages,
            batch_size=batch_size,
            batch_wait_s=batch_wait_s,
            max_attempts=max_attempts,
        )
        source = CheckpointSource(self._source, dead_letter_topic)
        work_in_threads(source, handler, options, stop, self._background)

    def stop(self) -> None:
        """End the iteration after the current record, also while it waits.

        If the ``with`` block then ends without an exception, a consumer with a checkpoint waits
        for the records of the client's producers, and commits. It does not with
        ``auto_commit_s=None``, or if the program has ever called ``commit``.

        This returns at once, and is safe in a signal handler and in any thread.
        """
        self._source.stop()

    def close(self) -> None:
        """Stop reading. After :meth:`stop`, first commit as it describes. Can be called again."""
        self._close(self._source._ending(threading.get_ident()))

    def to_arrow(self, *, json: bool = False, schema: Any = None) -> "lazy.RecordBatchReader":
        """Return the records as an Arrow stream, which Polars, DuckDB and pandas read.

        The read needs an end: ``follow=False``, or ``end``. The columns are ``partition``,
        ``offset``, ``append_time``, ``event_time``, ``key``, ``headers`` and ``value``, and with
        several topics also ``topic``. The codec is not used. Needs ``quorumlog[arrow]``.

        The stream moves the position, so ``commit`` can follow its end. Until a ``commit`` or
        ``seek``, each further stream begins where the first one began.

        Args:
            json: replace ``value`` with ``tombstone`` and a column for each field of the JSON
                objects. The first 32 MiB of records decide their names and types.
            schema: the types of fields, as a ``pyarrow.Schema`` or a dict. Without ``json``, only
                these fields become columns.

        Raises:
            InvalidArgument: the read has no end, or a partition is paused.
            UndecodableValue: a value is no JSON object, or does not fit the columns.
        """
        stream = ArrowStream(self._source, json, schema)
        # Here an error keeps its class. A library that reads the stream passes only its text on.
        self._background.run(self._source.open())
        lists = iter(lambda: self._background.run(stream.take()), [])
        return stream.frames.reader(chain.from_iterable(lists), stream.finish)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Export :meth:`to_arrow` through the Arrow PyCapsule interface."""
        return self.to_arrow().__arrow_c_stream__(requested_schema)

    def _pause(self, pause: Callable[[], None]) -> None:
        async def run() -> None:
            await self._source.open()
            pause()

        self._background.run(run())

    def _wait(self, timeout_s: float | None) -> bool | None:
        """Wait until the cursor has pages. Returns False at the end, and None at the timeout."""
        thread = threading.get_ident()
        if self._waiting_thread not in (None, thread):
            raise WrongContext(
                "another thread waits for the next record of this consumer: use a consumer from "
                "one thread at a time, and pass records on to other threads through a queue.Queue"
            )
        try:
            self._waiting_thread = thread
            self._handling.note_read(thread)
            self._source._fill_factor = self._fill_factor.next(self._cursor.filled_count)
            return self._background.run(self._source._fill(timeout_s))
        finally:
            self._waiting_thread = None

    def _close(self, ending: Ending) -> None:
        with contextlib.suppress(Closed):
            self._background.run(self._source._end(ending))
        self._on_drop.detach()
        ending.warn_of_guess()

    # tools/blocking.py writes the rest of this class: run `make pages`.

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called. A loop around ``getmany`` checks it."""
        return self._cursor.is_stopped

    def __next__(self) -> ConsumedRecord[V]:
        while (record := self._cursor.take()) is None:
            if not self._wait(None):
                raise StopIteration
        return record

    def batches(self) -> Iterator[ConsumedBatch[V]]:
        """Iterate over the records batch by batch. The position moves when a batch is returned."""
        return Batches(self.next_batch, self._handling)

    def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        """Return the next batch, or None at the end. An interrupted call loses no records.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``. The next call continues to wait.
        """
        timeout_s = None if timeout_s is None else _seconds(timeout_s)
        while (batch := self._cursor.take_batch(self._watcher)) is None:
            if not in_time(self._wait(timeout_s), timeout_s):
                return None
        return batch

    def getmany(
        self, timeout_s: float = 0.0, *, max_records: int | None = None
    ) -> list[ConsumedRecord[V]]:
        """Return up to ``max_records`` records of one partition that have arrived; an empty list if
        there is none in time. The list ends before an undecodable record, for which the next call
        raises."""
        timeout_s = _seconds(timeout_s)
        limit = record_limit(max_records)
        self._handling.note_read(threading.get_ident())
        records = [] if self._watcher is None else self._watcher.new_list()
        while not self._cursor.take_many(records, limit, max_pages=1):
            if not self._wait(timeout_s):
                return []
        return records


def _seconds(timeout_s: Any) -> Any:
    """Released programs may pass a negative timeout, and None to ``getmany``."""
    return None if timeout_s is None else number_of_seconds("timeout_s", timeout_s)


class SyncConsumer(SyncRecordSource[V]):
    """A consumer of the partitions of one topic. ``Client.consumer`` creates it. ``Consumer``
    describes its behaviour and errors.
    """

    def __init__(self, consumer: Consumer[V], background: BackgroundLoop) -> None:
        super().__init__(consumer, background)
        self._consumer = consumer

    @property
    def topic(self) -> str:
        return self._consumer.topic

    def position(self, partition: int) -> int:
        """Return the offset from which this consumer continues in ``partition``: that of the next
        record, or of a removed one before it.
        """
        return self._consumer.position(partition)

    def pause(self, partition: int | None = None) -> None:
        """Return no records of this partition until :meth:`resume`. None: of all present ones.

        The position stays after the last record that was returned. Records that were fetched are
        kept, unless other partitions need the memory. The consumer does not end while a paused
        partition has records.
        """
        self._pause(lambda: self._consumer.pause(partition))

    def seek_to_beginning(self) -> None:
        """Continue from the first record of every partition."""
        self.open()
        for partition in self.partitions:
            self.seek(partition, "earliest")

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def open(self) -> None:
        """Find the first offset of every partition and begin to read. Can be called again.

        With the start ``latest``, the consumer returns the records that are appended after this
        call.

        Raises:
            UnknownTopic, PartitionOutOfRange, OffsetOutOfRange, InvalidArgument.
            TopicRecreated: the topic was deleted and created again, and the offsets in ``start`` or
                the ``topic_id`` belong to the deleted one.
        """
        self._background.run(self._consumer.open())

    @property
    def topic_id(self) -> str:
        """The id of the topic. Store it together with positions. Empty before :meth:`open`."""
        return self._consumer.topic_id

    @property
    def partitions(self) -> tuple[int, ...]:
        """The partitions that this consumer reads, sorted. Empty before :meth:`open`."""
        return self._consumer.partitions

    def seek(self, partition: int, start: Start) -> None:
        """Continue from ``start`` in this partition.

        This also works if :meth:`open` raised ``OffsetOutOfRange``, to begin at another offset.
        """
        self._background.run(self._consumer.seek(partition, start))

    def resume(self, partition: int | None = None) -> None:
        """Continue at the position in a paused partition. None: in all."""
        self._background.call(partial(self._consumer.resume, partition))

    @property
    def paused(self) -> tuple[int, ...]:
        """The partitions that are paused, sorted."""
        return self._consumer.paused

    def end_offsets(self) -> dict[int, int]:
        """Return the current end of every partition: the offset that its next record will get."""
        return self._background.run(self._consumer.end_offsets())

    def commit(self, records: Finished | None = None, *, rewind: bool = False) -> dict[int, int]:
        """Move the checkpoint past ``records``, or past all records that were returned.

        It first waits for the records that the client's producers have accepted.
        The checkpoint is replicated and durable when this returns. The next consumer with this
        checkpoint begins there. Returns the new offsets of the partitions where it changed. It
        moves back only with ``rewind``. A ``RuntimeWarning`` says once if another consumer commits
        the same checkpoint at the same time.

        Args:
            records: a record, a batch, or a list of them. Each also stands for the earlier records
                of its partition.

        Raises:
            InvalidArgument: the consumer has no checkpoint, or has not reached one of ``records``.
            TopicRecreated: the topic was deleted and created again. The checkpoint of the new topic
                is unchanged.
            StaleFencingToken: a partition whose position has moved has a newer token than the
                consumer. Its checkpoint is unchanged.
            Unavailable, OutcomeUnknown: as ``Client.commit_checkpoint``.
        """
        return self._background.run(self._consumer.commit(records, rewind=rewind))


class SyncMultiTopicConsumer(SyncRecordSource[V]):
    """A consumer of several topics. ``Client.multi_topic_consumer`` creates it.
    ``MultiTopicConsumer`` describes its behaviour and errors.
    """

    def __init__(self, consumer: MultiTopicConsumer[V], background: BackgroundLoop) -> None:
        super().__init__(consumer, background)
        self._consumer = consumer

    def position(self, topic: str, partition: int) -> int:
        """Return the offset from which this consumer continues in a partition, as
        ``Consumer.position`` does.
        """
        return self._consumer.position(topic, partition)

    def pause(self, topic: str | None = None, partition: int | None = None) -> None:
        """Pause a partition, all of a topic, or all present ones, as ``Consumer.pause`` does."""
        self._pause(lambda: self._consumer.pause(topic, partition))

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def open(self) -> None:
        """Find the first offset of every partition and begin to read, as ``Consumer.open`` does."""
        self._background.run(self._consumer.open())

    @property
    def partitions(self) -> dict[str, tuple[int, ...]]:
        """The partitions that this consumer reads, by topic. Empty before :meth:`open`."""
        return self._consumer.partitions

    def seek(self, topic: str, partition: int, start: Start) -> None:
        """Continue from ``start`` in this partition, as ``Consumer.seek`` does."""
        self._background.run(self._consumer.seek(topic, partition, start))

    def resume(self, topic: str | None = None, partition: int | None = None) -> None:
        """Continue at the position in a paused partition, in all of a topic, or in all."""
        self._background.call(partial(self._consumer.resume, topic, partition))

    @property
    def paused(self) -> dict[str, tuple[int, ...]]:
        """The partitions that are paused, by topic."""
        return self._consumer.paused

    def commit(
        self, records: Finished | None = None, *, rewind: bool = False
    ) -> dict[str, dict[int, int]]:
        """Move the checkpoints past ``records``, or past all records that were returned, as
        ``Consumer.commit`` does. Returns the new offsets by topic and partition.

        The topics are committed one after the other, so some may be committed when an error is
        raised.
        """
        return self._background.run(self._consumer.commit(records, rewind=rewind))
