"""What a node has of partitions, whether they have a leader or not. A recovery plans with it."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final

from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.log.format.batch import HEADER_SIZE, decode_header
from quorumlog.log.inspection.damage import Point
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.core.role import Role
from quorumlog.replication.host import GroupHost
from quorumlog.replication.quarantine.reconciler import QuarantineReconciler
from quorumlog.replication.quarantine.verdict import Committed
from quorumlog.replication.quarantine.witness import committed_in
from quorumlog.server.status.reports.bucket import MAX_REASON_CHARACTERS
from quorumlog.types import Index, Offset, RaftGroupId, Term

Copy = peer_pb2.CopiesReply.Copy

_READ_S: Final = 1.0
"""How long a report waits for quarantined files to be read."""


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


async def add_quarantined(
    reply: peer_pb2.CopiesReply, host: GroupHost, quarantine: QuarantineReconciler
) -> None:
    """Add what the quarantined directories of recovering replicas have beyond their logs."""
    deadline_s = asyncio.get_running_loop().time() + _READ_S
    with_files = await quarantine.groups_with_directories()
    for copy in reply.copies:
        replica = host.replicas.get(RaftGroupId(copy.group))
        if replica is None or not copy.is_recovering or copy.group not in with_files:
            continue
        try:
            async with asyncio.timeout_at(deadline_s):
                splice = await quarantine.splice_for(replica)
        except (TimeoutError, FileNotFoundError):
            copy.quarantined.is_reading = True
        except InvariantViolation:
            raise
        except (QuorumlogError, OSError) as error:
            copy.quarantined.error = str(error)[:MAX_REASON_CHARACTERS]
        else:
            if splice is not None:
                copy.quarantined.MergeFrom(
                    peer_pb2.CopiesReply.Quarantined(
                        directory=splice.directory,
                        last_term=splice.end.term,
                        last_index=splice.end.index - 1,
                        end_offset=splice.end.offset,
                        last_write_ms=splice.end.timestamp_ms,
                        missing_offsets=sum(map(len, splice.missing)),
                        first_missing=splice.missing[0].start if splice.missing else 0,
                        whole_term=splice.whole_end.term,
                        whole_index=splice.whole_end.index - 1,
                    )
                )


async def committed_reply(
    host: GroupHost, group: RaftGroupId, first_index: int
) -> peer_pb2.CopiesReply:
    """Only the leader answers, because another replica may be outdated itself."""
    reply = peer_pb2.CopiesReply(node_id=host.node_id)
    replica = host.replicas.get(group)
    if replica is not None and replica.serving:
        found = await committed_in(host, replica, first_index)
        reply.committed.MergeFrom(
            peer_pb2.CopiesReply.Committed(
                start_index=found.start.index,
                base_offset=found.start.offset,
                prev_term=found.start.term,
                prev_timestamp_ms=found.start.timestamp_ms,
                last_index=found.last_index,
                last_term=found.last_term,
                headers=b"".join(header.encode() for header in found.headers),
            )
        )
    return reply


def committed_of(reply: peer_pb2.CopiesReply) -> Committed | None:
    """Raises ProtocolError."""
    if not reply.HasField("committed"):
        return None
    found, raw = reply.committed, reply.committed.headers
    start = Point(
        Index(found.start_index),
        Offset(found.base_offset),
        Term(found.prev_term),
        found.prev_timestamp_ms,
    )
    headers = [decode_header(raw, at) for at in range(0, len(raw), HEADER_SIZE)]
    return Committed(start, found.last_index, found.last_term, headers, is_complete=True)
