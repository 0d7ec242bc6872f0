"""Checks before a recovery that the other nodes of the cluster do not respond.

A recovery makes a new cluster of one surviving node. If other nodes still ran, the old cluster
could go on beside it, and the two would accept different writes. So :mod:`.recovery` calls
:func:`check_lost` before it asks the operator, and again before it commits. The check cannot tell a
lost node from one behind a broken network.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from quorumlog._base.runtime.tasks import gather
from quorumlog._shared.net.addresses import parse_address
from quorumlog._shared.net.tls.certificates import outgoing
from quorumlog.api.peers.calls import GrpcPeerCalls
from quorumlog.errors import QuorumlogError, UnsafeChange
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.identity import Seat
from quorumlog.server.node.joining.gossip_settings import load_gossip_keys
from quorumlog.server.node.ports.access import Access
from quorumlog.server.node.ports.server import load_certificates

_CONNECT_TIMEOUT_S: Final = 3.0


def check_lost(
    config: NodeConfig, assume_lost: Sequence[str], cluster_id: str, nodes: Sequence[Seat]
) -> None:
    """Raise UnsafeChange if one of ``nodes`` may be running. This blocks for some seconds.

    A process that accepts connections and cannot be identified may be a paused node, or one with
    other credentials. It counts as running, unless ``assume_lost`` has the node's name or id.

    Args:
        config: the settings of the surviving node, whose credentials the calls use.
        cluster_id: the id of the old cluster.
        nodes: the other members of the old cluster.
    """
    certificates = load_certificates(config)
    tokens = Access(config, certificates, load_gossip_keys(config)).tokens
    calls = GrpcPeerCalls(lambda _: None, outgoing(certificates), tokens.metadata)
    ids = {each.node_id for each in nodes}

    async def objection_to(node: Seat) -> str:
        """Return why ``node`` does not count as lost, or an empty text if it does."""
        try:
            identity = await calls.identify(node.address)
        except QuorumlogError as error:
            is_assumed_lost = node.name in assume_lost or node.node_id in assume_lost
            if is_assumed_lost or not await _accepts(node.address):
                return ""
            return (
                f"a process listens at {node.address}, the address of {node.name}, and cannot be "
                f"identified ({error}): stop it, pass the settings of this node with --config, or "
                f"add --assume-lost {node.name} if it is no node"
            )
        # A node of another cluster may have the address now. The id of the node is compared too,
        # because a node that is starting does not name its cluster yet.
        if identity.cluster_id != cluster_id and identity.node not in ids:
            return ""
        return (
            f"{node.name} still responds at {node.address}: start this node again if that makes a "
            f"majority, and otherwise stop {node.name} permanently"
        )

    async def ask_all() -> list[str]:
        return await gather(*map(objection_to, nodes))

    objections = [objection for objection in asyncio.run(ask_all()) if objection]
    if objections:
        raise UnsafeChange("; ".join(objections))


async def _accepts(address: str) -> bool:
    """Whether any process accepts a TCP connection at ``address``."""
    try:
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(*parse_address("address", address))
    except OSError:
        return False
    writer.close()
    return True
