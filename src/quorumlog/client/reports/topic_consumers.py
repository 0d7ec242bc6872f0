"""Finds who reads a topic, for its description: consumer groups, queues and checkpoints.

Each comes with its *lag*, the number of records that it has not finished. A topic does not know its
readers, so this looks into the table of every group. The command line and the HTTP API call
:func:`consumers_of`.

It fetches no record. So it needs no permission to read the topic, and does not change its rates.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, Literal

from quorumlog._base.runtime.tasks import gather
from quorumlog._shared.permissions.rules import GROUP, question_about
from quorumlog.client.admin.cluster import topic_messages
from quorumlog.client.consuming.offset_lists import Unread
from quorumlog.client.groups.admin import TABLES, Kind, groups_among
from quorumlog.client.groups.joining import position_key
from quorumlog.client.groups.shared import list_shared
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.client.models import OffsetRange
from quorumlog.client.routing.leader_calls import PARALLEL_CALLS
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_progress import PartitionProgress
from quorumlog.protocol.names import SHARED_GROUP, SHARED_GROUPS
from quorumlog.protocol.topic_id import first_group_of, parse_topic_id

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient

MAX_GROUPS: Final = 1000
"""Only this number of groups is asked whether it reads the topic, in the order of their names.
Those with tables of their own come first."""
_QUESTIONS_PER_CALL: Final = 100
TIMEOUT_S: Final = 3.0
"""For the groups and checkpoints, and again for the offsets."""

_NOT_BEGUN: Final = PartitionProgress()

_Kind = Literal["consumer", "queue", "checkpoint"]
_Progress = Mapping[int, PartitionProgress]


@dataclass(frozen=True, slots=True)
class TopicConsumer:
    """A consumer group, a queue or a checkpoint that reads the topic.

    Attributes:
        members: the number of members that read the topic, or None for a checkpoint.
        lag: the number of unfinished records, or None if a partition has no leader.
    """

    name: str
    kind: _Kind
    members: int | None
    lag: int | None


@dataclass(frozen=True, slots=True)
class TopicConsumers:
    """The readers of a topic, without the groups that the caller may not read.

    Attributes:
        has_all_consumers: False if others may be missing too, for example after a timeout.
    """

    consumers: tuple[TopicConsumer, ...]
    has_all_consumers: bool


async def consumers_of(client: "AsyncClient", topic: str, topic_id: str) -> TopicConsumers:
    """Return what is found in time. A partition without a leader holds up no other one."""
    number = first_group_of(parse_topic_id(topic_id or None))
    search = _Search(client, Source(topic, number, 0))
    counts = None
    with suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT_S):
            await gather(search.find_groups(), search.find_checkpoints())
    if search.found:
        # After the positions, so that none is beyond the end.
        with suppress(QuorumlogError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                counts = await client._fetch_calls.unread_counts(topic, search.positions_in)
    consumers = (
        TopicConsumer(name, kind, members, None if counts is None else _lag(progress, counts))
        for (name, kind), (members, progress) in sorted(search.found.items())
    )
    return TopicConsumers(tuple(consumers), not search.missing)


def _lag(
    progress: _Progress, counts: Mapping[int, tuple[OffsetRange, Mapping[int, Unread]]]
) -> int:
    lag = 0
    for partition, (offsets, unread) in counts.items():
        each = progress.get(partition, _NOT_BEGUN)
        lag += each.lag(offsets.start, unread[each.position].records)
    return lag


class _Search:
    """The search for the readers of one topic. Its results so far remain if it is cancelled.

    Attributes:
        found: by name and kind, the number of members and the progress in each partition.
        missing: the number of steps that have not succeeded.
    """

    def __init__(self, client: "AsyncClient", first: Source) -> None:
        self.found: dict[tuple[str, _Kind], tuple[int | None, _Progress]] = {}
        self.missing = 2  # the list of checkpoints, and that of groups
        self._client = client
        self._first = first
        self._slots = asyncio.Semaphore(PARALLEL_CALLS)

    def positions_in(self, partition: int) -> set[int]:
        return {progress.get(partition, _NOT_BEGUN).position for _, progress in self.found.values()}

    async def find_checkpoints(self) -> None:
        with suppress(QuorumlogError):
            for name, offsets in (await self._client.checkpoints(self._first.topic)).items():
                progress = {at: PartitionProgress(offset) for at, offset in offsets.items()}
                self.found[name, "checkpoint"] = None, progress
            self.missing -= 1

    async def find_groups(self) -> None:
        with suppress(QuorumlogError):
            topics = await topic_messages(self._client._nodes, TIMEOUT_S)
            tables = [each.name for each in topics if each.config.table]
            groups = groups_among(tables)
            stored_in = {name: TABLES[kind] + name for name, kind in groups.items()}
            if SHARED_GROUPS in tables:
                for name in sorted(await list_shared(self._client._groups, MAX_GROUPS)):
                    groups.setdefault(name, "consumer")
                    stored_in.setdefault(name, SHARED_GROUP + name)
            readable = await self._readable([*groups][:MAX_GROUPS])
            self.missing += len(readable)
            if len(groups) <= MAX_GROUPS:
                self.missing -= 1  # the list of groups is complete
            await gather(*(self._read(name, groups[name], stored_in[name]) for name in readable))

    async def _readable(self, groups: Sequence[str]) -> list[str]:
        """Return the groups that the caller may read. Just trying them would put each refusal into
        the audit log.
        """
        questions = [("read", question_about(GROUP, name)) for name in groups]
        decisions = []
        for first in range(0, len(questions), _QUESTIONS_PER_CALL):
            some = questions[first : first + _QUESTIONS_PER_CALL]
            decisions += await self._client.permissions.decide(some)
        return [name for name, each in zip(groups, decisions, strict=True) if each.allowed]

    async def _read(self, name: str, kind: Kind, table_name: str) -> None:
        """Add the group to ``found`` if it has a position in partition 0 of the topic. A group that
        has a position in any partition of a topic has one there too."""
        table = AsyncTable[bytes](self._client._groups.port(table_name), None)
        first = self._first
        with suppress(QuorumlogError):
            async with self._slots:
                if await table.get(position_key(first)) is not None:
                    stored = await StoredGroup.read(table)
                    progress = {
                        source.partition: replace(each, end=stored.redriven.get(source))
                        for source, each in stored.progress.items()
                        if source.topic == first.topic and source.number == first.number
                    }
                    members = sum(first.topic in each.topics for each in stored.members)
                    self.found[name, kind] = members, progress
            self.missing -= 1
