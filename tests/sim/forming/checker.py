"""Checks the rules of cluster formation whenever a node saves its identity, accepts or starts.

It knows only what is on the disks and in the responses, and these rules:

- Only one cluster is formed, and all nodes know the same initial voters.
- It is formed only after each of these voters has accepted it.
- A node that has accepted a proposal joins no other cluster and accepts no other proposal, unless
  the coordinator has aborted the first one. The coordinator does not abort after a node has joined.
- A node never leaves its cluster, and its initial voters never change.
- A node serves only in this cluster.
"""

from quorumlog.server.node.identity import Identity, Proposal, Seat
from quorumlog.types import NodeId
from sim.history import Violation
from sim.trace import Trace


class FormationChecker:
    def __init__(self, trace: Trace) -> None:
        self.violation: Violation | None = None
        self._trace = trace
        self.cluster_id = ""
        """The cluster that was formed, or empty."""
        self.voters: tuple[Seat, ...] = ()
        self.foreign_clusters: dict[str, tuple[Seat, ...]] = {}
        """The voters of other clusters."""
        self.aborted: dict[str, None] = {}
        self.proposals: dict[str, Proposal] = {}
        self.members: dict[NodeId, None] = {}
        """The nodes that a majority has registered."""
        self.joined = 0
        self._identities: dict[NodeId, Identity] = {}
        self._accepted: dict[NodeId, str] = {}

    def _violation_of(self, what: str) -> Violation:
        """Create and store a violation. If it is only raised, a cancelled task may drop it."""
        self.violation = self.violation or Violation(what)
        return self.violation

    def saved_identity(self, node_id: NodeId) -> Identity | None:
        """Return the identity that the node last saved or read."""
        return self._identities.get(node_id)

    # -- events --------------------------------------------------------------------------------

    def read(self, machine: str, identity: Identity) -> None:
        """Record that a process has started with ``identity``."""
        self._change(machine, identity, "starts with")

    def wrote(self, machine: str, identity: Identity) -> None:
        """Record that ``identity`` is durable."""
        self._change(machine, identity, "saves")

    def accepted_proposal(self, machine: str, node_id: NodeId, cluster_id: str) -> None:
        """Record that the node responds that it has accepted the proposal."""
        self._trace.add(f"{machine} accepts {cluster_id[:6]}")
        saved = self._identities[node_id]
        accepted = "" if saved.accepted is None else saved.accepted.cluster_id
        if cluster_id != accepted:
            raise self._violation_of(f"{machine} accepts {cluster_id}, but has saved {accepted!r}")
        before = self._accepted.get(node_id, cluster_id)
        if before != cluster_id and before not in self.aborted:
            raise self._violation_of(f"{machine} accepts {cluster_id} and {before}")
        self._accepted[node_id] = cluster_id

    def serves(self, machine: str, identity: Identity) -> None:
        self._trace.add(f"{machine} serves in {identity.cluster_id[:6]}")
        if (
            identity.cluster_id != self.cluster_id
            and identity.cluster_id not in self.foreign_clusters
        ):
            raise self._violation_of(
                f"{machine} serves in {identity.cluster_id}, which was not formed"
            )
        if self._identities[identity.node_id].cluster_id != identity.cluster_id:
            raise self._violation_of(
                f"{machine} serves in {identity.cluster_id}, but has not saved it"
            )

    def registered(self, node_id: NodeId) -> None:
        self.members[node_id] = None

    # -- checks --------------------------------------------------------------------------------

    def _change(self, machine: str, identity: Identity, how: str) -> None:
        node_id = identity.node_id
        before = self._identities.get(node_id, Identity(node_id))
        self._identities[node_id] = identity
        if identity == before:
            return
        self._trace.add(f"{machine} {how} {describe(identity)}")
        if before.cluster_id:
            if (identity.cluster_id, identity.voters) != (before.cluster_id, before.voters):
                raise self._violation_of(
                    f"{machine} was in {before.cluster_id}, and now has {describe(identity)}"
                )
            return
        if identity.accepted is not None:
            self.proposals[identity.accepted.cluster_id] = identity.accepted
        self._check_abort(machine, before.accepted, identity)
        self._check_promise(machine, identity)
        if identity.cluster_id:
            self._enter(machine, before, identity)

    def _check_promise(self, machine: str, identity: Identity) -> None:
        promise = self._accepted.get(identity.node_id)
        now = identity.cluster_id or (identity.accepted and identity.accepted.cluster_id)
        if promise is not None and now != promise and promise not in self.aborted:
            raise self._violation_of(f"{machine} forgets that it has accepted {promise}")

    def _check_abort(self, machine: str, before: Proposal | None, identity: Identity) -> None:
        """Check whether ``machine`` has aborted a proposal that it coordinated."""
        if before is None or before.coordinator != identity.node_id or identity.cluster_id:
            return
        if identity.accepted != before:
            if before.cluster_id == self.cluster_id:
                raise self._violation_of(
                    f"{machine} aborts {before.cluster_id}, although this cluster exists"
                )
            self.aborted[before.cluster_id] = None

    def _enter(self, machine: str, before: Identity, identity: Identity) -> None:
        known = self.foreign_clusters.get(identity.cluster_id)
        if identity.cluster_id == self.cluster_id:
            known = self.voters
        if known is not None:
            if identity.voters != known:
                raise self._violation_of(f"{machine} has wrong voters of {identity.cluster_id}")
            self.joined += 1
            return
        if self.cluster_id:
            raise self._violation_of(
                f"two clusters: {machine} is in {identity.cluster_id}, others in {self.cluster_id}"
            )
        proposal = before.accepted
        if proposal is None or proposal.cluster_id != identity.cluster_id:
            raise self._violation_of(f"{machine} forms {identity.cluster_id} without a proposal")
        if proposal.coordinator != identity.node_id or proposal.seats != identity.voters:
            raise self._violation_of(
                f"{machine} forms {identity.cluster_id}, proposed as {proposal}"
            )
        ids = [seat.node_id for seat in proposal.seats]
        if len(set(ids)) != len(ids):
            raise self._violation_of(f"{machine} forms {identity.cluster_id} with one node twice")
        for seat in proposal.seats:
            if seat.node_id == identity.node_id:
                continue
            if self._accepted.get(seat.node_id) != identity.cluster_id:
                raise self._violation_of(
                    f"{machine} forms {identity.cluster_id}, which {seat.name} has not accepted"
                )
        self.cluster_id, self.voters = identity.cluster_id, identity.voters

    def add_foreign_cluster(self, cluster_id: str, voters: tuple[Seat, ...]) -> None:
        """Record that another cluster exists."""
        self.foreign_clusters[cluster_id] = voters


def describe(identity: Identity) -> str:
    if identity.cluster_id:
        return f"cluster {identity.cluster_id[:6]}"
    if identity.accepted is not None:
        proposal = identity.accepted
        return f"accepted {proposal.cluster_id[:6]} of {proposal.coordinator[:6]}"
    return f"no cluster, id {identity.node_id[:6]}"
