"""One replica's part of ``cluster accept-loss`` (``admin/loss_acceptance.py``).

A lost command is in the state of the replicas that have applied it, and in no other. So the leader
repeats its whole state in a new command. It does so before the loss, which saves the effect of the
command if that leader has applied it, and again afterwards, because there may have been no leader.
"""

import asyncio
from contextlib import suppress
from typing import Final

from quorumlog.errors import Closed, NotLeader, OutcomeUnknown, StorageError, Unavailable
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.host import GroupHost
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import RaftGroupId

_REPLACE_S: Final = 20.0
"""How long a call waits for the new segments. One that is being written is finished later."""
_COMMIT_S: Final = 3.0
CALL_S: Final = _REPLACE_S + _COMMIT_S + 2.0

_LEADER_WAIT_S: Final = 600.0
_POLL_S: Final = 0.2


async def accept_loss_here(host: GroupHost, request: peer_pb2.AcceptLossRequest) -> None:
    """Give up those of the requested batches that no peer has. Raises Unavailable if the request is
    for another node, and InvalidArgument for the metadata."""
    if request.node_id != host.node_id:
        raise Unavailable(f"its address belongs to node {host.node_id} now")
    group = RaftGroupId(request.group)
    if request.has_commands:
        await _repeat_state(host, group)
    indexes = [range(each.first_index, each.next_index) for each in request.ranges]
    await host.repairs.accept_loss(group, indexes, _REPLACE_S)
    if request.has_commands:
        host.repairs.start(_repeat_as_leader(host, group), f"state of group {group}")


async def _repeat_as_leader(host: GroupHost, group: RaftGroupId) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(_LEADER_WAIT_S):
            while not await _repeat_state(host, group):  # noqa: ASYNC110 (the replica may change)
                await asyncio.sleep(_POLL_S)


async def _repeat_state(host: GroupHost, group: RaftGroupId) -> bool:
    """Return whether this node leads, and has committed its state."""
    replica = host.replicas.get(group)
    machine = replica.state_machine if replica is not None and replica.serving else None
    if replica is None or not isinstance(machine, PartitionMachine):
        return False
    try:
        async with asyncio.timeout(_COMMIT_S):
            await replica.propose(machine.start_draft(machine.first_offset, 0), uses_reserve=True)
    except (TimeoutError, Closed, NotLeader, OutcomeUnknown, StorageError, Unavailable):
        return False
    return True
