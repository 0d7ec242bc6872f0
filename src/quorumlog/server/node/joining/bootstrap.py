"""Joins a node to an existing cluster, or forms a new cluster of N nodes exactly once.

A starting node calls :meth:`Bootstrap.run`, which repeats a *round* until the node is in a
cluster. Nodes see each other by gossip, whose *tags* give the id, the address, the cluster and
the expected number of each. *Seeds* are the addresses of ``--join``. A *seat* is the id, name
and address of one first member, and a *proposal* is a new cluster id with N seats.

A cluster is formed by a two-phase commit with one coordinator. It begins when
N nodes that expect N, and are not in a cluster, see each other. The one with the smallest id is the
coordinator.

1. The coordinator stores its proposal and sends it to the others. Each node accepts at most one
   proposal at a time, and stores it before it responds.
2. When all N have accepted, the coordinator decides: it stores the cluster id in its identity. Only
   the coordinator can abort, and only before this. It aborts if it sees a cluster.
3. A node that has accepted and gets no decision asks the coordinator, or a node that knows the
   decision.

If the coordinator cannot reach a node, because its advertised address is wrong, that node asks for
the proposal, and reports its acceptance in the same way.

A node that sees a cluster joins it and never forms another one. To be sure to see an existing
cluster, a node neither proposes nor accepts before it has tried all of its seeds. A node that
expects 1 would ask no other node, so it forms a cluster only if no seed is another node.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import replace
from typing import Any, Protocol

from quorumlog._base.ports import Member, Membership, MemberState
from quorumlog._base.quoting import shell_word
from quorumlog._base.runtime.cancellation import finish
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import gather
from quorumlog.errors import InvariantViolation, QuorumlogError, StorageError, Unavailable
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol.releases import (
    Level,
    is_older_peer,
    level_text,
    older_peer_text,
    release_of,
)
from quorumlog.protocol.shared_directory import IDENTITY_NAME
from quorumlog.server.metadata.levels import OLDEST
from quorumlog.server.node.identity import Identity, Proposal, Seat, random_id
from quorumlog.types import NodeId

_log = get_logger(__name__)

LEVEL_TAG = "level"
"""The gossip tag with the highest feature level at which a node would form a cluster."""

_ROUND_S = 0.2
_CALL_TIMEOUT_S = 2.0
"""How long a node waits for the response to a call about a proposal."""
_ABORT_ROUNDS = 15
"""The coordinator aborts if a node has not accepted in this number of rounds: it may never
return."""
_LOG_ROUNDS = 25
"""A waiting node logs what it waits for once in this number of rounds."""
_ROUNDS_WITHOUT_PROPOSAL = 10
"""A node that sees all others asks the coordinator for the proposal if it has not received one in
this number of rounds."""

Accepted = peer_pb2.BOOTSTRAP_STATE_ACCEPTED
Decided = peer_pb2.BOOTSTRAP_STATE_DECIDED
Aborted = peer_pb2.BOOTSTRAP_STATE_ABORTED
Refused = peer_pb2.BOOTSTRAP_STATE_REFUSED
_NO_RESPONSE = peer_pb2.BOOTSTRAP_STATE_UNSPECIFIED
"""The state that a caller records for a node that has not responded."""


class Calls(Protocol):
    """The way to nodes that are known only by their address, because there is no cluster yet."""

    async def call(self, address: str, method: str, request: Any, timeout_s: float = ...) -> Any:
        """A call of the Peer service at ``address``; raises QuorumlogError."""
        ...


class Seeds(Protocol):
    """The addresses at which a node looks for others."""

    @property
    def addresses(self) -> Collection[tuple[str, int]]:
        """The IP addresses and ports to which they resolve."""
        ...

    @property
    def tried(self) -> bool:
        """Whether each address was tried once. The membership then has the nodes that responded."""
        ...

    @property
    def only_this_node(self) -> bool:
        """Whether there are no seeds, or all of them are this node itself."""
        ...


class NoSeeds:
    """The ``Seeds`` of a node without any."""

    addresses = ()
    tried = True
    only_this_node = True


class Bootstrap:
    """One node's part in joining or forming a cluster. It runs until the node is in a cluster.
    After that, it still responds to other nodes."""

    def __init__(
        self,
        *,
        identity: Identity,
        seat: Seat,
        expect: int,
        save: Callable[[Identity], Awaitable[None]],
        membership: Membership,
        calls: Calls,
        seeds: Seeds | None = None,
        new_id: Callable[[], str] = random_id,
        level: Level = OLDEST,
        wall_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        """
        Args:
            seat: that of this node.
            expect: number of nodes that form a cluster. 0: only join an existing one.
            seeds: the seeds of ``membership``, or None if it has none.
            level: the highest feature level at which this node forms a cluster.
            wall_ms: returns the time that is stored when this node forms a cluster.
        """
        # In a directory that `NewCluster` has written, the seat of this node has no address yet.
        voters = (
            seat if (voter.node_id, voter.address) == (seat.node_id, "") else voter
            for voter in identity.voters
        )
        self.identity = replace(identity, voters=tuple(voters))
        self._seat = seat
        self._expect = expect
        self._save = save
        self._membership = membership
        self._calls = calls
        self._seeds = seeds or NoSeeds()
        self._new_id = new_id
        self._level = level
        self._wall_ms = wall_ms
        self._lock = asyncio.Lock()
        """Held from a check of ``identity`` until its change is stored, because rounds and the
        requests of other nodes both change it."""
        self._attempts = 0
        self._accepted_by: set[str] = set()
        """The nodes that have reported by themselves that they accept this node's proposal."""
        self._rounds_without_proposal = 0
        """The rounds in which this node has waited for another one to propose."""
        self._problem = ""
        """The last error of another node since the last log line."""

    async def run(self) -> Identity:
        """Run until this node is in a cluster, and return its identity."""
        if not self.identity.cluster_id and self._expect and self._expect % 2 == 0:
            _log.warning(
                "even_number_expected",
                expect=self._expect,
                hint=f"{self._expect} voters tolerate no more failures than {self._expect - 1}",
            )
        rounds = 0
        while not self.identity.cluster_id:
            try:
                await self._round()
            except InvariantViolation:
                raise
            except QuorumlogError as error:
                _log.debug("bootstrap_round_failed", error=str(error))
            if self.identity.cluster_id:
                break
            if rounds % _LOG_ROUNDS == _LOG_ROUNDS - 1:
                self._log_progress()
            rounds += 1
            await asyncio.sleep(_ROUND_S)
        return self.identity

    # -- one round -----------------------------------------------------------------------------

    async def _round(self) -> None:
        """Take the next step. An accepted proposal comes first: until its outcome is known, the
        node must neither join nor form another cluster."""
        proposal = self.identity.accepted
        if proposal is not None:
            if proposal.coordinator == self.identity.node_id:
                await self._coordinate(proposal)
            else:
                await self._learn_outcome(proposal)
            return
        clusters = self._clusters()
        if len(clusters) == 1:
            await self._join(*clusters)
        elif not self._in_clusters() and self._expect and self._may_form():
            await self._propose()

    def _clusters(self) -> set[str]:
        """Return the ids of the clusters that this node may be meant to join.

        Gossip also shows unrelated clusters, if one of their nodes, or this one, has the address of
        a failed member. So the seeds decide. Other nodes count only if no seed is in a cluster.
        """
        members, addresses = self._in_clusters(), self._seeds.addresses
        seeds = [member for member in members if (member.address, member.port) in addresses]
        if not seeds and not self._seeds.tried:
            return set()
        return {member.tags["cluster"] for member in seeds or members}

    def _may_form(self) -> bool:
        """Whether this node would know an existing cluster by now, so that it may form one."""
        return self._seeds.tried and (self._expect > 1 or self._seeds.only_this_node)

    def _in_clusters(self) -> list[Member]:
        """Return the nodes that are in a cluster, including those that gossip suspects."""
        return [member for member in self._running() if member.tags["cluster"]]

    def _alive(self) -> list[Member]:
        return [member for member in self._running() if member.state is MemberState.ALIVE]

    def _running(self) -> list[Member]:
        """Return the other quorumlog nodes that gossip sees, including those that it suspects."""
        return [
            member
            for member in self._membership.members()
            if member.state in (MemberState.ALIVE, MemberState.SUSPECT)
            and {"id", "rpc", "cluster", "expect"} <= member.tags.keys()
            and member.tags["id"] != self.identity.node_id
        ]

    def _refuses(self, member: Member) -> bool:
        """Whether ``member`` is too old to be in a cluster with this node. That is logged."""
        release = member.tags.get("ver", "")
        if is_older_peer(release):
            self._problem = older_peer_text(member.name, release)
        return is_older_peer(release)

    async def _join(self, cluster_id: str) -> None:
        """Send a join request to one node of the cluster after the other until one succeeds."""
        failure: QuorumlogError | None = None
        for member in self._in_clusters():
            if member.tags["cluster"] != cluster_id or self._refuses(member):
                continue
            request = peer_pb2.JoinRequest(cluster_id=cluster_id, node=_member(self._seat))
            try:
                reply = await self._calls.call(member.tags["rpc"], "Join", request)
            except QuorumlogError as error:
                failure = failure or error
                self._problem = (
                    f"{member.name} at {member.tags['rpc']} refused the join request: {error}"
                )
                continue
            async with self._lock:
                if self.identity.accepted is None:
                    level = release_of(reply.level)
                    await self._enter(reply.cluster_id, _seats(reply.members), level)
            return
        if failure is not None:
            raise failure

    async def _propose(self) -> None:
        """Propose a cluster of the N nodes with the smallest ids, if this node is the first of
        them. If it is a later one, wait for the proposal, and ask for it after some rounds."""
        # Other nodes that expect 1 have a cluster to join.
        alive = self._alive() if self._expect > 1 else []
        alive = [member for member in alive if not self._refuses(member)]
        seen = Counter(member.tags["id"] for member in alive)
        candidates = [
            Seat(NodeId(member.tags["id"]), member.name, member.tags["rpc"])
            for member in alive
            # An id that appears twice had another name before, or its directory was copied. Later
            # checks find out.
            if member.tags["expect"] == str(self._expect) and seen[member.tags["id"]] == 1
        ]
        seats = sorted([*candidates, self._seat], key=lambda seat: seat.node_id)[: self._expect]
        if len(seats) < self._expect or self._seat not in seats:
            return
        if seats[0] != self._seat:
            self._rounds_without_proposal += 1
            if self._rounds_without_proposal > _ROUNDS_WITHOUT_PROPOSAL:
                await self._ask_for_proposal(seats[0])
            return
        async with self._lock:
            if self.identity.accepted is not None or self.identity.cluster_id:
                return
            level = self._level_for(seats, alive)
            proposal = Proposal(self._new_id(), self.identity.node_id, tuple(seats), level)
            await self._store_identity(replace(self.identity, accepted=proposal))
            self._attempts = 0
            self._accepted_by = set()
        await self._coordinate(proposal)

    def _level_for(self, seats: Iterable[Seat], members: Iterable[Member]) -> Level:
        """Return the highest feature level that all nodes of ``seats`` allow."""
        ids = {seat.node_id for seat in seats}
        tags = (member.tags.get(LEVEL_TAG, "") for member in members if member.tags["id"] in ids)
        return min([self._level, *map(_level_of, tags)])

    async def _ask_for_proposal(self, coordinator: Seat) -> None:
        """Get the proposal from the coordinator and accept it. :meth:`_learn_outcome` reports the
        acceptance."""
        query = peer_pb2.BootstrapQuery(node_id=self.identity.node_id)
        reply = await self._calls.call(
            coordinator.address, "BootstrapStatus", query, _CALL_TIMEOUT_S
        )
        if reply.node_id == coordinator.node_id and reply.HasField("proposal"):
            await self.prepare(reply.proposal)

    async def _coordinate(self, proposal: Proposal) -> None:
        """Send the proposal of this node once more. Then decide, abort, or leave it to the next
        round."""
        states = await self._send_to_members(proposal, "BootstrapPrepare")
        sees_cluster = bool(self._in_clusters())
        if not sees_cluster and all(state == Accepted for state in states):
            async with self._lock:
                await self._enter(proposal.cluster_id, proposal.seats, proposal.level)
            _log.info("cluster_formed", cluster=proposal.cluster_id, nodes=len(proposal.seats))
            await self._send_to_members(proposal, "BootstrapDecide")
            return
        self._attempts += 1
        if sees_cluster or Refused in states or self._attempts >= _ABORT_ROUNDS:
            async with self._lock:
                await self._store_identity(replace(self.identity, accepted=None))
            _log.info("bootstrap_aborted", cluster=proposal.cluster_id)
            await self._send_to_members(proposal, "BootstrapAbort")

    async def _send_to_members(self, proposal: Proposal, method: str) -> list[int]:
        """Send ``proposal`` to the other nodes. Returns their states. A node that does not respond
        has ``_NO_RESPONSE``, unless it has reported its acceptance by itself."""
        message = _encode(proposal)
        others = self._others(proposal)
        states = await self._call_all(others, method, message)
        return [
            Accepted if state == _NO_RESPONSE and seat.node_id in self._accepted_by else state
            for seat, state in zip(others, states, strict=True)
        ]

    def _others(self, proposal: Proposal) -> list[Seat]:
        return [seat for seat in proposal.seats if seat.node_id != self.identity.node_id]

    async def _call_all(self, seats: Iterable[Seat], method: str, message: Any) -> list[int]:
        """Call the nodes of ``seats`` concurrently, and return their states in the same order.
        The state is ``_NO_RESPONSE`` if a node does not respond, or another node responds at its
        address."""

        async def call(seat: Seat) -> int:
            try:
                reply = await self._calls.call(seat.address, method, message, _CALL_TIMEOUT_S)
            except QuorumlogError as error:
                _log.debug("bootstrap_member_silent", node=seat.node_id, error=str(error))
                self._problem = f"{seat.name} does not respond at {seat.address}: {error}"
                return _NO_RESPONSE
            if reply.node_id != seat.node_id:
                self._problem = (
                    f"another node responds at {seat.address}, the address of {seat.name}"
                )
                return _NO_RESPONSE
            return int(reply.state)

        return list(await gather(*(call(seat) for seat in seats)))

    async def _learn_outcome(self, proposal: Proposal) -> None:
        """Ask the coordinator for the outcome of ``proposal``.

        If it does not respond, ask the other nodes: one that is already in the cluster knows the
        decision. Only the coordinator can report that the proposal was aborted.
        """
        query = peer_pb2.BootstrapQuery(
            cluster_id=proposal.cluster_id, node_id=self.identity.node_id
        )
        addresses = {member.tags["id"]: member.tags["rpc"] for member in self._alive()}
        others = [
            replace(seat, address=addresses.get(seat.node_id, seat.address))
            for seat in self._others(proposal)
        ]
        coordinator = [seat for seat in others if seat.node_id == proposal.coordinator]
        states = await self._call_all(coordinator, "BootstrapStatus", query)
        if all(state == _NO_RESPONSE for state in states):
            rest = [seat for seat in others if seat.node_id != proposal.coordinator]
            their_states = await self._call_all(rest, "BootstrapStatus", query)
            states = [state for state in their_states if state == Decided]
        async with self._lock:
            if self.identity.accepted != proposal:
                return
            if Decided in states:
                await self._enter(proposal.cluster_id, proposal.seats, proposal.level)
            elif Aborted in states:
                await self._store_identity(replace(self.identity, accepted=None))

    async def _enter(self, cluster_id: str, voters: tuple[Seat, ...], level: Level) -> None:
        """Store that this node belongs to the cluster, unless it is in one already. The caller
        holds the lock.

        ``level`` is the feature level of the cluster.
        """
        if not self.identity.cluster_id:
            entered = replace(
                self.identity, cluster_id=cluster_id, voters=voters, accepted=None, level=level
            )
            if self.identity.accepted is not None:
                entered = replace(entered, formed_ms=self._wall_ms(), first_level=level)
            await self._store_identity(entered)

    async def require_level(self, level: Level) -> None:
        """Make the releases before ``level`` refuse the directory. It is durable on return.

        Raises StorageError.
        """
        async with self._lock:
            try:
                if self.identity.level < level:
                    await self._store_identity(replace(self.identity, level=level))
            except OSError as error:
                raise StorageError(f"{IDENTITY_NAME} cannot be written: {error}") from error

    async def _store_identity(self, identity: Identity) -> None:
        """Store ``identity``, then use it.

        If this is cancelled, because the caller of an RPC has given up, it still waits for the end
        of the write. Otherwise the identity in memory could differ from that on disk, and this
        write could end after a later one.
        """

        def saved(_: None) -> None:
            self.identity = identity

        await finish(self._save(identity), saved)

    def _log_progress(self) -> None:
        problem, self._problem = self._problem, ""
        details = {"error": problem} if problem else {}
        if self.identity.accepted is not None:
            coordinator = self.identity.accepted.coordinator
            _log.warning("waiting_for_bootstrap", coordinator=coordinator, **details)
        elif len(clusters := self._clusters()) > 1:
            _log.error(
                "two_clusters_seen",
                clusters=sorted(clusters),
                nodes={each.tags["rpc"]: each.tags["cluster"] for each in self._in_clusters()},
                hint="check --join, or stop the nodes of the cluster that is no longer used",
            )
        else:
            _log.warning(
                "waiting_for_nodes",
                expect=self._expect or "a cluster",
                seen=len(self._alive()) + 1,
                **details,
                **self._hint(),
            )

    def _hint(self) -> dict[str, str]:
        """Return a hint why this node does not form a cluster."""
        if self._in_clusters():
            return {
                "hint": "a cluster exists, and takes new nodes only while a majority of it runs: "
                "start its nodes with their own data directories, or see `quorumlog cluster "
                f"status --server {shell_word(self._in_clusters()[0].tags['rpc'])}`"
            }
        if not self._expect or self._may_form():
            return {}
        if not self._seeds.tried:
            return {"hint": "this node has not tried all --join addresses yet"}
        return {
            "hint": "with --join and --bootstrap-expect 1, a node only joins an existing "
            "cluster; start it without --join to form a new one"
        }

    # -- requests of other nodes ---------------------------------------------------------------

    def _reply(self, state: peer_pb2.BootstrapState) -> peer_pb2.BootstrapReply:
        cluster_id = self.identity.cluster_id
        if not cluster_id and self.identity.accepted is not None:
            cluster_id = self.identity.accepted.cluster_id
        return peer_pb2.BootstrapReply(
            state=state,
            cluster_id=cluster_id,
            node_id=self.identity.node_id,
        )

    async def prepare(self, message: peer_pb2.BootstrapProposal) -> peer_pb2.BootstrapReply:
        """Accept and store the proposal of a coordinator. Refuse it if this node has accepted
        another one or sees a cluster, or if one of the proposed nodes is too old.

        Raises:
            Unavailable: this node has not tried all of its seeds yet.
        """
        proposal = _decode(message)
        async with self._lock:
            if self.identity.cluster_id or self._own_seat_missing(proposal):
                return self._reply(Refused)
            if self.identity.accepted is None:
                if not self._seeds.tried:
                    raise Unavailable("this node has not tried all its seeds yet")
                if self._in_clusters() or self._has_older_seat(proposal):
                    return self._reply(Refused)
                await self._store_identity(replace(self.identity, accepted=proposal))
            return self._reply(Accepted if self.identity.accepted == proposal else Refused)

    def _has_older_seat(self, proposal: Proposal) -> bool:
        ids = {seat.node_id for seat in proposal.seats}
        return any(self._refuses(member) for member in self._running() if member.tags["id"] in ids)

    def _own_seat_missing(self, proposal: Proposal) -> bool:
        return all(seat.node_id != self.identity.node_id for seat in proposal.seats)

    async def decide(self, message: peer_pb2.BootstrapProposal) -> peer_pb2.BootstrapReply:
        """Enter the cluster: the coordinator has decided."""
        proposal = _decode(message)
        async with self._lock:
            if self.identity.accepted == proposal:
                await self._enter(proposal.cluster_id, proposal.seats, proposal.level)
            entered = self.identity.cluster_id == proposal.cluster_id
            return self._reply(Decided if entered else Refused)

    async def abort(self, message: peer_pb2.BootstrapProposal) -> peer_pb2.BootstrapReply:
        """Forget the proposal: the coordinator has aborted."""
        proposal = _decode(message)
        async with self._lock:
            if self.identity.accepted == proposal:
                await self._store_identity(replace(self.identity, accepted=None))
            return self._reply(Aborted)

    def status(self, cluster_id: str, caller: str = "") -> peer_pb2.BootstrapReply:
        """Return the outcome of a proposal of this node, or whether that of another node is
        decided.

        A ``caller`` has accepted the proposal with this ``cluster_id``. Without a ``cluster_id``,
        it asks for the proposal that it is to accept.
        """
        own = self.identity.accepted
        if own is None or own.coordinator != self.identity.node_id:
            own = None
        if caller and not cluster_id:
            reply = self._reply(peer_pb2.BOOTSTRAP_STATE_UNSPECIFIED)
            if own is not None and any(seat.node_id == caller for seat in own.seats):
                reply.proposal.CopyFrom(_encode(own))
            return reply
        if caller and own is not None and own.cluster_id == cluster_id:
            self._accepted_by.add(caller)
        if self.identity.cluster_id == cluster_id:
            return self._reply(Decided)
        accepted = self.identity.accepted
        undecided = accepted is not None and accepted.cluster_id == cluster_id
        # A coordinator accepts its own proposal before it sends it. So if it has not accepted the
        # proposal and is not in its cluster, the proposal was aborted.
        return self._reply(Accepted if undecided else Aborted)


def _member(seat: Seat) -> peer_pb2.BootstrapMember:
    return peer_pb2.BootstrapMember(node_id=seat.node_id, name=seat.name, address=seat.address)


def _seats(members: Any) -> tuple[Seat, ...]:
    return tuple(Seat(NodeId(m.node_id), m.name, m.address) for m in members)


def _encode(proposal: Proposal) -> peer_pb2.BootstrapProposal:
    return peer_pb2.BootstrapProposal(
        cluster_id=proposal.cluster_id,
        coordinator=proposal.coordinator,
        members=[_member(seat) for seat in proposal.seats],
        level=level_text(proposal.level),
    )


def _decode(message: peer_pb2.BootstrapProposal) -> Proposal:
    level = _level_of(message.level)
    return Proposal(message.cluster_id, NodeId(message.coordinator), _seats(message.members), level)


def _level_of(text: str) -> Level:
    """A node of release 0.8 can name a level below the oldest, which would be raised at once."""
    return max(release_of(text), OLDEST)
