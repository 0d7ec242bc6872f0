"""Simulates the formation of a cluster from one seed.

The machines start while faults occur. After the faults have ended, all nodes must be in one cluster
within ``LIVENESS_S`` virtual seconds.

A node that has accepted a proposal waits forever if the coordinator is destroyed, because only the
coordinator decides. Then a simulated operator deletes the data directory of this node, if enough
other nodes remain.

At the end, a node that has formed the cluster alone loses its disk (``second_cluster.py``).
"""

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from quorumlog.discovery.config import GossipConfig
from sim.campaign import SeedFailed
from sim.disk import SimulatedCrash
from sim.forming.checker import FormationChecker, describe
from sim.forming.machine import GOSSIP_PORT, Machine, World
from sim.forming.nemesis import Nemesis
from sim.forming.scenario import Scenario
from sim.forming.second_cluster import lose_the_first_disk
from sim.forming.simulated_gossip import SimGossip
from sim.forming.views import RandomViews, Views
from sim.history import Violation
from sim.isolation import captured_logs, garbage_collector_disabled
from sim.loop import SimLoop, SimulationError
from sim.network import LinkQuality, SimNetwork
from sim.process import Process
from sim.rpc import RpcFabric
from sim.swarm import rng_for
from sim.trace import Trace

QUIET_LINK: Final = LinkQuality()

LIVENESS_S: Final = 120.0
"""Time limit after the faults have ended. Gossip may need up to a minute to merge partitions."""

OPERATOR_DELAY_S: Final = 15.0
"""The operator deletes the directory of a node that has waited for a lost coordinator for this
time."""

_LATE_S: Final = 2.0
"""The time at the end in which no node may leave the cluster."""

_POWER_LOSS_CHANCE: Final = 0.3
"""The probability that a late node loses power and restarts."""

_SLOW_S: Final = 1.0
"""The delay of slow messages while late nodes join. A round trip is shorter than the time for which
a node waits for its seeds."""

_POWER_LOSS_S: Final = 3.0
"""The latest time of this power loss."""


@dataclass(frozen=True, slots=True)
class Result:
    """The figures of a run without a violation."""

    seed: int
    digest: str
    virtual_s: float
    healed_s: float
    """The time from the end of the faults until all nodes were in the cluster."""
    messages: int
    faults: int
    formed: int
    joined: int
    late: int
    """The number of nodes that were started when the cluster existed, and joined it."""
    aborted: int
    lost: int
    blocked: int
    """1 if no cluster was possible: too few nodes were free to form one, or all nodes that knew of
    the cluster were lost."""

    def counts(self) -> dict[str, int]:
        return {
            "calls": self.messages,
            "faults": self.faults,
            "clusters formed": self.formed,
            "nodes joined": self.joined,
            "late nodes": self.late,
            "proposals aborted": self.aborted,
            "nodes lost": self.lost,
            "blocked": self.blocked,
        }


class FormationFailed(SeedFailed):
    def __init__(self, scenario: Scenario, error: BaseException, trace: Trace, state: str) -> None:
        self.seed = scenario.seed
        self.error = error
        super().__init__(
            f"{type(error).__name__}: {error}\n{scenario}\n{state}\n{trace.tail()}\n"
            f"Reproduce it: make bootstrap SEEDS=1 START={scenario.seed}"
        )


def run(seed: int, echo: Callable[[str], None] | None = None) -> Result:
    """Run one seed. ``echo`` is called with every line of the trace.

    Raises:
        FormationFailed: the nodes broke a rule, a node did not join the cluster, or there was an
            unhandled error.
    """
    return Formation(Scenario.drawn(seed), echo).run()


class Formation:
    def __init__(self, scenario: Scenario, echo: Callable[[str], None] | None = None) -> None:
        self.scenario = scenario
        seed = scenario.seed
        self.loop = SimLoop()
        self.trace = Trace(self.loop.time, echo)
        self._verbose = echo is not None
        self.checker = FormationChecker(self.trace)
        network = SimNetwork(self.loop, rng_for(seed, "network"), self.trace, scenario.link)
        self.network = network
        self.world = World(
            loop=self.loop,
            trace=self.trace,
            network=network,
            fabric=RpcFabric(network),
            scenario=scenario,
            views=self._views(),
            checker=self.checker,
            machines={},
            rng=rng_for(seed, "ids"),
        )
        machines = scenario.founders + scenario.joiners
        hosts = [f"10.0.0.{number}" for number in range(1, machines + 1)]
        gossips = [f"{host}:{GOSSIP_PORT}" for host in hosts]
        for number, host in enumerate(hosts, 1):
            is_founder = number <= scenario.founders
            seeds = gossips[:1] if scenario.one_seed else gossips
            if is_founder and scenario.expect == 1:
                seeds = [gossips[number - 1]]
            expect = scenario.expect if is_founder else 0
            if machines - number < scenario.eager:
                expect = 1
            self._add_machine(f"m{number}", host, expect, seeds, founder=is_founder)
        self.foreign_node = self._make_foreign_node(gossips[:1])
        self.nemesis = Nemesis(self.world, self.foreign_node, rng_for(seed, "nemesis"))
        self.loop.after_turn = self._after_turn
        self._healed_s = 0.0
        self._late = 0
        self._blocked = False

    def _add_machine(
        self, name: str, host: str, expect: int, seeds: list[str], *, founder: bool
    ) -> Machine:
        rng = rng_for(self.scenario.seed, f"machine {name.removeprefix('m')}")
        machine = Machine(self.world, name, host, expect, seeds, rng, founder=founder)
        self.world.machines[name] = machine
        return machine

    def _views(self) -> Views:
        if self.scenario.random_views:
            return RandomViews(self.loop, rng_for(self.scenario.seed, "rumours"))
        config = GossipConfig.local() if self.scenario.quick_gossip else GossipConfig.lan()
        return SimGossip(self.network, config)

    def _make_foreign_node(self, seeds: list[str]) -> Machine | None:
        """Create a node of another cluster, if the seed has one."""
        if not (self.scenario.foreign_node or "address_taken" in self.scenario.faults):
            return None
        elsewhere = RandomViews(self.loop, rng_for(self.scenario.seed, "elsewhere"))
        world = replace(
            self.world,
            views=self.world.views if self.scenario.foreign_node else elsewhere,
            checker=FormationChecker(self.trace),
            machines={},
        )
        own = f"10.0.1.1:{GOSSIP_PORT}"
        foreign_node = Machine(
            world, "x1", "10.0.1.1", 1, [own], rng_for(self.scenario.seed, "stranger")
        )
        world.machines["x1"] = foreign_node
        return foreign_node

    def run(self) -> Result:
        """Run the simulation. Can be called only once. Raises FormationFailed."""
        with captured_logs(self.trace if self._verbose else None), garbage_collector_disabled():
            try:
                self.loop.run_until_complete(self._phases())
            except (SimulationError, SimulatedCrash, Exception) as error:
                found = self.checker.violation or error
                raise FormationFailed(self.scenario, found, self.trace, self._state()) from error
            finally:
                self.loop.dispose()
        return Result(
            seed=self.scenario.seed,
            digest=self.trace.digest,
            virtual_s=self.loop.time(),
            healed_s=self._healed_s,
            messages=self.world.fabric.opened,
            faults=self.nemesis.injected,
            formed=int(self.checker.cluster_id != ""),
            joined=self.checker.joined,
            late=self._late,
            aborted=len(self.checker.aborted),
            lost=len(self.nemesis.lost),
            blocked=int(self._blocked),
        )

    def _after_turn(self, ran: dict[Process, None]) -> None:
        if self.checker.violation is not None:
            raise self.checker.violation

    async def _phases(self) -> None:
        loop, scenario = self.loop, self.scenario
        if self.foreign_node is not None:
            self.foreign_node.start()
            await self._serves(self.foreign_node)
            elsewhere = self.foreign_node.world.checker
            self.checker.add_foreign_cluster(elsewhere.cluster_id, elsewhere.voters)
            if scenario.foreign_node:
                # Restart it with a seed of this cluster, so that it joins the gossip.
                self.foreign_node.crash(power=False)
                self.foreign_node.seeds = [next(iter(self.world.machines.values())).gossip]
                self.foreign_node.start()
                await self._serves(self.foreign_node)
        rng = rng_for(scenario.seed, "starts")
        for machine in self.world.machines.values():
            loop.call_outside(rng.uniform(0, scenario.start_spread_s), machine.start)
        await self.nemesis.run()
        self.network.quality = QUIET_LINK
        self.world.views.end_errors()
        self.nemesis.heal()
        healed_at = loop.time()
        await self._settle()
        self._healed_s = loop.time() - healed_at
        if self._is_known(self.checker.cluster_id) and not scenario.foreign_node:
            await self._add_late_nodes(rng)
        await asyncio.sleep(_LATE_S)
        if self._blocked:
            # A node may have saved the decision after all others that knew it were lost.
            await self._settle()
        if not self._is_settled():
            raise Violation("a node has left the cluster")
        if scenario.expect == 1 and not scenario.foreign_node:
            await lose_the_first_disk(self.world, rng)

    async def _serves(self, machine: Machine) -> None:
        while not machine.serves:
            await asyncio.sleep(0.05)

    async def _settle(self) -> None:
        began_s = self.loop.time()
        self.loop.end_s = began_s + LIVENESS_S
        while not self._is_settled():
            await asyncio.sleep(0.1)
            if self.loop.time() > began_s + OPERATOR_DELAY_S:
                self._wipe_blocked_nodes()

    async def _add_late_nodes(self, rng: random.Random) -> None:
        """Start nodes that expect others, with a node of the cluster as a seed. They must join it.

        The network loses and delays packets, but has no partitions.
        """
        scenario, loop = self.scenario, self.loop
        serving = [machine.gossip for machine in self._remaining]
        numbers = range(1, scenario.late + 1)
        hosts = [f"10.0.2.{number}" for number in numbers]
        self.network.quality = replace(
            scenario.link, slow_chance=scenario.late_slow, slow_s=_SLOW_S
        )
        for number, host in zip(numbers, hosts, strict=True):
            seeds = [rng.choice(serving), *(f"{each}:{GOSSIP_PORT}" for each in hosts)]
            if scenario.late_chain:
                seeds = [seeds[0] if number == 1 else seeds[number - 1]]
            expect = scenario.late_expect
            machine = self._add_machine(f"late{number}", host, expect, seeds, founder=False)
            loop.call_outside(rng.uniform(0, scenario.start_spread_s), machine.start)
            if rng.random() < _POWER_LOSS_CHANCE:
                loop.call_outside(rng.uniform(0, _POWER_LOSS_S), machine.lose_power)
        await asyncio.sleep(max(scenario.start_spread_s, _POWER_LOSS_S) + _LATE_S)
        await self._settle()
        self.network.quality = QUIET_LINK
        self._late += scenario.late

    # -- the final conditions ------------------------------------------------------------------

    @property
    def _remaining(self) -> list[Machine]:
        return [machine for machine in self.world.machines.values() if not machine.destroyed]

    def _is_settled(self) -> bool:
        if self.scenario.foreign_node:
            return all(self._is_decided(machine) for machine in self._remaining)
        cluster_id = self.checker.cluster_id
        if self._is_known(cluster_id):
            self._blocked = False
            return all(machine.serves == cluster_id for machine in self._remaining)
        founders = [machine for machine in self._remaining if machine.founder]
        free = [machine for machine in founders if not self._is_blocked(machine)]
        self._blocked = (
            bool(cluster_id)
            or len(founders) < self.scenario.expect
            or (len(free) < self.scenario.expect and self.nemesis.wipes_left < 1)
        )
        return self._blocked

    def _is_known(self, cluster_id: str) -> bool:
        """Whether a remaining node has saved that it is in this cluster."""
        identities = [self.checker.saved_identity(machine.node_id) for machine in self._remaining]
        return any(each is not None and each.cluster_id == cluster_id != "" for each in identities)

    def _is_decided(self, machine: Machine) -> bool:
        """Whether the node is in a cluster, or correctly waits because it sees two of them."""
        if machine.serves or self._is_blocked(machine):
            return True
        members = machine.membership.members() if machine.membership else []
        return len({member.tags["cluster"] for member in members} - {""}) > 1

    def _is_blocked(self, machine: Machine) -> bool:
        """Whether the node has accepted a proposal of a lost coordinator, and no other node knows
        the outcome."""
        identity = self.checker.saved_identity(machine.node_id)
        if identity is None or identity.accepted is None:
            return False
        proposal = identity.accepted
        return proposal.coordinator in self.nemesis.lost and not self._is_known(proposal.cluster_id)

    def _wipe_blocked_nodes(self) -> None:
        """Delete the data of blocked nodes, as the manual recommends.

        They start again as new nodes, which only join, unless they are needed to form the cluster.
        """
        for machine in self._remaining:
            if not self._is_blocked(machine) or not self.nemesis.may_lose(machine):
                continue
            if self.checker.cluster_id or self.nemesis.wipes_left < 1:
                machine.expect, machine.founder = 0, False
            self.nemesis.wipe(machine)
            machine.start()

    def _state(self) -> str:
        """Describe the state of all machines."""
        lines = [f"cluster {self.checker.cluster_id[:6] or None}, lost {list(self.nemesis.lost)}"]
        for machine in self.world.machines.values():
            identity = self.checker.saved_identity(machine.node_id)
            lines.append(
                f"{machine.name} expects {machine.expect} {machine.process.state.value} "
                f"serves {machine.serves[:6] or None} disk {identity and describe(identity)}"
            )
        return "\n".join(lines)
