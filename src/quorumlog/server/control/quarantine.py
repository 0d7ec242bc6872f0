"""What the reconciler of quarantined files needs to know of a cluster."""

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.errors import Unavailable
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol.topic_config import DELETE
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.replication.quarantine.verdict import Committed


class ClusterGroups:
    """The :class:`~quorumlog.replication.quarantine.groups.Groups` of a node."""

    def __init__(
        self,
        node_id: NodeId,
        metadata: MetadataState,
        calls: PeerCalls,
        *,
        is_caught_up: Callable[[], bool],
        began_alone: Callable[[], bool],
    ) -> None:
        """``began_alone`` tells whether this node was the first and only voter of the metadata."""
        self._began_alone = began_alone
        self._node_id = node_id
        self._metadata = metadata
        self._calls = calls
        self._is_caught_up = is_caught_up
        self._last_answer: NodeId | None = None

    def is_compacted(self, group: RaftGroupId) -> bool:
        metadata = self._metadata
        return (
            metadata.group(group) is not None and metadata.topic_of(group).config.cleanup != DELETE
        )

    def is_deleted(self, group: RaftGroupId) -> bool:
        metadata = self._metadata
        was_created = METADATA_GROUP < group < metadata.next_group
        return was_created and metadata.group(group) is None and not metadata.is_kept(group)

    def may_have_grown(self, group: RaftGroupId) -> bool:
        if group == METADATA_GROUP:
            return self._began_alone()
        partition = self._metadata.group(group)
        return partition is None or partition.config_index > 0 or not self._is_caught_up()

    async def committed_elsewhere(self, group: RaftGroupId, first_index: int) -> "Committed | None":
        from quorumlog.server.status.reports.copies import committed_of

        partition = self._metadata.group(group)
        if partition is None or self._node_id in partition.holders or not self._is_caught_up():
            return None
        request = peer_pb2.CopiesRequest(groups=[group], committed_from=first_index)
        for node in sorted(partition.replicas, key=lambda each: each != self._last_answer):
            with suppress(Unavailable):
                reply = await self._calls.ask_node("Copies", request, node)
                found = committed_of(reply) if reply.node_id == node else None
                # A leader that a recovery has left behind has not reached that index.
                if found is not None and found.last_index >= partition.config_index:
                    self._last_answer = node
                    return found
        return None
