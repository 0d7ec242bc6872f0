"""What a node has of partitions, whether they have a leader or not. A recovery plans with it."""

from collections.abc import Iterable, Mapping

from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.core.role import Role
from quorumlog.replication.host import GroupHost
from quorumlog.status.reports.bucket import MAX_REASON_CHARACTERS
from quorumlog.types import RaftGroupId

Copy = peer_pb2.CopiesReply.Copy


def copies_reply(
    host: GroupHost, closed: Mapping[RaftGroupId, str], groups: Iterable[int]
) -> peer_pb2.CopiesReply:
    """``closed`` has the partitions that this node could not open, with the reasons."""
    reasons = {**closed, **host.inactive()}
    reply = peer_pb2.CopiesReply(node_id=host.node_id)
    for group in map(RaftGroupId, groups):
        replica = host.replicas.get(group)
        if replica is not None and replica.takes_part:
            core, log = replica.core, replica.log
            reply.copies.add(
                group=group,
                term=core.term,
                last_term=log.last_term,
                last_index=log.last_index,
                end_offset=log.end_offset,
                last_write_ms=log.last_timestamp_ms,
                voters=core.members.voters,
                outgoing=core.members.outgoing,
                is_leader=core.role is Role.LEADER,
                is_recovering=core.recovering,
            )
        elif group in reasons:
            reply.copies.add(group=group, closed=reasons[group][:MAX_REASON_CHARACTERS] or "closed")
    return reply
