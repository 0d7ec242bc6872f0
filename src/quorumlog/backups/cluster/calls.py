"""The requests that a backup, or the restore of a topic, sends to the nodes (service Backups).

An ordinary client finds a leader by the name of its topic. These requests name a Raft group
instead, because they also concern the metadata and deleted topics. So :class:`ClusterCalls` keeps
its own copy of the cluster's metadata, finds the nodes of a Raft group there, and tries them in
turn. It runs in the process of the command or the client that takes the backup, not in a node.

A deleted topic is kept for a time, until it is purged.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final, TypeVar

from google.protobuf.message import Message

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.tasks import for_each
from quorumlog.client.client import AsyncClient
from quorumlog.client.routing.retry import can_retry, gave_up
from quorumlog.client.transport import BACKUPS_SERVICE, MessageT
from quorumlog.errors import (
    Corrupt,
    NotFound,
    QuorumlogError,
    StorageError,
    Unavailable,
    WrongCluster,
)
from quorumlog.protocol._pb import backup_pb2 as pb
from quorumlog.protocol.leader_search import LeaderSearch
from quorumlog.protocol.leader_watch import Wait
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

_FIRST_ATTEMPT_S: Final = 5.0
"""The time limit of a request in the first round. Each round adds as much, for slow networks."""

_PROBES_AT_ONCE: Final = 64
"""Many, because a probe is small and may wait for a node that is down."""

_BucketResponse = TypeVar("_BucketResponse", pb.ListObjectsResponse, pb.ReadObjectResponse)

Read = Callable[[int, bool], Awaitable[pb.ReadLogResponse]]
"""Reads one log. It takes an index, and whether to return the state instead of batches."""


class ClusterCalls:
    """A client of the service Backups, with the cluster's metadata as it was last described.

    Call :meth:`describe` first. A call that fails with a transient error is repeated for
    ``timeout_s``, except in :meth:`read_replica`.

    Attributes:
        metadata: the newest metadata that a node has described.
        time_ms: the time of the last description, by the clock of the node that gave it.
        is_encrypted: whether a node that has responded encrypts its logs.
    """

    def __init__(self, client: AsyncClient, timeout_s: float) -> None:
        self.metadata = MetadataState()
        self.time_ms = 0
        self.is_encrypted = False
        self._nodes = client._nodes
        self._routes = client._routes
        self._timeout_s = timeout_s
        self._leaders: dict[RaftGroupId, str] = {}

    @property
    def cluster_id(self) -> str:
        return self.metadata.cluster_id

    async def call(self, method: str, request: Message, kind: type[MessageT]) -> MessageT:
        """Send a request that any node can answer. ``kind`` is the class of the response."""
        return await self._nodes.call(BACKUPS_SERVICE + method, request, kind, self._timeout_s)

    async def describe(self) -> None:
        """Update the attributes. Raises WrongCluster if another cluster responds than before."""
        request = pb.DescribeClusterRequest()
        description = await self.call("DescribeCluster", request, pb.ClusterDescription)
        if self.cluster_id not in ("", description.cluster_id):
            raise WrongCluster(
                f"nodes of the clusters {self.cluster_id} and {description.cluster_id} respond: "
                "name the servers of one cluster"
            )
        metadata = MetadataState()
        metadata.cluster_id = description.cluster_id
        metadata.restore(description.metadata)
        # This node may be behind the one that has answered before.
        if metadata.applied_index >= self.metadata.applied_index:
            self.metadata = metadata
        self.time_ms = description.time_ms
        self.is_encrypted |= description.encrypted
        self._nodes.learn({node.id: node.address for node in self.metadata.nodes()})
        self._routes.watch_if_useful()

    async def read(
        self, group: RaftGroupId, index: int, state: bool, *, is_once: bool = False
    ) -> pb.ReadLogResponse:
        """Read the committed batches from ``index`` on at the leader, or with ``state`` its
        snapshot. With ``is_once``, ask each node only once. Raises NotFound if the topic was
        deleted.
        """

        def addresses() -> list[str]:
            partition = self.metadata.group(group)
            if partition is None and group != METADATA_GROUP:
                raise NotFound(f"the topic of Raft group {group} was deleted")
            nodes = partition.holders if partition else [node.id for node in self.metadata.nodes()]
            known = [self._leaders.get(group), *map(self._nodes.address_of, nodes)]
            return list(filter(None, known))

        request = pb.ReadLogRequest(cluster_id=self.cluster_id, group=group, index=index)
        request.state = state
        name = name_of(self.metadata, group)
        address, response = await self._at_one_of(
            addresses,
            "ReadLog",
            request,
            pb.ReadLogResponse,
            name,
            is_once=is_once,
            wait_at=self._at_leader_of(group),
        )
        self._leaders[group] = address
        self.is_encrypted |= response.encrypted
        return response

    async def without_leader(
        self, groups: Iterable[RaftGroupId], *, waits: bool
    ) -> set[RaftGroupId]:
        """Return the partitions among ``groups`` whose leader does not respond. With ``waits``,
        they all share one ``timeout_s`` for their elections."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + (self._timeout_s if waits else 0)
        backoff = Backoff(0.05, 1.0)
        silent = set(groups)

        async def probe(group: RaftGroupId) -> None:
            with suppress(Unavailable):
                with suppress(NotFound):  # a deleted topic needs no leader
                    await self.read(group, 0, False, is_once=True)
                silent.remove(group)

        while True:
            await for_each(sorted(silent), probe, _PROBES_AT_ONCE)
            if not silent or loop.time() >= deadline_s:
                return silent
            await asyncio.sleep(backoff.next_s())
            await self.describe()

    async def read_replica(
        self, node: NodeId, group: RaftGroupId, index: int, state: bool, *, is_deleted: bool
    ) -> pb.ReadLogResponse:
        """As :meth:`read`, for a partition without a leader, so the caller chooses the node. It
        makes one attempt.

        An open replica returns the batches that it knows to be committed. With ``is_deleted``, the
        node reads the files that it keeps of a deleted topic.
        """
        request = pb.ReadLogRequest(
            cluster_id=self.cluster_id,
            group=group,
            index=index,
            state=state,
            deleted=is_deleted,
            any_replica=not is_deleted,
        )
        limit_s = _FIRST_ATTEMPT_S if state else self._timeout_s
        response = await self._nodes.call_once(
            self._address_of(node),
            BACKUPS_SERVICE + "ReadLog",
            request,
            pb.ReadLogResponse,
            limit_s,
        )
        self.is_encrypted |= response.encrypted
        return response

    async def write(self, node: NodeId, request: pb.WriteLogRequest) -> None:
        """Append to the replica of a staged partition on ``node``. Raises NotFound if the staged
        topic was purged.
        """

        addresses = partial(self._of_staged, RaftGroupId(request.group), [node])
        known = self.metadata.node(node)
        what = f"the replica on {known.name if known else node}"
        await self._at_one_of(addresses, "WriteLog", request, pb.Done, what)

    async def write_object(
        self, partition: PartitionInfo, catalog: Catalog | None, batches: bytes
    ) -> Catalog:
        """Let a node of a staged partition store ``batches`` as an object in its bucket. Return
        ``catalog`` with that object. Raises as :meth:`write`.
        """
        request = pb.WriteObjectRequest(
            cluster_id=self.cluster_id,
            group=partition.group,
            catalog=b"" if catalog is None else catalog.encode(),
            batches=batches,
        )
        addresses = partial(self._of_staged, partition.group, partition.replicas)
        _, response = await self._at_one_of(
            addresses, "WriteObject", request, pb.WriteObjectResponse, "the nodes' object storage"
        )
        return Catalog.decode(response.catalog)

    async def list_objects(self, request: pb.ListObjectsRequest) -> pb.ListObjectsResponse:
        """Let a node read one page of a partition's catalog. Raises as :meth:`read_object`."""
        group = RaftGroupId(request.group)
        return await self._from_bucket("ListObjects", group, request, pb.ListObjectsResponse)

    async def read_object(self, request: pb.ReadObjectRequest) -> pb.ReadObjectResponse:
        """Let a node of the partition read from an object in its bucket.

        Raises:
            StorageError: none of those that respond can.
            NotFound: the topic was purged.
        """
        group = RaftGroupId(request.group)
        return await self._from_bucket("ReadObject", group, request, pb.ReadObjectResponse)

    async def _from_bucket(
        self,
        method: str,
        group: RaftGroupId,
        request: pb.ListObjectsRequest | pb.ReadObjectRequest,
        kind: type[_BucketResponse],
    ) -> _BucketResponse:
        """Ask the nodes of a partition, until one can read what the request names from
        its bucket."""
        request.cluster_id = self.cluster_id
        what = f"the object storage of {name_of(self.metadata, group)}"
        failures: dict[str, str] = {}
        """By address. A node may have another bucket or other keys than the others."""

        def addresses() -> list[str]:
            known = [self._leaders.get(group), *map(self._nodes.address_of, self._holders(group))]
            return [each for each in known if each and each not in failures]

        while not failures or addresses():
            try:
                # After a failure, a node that is down must not delay the backup of each object.
                address, response = await self._at_one_of(
                    addresses, method, request, kind, what, is_once=bool(failures)
                )
            except Unavailable:
                if not failures:
                    raise
                break
            if not response.failure:
                return response
            failures[address] = response.failure
        raise StorageError(next(iter(failures.values())))

    def _holders(self, group: RaftGroupId) -> Sequence[NodeId]:
        """Return the nodes with a replica of a partition, also of a deleted one.
        Raises NotFound."""
        partition = self.metadata.group(group)
        if partition is not None:
            return list(partition.holders)
        for deleted in self.metadata.deleted_topics():
            for each in deleted.topic.partitions:
                if each.group == group:
                    return list(each.holders)
        raise NotFound(f"the topic of Raft group {group} was purged")

    def _of_staged(self, group: RaftGroupId, nodes: Sequence[NodeId]) -> list[str]:
        """Return the addresses of ``nodes``. Raises NotFound if the staged partition is gone."""
        if not self.metadata.is_kept(group):
            raise NotFound(
                "the unfinished topic was purged, by an operator or because a disk is full"
            )
        return [self._address_of(node) for node in nodes]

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
        *,
        is_once: bool = False,
        wait_at: Callable[[str], Wait] | None = None,
    ) -> tuple[str, MessageT]:
        """Return the first of ``addresses`` that answers, with its response.

        Args:
            addresses: is called for each round, because replicas may have moved.
            what: names the subject of the request in errors.
            is_once: make only one round.
            wait_at: None: an attempt stays at a silent node until its time limit.
        """

        async def send(address: str, limit_s: float) -> MessageT:
            path = BACKUPS_SERVICE + method
            return await self._nodes.call_once(address, path, request, kind, limit_s)

        def in_order() -> list[str]:
            return sorted(dict.fromkeys(addresses()), key=self._nodes.is_silent)

        wait_at = wait_at or partial(self._nodes.at_any, stays=True)
        timeout_s = None if is_once else self._timeout_s
        return await _Rounds(in_order, self.describe, wait_at, send, what, timeout_s).run()

    def _at_leader_of(self, group: RaftGroupId) -> Callable[[str], Wait]:
        if (partition := self.metadata.group(group)) is None:
            return self._at_any()  # the watch knows only the leaders of topics
        place = self.metadata.topic_of(group).name, partition.partition
        return partial(self._nodes.at_leader, partition=place)

    def _at_any(self) -> Callable[[str], Wait]:
        """Leave a silent node only at first, because it may just be slow."""
        now_s = asyncio.get_running_loop().time
        until_s = now_s() + _FIRST_ATTEMPT_S / 2
        return lambda address: self._nodes.at_any(address, stays=now_s() > until_s)


@dataclass(eq=False)
class _Rounds(LeaderSearch[tuple[str, MessageT]]):
    """A request that each round sends to all its nodes, with new metadata from the second on.

    Attributes:
        timeout_s: None: there is only one round.
    """

    addresses: Callable[[], list[str]]
    describe: Callable[[], Awaitable[None]]
    new_wait: Callable[[str], Wait]
    send: Callable[[str, float], Awaitable[MessageT]]
    what: str
    timeout_s: float | None

    def __post_init__(self) -> None:
        self.backoff_s = 0.05, 1.0  # each round loads the whole metadata
        self._now_s = asyncio.get_running_loop().time
        self._deadline_s = self._now_s() + (inf if self.timeout_s is None else self.timeout_s)
        self._untried: list[str] | None = self.addresses()
        self._limit_s = _FIRST_ATTEMPT_S

    def left_s(self) -> float:
        return self._deadline_s - self._now_s()

    async def choose(self, hint: str | None) -> str | None:
        if self._untried is None:
            await self.describe()
            self._untried = self.addresses()
            self._limit_s += _FIRST_ATTEMPT_S
        address = hint or next(iter(self._untried), None)
        self._untried = [each for each in self._untried if each != address]
        return address

    def wait_at(self, address: str) -> Wait:
        return self.new_wait(address)

    async def attempt(self, address: str) -> tuple[str, MessageT]:
        return address, await self.send(address, self._limit_s)

    async def check_retry(self, address: str, error: QuorumlogError) -> None:
        if not is_transient(error):
            raise error

    def has_untried(self) -> bool:
        return bool(self._untried)

    def end_round(self, failure: QuorumlogError) -> None:
        self._untried = None
        # With Corrupt, the leader has asked all other replicas, so waiting would not help.
        if self.timeout_s is None or isinstance(failure, Corrupt):
            raise self.final_error(failure) from failure

    def final_error(self, failure: QuorumlogError) -> QuorumlogError:
        error = Unavailable(f"{self.what} is not available: {failure}")
        if self.timeout_s is None or isinstance(failure, Corrupt):
            return error
        return gave_up(error, self.timeout_s)


def is_transient(error: QuorumlogError) -> bool:
    """Whether another node, or a later attempt, may succeed. That includes NotFound, because the
    metadata of a node may be behind, and WrongCluster, because another cluster may have an old
    address.
    """
    return can_retry(error) or isinstance(error, NotFound | WrongCluster)


def name_of(metadata: MetadataState, group: RaftGroupId) -> str:
    """Return what messages call a Raft group, such as ``orders/0``."""
    if (partition := metadata.group(group)) is not None:
        return f"{metadata.topic_of(group).name}/{partition.partition}"
    for topic in (each.topic for each in metadata.deleted_topics()):
        for partition in topic.partitions:
            if partition.group == group:
                return f"{topic.name}/{partition.partition} (deleted)"
    return "the metadata" if group == METADATA_GROUP else f"Raft group {group}"
