"""Keeps a client away from nodes before release 0.8, which ignore parts of its requests.

docs/design/compatibility.md says when the client checks, and why that is enough.
"""

from typing import Final

from google.protobuf.message import Message

from quorumlog.client.transport import PERMISSIONS_SERVICE, Connection
from quorumlog.errors import NodeTooOld, OutcomeUnknown, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.doubt import not_sent
from quorumlog.protocol.releases import OLDEST_PEER, is_older_peer, level_text, release_of

_CHANGES: Final = ("AlterTopicRequest", "AlterClusterRequest", "CreateTokenRequest")


def check_release(address: str, version: str) -> None:
    """Raise NodeTooOld if the node at ``address``, which runs ``version``, is too old."""
    if is_older_peer(version):
        raise NodeTooOld(
            f"the node at {address} runs release {level_text(release_of(version))}, but this "
            f"client needs release {level_text(OLDEST_PEER)} or later: upgrade the nodes first, "
            "or use a client of their release"
        )


async def check_listed_nodes(
    address: str, connection: Connection, metadata: pb.Metadata, timeout_s: float
) -> None:
    """Raise NodeTooOld if ``metadata``, the response of ``address``, may lead to an older node.
    Only if it lists one, this makes a call, and raises as :func:`ask_release`."""
    older = [
        node
        for node in metadata.nodes
        if is_older_peer(node.version) and node.standing != "removed"
    ]
    if not older:
        return
    # The list has the releases that the nodes have registered, which an upgrade outdates.
    version = await ask_release(address, connection, timeout_s)
    check_release(address, version)
    if release_of(version) == OLDEST_PEER:  # a later release shares no partition with older nodes
        for node in older:
            if node.id != metadata.responder and node.state in ("alive", "suspect"):
                check_release(node.address, node.version)


def has_options(request: Message) -> bool:
    """Whether ``request`` may come before any metadata, and has options that releases 0.1 and 0.2
    would ignore. Later releases refuse the fields that they do not know."""
    if isinstance(request, pb.CreateTopicRequest):
        return bool(request.assignments or request.config.ListFields())
    if isinstance(request, pb.ListTopicsRequest):
        return request.deleted
    return request.DESCRIPTOR.name in _CHANGES


async def ask_release(address: str, connection: Connection, timeout_s: float) -> str:
    """Return the version of a node. A failure is definite, because the caller has sent nothing."""
    from quorumlog.protocol._pb.permissions_pb2 import Identity, WhoAmIRequest  # rarely needed

    try:
        identity = await connection.unary(
            PERMISSIONS_SERVICE + "WhoAmI", WhoAmIRequest(), Identity, timeout_s
        )
    except NodeTooOld:
        return "0.1"  # only that release lacks the call
    except OutcomeUnknown as error:
        raise not_sent(f"{address} did not tell its release: {error}") from error
    except Unavailable as error:
        error.is_definite = True
        raise
    return identity.release or "0.2"  # which has the call, but not the field
