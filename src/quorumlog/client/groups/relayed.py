"""The members that a node runs for its gRPC callers (``quorumlog.gateway``)."""

from collections.abc import Mapping
from typing import Any, cast

from quorumlog.client.client import AsyncClient
from quorumlog.client.groups.jobs import Delivery
from quorumlog.client.groups.member import Member, Rebalance, _Owned
from quorumlog.client.groups.session import Outcome
from quorumlog.protocol._pb import table_pb2
from quorumlog.protocol.topic_id import TopicId
from quorumlog.types import Start


class RelayedMember(Member[Any]):
    """A member for one topic that only holds partitions and commits. The node reads the records
    itself, within its own memory budget."""

    def __init__(self, client: AsyncClient, topic: str, group: str, start: Start) -> None:
        usual = client.group_consumer(topic, group, start=start, auto_commit_s=None)._member
        super().__init__(client._groups, group, [topic], usual.options)
        self._topic = topic

    @property
    def topic_id(self) -> TopicId:
        return self._layouts[self._topic].id

    @property
    def committed(self) -> dict[int, int]:
        """The committed offset of each partition that is assigned."""
        return {place.partition: owned.committed for place, owned in self._owned.items()}

    async def next_rebalance(self, timeout_s: float) -> Rebalance | None:
        return cast(Rebalance | None, await self.step(timeout_s))

    async def store(self, offsets: Mapping[int, int]) -> None:
        """Commit the offsets of those partitions that are still assigned."""
        owned = [each for each in self._owned.values() if each.place.partition in offsets]
        await self._store({each: offsets[each.place.partition] for each in owned})

    def _read(self, owned: _Owned) -> None:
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
