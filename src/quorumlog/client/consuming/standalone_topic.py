"""One topic of a consumer without a group: the readers of its partitions, and its checkpoint."""

import asyncio
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final, Generic

from quorumlog._base.runtime.tasks import Tasks, after_failure, gather
from quorumlog.client.arguments import names_offset, start_message
from quorumlog.client.client_state import ClientStateCalls, Committer
from quorumlog.client.consuming.mode import ConsumerOptions
from quorumlog.client.consuming.offset_lists import OffsetLists
from quorumlog.client.consuming.reader import PartitionReader, ReaderOptions, ReaderServices
from quorumlog.client.consuming.reader_set import ReaderSet
from quorumlog.client.consuming.record_pages import RecordPage
from quorumlog.client.consuming.stream_progress import Place
from quorumlog.client.consuming.wakeup import Wakeup
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.errors import InvalidArgument, InvariantViolation, QuorumlogError, TopicRecreated
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.tracing import hooks
from quorumlog.types import Start, V

LAYOUT_CHECK_S: Final = 30.0
"""How often a consumer asks for the id and partitions of its topic, if no response has had them."""


class StandaloneTopic(Generic[V]):
    """Reads the chosen partitions of one topic, and commits their offsets to the checkpoint.

    Attributes:
        id: the topic that it was opened on. It never reads or commits in a later one of that name.
        readers: the reader of each partition, by its number.
    """

    def __init__(
        self,
        name: str,
        start: Start | Mapping[int, Start],
        options: ConsumerOptions[V],
        services: ReaderServices,
        wakeup: Wakeup,
        request_timeout_s: float,
    ) -> None:
        self.name = name
        self.id = ANY_TOPIC
        self.is_open = False
        self._start = start
        self._options = options
        self._services = services
        self._wakeup = wakeup
        self._request_timeout_s = request_timeout_s
        self._client_state = ClientStateCalls(services.leader_calls, request_timeout_s)
        self._tasks = Tasks()
        self.readers: ReaderSet[int, V] = ReaderSet(wakeup, self._tasks, attrgetter("partition"))
        self._readers = self.readers.readers
        self._committed: dict[int, int] = {}
        self._began_at: dict[int, int] = {}
        self._committer = Committer()
        self._listed_ends: dict[int, int] = {}
        """The high watermarks when offsets were last looked up."""
        self._ends: dict[int, int] = {}
        self._partition_count = 0
        self._is_count_confirmed = False
        """Whether a node has reported the number of partitions since the last check."""
        self._adding_task: asyncio.Task[None] | None = None
        self._error: QuorumlogError | None = None
        self._is_closed = False
        self._seeks: dict[int, Start] = {}
        """The starts of `seek` calls before it was open, by partition."""

    async def open(self) -> None:
        """Find the first offsets and begin to read, unless that was done. One task may call it."""
        if self.is_open:
            return
        leader_calls = self._services.leader_calls
        places = (*_values(self._start), *_values(self._options.end or 0))
        expected_id = leader_calls.expected_topic_id(
            self.name, self._options.topic_id, any(map(names_offset, places))
        )
        await leader_calls.in_one_topic(
            self.name, expected_id, self._request_timeout_s, self._begin_in
        )
        self.is_open = True
        if self._options.follow:
            self._start_task(self._watch_topic(), f"watch-{self.name}")

    async def close(self) -> None:
        self._is_closed = True
        self._wakeup.cursor.clear()
        self._wakeup.head_start.end()
        self._wakeup.notify()
        for reader in self._readers.values():
            reader.account.close()  # other topics share the budget
        await self._tasks.close()

    def _start_task(self, work: Coroutine[Any, Any, None], name: str) -> "asyncio.Task[None]":
        """Start a task without which the consumer would miss records."""
        task = self._tasks.start(work, name)
        after_failure(task, self.fail)
        return task

    def fail(self, error: QuorumlogError) -> None:
        """Raise ``error`` after the pages that have arrived."""
        self._error = error
        self._wakeup.notify()

    # -- the first offsets ---------------------------------------------------------------------

    async def _begin_in(self, layout: TopicLayout) -> None:
        """Begin to read the topic with this layout."""
        count = layout.partitions
        wanted = (
            range(count)
            if self._options.partitions is None
            else sorted(set(self._options.partitions))
        )
        for partition in wanted:
            if not 0 <= partition < count:
                count = (await self._services.routes.layout_with(self.name, partition)).partitions
        starts: dict[int, Start] = {}
        for partition in wanted:
            if isinstance(self._start, Mapping):
                starts[partition] = self._start.get(partition, "earliest")
            else:
                starts[partition] = self._start
        self.id, self._partition_count = layout.id, count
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
            committed = await self._client_state.checkpoint(self.id, self.name, name, starts)
            self._committed.update(committed)
            if committed and self._options.partitions is None:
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

    def _begin(self, partition: int, offset: int) -> None:
        reader = PartitionReader(
            self.name,
            self.id,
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
            self.readers.note_change,
            self._update_partition_count,
            self._listed_ends[partition],
        )
        self._began_at[partition] = offset
        self.readers.add(reader)
        self.readers.start(partition)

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
        timeout_s = min(self._request_timeout_s, self._options.retry_timeout_s)
        lists = OffsetLists(self._services.leader_calls, self.name, self.id, timeout_s)
        found = await lists.find_all(starts)
        self._listed_ends.update({at: each.high_watermark for at, each in found.items()})
        return {partition: each.offset for partition, each in found.items()}

    # -- added partitions ----------------------------------------------------------------------

    def _update_partition_count(self, partition_count: int) -> None:
        """Note the number of partitions that a node has reported; read the new ones."""
        self._is_count_confirmed = True
        if partition_count <= self._partition_count or self._is_closed:
            return
        self._partition_count = partition_count
        options = self._options
        reads_all = self._options.partitions is None and options.follow and options.end is None
        if reads_all and (self._adding_task is None or self._adding_task.done()):
            self._adding_task = self._start_task(self._add_partitions(), f"add-{self.name}")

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
                    self.fail(error)
                    return

    async def _watch_topic(self) -> None:
        """Ask the cluster for the topic's layout while no response has it, as during a pause."""
        services = self._services
        while True:
            await asyncio.sleep(LAYOUT_CHECK_S)
            if self._is_count_confirmed:
                self._is_count_confirmed = False
                continue
            try:
                await services.routes.refresh(self.name)
                services.routes.check(self.name, self.id)
                layout = await services.routes.identify(self.name)
            except (TopicRecreated, InvariantViolation) as error:
                self.fail(error)
                return
            except QuorumlogError:
                # The readers of the partitions handle this error.
                continue
            self._update_partition_count(layout.partitions)
            self._is_count_confirmed = False

    # -- positions -----------------------------------------------------------------------------

    @property
    def partitions(self) -> tuple[int, ...]:
        """Sorted. Any thread may read this."""
        return tuple(sorted(self._readers))

    def places(self) -> list[Place]:
        return [(self.name, partition) for partition in self.partitions]

    def reader_of(self, partition: int) -> PartitionReader[V]:
        if partition not in self._readers:
            raise InvalidArgument(f"this consumer does not read partition {partition}")
        return self._readers[partition]

    def positions(self, *, processed: bool = False) -> dict[int, int]:
        """The offsets to commit for all records that were returned, or are processed."""
        return {
            partition: self._committable(
                partition, reader.processed_offset if processed else reader.next_offset
            )
            for partition, reader in sorted(self._readers.items())
        }

    def _committable(self, partition: int, position: int) -> int:
        if (work := self._wakeup.work) is None:
            return position
        return work.window.committable((self.name, partition), position)

    def return_to_unfinished(self, partition: int) -> None:
        """Continue at the first record that ``work`` has not finished."""
        reader = self.reader_of(partition)
        first = self._committable(partition, reader.next_offset)
        if self._is_closed:
            reader.rewind_closed(first)
        elif first < reader.next_offset:
            self.readers.move(partition, first)

    async def seek(self, partition: int, start: Start) -> None:
        self.reader_of(partition)  # raises for a partition that this consumer does not read
        offsets = await self._find_all({partition: start})
        self.readers.seek(partition, self.readers.limit_seek(partition, offsets[partition]))

    def seek_at_open(self, partition: int, start: Start) -> None:
        """Let :meth:`open` begin at ``start``, whatever the options and the checkpoint say."""
        self._seeks[partition] = start

    def withdraw_seek(self, partition: int) -> bool:
        """Undo :meth:`seek_at_open`. Returns False if :meth:`open` has used that start."""
        return self._seeks.pop(partition, None) is not None

    def set_paused(self, partition: int | None, is_paused: bool) -> None:
        chosen = self.partitions if partition is None else [self.reader_of(partition).partition]
        self.readers.set_paused(chosen, is_paused)

    async def end_offsets(self) -> dict[int, int]:
        return await self._find_all(dict.fromkeys(self.partitions, "latest"))

    # -- the checkpoint ------------------------------------------------------------------------

    @property
    def has_checkpoint(self) -> bool:
        """Whether the cluster has an offset of the checkpoint in one of the partitions."""
        return bool(self._committed)

    def positions_at(
        self, offsets: Mapping[str, Mapping[int, int]], rewind: bool
    ) -> dict[int, int]:
        """The positions to commit if the records before ``offsets`` are finished."""
        # The next consumer would take a partition without a checkpoint for one that was added.
        positions = {
            partition: min(first, self._readers[partition].next_offset)
            for partition, first in self._began_at.items()
            if partition not in self._committed
        }
        for partition, offset in offsets.get(self.name, {}).items():
            reader = self.reader_of(partition)
            if offset > reader.next_offset:
                raise InvalidArgument(
                    f"this consumer is at offset {reader.next_offset} of {self.name}/{partition}, "
                    f"before record {offset - 1}: commit only records that it has returned"
                )
            if rewind or offset > self._committed.get(partition, 0):
                positions[partition] = self._committable(partition, reader.skip_removed(offset))
        return positions

    async def commit(self, name: str, positions: Mapping[int, int], rewind: bool) -> dict[int, int]:
        """Move the checkpoint ``name`` to ``positions``. Returns those that have changed."""
        moved = {
            partition: position
            for partition, position in positions.items()
            if position != self._committed.get(partition)
        }
        token = self._options.fencing_token
        committed = await self._client_state.commit_in(
            self.id, self.name, name, moved, rewind, token, self._committer
        )
        self._committed.update(committed)
        self._wakeup.streams.forget((self.name, each) for each in self._readers)
        return committed

    # -- records -------------------------------------------------------------------------------

    def next_pages(self, max_records: int, max_bytes: int) -> list[RecordPage[V]]:
        """Return the next pages that have arrived. Raises as iterating does."""
        if pages := self.readers.next_pages(max_records, max_bytes):
            return pages
        if (failed := self.readers.failed_reader()) is not None:
            failed.raise_error()
        if self._error is not None:
            hooks.tracer.receive(self.name, None).end(self._error)
            raise self._error
        return []

    @property
    def has_ended(self) -> bool:
        """Whether no record is left to return."""
        if self._readers and not self._options.is_bounded:
            return False
        return all(reader.is_finished for reader in self._readers.values())


def _values(places: Start | Mapping[int, Start]) -> Sequence[Start]:
    return tuple(places.values()) if isinstance(places, Mapping) else (places,)
