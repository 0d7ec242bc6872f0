"""The consumers of ``Client``, for programs without asyncio.

The consumer itself runs in the client's background event loop. A ``Handover`` passes its batches to
the program's thread, which then takes the records of a batch without the loop. An exception of a
signal handler, such as Ctrl-C, can end any call here, and must lose no record.
"""

import contextlib
import threading
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from itertools import chain
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Self

from quorumlog.client.blocking.handover import Handover
from quorumlog.client.consuming.consumed import BatchCursor, ConsumedBatch
from quorumlog.client.consuming.consumer import Consumer
from quorumlog.client.consuming.multi_topic import MultiTopicConsumer
from quorumlog.client.consuming.record_source import ArrowStream, RecordSource
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import Closed, UndecodableValue
from quorumlog.runtime.background_loop import BackgroundLoop
from quorumlog.runtime.checks import number_of_seconds
from quorumlog.types import Start, V

if TYPE_CHECKING:
    import pyarrow


class SyncRecordSource(Generic[V]):
    """The base class of blocking consumers. Iterate over it for single records, or over
    :meth:`batches`, which is faster. Both can be mixed.

    Only one thread can iterate at a time. Any thread can close the consumer. Iterating waits for
    the client's thread once per batch, not per record.
    """

    def __init__(self, source: RecordSource[V], background: BackgroundLoop) -> None:
        self._background = background
        self._source = source
        self._handover = Handover(source)
        self._current: BatchCursor[V] | None = None

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        return self

    def __next__(self) -> ConsumedRecord[V]:
        while True:
            current = self._current
            if current is not None and not current.is_discarded:
                if current.rest is None:
                    current.rest = iter(current.batch)
                try:
                    # No call between taking a record and returning it: a signal handler, which may
                    # raise, runs only in calls. A `for` loop takes each record for one thread only.
                    for record in current.rest:
                        current.position = record.offset + 1
                        return record
                except UndecodableValue as error:
                    current.position = error.record.offset + 1
                    raise
            received = self._receive(None)
            if received is None:
                raise StopIteration
            self._current = received

    def batches(self) -> Iterator[ConsumedBatch[V]]:
        """Iterate over the records batch by batch. The position moves when a batch is returned."""
        while (batch := self.next_batch()) is not None:
            yield batch

    def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        """Return the next batch, or None at the end.

        If an exception of a signal handler ends the call (a time limit, Ctrl-C in a notebook), no
        records are lost: the next call returns the same batch.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``. The next call continues to wait.
        """
        if timeout_s is not None:
            timeout_s = number_of_seconds("timeout_s", timeout_s)
        current = self._current
        if current is None or current.is_finished:
            current = self._receive(timeout_s)
            if current is None:
                return None
        batch = current.take_rest()
        self._current = current
        return batch

    def getmany(self, timeout_s: float = 0.0) -> list[ConsumedRecord[V]]:
        """Return the records of the next batch; an empty list if there is none in time."""
        try:
            batch = self.next_batch(timeout_s)
        except TimeoutError:
            return []
        return [] if batch is None else batch.records()

    def to_arrow(self, *, json: bool = False, schema: Any = None) -> "pyarrow.RecordBatchReader":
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
        stream = ArrowStream(self._source, json, schema, self._handover.put_back)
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
            self._handover.put_back(if_paused=True)

        self._background.run(run())

    def _receive(self, timeout_s: float | None) -> BatchCursor[V] | None:
        """Return the batch after the current one. Repeated calls return the same batch until it is
        the current one."""
        after = self._handover.after(self._current, threading.get_ident(), timeout_s)
        return self._background.run(after)

    def _move(
        self, seek: Callable[[], Coroutine[Any, Any, None]], topic: str, partition: int
    ) -> None:
        async def move() -> None:
            await seek()
            self._handover.moved(topic, partition)

        self._background.run(move())

    def _close(self, close: Coroutine[Any, Any, None]) -> None:
        with contextlib.suppress(Closed):
            self._background.run(close)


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

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def commit(self, *, rewind: bool = False) -> dict[int, int]:
        """Set the checkpoint to the position of this consumer, after the last record that it
        returned.

        The checkpoint is replicated and durable when this returns. The next consumer with this
        checkpoint begins there. Returns the new offsets of the partitions where it changed. It
        moves back only with ``rewind``. A ``RuntimeWarning`` says once if another consumer commits
        the same checkpoint at the same time.

        Raises:
            InvalidArgument: the consumer has no checkpoint.
            TopicRecreated: the topic was deleted and created again. The checkpoint of the new topic
                is unchanged.
            StaleFencingToken: a partition whose position has moved has a newer token than the
                consumer. Its checkpoint is unchanged.
            Unavailable, OutcomeUnknown: as ``Client.commit_checkpoint``.
        """
        self.open()
        positions = {partition: self.position(partition) for partition in self.partitions}
        return self._background.run(self._consumer._commit_positions(positions, rewind))

    def position(self, partition: int) -> int:
        """Return the offset from which this consumer continues in ``partition``: that of the next
        record, or of a removed one before it.
        """
        return self._consumer._position_with(self._current, partition)

    def seek(self, partition: int, start: Start) -> None:
        """Continue from ``start`` in this partition.

        This also works if :meth:`open` raised ``OffsetOutOfRange``, to begin at another offset.
        """
        self._move(lambda: self._consumer.seek(partition, start), self.topic, partition)

    def pause(self, partition: int | None = None) -> None:
        """Return no records of this partition until :meth:`resume`. None: of all present ones.

        The position stays after the last record that was returned. Records that were fetched are
        kept, up to ``prefetch_bytes``. The consumer does not end while a paused partition has
        records.
        """
        self._pause(lambda: self._consumer.pause(partition))

    def seek_to_beginning(self) -> None:
        """Continue from the first record of every partition."""
        self.open()
        for partition in self.partitions:
            self.seek(partition, "earliest")

    def close(self) -> None:
        """Stop reading. Can be called again."""
        self._close(self._consumer.close())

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


class SyncMultiTopicConsumer(SyncRecordSource[V]):
    """A consumer of several topics. ``Client.multi_topic_consumer`` creates it.
    ``MultiTopicConsumer`` describes its behaviour and errors.
    """

    def __init__(self, consumer: MultiTopicConsumer[V], background: BackgroundLoop) -> None:
        super().__init__(consumer, background)
        self._consumer = consumer

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def commit(self, *, rewind: bool = False) -> dict[str, dict[int, int]]:
        """Set the checkpoint of every topic to the position of this consumer, as
        ``Consumer.commit`` does. Returns the new offsets by topic and partition.

        The topics are committed one after the other, so some may be committed when an error is
        raised.
        """
        self.open()
        return self._background.run(self._consumer._commit_with(self._current, rewind))

    def position(self, topic: str, partition: int) -> int:
        """Return the offset from which this consumer continues in a partition, as
        ``Consumer.position`` does.
        """
        return self._consumer._position_with(self._current, topic, partition)

    def seek(self, topic: str, partition: int, start: Start) -> None:
        """Continue from ``start`` in this partition, as ``Consumer.seek`` does."""
        self._move(lambda: self._consumer.seek(topic, partition, start), topic, partition)

    def pause(self, topic: str | None = None, partition: int | None = None) -> None:
        """Pause a partition, all of a topic, or all present ones, as ``Consumer.pause`` does."""
        self._pause(lambda: self._consumer.pause(topic, partition))

    def close(self) -> None:
        """Stop reading. Can be called again."""
        self._close(self._consumer.close())

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def open(self) -> None:
        """Find the first offset of every partition and begin to read, as ``Consumer.open`` does."""
        self._background.run(self._consumer.open())

    @property
    def partitions(self) -> dict[str, tuple[int, ...]]:
        """The partitions that this consumer reads, by topic. Empty before :meth:`open`."""
        return self._consumer.partitions

    def resume(self, topic: str | None = None, partition: int | None = None) -> None:
        """Continue at the position in a paused partition, in all of a topic, or in all."""
        self._background.call(partial(self._consumer.resume, topic, partition))

    @property
    def paused(self) -> dict[str, tuple[int, ...]]:
        """The partitions that are paused, by topic."""
        return self._consumer.paused
