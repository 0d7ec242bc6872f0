"""The metrics of the consumer groups and queues whose tables a node leads.

Each consumer group or queue stores its positions, the offsets up to which it has read, in an
internal table. Its lag is what follows these positions. The table does not know that, so a
measurement has three steps:

1. Read the positions from the table, which this node leads.
2. Ask the leaders of the partitions for the *backlog* at each position: how many records follow,
   and how old the next one is.
3. Sum the answers for each consumer group and topic.

For example, a consumer group is at position 70 in a partition that ends at 100. Its lag is 30
records, and its lag in seconds is the age of record 70. A queue with that position may also have 5
unfinished records before it. Its lag is then 35, and the age is that of the oldest of these.

A queue moves the records that it gives up to a topic of dead letters. To redrive them is to let
the queue read that topic up to some offset, ``PartitionProgress.end``. The members of a consumer
group count their dead letters in its table, in *tallies*.

``group`` is a consumer group or queue, and ``raft_group`` is the Raft group of a partition or
table.
"""

import asyncio
import heapq
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from quorumlog._base.runtime.metrics import OTHER, Samples
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import TaskGroup
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import Tally
from quorumlog.protocol.group_progress import PartitionProgress
from quorumlog.protocol.names import QUEUE_TABLE, dead_letter_topic
from quorumlog.protocol.queue_notes import count_picked
from quorumlog.replication.host import GroupHost
from quorumlog.server.broker.limits import MAX_POSITIONS
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.groups.progress import GroupProgress, read_progress
from quorumlog.server.groups.stores.store import GroupStore
from quorumlog.server.metadata.model import Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.metrics import families as f
from quorumlog.server.status.backlogs import Backlog, Position, backlogs_here
from quorumlog.types import NodeId, RaftGroupId

POSITIONS_PER_SCRAPE: Final = 5000
"""When a scrape has read this number of positions and other keys, it begins no further group."""

AskPeer = Callable[[NodeId, Sequence[Position]], Awaitable[Mapping[Position, Backlog]]]


@dataclass(slots=True)
class _Lag:
    """The figures of one consumer group or queue in one topic.

    Attributes:
        records, max_records: the lag in all partitions together, and the greatest in one.
        seconds: the age of the oldest record that is not done.
        delivered, waiting: the unfinished records of a queue that are with a consumer, and that are
            not.
        blocked: the partitions in which a queue hands out no later records.
        deleted: the records that were deleted before they were finished.
        unmeasured: the partitions whose leaders have not answered.
    """

    group: str
    topic: str
    is_queue: bool
    members: int
    records: int = 0
    max_records: int = 0
    seconds: float = 0.0
    delivered: int = 0
    waiting: int = 0
    blocked: int = 0
    dead_letters: int = 0
    deleted: int = 0
    unmeasured: int = 0
    has_letter_topic: bool = False

    def add_partition(self, progress: PartitionProgress, backlog: Backlog, unread: int) -> None:
        records = progress.lag(backlog.start, unread)
        self.records += records
        self.max_records = max(self.max_records, records)
        if records:
            self.seconds = max(self.seconds, backlog.age_ms / 1000)
        self.delivered += progress.delivered
        self.waiting += progress.pending - progress.delivered
        # A queue at its limit blocks a partition only if that has further records.
        self.blocked += progress.is_blocked and records > progress.pending
        self.deleted += progress.deleted(backlog.deleted_from(progress.position), backlog.start)

    def add_redriven(self, progress: PartitionProgress, backlog: Backlog, unread: int) -> None:
        self.seconds = max(self.seconds, backlog.age_ms / 1000)

    def add_dead_letters(self, progress: PartitionProgress, backlog: Backlog, unread: int) -> None:
        """Count the dead letters that are neither deleted nor redriven."""
        first = max(backlog.start, progress.end or 0)
        self.dead_letters = max(unread - count_picked(progress.picked, first), 0)

    def add_tally(
        self, progress: PartitionProgress, backlog: Backlog, unread: int, *, tally: Tally
    ) -> None:
        self.dead_letters += tally.remaining(backlog.start)


class _Question(NamedTuple):
    """One question to a partition's leader. ``add`` completes ``lag`` with the answer: the backlog
    at ``position``, and the number of records from ``counted_from`` on."""

    position: Position
    counted_from: Position
    progress: PartitionProgress
    lag: _Lag
    add: Callable[[_Lag, PartitionProgress, Backlog, int], None]


class _Place(NamedTuple):
    """Where a group is stored: its table, and its scope if that is the shared table."""

    raft_group: RaftGroupId
    scope: str = ""


class GroupLagMetrics:
    """The part of the metrics that measures consumer groups and queues.

    There may be too many for one scrape. So a scrape measures those whose figures are oldest, and
    repeats the figures of the others.
    """

    def __init__(
        self,
        host: GroupHost,
        metadata: MetadataState,
        tables: NodeTables,
        ask_peer: AskPeer,
        max_names: int,
    ) -> None:
        self._host = host
        self._metadata = metadata
        self._tables = tables
        self._ask_peer = ask_peer
        self._max_names = max_names
        self._lags: dict[_Place, list[_Lag]] = {}
        self._due_s: dict[_Place, float] = {}
        """When each group was last measured, or else first seen. The oldest comes first."""

    async def collect(self, samples: Samples) -> None:
        """Measure the groups whose turn it is, and write the latest figures of all groups."""
        now_s = asyncio.get_running_loop().time()
        stores = await self._led_groups()
        # Forget the groups that this node no longer leads. New ones get the last turns.
        for place in list(self._due_s):
            await defer_if_long(Work.REQUEST)
            if place not in stores:
                del self._due_s[place]
                self._lags.pop(place, None)
        for place in stores:
            await defer_if_long(Work.REQUEST)
            self._due_s.setdefault(place, now_s)
        measured = await self._measure(stores)
        for place, lags in measured.items():
            del self._due_s[place]  # so that it is inserted at the end
            self._due_s[place] = now_s
            self._lags[place] = lags
        # The first entry has the oldest figures. Without any table, the age is 0.
        samples.set(f.LAG_AGE, now_s - next(iter(self._due_s.values()), now_s))
        await self._write(samples)

    async def _led_groups(self) -> dict[_Place, GroupStore]:
        stores = {}
        for raft_group in list(self._host.replicas):
            await defer_if_long(Work.REQUEST)
            server = self._tables.server_of(raft_group)
            if server is None or self._metadata.group(raft_group) is None:
                continue
            log, state = server.replica.log, server.replica.state
            # A table that is still being loaded has old positions.
            if log.term and state.end >= log.end:
                name = self._metadata.topic_of(raft_group).name
                for store in self._tables.group_stores(name, server):
                    stores[_Place(raft_group, store.scope)] = store
                    await defer_if_long(Work.REQUEST)
        return stores

    async def _measure(self, stores: Mapping[_Place, GroupStore]) -> dict[_Place, list[_Lag]]:
        """Measure those of ``stores`` whose figures are oldest, as many as one scrape may."""
        measured: dict[_Place, list[_Lag]] = {}
        questions: list[_Question] = []
        other_keys = 0
        for place in self._due_s:
            if len(questions) + other_keys >= POSITIONS_PER_SCRAPE:
                break
            store = stores[place]
            is_queue = store.table.startswith(QUEUE_TABLE)
            progress = await read_progress(store.rows)
            other_keys += 1 + progress.other_keys
            measured[place] = []
            for topic in self._topics_of(progress):
                lag = _Lag(store.group, topic.name, is_queue, progress.members[topic.name])
                lag.has_letter_topic = progress.has_letter_topic
                measured[place].append(lag)
                for question in self._questions(progress, topic, lag):
                    questions.append(question)
                    await defer_if_long(Work.REQUEST)
        backlogs = await self._backlogs(questions)
        for position, counted_from, partition_progress, lag, add in questions:
            await defer_if_long(Work.REQUEST)
            if position in backlogs and counted_from in backlogs:
                _, offset = counted_from
                unread = backlogs[counted_from].records_from(offset)
                add(lag, partition_progress, backlogs[position], unread)
            else:
                lag.unmeasured += 1
        return measured

    def _topics_of(self, progress: GroupProgress) -> Iterator[Topic]:
        """The topics that the group reads, without those that were deleted."""
        for source in progress.partitions:
            if source.partition == 0 and self._metadata.has_topic(source.topic):
                topic = self._metadata.topic(source.topic)
                # Otherwise the position is in an earlier topic of the same name.
                if topic.partitions[0].group == source.number:
                    yield topic

    def _questions(self, progress: GroupProgress, topic: Topic, lag: _Lag) -> Iterator[_Question]:
        """Yield a question for each partition of ``topic``, and for each with its dead letters."""
        # `topic` may itself have dead letters that the queue reads again. They are in partition 0.
        is_redriven = _progress_in(progress, topic, 0).end is not None
        for partition in topic.partitions[:1] if is_redriven else topic.partitions:
            partition_progress = _progress_in(progress, topic, partition.partition)
            yield _Question(
                (partition.group, partition_progress.oldest),
                (partition.group, partition_progress.position),
                partition_progress,
                lag,
                _Lag.add_partition,
            )
            redriven = partition_progress.redriven
            if redriven is not None and (position := self._position_in(*redriven)) is not None:
                yield _Question(position, position, partition_progress, lag, _Lag.add_redriven)
        name = dead_letter_topic(topic.name, lag.group)
        if lag.is_queue and not is_redriven and self._metadata.has_topic(name):
            dead = self._metadata.topic(name)
            partition_progress = _progress_in(progress, dead, 0)
            first = dead.partitions[0].group, partition_progress.end or 0
            yield _Question(first, first, partition_progress, lag, _Lag.add_dead_letters)
        for source, tally in progress.tallies.get(topic.name, {}).items():
            if tally.letters and (position := self._position_in(source, tally.start)) is not None:
                add = partial(_Lag.add_tally, tally=tally)
                yield _Question(position, position, PartitionProgress(), lag, add)

    def _position_in(self, source: Source, offset: int) -> Position | None:
        """None if the partition was deleted."""
        if not self._metadata.has_topic(source.topic):
            return None
        partitions = self._metadata.topic(source.topic).partitions
        if partitions[0].group != source.number or source.partition >= len(partitions):
            return None
        return partitions[source.partition].group, offset

    async def _backlogs(self, questions: Sequence[_Question]) -> dict[Position, Backlog]:
        """Ask all leaders at the same time. Positions without a response are missing."""
        by_node: dict[NodeId, dict[Position, None]] = {}
        for question in questions:
            await defer_if_long(Work.REQUEST)
            raft_group, _offset = question.position
            for node in self._possible_leaders(raft_group):
                positions = by_node.setdefault(node, {})
                positions[question.position] = positions[question.counted_from] = None
        backlogs: dict[Position, Backlog] = {}

        async def ask(node: NodeId, positions: Sequence[Position]) -> None:
            if node == self._host.node_id:
                backlogs.update(await backlogs_here(self._host, positions))
                return
            with suppress(QuorumlogError):
                for first in range(0, len(positions), MAX_POSITIONS):
                    some = positions[first : first + MAX_POSITIONS]
                    backlogs.update(await self._ask_peer(node, some))

        async with TaskGroup() as tasks:
            for node, positions in by_node.items():
                tasks.create_task(ask(node, list(positions)))
        return backlogs

    def _possible_leaders(self, raft_group: RaftGroupId) -> Sequence[NodeId]:
        """Return the partition's leader if this node knows it, and otherwise all nodes with a
        replica."""
        replica = self._host.replicas.get(raft_group)
        if replica is not None and replica.takes_part and replica.core.leader_id is not None:
            return (replica.core.leader_id,)
        partition = self._metadata.group(raft_group)
        return () if partition is None else tuple(partition.holders)

    async def _write(self, samples: Samples) -> None:
        """Write series for the ``max_names`` greatest lags, and one for all others together.

        Kafka's tools leave thousands of shared groups without members, whose lags only grow. Those
        compete for half of the names, and get further ones only if no other group needs them.
        """
        samples.set(f.UNMEASURED, 0)
        used: list[_Lag] = []
        idle: list[_Lag] = []
        for place, lags in self._lags.items():
            await defer_if_long(Work.REQUEST)
            for lag in lags:
                is_idle = bool(place.scope) and not lag.members
                (idle if is_idle else used).append(lag)
        idle_names = max(self._max_names // 2, self._max_names - len(used))
        idle = await _greatest(samples, idle, idle_names)
        for lag in await _greatest(samples, used + idle, self._max_names):
            await defer_if_long(Work.REQUEST)
            _write_lag(samples, lag, lag.group, lag.topic)


async def _greatest(samples: Samples, lags: Sequence[_Lag], count: int) -> list[_Lag]:
    """Return the ``count`` greatest of ``lags``, and add the rest to the series of the others."""
    # A heap with the least lag on top. `-number` decides ties, so that two `_Lag` are never
    # compared.
    worst: list[tuple[tuple[float, ...], _Lag]] = []
    for number, lag in enumerate(lags):
        await defer_if_long(Work.REQUEST)
        rank = lag.deleted, lag.seconds, lag.records, lag.dead_letters, -number
        heapq.heappush(worst, (rank, lag))
        if len(worst) > count:
            _write_lag(samples, heapq.heappop(worst)[1], OTHER, OTHER)
    return [lag for _, lag in worst]


def _progress_in(progress: GroupProgress, topic: Topic, partition: int) -> PartitionProgress:
    source = Source(topic.name, topic.partitions[0].group, partition)
    was_added = source._replace(partition=0) in progress.complete
    return progress.partitions.get(source) or PartitionProgress(is_committed=was_added)


def _write_lag(samples: Samples, lag: _Lag, *labels: str) -> None:
    samples.add(f.LAG_RECORDS, lag.records, *labels)
    samples.raise_to(f.MAX_LAG_RECORDS, lag.max_records, *labels)
    samples.raise_to(f.LAG_SECONDS, lag.seconds, *labels)
    samples.add(f.MEMBERS, lag.members, *labels)
    samples.add(f.UNMEASURED, lag.unmeasured)
    samples.add(f.GROUP_DELETED, lag.deleted, *labels)
    if lag.is_queue:
        samples.add(f.DELIVERED, lag.delivered, *labels)
        samples.add(f.WAITING, lag.waiting, *labels)
        samples.add(f.BLOCKED, lag.blocked, *labels)
    if lag.is_queue or lag.has_letter_topic:
        samples.add(f.DEAD_LETTERS, lag.dead_letters, *labels)
