"""Looks after the *holders* of a partition that needs the bucket: the nodes with its replicas.

An upload removes the records from the disks of all holders. So before it, the leader checks that
each of them can read the bucket and has the key (:meth:`Holders.check`). During a move, it checks
only the nodes that have the partition after the move, its ``target``.

A node is *unfit* if it has no bucket, another one than the cluster, or lacks a key of the objects.
As a leader it could not serve old records, so it hands the leadership to a fit holder
(:meth:`Holders.hand_over`). The reconciler of uploads calls both.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata.bucket_access import BucketAccess
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.partition.bucket.storage import ObjectStorage
from quorumlog.server.status.gossip_view import RUNNING, GossipView
from quorumlog.server.tiering.registry import TOKEN_TAG, Registry
from quorumlog.types import NodeId, RaftGroupId

_CHECKED_S: Final = 60.0
"""For this time, a node counts as able to read what this one uploads."""
_HAND_OVER_S: Final = 15.0
"""Between the attempts of an unfit leader in one term, each of which may delay producers."""


class _Checked(NamedTuple):
    """A check that another node has passed. It counts until ``until_s``, and only for the process
    with this token, because a restart may change the settings. The token identifies the process,
    which announces it by gossip. None: the node was not running.
    """

    token: str | None
    until_s: float


class _HandOver(NamedTuple):
    """The last attempt to transfer a leadership, and the number of attempts in its term."""

    term: int
    target: NodeId
    at_s: float
    attempts: int


class Holders:
    """What one node knows about the holders of its partitions, by their Raft groups."""

    def __init__(
        self,
        host: GroupHost,
        metadata: MetadataState,
        gossip: GossipView,
        storage: ObjectStorage,
        access: Callable[[], BucketAccess],
    ) -> None:
        self._host = host
        self._metadata = metadata
        self._gossip = gossip
        self._storage = storage
        self._access = access
        self._checked: dict[NodeId, _Checked] = {}
        self._hand_overs: dict[RaftGroupId, _HandOver] = {}

    async def check(self, group: RaftGroupId) -> None:
        """Call this before writing objects of a partition.

        Raises:
            ConfigError: this node or another one of the partition could not read them.
            Unavailable: the bucket has failed, or it is not known yet that it is the right one.
        """
        await self._storage.check_may_change()
        registry = Registry(self._storage, self._metadata.cluster_id)
        partition = self._metadata.group(group)
        claims = self._gossip.claims()
        now_s = self._host.clock.monotonic_s()
        for node in partition.target if partition else ():
            running = [each for each in claims.get(node, ()) if each.state in RUNNING]
            token = running[0].tags.get(TOKEN_TAG, "") if running else None
            last = self._checked.get(node)
            is_checked = last is not None and last.token == token and now_s < last.until_s
            if node != self._host.node_id and not is_checked:
                await registry.check_node(node, names_of(self._metadata, [node]), token)
                self._checked[node] = _Checked(token, now_s + _CHECKED_S)

    def is_unfit(self, group: RaftGroupId, node: NodeId) -> bool:
        """Whether ``node`` could not read the objects of ``group``."""
        exists = self._metadata.group(group) is not None
        return exists and self._access().is_unfit_for(self._metadata.topic_of(group), node)

    def better_leaders(self, replica: Replica) -> list[NodeId]:
        """If this node is unfit for the partition: its voters that are not."""
        group = replica.group
        if not self.is_unfit(group, self._host.node_id):
            return []
        return [node for node in replica.core.members.voters if not self.is_unfit(group, node)]

    def hand_over(self, replica: Replica) -> None:
        """Transfer the leadership, if this node has it and there is a better leader."""
        better = self.better_leaders(replica) if replica.serving else []
        able = [node for node in better if replica.answers(node) and replica.may_succeed(node)]
        if not able:
            self._hand_overs.pop(replica.group, None)
            return
        term = replica.core.term
        now_s = self._host.clock.monotonic_s()
        last = self._hand_overs.get(replica.group)
        attempts = 0
        if last is not None and last.term == term:
            # Give the last attempt its time, unless its target has turned out to be unfit too.
            if last.target in able and now_s < last.at_s + _HAND_OVER_S:
                return
            attempts = last.attempts
        # A node may decline, for example while it builds a key index. Then the next one is asked.
        target = able[attempts % len(able)]
        self._hand_overs[replica.group] = _HandOver(term, target, now_s, attempts + 1)
        replica.transfer_leadership(target)
