"""The members that a node runs for its gRPC callers (``quorumlog.server.gateway``)."""

from collections.abc import Mapping
from typing import Any, Final, cast
from zlib import crc32

from quorumlog.client.client import AsyncClient
from quorumlog.client.consuming.mode import ConsumerOptions
from quorumlog.client.consuming.reader import PartitionReader
from quorumlog.client.groups.consumer import member_options
from quorumlog.client.groups.jobs import Delivery
from quorumlog.client.groups.joining import checked_name
from quorumlog.client.groups.member import Member, Rebalance
from quorumlog.client.groups.owned import Owned
from quorumlog.client.groups.session import Outcome, ReadAheadBudget, Session
from quorumlog.coordination.leases import AsyncLease
from quorumlog.coordination.watches import AsyncWatch
from quorumlog.errors import AssignmentLost
from quorumlog.protocol._pb import table_pb2
from quorumlog.protocol.finished_ranges import FinishedRanges
from quorumlog.protocol.topic_id import TopicId
from quorumlog.types import Start

_HOLD_S: Final = 30.0
"""The duration of a long poll. Clients use shorter ones, which the timeouts of proxies allow."""
_PHASES: Final = 8
"""The groups of one phase share a flush. All at once would hold up the event loop."""


def relay_session(session: Session, budget: ReadAheadBudget) -> None:
    """Make the session of a queue member as cheap as a :class:`RelayedMember` while it is idle."""
    session.begin_relaying(budget, _HOLD_S)
    _renew_with_group(session.lease, session.group)


def _renew_with_group(lease: AsyncLease, group: str) -> None:
    """Simultaneous renewals share one call and one batch."""
    lease._renew_in_phase(crc32(group.encode()) % _PHASES / _PHASES)


class RelayedMember(Member[Any]):
    """A member for one topic that only holds partitions and commits. The node reads the records
    itself, within its own memory budget."""

    def __init__(self, client: AsyncClient, topic: str, group: str, start: Start) -> None:
        options: ConsumerOptions[Any] = ConsumerOptions(
            topics=[topic], topic=topic, group=group, start=start, auto_commit_s=None
        )
        name = checked_name("group", group)
        super().__init__(client._groups, name, options.topics, member_options(options))
        self._topic = topic

    @property
    def topic_id(self) -> TopicId:
        return self._layouts[self._topic].id

    @property
    def committed(self) -> dict[int, tuple[int, FinishedRanges]]:
        """The committed offset of each assigned partition, and the finished ranges above it."""
        return {at.partition: (each.committed, each.finished) for at, each in self._owned.items()}

    async def next_rebalance(self) -> Rebalance:
        """Raises AssignmentLost. This node may be cut off, so its caller should try another one."""
        return cast(Rebalance, await self.step(None))

    async def store(self, progress: Mapping[int, tuple[int, FinishedRanges]]) -> None:
        """Commit the progress of those partitions that are still assigned."""
        offsets: dict[Owned, int] = {}
        for place, owned in self._owned.items():
            if place.partition in progress:
                offsets[owned], owned.finished = progress[place.partition]
        await self._store(offsets)

    @property
    def _skips_finished(self) -> bool:
        return True

    async def _find_repetitions(self, readers: Mapping[Owned, PartitionReader[Any]]) -> None:
        """Its readers do not show which records the caller has got, so it ends no dead letter."""

    def _ready(self, max_records: int) -> Rebalance | bool | None:
        ready = super()._ready(max_records)
        if self.is_lost:
            raise AssignmentLost(self.group)
        return ready

    def _watch_seat(self, seat: str, revision: int) -> AsyncWatch[bytes]:
        watch = super()._watch_seat(seat, revision)
        watch._lengthen_polls(_HOLD_S)
        return watch

    async def _follow(self, lease: AsyncLease, seat: str, revision: int) -> None:
        _renew_with_group(lease, self.group)
        await super()._follow(lease, seat, revision)

    def _read(self, owned: Owned) -> None:
        pass


class RelayedJob(Delivery[Any]):
    """A job whose record the node passes on."""

    __slots__ = ()

    @property
    def size_bytes(self) -> int:
        return self._message.ByteSize()

    def drop_record(self) -> None:
        """Keep only what :meth:`settle` needs."""
        job = self._message
        self._record = None
        self._message = table_pb2.Job(
            partition=job.partition, offset=job.offset, is_redriven=job.is_redriven
        )

    def settle(self, outcome: Outcome) -> None:
        """Send the outcome without waiting."""
        self._session.settle(self._message, self._sequence, outcome)
