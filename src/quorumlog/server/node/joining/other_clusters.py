"""Finds the nodes of other clusters that share an address with this one, and reports them.

There are two sides. A *claimant* belongs to a cluster that lists this node's address as that of a
member: it opens replication streams to it, or appears in gossip. An *occupant* responds at the
address of a member of this node's cluster.

A hello or a gossip tag only makes an address a *suspect*. It counts while the node there confirms
its cluster, so nothing is decided on the word of a caller, and the report ends when that node
stops. ``claims.py`` decides whether this node yields to a claim.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorumlog._base.ports import Member
from quorumlog._base.quoting import command_line, shell_word
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.tasks import gather
from quorumlog._shared.net.peer_calls import QUICK_TIMEOUT_S, Introduction, PeerCalls
from quorumlog.errors import QuorumlogError
from quorumlog.protocol._pb import peer_pb2, quorumlog_pb2
from quorumlog.server.control.members.claim_check import is_address
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.joining.claims import Claim, Standing
from quorumlog.server.status.gossip_view import RUNNING
from quorumlog.types import NodeId

MAX_SUSPECTS: Final = 16
"""Further ones are ignored until they call again."""

_CHECK_INTERVAL_S: Final = 1.0
_FORGET_S: Final = 45.0
"""A suspect is dropped after this time without a call. A node calls at least every 33 s."""
_LOG_INTERVAL_S: Final = 60.0

_log = get_logger(__name__)


class Conflict(NamedTuple):
    """What the log and the status say about one node of another cluster."""

    message: str
    action: str


@dataclass(slots=True)
class _Suspect:
    """A node that seems to be of another cluster.

    Attributes:
        has_called: it has opened a stream to this node, which shows that it claims the address.
        callee: the node that it wanted to reach. May be empty.
        member: the node that its cluster has listed at this node's address.
        occupies: the member of this cluster at whose address it has responded.
        conflict: the result of the last check.
    """

    cluster_id: str
    seen_s: float = 0.0
    has_called: bool = False
    callee: str = ""
    member: str = ""
    occupies: NodeId | None = None
    gossip_address: str = ""
    conflict: Conflict | None = None


class OtherClusters:
    """The suspects of one node, by the address of their gRPC endpoint."""

    def __init__(
        self,
        *,
        name: str,
        address: str,
        gossip_address: str,
        metadata: MetadataState,
        calls: PeerCalls,
        standing: Callable[[], Standing],
    ) -> None:
        """The name and the addresses are those that this node advertises."""
        self._name = name
        self._address = address
        self._gossip_address = gossip_address
        self._metadata = metadata
        self._calls = calls
        self._standing = standing
        self._cluster_id = ""
        self._suspects: dict[str, _Suspect] = {}
        self._has_news = asyncio.Event()
        self._log_limit = RateLimit(_LOG_INTERVAL_S)

    def conflicts(self) -> list[Conflict]:
        return [each.conflict for each in self._suspects.values() if each.conflict is not None]

    # -- what makes a suspect ------------------------------------------------------------------

    def called_by(self, hello: peer_pb2.Hello) -> None:
        """Note the hello of a stream that this node has refused. It may have no cluster yet."""
        suspect = self._suspect(hello.address, hello.cluster_id)
        if suspect is not None:
            suspect.has_called = True
            suspect.callee = hello.callee_id

    def found_at(self, address: str, member: NodeId, cluster_id: str) -> None:
        """Note that a node of ``cluster_id`` has refused the stream for ``member``."""
        suspect = self._suspect(address, cluster_id)
        if suspect is not None:
            suspect.occupies = member

    def member_changed(self, member: Member) -> None:
        if member.state in RUNNING:
            suspect = self._suspect(member.tags.get("rpc", ""), member.tags.get("cluster", ""))
            if suspect is not None:
                host = f"[{member.address}]" if ":" in member.address else member.address
                suspect.gossip_address = f"{host}:{member.port}"

    def _suspect(self, address: str, cluster_id: str) -> _Suspect | None:
        if cluster_id in ("", self._cluster_id) or not is_address(address):
            return None
        suspect = self._suspects.get(address)
        if suspect is None and len(self._suspects) >= MAX_SUSPECTS:
            return None
        if suspect is None or suspect.cluster_id != cluster_id:
            suspect = self._suspects[address] = _Suspect(cluster_id)
            self._has_news.set()
        suspect.seen_s = asyncio.get_running_loop().time()
        return suspect

    # -- checks --------------------------------------------------------------------------------

    async def watch(self, cluster_id: str) -> Claim:
        """Check the suspects, including those from before this node was in ``cluster_id``. Returns
        only if this node has to yield."""
        self._cluster_id = cluster_id
        while True:
            self._has_news.clear()
            # Before the calls, during which a client may create a topic.
            standing = self._standing()
            checks = (self._check(*each) for each in list(self._suspects.items()))
            for claim in await gather(*checks):
                if claim is not None and standing.yields_to(claim):
                    return claim
            self._log_conflicts()
            with suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_INTERVAL_S if self._suspects else None):
                    await self._has_news.wait()

    async def _check(self, address: str, suspect: _Suspect) -> Claim | None:
        """Renew the conflict of ``suspect``, or drop it. Returns its claim, if it has one."""
        claim = None
        conflict = None
        found = await self._confirm(address, suspect)
        if found is not None:
            claim = await self._claim_of(address, suspect, found)
            conflict = self._describe(address, suspect, claim)
        suspect.conflict = conflict
        if conflict is None and self._suspects.get(address) is suspect:
            del self._suspects[address]
        return claim

    async def _confirm(self, address: str, suspect: _Suspect) -> Introduction | None:
        """Return the identity of the node at ``address`` if it is still of that other cluster."""
        age_s = asyncio.get_running_loop().time() - suspect.seen_s
        if suspect.cluster_id == self._cluster_id or age_s > _FORGET_S:
            return None
        try:
            found = await self._calls.identify(address)
        except QuorumlogError:
            return None
        return found if found.cluster_id == suspect.cluster_id else None

    async def _claim_of(self, address: str, suspect: _Suspect, found: Introduction) -> Claim | None:
        """Ask the other cluster for its members. A node that has had no majority since its start
        does not tell them."""
        request = quorumlog_pb2.MetadataRequest(topics=[""])  # no topic has this name
        metadata = quorumlog_pb2.Metadata()
        with suppress(QuorumlogError):
            metadata = await self._calls.call(address, "GetMetadata", request, QUICK_TIMEOUT_S)
        members = [
            node.id
            for node in metadata.nodes
            if node.address == self._address and node.standing not in ("", "removed")
        ]
        if members:
            suspect.member = members[0]
            suspect.seen_s = asyncio.get_running_loop().time()
        elif suspect.member and metadata.nodes:
            return None  # that cluster has removed the member, or it has moved
        elif not (suspect.has_called or suspect.member):
            # A call is enough, because that cluster may know this address under another name.
            return None
        return Claim(
            suspect.cluster_id,
            address,
            gossip_address=found.gossip_address or suspect.gossip_address,
            member=suspect.member or suspect.callee,
            has_leader=bool(metadata.leader),
            claimed_address=self._address,
        )

    # -- reports -------------------------------------------------------------------------------

    def _describe(self, address: str, suspect: _Suspect, claim: Claim | None) -> Conflict | None:
        other = f"cluster {suspect.cluster_id}"
        member = self._metadata.node(suspect.occupies) if suspect.occupies else None
        if member is not None:
            name = member.name or member.id
            remove = command_line(
                "quorumlog cluster remove {} --server {}", member.id, self._address
            )
            join = f"--join {shell_word(self._gossip_address)}"
            return Conflict(
                f"a node of another cluster, {suspect.cluster_id}, runs at {address}, the address "
                f"of {name}",
                f"Stop the node at {address}, and leave the other nodes as they are. If the disk "
                f"of {name} is not mounted, mount it and start the node again. If its data is "
                f"lost, start it with an empty data directory and `{join}`, "
                f"and run `{remove}`. If "
                f"{other} is meant to replace this one, stop this one instead.",
            )
        if claim is None:
            return None
        message = (
            f"the node at {address} belongs to another cluster, {suspect.cluster_id}, which has a "
            f"member at the address of {self._name}"
        )
        if self._metadata.restored is not None:
            return Conflict(
                message, f"This cluster was restored or recovered: stop all nodes of {other}."
            )
        return Conflict(
            message,
            f"If {other} is no longer used, stop all its nodes. If both are in use, "
            f"{claim.removal()}. If {self._name} has started without its data, stop it, and "
            "keep its directory for the records that it has accepted. Then mount its disk, or "
            f"start it with an empty data directory and {claim.how_to_join()}.",
        )

    def _log_conflicts(self) -> None:
        conflicts = self.conflicts()
        if conflicts and self._log_limit.allows(asyncio.get_running_loop().time()):
            for conflict in conflicts:
                _log.error("another_cluster_found", error=conflict.message, hint=conflict.action)
