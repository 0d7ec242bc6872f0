"""Where the records of a producer go: to which topic of the name, and to which partition.

The *layout* is the id of the topic and its number of partitions. Each acknowledgement confirms it.
Without one it becomes *stale*, and a record with a key waits until the cluster was asked again.
"""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from random import Random
from typing import Any, Final

from quorumlog._base.runtime.tasks import Tasks
from quorumlog.client.producing.accumulator import ProducerBatch
from quorumlog.client.producing.encoding import key_of
from quorumlog.client.producing.options import ProducerOptions
from quorumlog.client.producing.partitioner import StickyPartitioner, followed_partitioner
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.routes import LAYOUT_AGE_S, Routes, TopicLayout
from quorumlog.errors import PartitionOutOfRange, QuorumlogError
from quorumlog.log.format.partitioners import NATIVE, PARTITIONERS
from quorumlog.protocol.topic_id import TopicId, is_newer, parse_topic_id
from quorumlog.types import RecordLike

LAYOUT_WAIT_S: Final = 1.0
"""A record waits at most this long for the number of partitions, if no node responds."""


class Placement:
    """What a producer knows of its topic. Its senders report what the nodes say.

    Attributes:
        layout: None until the first record needs it.
        is_stale: the number of partitions is too old to choose the partition of a key.
        bound_to: the id of the only topic that the producer may write to. ``ANY_TOPIC``: any topic
            that has the name.
        usual_batch: an open batch for the records that need no choice of a partition: those without
            a key, and all in a topic with one partition.
    """

    def __init__(
        self,
        topic: str,
        options: ProducerOptions[Any],
        routes: Routes,
        leader_calls: LeaderCalls,
        tasks: Tasks,
        rng: Random,
    ) -> None:
        self._topic = topic
        self._options = options
        self._routes = routes
        self._leader_calls = leader_calls
        self._tasks = tasks
        self.layout: TopicLayout | None = None
        self.partition_count = 1
        self.is_stale = False
        self.bound_to = parse_topic_id(options.topic_id)
        self.usual_batch: ProducerBatch | None = None
        self.partition_of_key = PARTITIONERS[options.partitioner or NATIVE]
        self._has_partitioner = options.partitioner is not None
        self._sampling = asyncio.Lock()
        self.sticky = StickyPartitioner(rng)
        self._is_confirmed = False
        """Whether a node has confirmed the number of partitions since the timer was set."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def prepare(self, partition: int | None, *, has_key: bool) -> None:
        """Get a layout that is fresh enough for a record, and check that ``partition`` exists."""
        if self.layout is None:
            layout = self._routes.recent_layout(self._topic, LAYOUT_AGE_S)
            if layout is None:
                timeout_s = self._options.delivery_timeout_s
                layout = await self._leader_calls.identify(self._topic, timeout_s)
            await self._follow_keys(layout)
            self._confirm(layout)
        elif self.is_stale and partition is None:
            if has_key:
                await self._refresh()
            else:
                # Any partition is right for this record, so it does not wait.
                self.is_stale = False
                self._tasks.start(self._refresh(), f"layout-{self._topic}")
        if partition is not None and not 0 <= partition < self.partition_count:
            layout = await self._routes.layout_with(self._topic, partition)
            self.note_layout(layout.id, layout.partitions)
            if not 0 <= partition < self.partition_count:
                raise PartitionOutOfRange(self._topic, partition, self.partition_count)

    def grouped(
        self, records: Sequence[RecordLike], partition: int | None
    ) -> list[tuple[int | None, Sequence[RecordLike], Sequence[int]]]:
        """Group ``records`` by partition. Returns the partition, records and positions of each
        group. Partition None means any, for records without a key."""
        if partition is not None or set(map(type, records)) <= {bytes}:
            return [(partition, records, range(len(records)))]
        count = self.partition_count
        keyless = self.sticky.current(count)
        if count == 1:
            return [(0, records, list(range(len(records))))]
        groups: dict[int, tuple[list[RecordLike], list[int]]] = defaultdict(lambda: ([], []))
        for position, item in enumerate(records):
            key = key_of(item)
            chosen = keyless if key is None else self.partition_of_key(key, count)
            items, positions = groups[chosen]
            items.append(item)
            positions.append(position)
        return [(chosen, items, positions) for chosen, (items, positions) in groups.items()]

    def set_usual_batch(self, batch: ProducerBatch) -> None:
        self.usual_batch = batch

    def note_layout(self, topic_id: TopicId, partitions: int) -> None:
        """A node has reported which topic has the name, or its number of partitions."""
        self._is_confirmed = True
        known = self.layout
        if known is not None and known.id == topic_id:
            # Partitions are only ever added: a node that knows fewer is behind.
            is_news = partitions > known.partitions
        else:
            is_news = known is None or not is_newer(known.id, topic_id)
        if is_news:
            self.layout = TopicLayout(topic_id, partitions)
            self.partition_count = partitions
            self.usual_batch = None

    def note_accepted(self, topic_id: TopicId) -> None:
        """The topic has accepted the first batch of a sender."""
        if self._options.fencing_token is not None and not self.bound_to:
            self.bind_to(topic_id)

    def bind_to(self, topic_id: TopicId) -> None:
        self.bound_to = topic_id

    def note_sealed(self, partition: int) -> None:
        """A batch of ``partition`` was closed for further records."""
        self.usual_batch = None
        if partition == self.sticky.partition:
            self.sticky.move_on(self.partition_count)

    def note_failed(self) -> None:
        """Batches have failed, which may include an open one."""
        self.usual_batch = None

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    async def _follow_keys(self, layout: TopicLayout) -> None:
        """Use the partitioner of the topic's keys, unless the program has chosen one."""
        async with self._sampling:
            if not self._has_partitioner:
                self.partition_of_key = await followed_partitioner(
                    self._routes, self._leader_calls, self._topic, layout
                )
                self._has_partitioner = True

    async def _refresh(self) -> None:
        """Ask the cluster for the number of partitions."""
        layout = self.layout
        try:
            async with asyncio.timeout(LAYOUT_WAIT_S):
                await self._routes.refresh(self._topic)
                layout = await self._routes.identify(self._topic)
        except (QuorumlogError, TimeoutError):
            # Sending the record will show the problem.
            pass
        self._confirm(layout)

    def _confirm(self, layout: TopicLayout | None) -> None:
        """Count the layout as fresh, and begin the period in which a node has to confirm
        it again."""
        if layout is not None:
            self.note_layout(layout.id, layout.partitions)
        self._is_confirmed = self.is_stale = False
        if self._timer is None and not self._is_closed:
            self._timer = asyncio.get_running_loop().call_later(LAYOUT_AGE_S, self._on_timer)

    def _on_timer(self) -> None:
        """Runs every ``LAYOUT_AGE_S`` while acknowledgements arrive, and once afterwards."""
        self._timer = None
        if self._is_confirmed:
            self._confirm(None)
        else:
            self.is_stale = True
