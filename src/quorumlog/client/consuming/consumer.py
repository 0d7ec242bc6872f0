"""The consumer: returns each record of one or more partitions once, in order within its partition.

Each partition has a ``PartitionReader``, which fetches pages in the background, and has the
*position*: the offset after the last record that the program has got. A *checkpoint* is a named set
of positions that the cluster stores. ``AsyncRecordSource`` has the iteration itself.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, Generic, Literal

from quorumlog._base.runtime.tasks import gather
from quorumlog.client.arguments import (
    checked_auto_commit,
    checks_arguments,
    names_offset,
    start_message,
)
from quorumlog.client.client_state import ClientStateCalls, Committer, checked_token
from quorumlog.client.consuming.consumed import ConsumedBatch, Finished, offsets_after
from quorumlog.client.consuming.offset_lists import OffsetLists
from quorumlog.client.consuming.reader import PartitionReader, ReaderOptions, ReaderServices
from quorumlog.client.consuming.reader_set import ReaderSet
from quorumlog.client.consuming.record_pages import RecordPage
from quorumlog.client.consuming.rotation import FILL_RECORDS
from quorumlog.client.consuming.standalone import AsyncStandaloneSource
from quorumlog.client.consuming.stream_progress import Place
from quorumlog.client.consuming.wakeup import Wakeup
from quorumlog.client.defaults import (
    DEFAULT_FETCH_BYTES,
    DEFAULT_PREFETCH_BYTES,
    DEFAULT_RETRY_TIMEOUT_S,
)
from quorumlog.client.output_barrier import ConsumerOutputs
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.codec import Codec
from quorumlog.errors import (
    Closed,
    InvalidArgument,
    InvariantViolation,
    OffsetOutOfRange,
    QuorumlogError,
    TopicRecreated,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.protocol.topic_id import ANY_TOPIC, text_of
from quorumlog.tracing import hooks
from quorumlog.types import MAX_MESSAGE_BYTES, Start, V

LAYOUT_CHECK_S: Final = 30.0
"""How often a consumer asks for the id and partitions of its topic, if responses do not contain
them."""


@dataclass(frozen=True, slots=True)
class ConsumerOptions(Generic[V]):
    """The options of ``AsyncClient.consumer``.

    Attributes:
        follow: wait for new records at the end of the log. Otherwise the consumer ends there.
        max_bytes: approximate size of the server's messages, which have at least one batch.
        prefetch_bytes: maximum size of the records that wait in memory, for each partition. One
            message may exceed it. All partitions share one budget (``budget.py``).
        retry_timeout_s: time after which a partition that cannot be read raises an error.
        request_timeout_s: time limit for finding the first offsets, and for a commit.
        checkpoint: name of the checkpoint to begin at, which ``commit`` moves.
        topic_id: read only the topic with this id.
        end: where to stop, for all partitions or by partition. Partitions that are not named stop
            at ``latest``. An offset is the first one that is not returned; with ``follow``, the
            consumer waits for it. ``latest`` and a time mean the records that exist when the
            consumer is opened.
        codec: decodes values. None: values are bytes.
        fencing_token: token of the lock under which the consumer commits.
        read_filter: return only the records that match.
        auto_commit_s: how a loop commits the checkpoint.
    """

    follow: bool = True
    max_bytes: int = DEFAULT_FETCH_BYTES
    prefetch_bytes: int = DEFAULT_PREFETCH_BYTES
    retry_timeout_s: float = DEFAULT_RETRY_TIMEOUT_S
    request_timeout_s: float = 30.0
    checkpoint: str | None = None
    topic_id: str | None = None
    end: Start | Mapping[int, Start] | None = None
    codec: Codec[V] | None = None
    fencing_token: int | None = None
    read_filter: ReadFilter | None = None
    auto_commit_s: float | Literal["default"] | None = "default"

    @property
    def is_bounded(self) -> bool:
        return not self.follow or self.end is not None

    def __post_init__(self) -> None:
        if not 1 <= self.max_bytes <= MAX_MESSAGE_BYTES:
            raise InvalidArgument(
                f"max_bytes must be 1 to {MAX_MESSAGE_BYTES}, not {self.max_bytes}"
            )
        if self.prefetch_bytes < 1:
            raise InvalidArgument(f"prefetch_bytes must be at least 1, not {self.prefetch_bytes}")
        if not (self.retry_timeout_s > 0 and self.request_timeout_s > 0):
            raise InvalidArgument(
                "retry_timeout_s and request_timeout_s must be greater than 0, not "
                f"{self.retry_timeout_s} and {self.request_timeout_s}"
            )
        if checked_auto_commit(self.auto_commit_s) is not None and self.checkpoint is None:
            raise InvalidArgument(
                f"auto_commit_s={self.auto_commit_s!r} has nothing to commit to: pass `group` or "
                "`checkpoint` too"
            )
        if self.fencing_token is not None:
            checked_token(self.fencing_token)
            if self.checkpoint is None:
                raise InvalidArgument(
                    "a fencing token applies to commits, and this consumer has no checkpoint: pass "
                    "`checkpoint` too"
                )


@checks_arguments
class AsyncConsumer(AsyncStandaloneSource[V]):
    """A consumer of the partitions of one topic. ``AsyncClient.consumer`` creates it.

    Choose it to replay a topic, or if one process reads all of it. To share the partitions among
    processes, add ``group=``, which keeps all of these methods.

    Iterate over it for single records, or over :meth:`batches`. Partitions take turns, each with
    about 500 records or one larger batch. A partition without a leader does not delay the others.
    Only one task can iterate at a time. With a checkpoint, or with a start for each partition, the
    turns begin in a random order, so that short runs get to all partitions.

    A consumer that follows all partitions of a topic, without ``end``, also reads partitions that
    are added later, from their first record. Any other consumer reads the partitions that exist
    when it is opened.

    A consumer belongs to the topic that it was opened on. If that topic is deleted, it never reads
    or commits anything in another topic of the same name.

    Raises (while iterating):
        TopicRecreated: the topic was deleted and created again. Open a new consumer to read the new
            one.
        UnknownTopic: the topic was deleted.
        OffsetOutOfRange: the records at the position were deleted, or it is beyond the end.
        UndecodableValue: the codec cannot decode a record. Iterating continues after it.
        Unavailable: a partition could not be read for ``retry_timeout_s``.
        ProtocolError, InvalidBatch: the leader repeatedly sent damaged data.
    """

    _former_names = ("commit_positions", "position_with", "ready_batch", "has_ended")

    def __init__(
        self,
        topic: str,
        partitions: Sequence[int] | None,
        start: Start | Mapping[int, Start],
        services: ReaderServices,
        options: ConsumerOptions[V],
        on_closed: "Callable[[AsyncConsumer[V]], None]",
        wakeup: Wakeup | None = None,
    ) -> None:
        """Consumers that one task waits for share a ``wakeup``."""
        super().__init__(
            topic,
            wakeup or Wakeup(options.max_bytes, options.prefetch_bytes),
            is_bounded=options.is_bounded,
            checkpoint=options.checkpoint,
            auto_commit_s=options.auto_commit_s,
        )
        self._partitions_option = partitions
        self._start = start
        self._services = services
        self._options = options
        self._on_closed = on_closed
        self._client_state = ClientStateCalls(services.leader_calls, options.request_timeout_s)
        self._topic_id = ANY_TOPIC
        self._committed: dict[int, int] = {}
        self._began_at: dict[int, int] = {}
        self._committer = Committer()
        self._reader_set: ReaderSet[int, V] = ReaderSet(
            self._wakeup, self._tasks, attrgetter("partition")
        )
        self._readers = self._reader_set.readers
        self._listed_ends: dict[int, int] = {}
        """The high watermarks when offsets were last looked up."""
        self._ends: dict[int, int] = {}
        self._rotation = self._reader_set.rotation
        self._outputs = ConsumerOutputs(services.outputs)
        """The outputs that the client had lost when this consumer was opened, or committed."""
        self._partition_count = 0
        self._is_count_confirmed = False
        """Whether a node has reported the number of partitions since the last check."""
        self._adding_task: asyncio.Task[None] | None = None
        self._closed = False
        self._seeks: dict[int, Start] = {}
        """Positions of `seek` calls before the consumer was open, by partition."""

    async def open(self) -> None:
        """Find the first offset of every partition and begin to read. Can be called again.

        With the start ``latest``, the consumer returns the records that are appended after this
        call.

        Entering the ``with`` block calls this. To handle a bad ``start`` with ``seek``, call it
        before the block.

        Raises:
            UnknownTopic, PartitionOutOfRange, OffsetOutOfRange, InvalidArgument.
            TopicRecreated: the topic was deleted and created again, and the offsets in ``start`` or
                the ``topic_id`` belong to the deleted one.
        """
        await self._open_in_task(f"open-{self.topic}")

    def _check_open(self) -> None:
        self._services.nodes.affinity.check_loop(asyncio.get_running_loop())
        if self._closed:
            raise Closed("this consumer is closed")

    async def _try_to_begin(self) -> QuorumlogError | None:
        """Open the consumer. Returns the error if that fails; the next call tries again."""
        try:
            await self._begin_all()
        except QuorumlogError as error:
            return error
        finally:
            self._opening = None
        self._is_open = True
        self._outputs.skip_all()
        return None

    async def _begin_all(self) -> None:
        leader_calls = self._services.leader_calls
        places = (*_values(self._start), *_values(self._options.end or 0))
        expected_id = leader_calls.expected_topic_id(
            self.topic, self._options.topic_id, any(map(names_offset, places))
        )
        await leader_calls.in_one_topic(
            self.topic, expected_id, self._options.request_timeout_s, self._begin_in
        )
        if self._options.follow:
            self._start_task(self._watch_topic(), f"watch-{self.topic}")

    async def _begin_in(self, layout: TopicLayout) -> None:
        """Begin to read the topic with this layout."""
        count = layout.partitions
        wanted = (
            range(count)
            if self._partitions_option is None
            else sorted(set(self._partitions_option))
        )
        for partition in wanted:
            if not 0 <= partition < count:
                count = (await self._services.routes.layout_with(self.topic, partition)).partitions
        starts: dict[int, Start] = {}
        for partition in wanted:
            if isinstance(self._start, Mapping):
                starts[partition] = self._start.get(partition, "earliest")
            else:
                starts[partition] = self._start
        self._topic_id, self._partition_count = layout.id, count
        # An earlier attempt may have read the checkpoint of a topic that was deleted since.
        self._committed = {}
        offsets = await self._first_offsets(starts)
        if self._committed or isinstance(self._start, Mapping):
            self._begin_in_random_order(offsets)
        else:
            for partition, offset in offsets.items():
                self._begin(partition, offset)

    def _begin_in_random_order(self, offsets: Mapping[int, int]) -> None:
        """Each run of a program that continues the one before begins with another partition."""
        ranks = {each: self._services.rng.random() for each in offsets}
        for partition in sorted(ranks, key=ranks.__getitem__):
            self._begin(partition, offsets[partition])
            if offsets[partition] < self._listed_ends[partition]:
                self._wakeup.head_start.offer(self._readers[partition], ranks[partition])

    async def _first_offsets(self, starts: dict[int, Start]) -> dict[int, int]:
        """The offsets of ``starts``, or of the checkpoint in partitions that have it. This also
        finds the ends."""
        if self._options.checkpoint is not None:
            name = self._options.checkpoint
            committed = await self._client_state.checkpoint(
                self._topic_id, self.topic, name, starts
            )
            self._committed.update(committed)
            if committed and self._partitions_option is None:
                # A commit covers all existing partitions, so the others were added later. "latest"
                # would skip the records that they received before this consumer was opened.
                starts = {
                    partition: "earliest" if start == "latest" else start
                    for partition, start in starts.items()
                }
            starts = {**starts, **committed}
        seeks = {at: start for at, start in self._seeks.items() if at in starts}
        starts = {**starts, **seeks}
        offsets, ends = await gather(self._find_all(starts), self._find_ends(starts))
        for partition in seeks:
            del self._seeks[partition]
        self._ends.update(ends)
        return offsets

    # ------------------------------------------------------------------------------ new partitions

    def _update_partition_count(self, partition_count: int) -> None:
        """Note the number of partitions that a node has reported; read the new ones."""
        self._is_count_confirmed = True
        if partition_count <= self._partition_count or self._closed:
            return
        self._partition_count = partition_count
        options = self._options
        reads_all = self._partitions_option is None and options.follow and options.end is None
        if reads_all and (self._adding_task is None or self._adding_task.done()):
            self._adding_task = self._start_task(self._add_partitions(), f"add-{self.topic}")

    async def _add_partitions(self) -> None:
        """Read the partitions that were added since the consumer was opened.

        They are read from offset 0, whatever ``start`` is, because all of their records were
        appended after the consumer was opened. If some are deleted already, the reader raises.
        """
        while len(self._readers) < self._partition_count:
            added = range(len(self._readers), self._partition_count)
            try:
                offsets = await self._first_offsets(dict.fromkeys(added, "earliest"))
                for partition, offset in offsets.items():
                    self._begin(partition, offset if partition in self._committed else 0)
            except QuorumlogError as error:
                if not can_retry(error):
                    self._fail(error)
                    return

    async def _watch_topic(self) -> None:
        """Ask the cluster for the topic's layout if responses do not contain it, as those of
        release 0.1."""
        services = self._services
        while True:
            await asyncio.sleep(LAYOUT_CHECK_S)
            if self._is_count_confirmed:
                self._is_count_confirmed = False
                continue
            try:
                await services.routes.refresh(self.topic)
                services.routes.check(self.topic, self._topic_id)
                layout = await services.routes.identify(self.topic)
            except (TopicRecreated, InvariantViolation) as error:
                self._fail(error)
                return
            except QuorumlogError:
                # The readers of the partitions handle this error.
                continue
            self._update_partition_count(layout.partitions)
            self._is_count_confirmed = False

    @property
    def topic_id(self) -> str:
        """The id of the topic. Store it together with positions. Empty before :meth:`open`."""
        return text_of(self._topic_id)

    @property
    def partitions(self) -> tuple[int, ...]:
        """The partitions that this consumer reads, sorted. Empty before :meth:`open`."""
        return tuple(sorted(self._readers))

    def _places(self) -> list[Place]:
        return [(self.topic, partition) for partition in self.partitions]

    def _reader_at(self, topic: str, partition: int) -> PartitionReader[V]:
        return self._reader_of(partition)

    def _position_with(self, current: object, partition: int) -> int:
        """For programs of earlier releases."""
        return self.position(partition)

    def _reader_of(self, partition: int) -> PartitionReader[V]:
        if partition not in self._readers:
            raise InvalidArgument(f"this consumer does not read partition {partition}")
        return self._readers[partition]

    def _positions(self, *, processed: bool = False) -> dict[int, int]:
        """Any thread may call this."""
        return {
            partition: self._committable(
                partition, reader.processed_offset if processed else reader.next_offset
            )
            for partition, reader in sorted(self._reader_set.snapshot().items())
        }

    def _mark_processed(self) -> None:
        self._rotation.mark_processed()

    def _committable(self, partition: int, position: int) -> int:
        if (work := self._wakeup.work) is None:
            return position
        return work.window.committable((self.topic, partition), position)

    def _set_stalled(self, topic: str, partition: int, is_stalled: bool) -> None:
        self._reader_set.set_stalled(partition, is_stalled)

    def _reads(self, topic: str) -> bool:
        return topic == self.topic

    def _return_to_unfinished(self, topic: str, partition: int) -> None:
        position = self.position(partition)
        first = self._committable(partition, position)
        if self._closed:
            self._readers[partition].position.returned = first
        elif first < position:
            self._reader_set.move(partition, first)

    async def _seek(self, topic: str, partition: int, start: Start) -> None:
        if not self._is_open:
            await self._open_at(partition, start)
            return
        self._check_open()
        self._reader_of(partition)  # raises for a partition that this consumer does not read
        offsets = await self._find_all({partition: start})
        offset = self._reader_set.limit_seek(partition, offsets[partition])
        self._reader_set.seek(partition, offset)

    def _move(self, topic: str, partition: int, offset: int) -> None:
        self._reader_set.move(partition, offset)

    def _set_paused(self, topic: str | None, partition: int | None, is_paused: bool) -> None:
        self._check_open()
        if not self._is_open:
            raise InvalidArgument("this consumer has no partitions yet: call `open` first")
        chosen = self.partitions if partition is None else [self._reader_of(partition).partition]
        self._reader_set.set_paused(chosen, is_paused)
        if is_paused:
            self._cursor.clear()

    @property
    def paused(self) -> tuple[int, ...]:
        """The partitions that are paused, sorted."""
        return tuple(sorted(self._reader_set.paused))

    async def _end_offsets(self, topic: str) -> dict[int, int]:
        return await self._find_all(dict.fromkeys(self.partitions, "latest"))

    async def _open_at(self, partition: int, start: Start) -> None:
        """Implement ``seek`` before the consumer is open: open it with this start for
        ``partition``.
        """
        while self._opening is not None:
            # The running attempt began without this seek.
            await asyncio.wait([self._opening])
        self._seeks[partition] = start
        try:
            await self.open()
        except OffsetOutOfRange as error:
            # The next call raises the error of another partition. This partition is done.
            if error.partition != partition:
                return
            del self._seeks[partition]
            raise
        except InvalidArgument:
            self._seeks.pop(partition, None)
            raise
        if self._seeks.pop(partition, None) is not None:
            # The consumer was open already, or the partition does not exist.
            await self.seek(partition, start)

    async def commit(
        self, records: Finished | None = None, *, rewind: bool = False
    ) -> dict[int, int]:
        """Move the checkpoint past ``records``, or past all records that were returned.

        Call this in a loop of your own: :meth:`work` commits by itself.
        It first waits for the records that the client's producers have accepted.
        The checkpoint is replicated and durable when this returns. The next consumer with this
        checkpoint begins there. Returns the new offsets of the partitions where it changed. It
        moves back only with ``rewind``. A ``RuntimeWarning`` says once if another consumer commits
        the same checkpoint at the same time.

        Args:
            records: a record, a batch, or a list of them. Each also stands for the earlier records
                of its partition. From then on, this consumer makes no automatic commits.

        Raises:
            InvalidArgument: the consumer has no checkpoint, or has not reached one of ``records``.
            TopicRecreated: the topic was deleted and created again. The checkpoint of the new topic
                is unchanged.
            StaleFencingToken: a partition whose position has moved has a newer token than the
                consumer. Its checkpoint is unchanged.
            Unavailable, OutcomeUnknown: as ``AsyncClient.commit_checkpoint``.
        """
        async with self._explicit_commit(records):
            return await self._commit(records, rewind)

    async def _commit(self, records: Finished | None, rewind: bool) -> dict[int, int]:
        self._outputs.skip_flushed()
        if records is None:
            return await self._commit_positions(self._positions(), rewind)
        offsets = offsets_after(records)
        for topic in offsets:
            if topic != self.topic:
                raise InvalidArgument(f"this consumer does not read topic {topic!r}")
        return await self._commit_positions(self._positions_at(offsets, rewind), rewind)

    def _positions_at(
        self, offsets: Mapping[str, Mapping[int, int]], rewind: bool
    ) -> dict[int, int]:
        """The positions to commit if the records before ``offsets`` are finished."""
        # The next consumer would take a partition without a checkpoint for one that was added.
        positions = {
            partition: min(first, self._readers[partition].next_offset)
            for partition, first in self._began_at.items()
            if partition not in self._committed
        }
        for partition, offset in offsets.get(self.topic, {}).items():
            reader = self._reader_of(partition)
            if offset > reader.next_offset:
                raise InvalidArgument(
                    f"this consumer is at offset {reader.next_offset} of {self.topic}/{partition}, "
                    f"before record {offset - 1}: commit only records that it has returned"
                )
            if rewind or offset > self._committed.get(partition, 0):
                positions[partition] = self._committable(partition, reader.skip_removed(offset))
        return positions

    async def _commit_processed(self, *, has_finished: bool) -> None:
        if self._is_open and not self._closed:
            await self._commit_positions(self._positions(processed=not has_finished))

    async def _commit_positions(
        self, positions: Mapping[int, int], rewind: bool = False
    ) -> dict[int, int]:
        """Like :meth:`commit`, with the given next offsets by partition instead of this consumer's
        position."""
        name = self._options.checkpoint
        if name is None:
            raise InvalidArgument(
                "this consumer has no checkpoint: pass `checkpoint` to `consumer`"
            )
        self._wakeup.streams.check_may_commit()
        if self._wakeup.work is None:  # `work` has waited for the outputs of each record
            await self._wait_for_outputs()
        moved = {
            partition: position
            for partition, position in positions.items()
            if position != self._committed.get(partition)
        }
        token = self._options.fencing_token
        committed = await self._client_state.commit_in(
            self._topic_id, self.topic, name, moved, rewind, token, self._committer
        )
        self._committed.update(committed)
        self._wakeup.streams.forget((self.topic, each) for each in self._readers)
        return committed

    async def _wait_for_outputs(self) -> None:
        loss = await self._outputs.first_loss()
        self._outputs.skip_all()
        if loss is not None:
            raise loss

    async def _close(self) -> None:
        if self._services.nodes.affinity.is_unusable:
            # Its tasks belong to another process, or to a closed event loop.
            return
        self._services.nodes.affinity.check_loop(asyncio.get_running_loop())
        self._closed = True
        self._cursor.clear()
        self._wakeup.head_start.end()
        self._wakeup.notify()
        for reader in self._readers.values():
            reader.account.close()  # the consumers of other topics may share the budget
        await self._tasks.close()
        self._on_closed(self)

    def _next_pages(self) -> list[RecordPage[V]] | None:
        pages = self._ready_pages(self._fill_factor)
        return pages if pages or self._has_ended else None

    def _ready_pages(self, fill_factor: int = 1) -> list[RecordPage[V]]:
        """Return the next pages that have arrived. Raises as iterating does."""
        if self._closed:
            raise Closed("this consumer is closed")
        max_bytes = fill_factor * self._options.max_bytes
        pages = self._reader_set.next_pages(fill_factor * FILL_RECORDS, max_bytes)
        if pages:
            return pages
        if (failed := self._rotation.failed_reader()) is not None:
            failed.raise_error()
        if self._error is not None:
            hooks.tracer.receive(self.topic, None).end(self._error)
            raise self._error
        return []

    def _ready_batch(self) -> ConsumedBatch[V] | None:
        """For programs of earlier releases: like :meth:`_take_batch`, without waiting."""
        self._check_may_loop()
        self._confirm(self._unconfirmed)
        self._cursor.fill(self._ready_pages())
        return self._peek_batch()

    @property
    def _has_ended(self) -> bool:
        """Whether no record is left to return."""
        if self._readers and not self._is_bounded:
            return False
        return all(reader.is_finished for reader in self._readers.values())

    def _begin(self, partition: int, offset: int) -> None:
        reader = PartitionReader(
            self.topic,
            self._topic_id,
            partition,
            offset,
            self._services,
            ReaderOptions(
                self._options.follow,
                self._options.max_bytes,
                self._options.prefetch_bytes,
                self._options.retry_timeout_s,
                self._ends.get(partition),
                self._options.read_filter,
                self._options.codec,
            ),
            self._wakeup.budget,
            self._rotation.note_change,
            self._update_partition_count,
        )
        self._began_at[partition] = offset
        reader.high_watermark = self._listed_ends[partition]  # for the lag before its first call
        self._reader_set.add(reader)
        self._reader_set.start(partition)

    async def _find_ends(self, partitions: Iterable[int]) -> dict[int, int]:
        """Return where the consumer stops in these partitions; nothing if it has no ``end``."""
        option = self._options.end
        if option is None:
            return {}
        ends: dict[int, int] = {}
        to_find: dict[int, Start] = {}
        for partition in partitions:
            end = option.get(partition, "latest") if isinstance(option, Mapping) else option
            if isinstance(end, int):
                # It may be beyond the present end of the log.
                ends[partition] = start_message(end).offset
            elif end is not None:
                to_find[partition] = end
        return ends | await self._find_all(to_find)

    async def _find_all(self, starts: Mapping[int, Start]) -> dict[int, int]:
        """Return the offset of each start, by partition."""
        timeout_s = min(self._options.request_timeout_s, self._options.retry_timeout_s)
        lists = OffsetLists(self._services.leader_calls, self.topic, self._topic_id, timeout_s)
        found = await lists.find_all(starts)
        self._listed_ends.update({at: each.high_watermark for at, each in found.items()})
        return {partition: each.offset for partition, each in found.items()}


def _values(places: Start | Mapping[int, Start]) -> Sequence[Start]:
    return tuple(places.values()) if isinstance(places, Mapping) else (places,)
