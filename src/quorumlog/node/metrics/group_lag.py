"""The metrics of the consumer groups and queues whose tables a node leads.

The table has the positions. The leaders of the partitions know how much follows them.
"""

import asyncio
import heapq
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog._dataclasses import dataclass
from quorumlog.broker.groups.progress import GroupProgress, read_progress
from quorumlog.broker.metadata.model import Topic
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.status.backlogs import END, MAX_POSITIONS, Backlog, Position, backlogs_here
from quorumlog.broker.tables import NodeTables
from quorumlog.errors import QuorumlogError
from quorumlog.node.metrics import families as f
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_progress import PartitionProgress
from quorumlog.protocol.names import GROUP_TABLE, QUEUE_TABLE, dead_letter_topic
from quorumlog.replication.host import GroupHost
from quorumlog.runtime.metrics import OTHER, Samples
from quorumlog.runtime.time_slices import TimeSlices
from quorumlog.tables.state import TableState
from quorumlog.types import NodeId, RaftGroupId

POSITIONS_PER_SCRAPE: Final = 5000
"""When a scrape has read this number of positions and other keys, it begins no further group."""

AskPeer = Callable[[NodeId, Sequence[Position]], Awaitable[Mapping[Position, Backlog]]]


@dataclass(slots=True)
class _Lag:
    """The figures of one group in one topic."""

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
    unmeasured: int = 0

    def add_partition(self, progress: PartitionProgress, backlog: Backlog) -> None:
        records = progress.lag(backlog.start, backlog.end)
        self.records += records
        self.max_records = max(self.max_records, records)
        if records:
            self.seconds = max(self.seconds, backlog.age_ms / 1000)
        self.delivered += progress.delivered
        self.waiting += progress.pending - progress.delivered
        self.blocked += progress.is_blocked and records > progress.pending

    def add_dead_letters(self, progress: PartitionProgress, backlog: Backlog) -> None:
        self.dead_letters = max(backlog.end - max(backlog.start, progress.end or 0), 0)


class _Question(NamedTuple):
    """``add`` completes ``lag`` with the backlog at ``position``."""

    position: Position
    progress: PartitionProgress
    lag: _Lag
    add: Callable[[_Lag, PartitionProgress, Backlog], None]


class _Table(NamedTuple):
    group: str
    is_queue: bool
    state: TableState


class GroupLagMetrics:
    """A scrape measures the groups whose figures are oldest. It repeats the figures of the
    others."""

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
        self._lags: dict[RaftGroupId, list[_Lag]] = {}
        self._due_s: dict[RaftGroupId, float] = {}
        """When each table was last measured, or else first seen. The oldest comes first."""

    async def collect(self, samples: Samples, slices: TimeSlices) -> None:
        now_s = asyncio.get_running_loop().time()
        tables = await self._led_tables(slices)
        known = {group: at_s for group, at_s in self._due_s.items() if group in tables}
        self._due_s = known | {group: now_s for group in tables if group not in known}
        self._lags = {group: lags for group, lags in self._lags.items() if group in tables}
        measured = await self._measure({group: tables[group] for group in self._due_s}, slices)
        for group, lags in measured.items():
            del self._due_s[group]
            self._due_s[group], self._lags[group] = now_s, lags
        samples.set(f.LAG_AGE, now_s - next(iter(self._due_s.values()), now_s))
        await self._write(samples, slices)

    async def _led_tables(self, slices: TimeSlices) -> dict[RaftGroupId, _Table]:
        tables = {}
        for group in list(self._host.replicas):
            await slices.pause_if_due()
            server = self._tables.server_of(group)
            if server is None or self._metadata.group(group) is None:
                continue
            log, state = server.replica.log, server.replica.state
            # A table that is still being loaded has old positions.
            if log.term and state.end >= log.end:
                name = self._metadata.topic_of(group).name
                for prefix in (GROUP_TABLE, QUEUE_TABLE):
                    if name.startswith(prefix):
                        tables[group] = _Table(name[len(prefix) :], prefix == QUEUE_TABLE, state)
        return tables

    async def _measure(
        self, tables: Mapping[RaftGroupId, _Table], slices: TimeSlices
    ) -> dict[RaftGroupId, list[_Lag]]:
        """Measure the first of ``tables``, as many as one scrape may."""
        measured: dict[RaftGroupId, list[_Lag]] = {}
        questions: list[_Question] = []
        other_keys = 0
        for group, table in tables.items():
            if len(questions) + other_keys >= POSITIONS_PER_SCRAPE:
                break
            progress = await read_progress(table.state, slices)
            other_keys += 1 + progress.other_keys
            measured[group] = []
            for topic in self._topics_of(progress):
                lag = _Lag(table.group, topic.name, table.is_queue, progress.members[topic.name])
                measured[group].append(lag)
                for question in self._questions(progress, topic, lag):
                    questions.append(question)
                    await slices.pause_if_due()
        backlogs = await self._backlogs(questions, slices)
        for position, each, lag, add in questions:
            await slices.pause_if_due()
            if position in backlogs:
                add(lag, each, backlogs[position])
            else:
                lag.unmeasured += 1
        return measured

    def _topics_of(self, progress: GroupProgress) -> Iterator[Topic]:
        """The topics that the group reads, without those that were deleted."""
        for source in progress.partitions:
            if source.partition == 0 and self._metadata.has_topic(source.topic):
                topic = self._metadata.topic(source.topic)
                if topic.partitions[0].group == source.number:
                    yield topic

    def _questions(self, progress: GroupProgress, topic: Topic, lag: _Lag) -> Iterator[_Question]:
        is_redriven = _progress_in(progress, topic, 0).end is not None
        for partition in topic.partitions[:1] if is_redriven else topic.partitions:
            each = _progress_in(progress, topic, partition.partition)
            yield _Question((partition.group, each.oldest), each, lag, _Lag.add_partition)
        name = dead_letter_topic(topic.name, lag.group)
        if lag.is_queue and not is_redriven and self._metadata.has_topic(name):
            dead = self._metadata.topic(name)
            each = _progress_in(progress, dead, 0)
            yield _Question((dead.partitions[0].group, END), each, lag, _Lag.add_dead_letters)

    async def _backlogs(
        self, questions: Sequence[_Question], slices: TimeSlices
    ) -> dict[Position, Backlog]:
        """Ask all leaders at the same time. Positions without a response are missing."""
        by_node: dict[NodeId, dict[Position, None]] = {}
        for question in questions:
            await slices.pause_if_due()
            for node in self._possible_leaders(question.position[0]):
                by_node.setdefault(node, {})[question.position] = None
        backlogs: dict[Position, Backlog] = {}

        async def ask(node: NodeId, positions: Sequence[Position]) -> None:
            if node == self._host.node_id:
                backlogs.update(await backlogs_here(self._host, positions))
                return
            with suppress(QuorumlogError):
                for first in range(0, len(positions), MAX_POSITIONS):
                    some = positions[first : first + MAX_POSITIONS]
                    backlogs.update(await self._ask_peer(node, some))

        async with asyncio.TaskGroup() as tasks:
            for node, positions in by_node.items():
                tasks.create_task(ask(node, list(positions)))
        return backlogs

    def _possible_leaders(self, group: RaftGroupId) -> Sequence[NodeId]:
        replica = self._host.replicas.get(group)
        if replica is not None and replica.takes_part and replica.core.leader_id is not None:
            return (replica.core.leader_id,)
        partition = self._metadata.group(group)
        return () if partition is None else tuple(partition.holders)

    async def _write(self, samples: Samples, slices: TimeSlices) -> None:
        """Only the groups with the greatest lag get their own series."""
        samples.set(f.UNMEASURED, 0)
        worst: list[tuple[tuple[float, ...], _Lag]] = []
        lags = (lag for each in self._lags.values() for lag in each)
        for number, lag in enumerate(lags):
            await slices.pause_if_due()
            heapq.heappush(worst, ((lag.seconds, lag.records, lag.dead_letters, -number), lag))
            if len(worst) > self._max_names:
                _write_lag(samples, heapq.heappop(worst)[1], OTHER, OTHER)
        for _, lag in worst:
            await slices.pause_if_due()
            _write_lag(samples, lag, lag.group, lag.topic)


def _progress_in(progress: GroupProgress, topic: Topic, partition: int) -> PartitionProgress:
    source = Source(topic.name, topic.partitions[0].group, partition)
    return progress.partitions.get(source) or PartitionProgress()


def _write_lag(samples: Samples, lag: _Lag, *labels: str) -> None:
    samples.add(f.LAG_RECORDS, lag.records, *labels)
    samples.raise_to(f.MAX_LAG_RECORDS, lag.max_records, *labels)
    samples.raise_to(f.LAG_SECONDS, lag.seconds, *labels)
    samples.add(f.MEMBERS, lag.members, *labels)
    samples.add(f.UNMEASURED, lag.unmeasured)
    if lag.is_queue:
        samples.add(f.DELIVERED, lag.delivered, *labels)
        samples.add(f.WAITING, lag.waiting, *labels)
        samples.add(f.BLOCKED, lag.blocked, *labels)
        samples.add(f.DEAD_LETTERS, lag.dead_letters, *labels)
