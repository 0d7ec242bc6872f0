"""Announces the identity of a starting node, and asks the other nodes whether it is free."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from quorumlog._base.ports import Membership, MemberState
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import gather
from quorumlog._shared.net.peer_calls import Introduction
from quorumlog.errors import DuplicateNode, NodeRemoved, QuorumlogError, Unavailable, WrongCluster
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.host import GroupHost
from quorumlog.server.node.identity import Identity, Seat
from quorumlog.server.node.joining.bootstrap import Calls, Seeds
from quorumlog.server.status.gossip_view import INELIGIBLE_TAG
from quorumlog.types import NodeId

_log = get_logger(__name__)

_GOSSIP_WAIT_S: Final = 2.0
_ROUNDS: Final = 6
_PAUSE_S: Final = 1.0
_MAY_BE_SAME_CLUSTER: Final = {"", Unavailable.reason}
"""Errors of nodes that are in this cluster, or that are starting and do not know their cluster
yet."""


async def announce(
    hello: peer_pb2.Hello,
    voters: Sequence[Seat],
    *,
    membership: Membership,
    calls: Calls,
    has_seeds: bool,
    is_stray: Callable[[], bool],
) -> None:
    """Ask the other nodes whether the identity in ``hello`` is free.

    These are the ``voters`` and the nodes that gossip knows. A node that ``has_seeds`` first waits
    a moment for gossip to reach one.

    A refusal counts only if it is repeated. After a restart, other nodes may still consider the
    earlier process alive. If all nodes restart, a node of another cluster at an old address may be
    the first to respond.

    Nodes of another cluster end the start only if this one ``is_stray``, which
    :func:`may_be_stray` tells. Any other node has to start, because those nodes may be the strays.

    Raises:
        DuplicateNode: another process has the id of this node.
        NodeRemoved: the node was removed from the cluster.
        WrongCluster: all nodes that respond belong to another cluster.
    """
    if has_seeds:
        await _wait_for_others(membership)
    for remaining in reversed(range(_ROUNDS)):
        addresses = _others(hello.address, voters, membership)
        replies = await gather(
            *(_announce_to(calls, address, hello) for address in sorted(addresses))
        )
        errors = {reply.error: reply.message for reply in replies if reply is not None}
        if DuplicateNode.reason in errors:
            if remaining == 0:
                raise DuplicateNode(errors[DuplicateNode.reason])
        elif NodeRemoved.reason in errors:
            raise NodeRemoved(errors[NodeRemoved.reason])
        elif _are_all_foreign(errors) and is_stray():
            if remaining == 0:
                other = next(each for each in replies if each and each.error == WrongCluster.reason)
                raise WrongCluster(
                    f"this node belongs to cluster {hello.cluster_id}, but the node at "
                    f"{other.hello.address} to {other.hello.cluster_id}: start it with --join of "
                    "its own cluster, or with an empty data directory to add it to that cluster as "
                    "a new node"
                )
        else:
            return
        await asyncio.sleep(_PAUSE_S)


def may_be_stray(identity: Identity, seeds: Seeds, *, is_claimed: bool = False) -> bool:
    """Whether the node could serve alone, although its seeds name other nodes.

    ``is_claimed``: another cluster has a member at its address. A node that was restored there
    keeps its seeds, at which old nodes may still run.
    """
    is_first_voter_alone = [seat.node_id for seat in identity.voters] == [identity.node_id]
    is_restored_in_place = identity.is_prepared and is_claimed
    return is_first_voter_alone and not is_restored_in_place and not seeds.only_this_node


def _are_all_foreign(errors: Mapping[str, str]) -> bool:
    return WrongCluster.reason in errors and not errors.keys() & _MAY_BE_SAME_CLUSTER


async def check_own_address(
    node: NodeId, address: str, identify: Callable[[str], Awaitable[Introduction]]
) -> None:
    """Log a warning if this node cannot reach itself at the ``address`` that it advertises.

    The address may still be right, because some routers do not route connections back into the
    network that they come from. The other nodes check it reliably
    (:mod:`quorumlog.server.control.members.reachability`), but only once there is a cluster.
    """
    try:
        found = await identify(address)
    except QuorumlogError as error:
        _log.warning(
            "own_address_unreachable",
            error=f"this node advertises {address}, but does not respond at this address: {error}",
            hint="check `advertise`, unless only other machines can connect to this address",
        )
        return
    if found.node != node:
        _log.error(
            "own_address_of_another",
            error=(
                f"this node advertises {address}, but node {found.node} responds at this address"
            ),
            hint="set `advertise` to an address that only this node uses",
        )


async def loss_tags(host: GroupHost) -> dict[str, str]:
    """Return the gossip tags with which this node reports lost data. Other nodes need them when
    they place replicas."""
    return {INELIGIBLE_TAG: "groups"} if await host.has_incomplete_group_list() else {}


async def _wait_for_others(membership: Membership) -> None:
    """Wait until gossip has reached another node, for a limited time: all seeds may be down."""
    met = asyncio.Event()
    membership.on_change(lambda member: met.set())
    if len(membership.members()) < 2:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(met.wait(), _GOSSIP_WAIT_S)


def _others(address: str, voters: Sequence[Seat], membership: Membership) -> set[str]:
    seen = {
        member.tags["rpc"]
        for member in membership.members()
        if member.state is MemberState.ALIVE and "rpc" in member.tags
    }
    return (seen | {seat.address for seat in voters}) - {address, ""}


async def _announce_to(
    calls: Calls, address: str, hello: peer_pb2.Hello
) -> peer_pb2.HelloReply | None:
    try:
        reply: peer_pb2.HelloReply = await calls.call(address, "Announce", hello, 1.0)
    except QuorumlogError:
        return None
    return reply
