"""The calls of the service Backups. They name groups, which the client's routes do not know."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from google.protobuf.message import Message

from quorumlog.broker.metadata.state import MetadataState
from quorumlog.client.client import AsyncClient
from quorumlog.client.routing.retry import can_retry, gave_up
from quorumlog.client.transport import BACKUPS_SERVICE, MessageT
from quorumlog.errors import NotFound, NotLeader, QuorumlogError, Unavailable, WrongCluster
from quorumlog.protocol._pb import backup_pb2 as pb
from quorumlog.runtime.backoff import Backoff
from quorumlog.types import METADATA_GROUP, GroupId, NodeId

_FIRST_ATTEMPT_S: Final = 5.0
"""Each further attempt gets this much more, for slow networks."""

Read = Callable[[int, bool], Awaitable[pb.ReadLogResponse]]
"""Reads one log. It takes an index, and whether to return the state instead of batches."""


class ClusterCalls:
    """Call :meth:`describe` first. Each call is repeated for ``timeout_s``.

    Attributes:
        metadata, time_ms: of the newest description.
        is_encrypted: whether a node that has responded encrypts its logs.
    """

    def __init__(self, client: AsyncClient, timeout_s: float) -> None:
        self.metadata = MetadataState()
        self.time_ms = 0
        self.is_encrypted = False
        self._nodes = client._nodes
        self._timeout_s = timeout_s
        self._leaders: dict[GroupId, str] = {}

    @property
    def cluster_id(self) -> str:
        return self.metadata.cluster_id

    async def call(self, method: str, request: Message, kind: type[MessageT]) -> MessageT:
        """At any node."""
        return await self._nodes.call(BACKUPS_SERVICE + method, request, kind, self._timeout_s)

    async def describe(self) -> None:
        """Raises WrongCluster: another cluster responds than before."""
        request = pb.DescribeClusterRequest()
        found = await self.call("DescribeCluster", request, pb.ClusterDescription)
        if self.cluster_id not in ("", found.cluster_id):
            raise WrongCluster(
                f"nodes of the clusters {self.cluster_id} and {found.cluster_id} respond: name the "
                "servers of one cluster"
            )
        metadata = MetadataState()
        metadata.cluster_id = found.cluster_id
        metadata.restore(found.metadata)
        if metadata.applied_index >= self.metadata.applied_index:
            self.metadata = metadata
        self.time_ms = found.time_ms
        self.is_encrypted |= found.encrypted
        self._nodes.learn({node.id: node.address for node in self.metadata.nodes()})

    async def read(self, group: GroupId, index: int, state: bool) -> pb.ReadLogResponse:
        """At the leader. Raises NotFound if the topic was deleted."""

        def addresses() -> list[str]:
            partition = self.metadata.group(group)
            if partition is None and group != METADATA_GROUP:
                raise NotFound(f"the topic of group {group} was deleted")
            nodes = partition.holders if partition else [it.id for it in self.metadata.nodes()]
            known = [self._leaders.get(group), *map(self._nodes.address_of, nodes)]
            return [each for each in known if each]

        request = pb.ReadLogRequest(cluster_id=self.cluster_id, group=group, index=index)
        request.state = state
        address, found = await self._at_one_of(
            addresses, "ReadLog", request, pb.ReadLogResponse, name_of(self.metadata, group)
        )
        self._leaders[group] = address
        self.is_encrypted |= found.encrypted
        return found

    async def read_deleted(
        self, node: NodeId, group: GroupId, index: int, state: bool
    ) -> pb.ReadLogResponse:
        """One attempt at ``node``."""
        request = pb.ReadLogRequest(
            cluster_id=self.cluster_id, group=group, index=index, state=state, deleted=True
        )
        limit_s = _FIRST_ATTEMPT_S if state else self._timeout_s
        found = await self._nodes.call_once(
            self._address_of(node),
            BACKUPS_SERVICE + "ReadLog",
            request,
            pb.ReadLogResponse,
            limit_s,
        )
        self.is_encrypted |= found.encrypted
        return found

    async def write(self, node: NodeId, request: pb.WriteLogRequest) -> None:
        """Raises NotFound if the staged topic was purged."""

        def addresses() -> list[str]:
            if not self.metadata.is_kept(GroupId(request.group)):
                raise NotFound(
                    "the unfinished topic was purged, by an operator or because a disk is full"
                )
            return [self._address_of(node)]

        known = self.metadata.node(node)
        what = f"the replica on {known.name if known else node}"
        await self._at_one_of(addresses, "WriteLog", request, pb.Done, what)

    def _address_of(self, node: NodeId) -> str:
        if not (address := self._nodes.address_of(node)):
            raise Unavailable(f"node {node} is not in the cluster")
        return address

    async def _at_one_of(
        self,
        addresses: Callable[[], Sequence[str]],
        method: str,
        request: Message,
        kind: type[MessageT],
        what: str,
    ) -> tuple[str, MessageT]:
        """Try the addresses and the leaders that they name, in rounds with new metadata."""
        loop, backoff, limit_s = asyncio.get_running_loop(), Backoff(0.05, 1.0), 0.0
        deadline_s = loop.time() + self._timeout_s
        failure: QuorumlogError = Unavailable("none of its nodes is in the cluster")
        while True:
            left, limit_s = list(dict.fromkeys(addresses())), limit_s + _FIRST_ATTEMPT_S
            for address in left:
                try:
                    call = self._nodes.call_once(
                        address, BACKUPS_SERVICE + method, request, kind, limit_s
                    )
                    return address, await call
                except QuorumlogError as error:
                    if not is_transient(error):
                        raise
                    failure = error
                    if isinstance(error, NotLeader) and error.leader and error.leader not in left:
                        left.append(error.leader)
            if loop.time() >= deadline_s:
                unavailable = Unavailable(f"{what} is not available: {failure}")
                raise gave_up(unavailable, self._timeout_s) from failure
            await asyncio.sleep(backoff.next_s())
            await self.describe()


def is_transient(error: QuorumlogError) -> bool:
    """The metadata of a node may be behind, and another cluster may have an old address."""
    return can_retry(error) or isinstance(error, NotFound | WrongCluster)


def name_of(metadata: MetadataState, group: GroupId) -> str:
    """What messages call a group."""
    if (partition := metadata.group(group)) is not None:
        return f"{metadata.topic_of(group).name}/{partition.partition}"
    for topic in (each.topic for each in metadata.deleted_topics()):
        for partition in topic.partitions:
            if partition.group == group:
                return f"{topic.name}/{partition.partition} (deleted)"
    return "the metadata" if group == METADATA_GROUP else f"group {group}"
