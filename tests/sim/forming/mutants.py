"""Known bugs of cluster formation, which the simulation must find."""

import asyncio
import json
from collections.abc import Iterable
from dataclasses import asdict, replace
from typing import Any, Final
from unittest.mock import patch

from quorumlog.discovery.seeds import SeedFinder
from quorumlog.errors import QuorumlogError
from quorumlog.protocol._pb import peer_pb2
from quorumlog.server.node.identity import Identity, IdentityFile, Proposal, Seat
from quorumlog.server.node.joining import announcement, claims
from quorumlog.server.node.joining.bootstrap import Accepted, Bootstrap, NoSeeds
from sim.forming.scenario import Scenario
from sim.mutant import Mutant

# -- agreement -----------------------------------------------------------------------------------


def _majority_is_enough(tell: Any) -> Any:
    async def mutant(self: Bootstrap, proposal: Proposal, method: str) -> list[int]:
        states: list[int] = await tell(self, proposal, method)
        if 2 * (states.count(Accepted) + 1) > len(proposal.seats):
            return [Accepted] * len(states)
        return states

    return mutant


def _forms_with_visible_nodes(propose: Any) -> Any:
    """Consul does this: each node begins with the nodes that it sees."""

    async def mutant(self: Bootstrap) -> None:
        expect, self._expect = self._expect, max(1, min(self._expect, len(self._alive()) + 1))
        try:
            await propose(self)
        finally:
            self._expect = expect

    return mutant


def _accepts_second_proposal(prepare: Any) -> Any:
    """A node accepts every new proposal, so two coordinators can succeed."""

    async def mutant(self: Bootstrap, message: Any) -> Any:
        if not self.identity.cluster_id and self.identity.accepted is not None:
            self.identity = replace(self.identity, accepted=None)
        return await prepare(self, message)

    return mutant


def _voter_id_not_compared(ask_all: Any) -> Any:
    """Any node at the address of a voter can accept, even one with another id or cluster."""

    async def mutant(
        self: Bootstrap, seats: Iterable[Seat], method: str, message: Any
    ) -> list[int]:
        async def ask(seat: Seat) -> int:
            try:
                return int((await self._calls.call(seat.address, method, message, 2.0)).state)
            except QuorumlogError:
                return 0

        return list(await asyncio.gather(*(ask(seat) for seat in seats)))

    return mutant


# -- existing clusters ---------------------------------------------------------------------------


def _seeds_count_as_tried(tried: Any) -> Any:
    return property(lambda finder: True)


def _accepts_untried(prepare: Any) -> Any:
    async def mutant(self: Bootstrap, message: Any) -> Any:
        seeds, self._seeds = self._seeds, NoSeeds()
        try:
            return await prepare(self, message)
        finally:
            self._seeds = seeds

    return mutant


def _accepts_despite_cluster(prepare: Any) -> Any:
    async def mutant(self: Bootstrap, message: Any) -> Any:
        with patch.object(self, "_in_clusters", list):
            return await prepare(self, message)

    return mutant


def _waits_for_others_that_expect_one(propose: Any) -> Any:
    async def mutant(self: Bootstrap) -> None:
        others = [m.tags["id"] for m in self._alive() if m.tags["expect"] == "1"]
        if self._expect > 1 or self.identity.node_id < min(others, default="~"):
            await propose(self)

    return mutant


def _seeds_ignored(may_form: Any) -> Any:
    def mutant(self: Bootstrap) -> bool:
        return self._seeds.tried

    return mutant


# -- accepted proposals --------------------------------------------------------------------------


def _accepted_proposal_not_saved(save: Any) -> Any:
    def mutant(self: IdentityFile, identity: Identity) -> None:
        save(self, replace(identity, accepted=None))

    return mutant


def _no_answer_is_abort(learn_outcome: Any) -> Any:
    async def mutant(self: Bootstrap, proposal: Proposal) -> None:
        query = peer_pb2.BootstrapQuery(cluster_id=proposal.cluster_id)
        others = self._others(proposal)
        if any(await self._call_all(others, "BootstrapStatus", query)):
            await learn_outcome(self, proposal)
        else:
            async with self._lock:
                await self._store_identity(replace(self.identity, accepted=None))

    return mutant


def _joins_despite_proposal(round_: Any) -> Any:
    async def mutant(self: Bootstrap) -> None:
        promise, seen = self.identity.accepted, [m.tags["cluster"] for m in self._alive()]
        if promise is not None and any(seen):
            self.identity = replace(self.identity, accepted=None)
            await self._join(next(filter(None, seen)))
            if not self.identity.cluster_id:
                self.identity = replace(self.identity, accepted=promise)
        else:
            await round_(self)

    return mutant


def _accepts_in_a_cluster(prepare: Any) -> Any:
    async def mutant(self: Bootstrap, message: Any) -> Any:
        if not self.identity.cluster_id:
            return await prepare(self, message)
        return self._reply(Accepted)

    return mutant


def _decision_sent_before_saved(enter: Any) -> Any:
    async def mutant(
        self: Bootstrap, cluster_id: str, voters: tuple[Seat, ...], level: Any
    ) -> None:
        proposal = self.identity.accepted
        if proposal is not None and proposal.coordinator == self.identity.node_id:
            await self._send_to_members(proposal, "BootstrapDecide")
        await enter(self, cluster_id, voters, level)

    return mutant


# -- storage -------------------------------------------------------------------------------------


def _identity_lost_by_restart(load: Any) -> Any:
    """A restarted node forms another cluster."""

    def mutant(self: IdentityFile) -> Identity:
        return Identity(load(self).node_id, lists_groups=True)

    return mutant


def _cancelled_write_continues(keep: Any) -> Any:
    async def mutant(self: Bootstrap, identity: Identity) -> None:
        await self._save(identity)
        self.identity = identity

    return mutant


def _start_not_synced(load: Any) -> Any:
    def mutant(self: IdentityFile) -> Identity:
        if not self._disk.exists(self._path):
            return load(self)
        with patch.object(self._disk, "sync_directory", lambda path: None):
            return load(self)

    return mutant


def _written_in_place(save: Any) -> Any:
    def mutant(self: IdentityFile, identity: Identity) -> None:
        file = self._disk.open(self._path, create=True)
        raw = json.dumps({"format": 1, **asdict(identity)}, indent=2).encode()
        file.truncate(0)
        file.write_at(0, [raw])
        file.sync()
        file.close()
        self._disk.sync_directory(self._directory)

    return mutant


# -- progress ------------------------------------------------------------------------------------


def _only_the_coordinator_is_asked(ask_all: Any) -> Any:
    async def mutant(
        self: Bootstrap, seats: Iterable[Seat], method: str, message: Any
    ) -> list[int]:
        accepted = self.identity.accepted
        if accepted is not None and method == "BootstrapStatus":
            seats = [seat for seat in seats if seat.node_id == accepted.coordinator]
        states: list[int] = await ask_all(self, seats, method, message)
        return states

    return mutant


def _outcome_not_requested(learn_outcome: Any) -> Any:
    async def mutant(self: Bootstrap, proposal: Proposal) -> None:
        """The node only waits for a message of the coordinator."""

    return mutant


def _never_aborted(coordinate: Any) -> Any:
    async def mutant(self: Bootstrap, proposal: Proposal) -> None:
        self._attempts = -1
        await coordinate(self, proposal)

    return mutant


def _one_round(rounds: Any) -> Any:
    return 1


def _starters_do_not_count(not_of_another: Any) -> Any:
    return {""}


def _every_node_is_stray(may_be_stray: Any) -> Any:
    return lambda *_: True


def _does_nothing(function: Any) -> Any:
    return lambda *_: None


def _lossy(drawn: Scenario) -> Scenario:
    """Destroy machines, including coordinators."""
    return replace(drawn, faults=("destroy", "crash_at_write", "kill"), fault_interval_s=0.05)


def _with_crashes(drawn: Scenario) -> Scenario:
    """Kill processes, and then cut the power."""
    return replace(drawn, faults=("crash_at_write", "all_power"), fault_duration_s=8.0)


def _with_foreign_nodes(drawn: Scenario) -> Scenario:
    """Let a node of another cluster use addresses of this one."""
    return replace(drawn, faults=("address_taken", "destroy", "all_power"), foreign_node=False)


def _late(drawn: Scenario) -> Scenario:
    """Start three nodes that expect three nodes while the cluster exists.

    They learn of each other as early as of the cluster.
    """
    return replace(
        drawn,
        expect=3,
        founders=3,
        joiners=0,
        eager=0,
        late=3,
        late_expect=3,
        late_chain=True,
        late_slow=0.3,
        random_views=False,
        foreign_node=False,
        start_spread_s=0.0,
        faults=(),
    )


def _eager(drawn: Scenario) -> Scenario:
    """Form the cluster with one node, while others also expect one node."""
    return replace(drawn, expect=1, founders=1, wipes=0, joiners=3, eager=3, foreign_node=False)


MUTANTS: Final = (
    Mutant("a majority is enough", Bootstrap, "_send_to_members", _majority_is_enough, within=10),
    Mutant("forms with visible nodes", Bootstrap, "_propose", _forms_with_visible_nodes, within=10),
    Mutant("accepts two proposals", Bootstrap, "prepare", _accepts_second_proposal, within=50),
    Mutant("id of a voter not compared", Bootstrap, "_call_all", _voter_id_not_compared, within=10),
    Mutant(
        "does not wait for its seeds",
        SeedFinder,
        "tried",
        _seeds_count_as_tried,
        within=100,
        shape=_late,
    ),
    Mutant(
        "accepts before its seeds were tried",
        Bootstrap,
        "prepare",
        _accepts_untried,
        within=100,
        shape=_late,
    ),
    Mutant(
        "accepts although a cluster exists",
        Bootstrap,
        "prepare",
        _accepts_despite_cluster,
        within=100,
        shape=_late,
    ),
    Mutant(
        "waits for others that expect one node",
        Bootstrap,
        "_propose",
        _waits_for_others_that_expect_one,
        within=10,
        shape=_eager,
    ),
    Mutant(
        "expects one node and ignores its seeds",
        Bootstrap,
        "_may_form",
        _seeds_ignored,
        within=10,
        shape=_eager,
    ),
    Mutant(
        "accepted proposal not saved", IdentityFile, "save", _accepted_proposal_not_saved, within=10
    ),
    Mutant(
        "no answer counts as an abort", Bootstrap, "_learn_outcome", _no_answer_is_abort, within=10
    ),
    Mutant(
        "joins despite an accepted proposal",
        Bootstrap,
        "_round",
        _joins_despite_proposal,
        within=300,
    ),
    Mutant("accepts while in a cluster", Bootstrap, "prepare", _accepts_in_a_cluster, within=10),
    Mutant(
        "decision sent before it is saved",
        Bootstrap,
        "_enter",
        _decision_sent_before_saved,
        within=10,
    ),
    Mutant(
        "restart forgets the cluster",
        IdentityFile,
        "load_or_create",
        _identity_lost_by_restart,
        within=10,
    ),
    Mutant(
        "cancelled write continues",
        Bootstrap,
        "_store_identity",
        _cancelled_write_continues,
        within=250,
    ),
    Mutant(
        "identity not synced when it is read",
        IdentityFile,
        "load_or_create",
        _start_not_synced,
        within=300,
        shape=_with_crashes,
    ),
    Mutant("identity written in place", IdentityFile, "save", _written_in_place, within=30),
    Mutant(
        "only the coordinator is asked",
        Bootstrap,
        "_call_all",
        _only_the_coordinator_is_asked,
        within=250,
        shape=_lossy,
    ),
    Mutant("outcome not requested", Bootstrap, "_learn_outcome", _outcome_not_requested, within=10),
    Mutant("proposal never aborted", Bootstrap, "_coordinate", _never_aborted, within=10),
    Mutant("never yields", claims.Standing, "yields_to", _does_nothing, within=10, shape=_eager),
    Mutant("claim not stored", claims, "save_claim", _does_nothing, within=10, shape=_eager),
    Mutant(
        "node of another cluster ends a start",
        announcement,
        "_ROUNDS",
        _one_round,
        within=20,
        shape=_with_foreign_nodes,
        also=Mutant(
            "every node may be stray",
            announcement,
            "may_be_stray",
            _every_node_is_stray,
            within=20,
            also=Mutant(
                "starting nodes do not count",
                announcement,
                "_MAY_BE_SAME_CLUSTER",
                _starters_do_not_count,
                within=20,
            ),
        ),
    ),
)
