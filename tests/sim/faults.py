"""Injects the faults of a seed, and ends all of them.

The faults never destroy all copies of acknowledged data. Disks lose only data that was not synced,
and corruption leaves a copy of each batch (:mod:`sim.corruption`). Any number of nodes may be
down, paused or partitioned at the same time. With ``fsync=interval``, acknowledged data need not be
synced, so no node loses power. Data that a failed sync has dropped can be read until then.
"""

import asyncio
import errno
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from quorumlog.errors import QuorumlogError
from quorumlog.types import NodeId, RaftGroupId
from sim.checkers import Checker
from sim.corruption import Corruption
from sim.machine_faults import wrong_skew_ms
from sim.network import FIRST_RESERVED_GROUP, LinkQuality
from sim.node import SimNode
from sim.swarm import REPLACED_AFTER_S, Swarm, rng_for
from sim.trace import Trace

QUIET_LINK = LinkQuality()

_CRASH_CHANCE = {1: 0.1, 2: 0.5, 3: 0.02, 4: 0.05, 5: 0.5}
"""By message type (``replication/wire.py``). It is highest for votes and ``TimeoutNow``."""

_SAVE_CRASH_CHANCE = 0.3
"""The same when a node begins to save a snapshot."""


class Nemesis:
    def __init__(
        self,
        swarm: Swarm,
        nodes: list[SimNode],
        checker: Checker,
        clients: Sequence[str],
        rng: random.Random,
        trace: Trace,
    ) -> None:
        self.injected = 0
        self._swarm = swarm
        self._nodes = nodes[:]
        self._clients = clients
        self._rng = rng
        self._trace = trace
        self._network = nodes[0].world.network
        self._actions: dict[str, Callable[[], Awaitable[None]]] = {
            "power": self._power,
            "kill": self._kill,
            "stop": self._stop,
            "pause": self._pause,
            "partition": self._partition,
            "isolate": self._isolate,
            "one_way": self._one_way,
            "slow_network": self._slow_network,
            "clock_jump": self._clock_jump,
            "wrong_clock": self._wrong_clock,
            "transfer": self._transfer,
            "reset": self._reset,
            "crash_at_message": self._crash_at_message,
            "io_error": self._io_error,
            "disk_full": self._disk_full,
            "corruption": self._corrupt,
            "pause_leader": self._pause_leader,
            "outage": self._outage,
        }
        self._corruption = Corruption(
            self._nodes,
            checker,
            rng_for(swarm.seed, "rot"),
            rng_for(swarm.seed, "loss"),
            trace,
        )
        self._clock_rng = rng_for(swarm.seed, "wrong clocks")
        self._pending_crashes = 0
        self._away: SimNode | None = None
        self._network.tap(self._message_sent)
        for node in nodes:
            node.on_save = self._snapshot_begins

    def add(self, node: SimNode) -> None:
        """Inject faults into ``node`` as well."""
        self._nodes.append(node)
        node.on_save = self._snapshot_begins

    async def run(self) -> None:
        """Inject the faults of the seed one after the other, and repair some of them in between."""
        swarm, rng = self._swarm, self._rng
        loop = asyncio.get_running_loop()
        until_s = loop.time() + swarm.fault_duration_s
        if "outage" in swarm.faults:
            await self._outage()
        while swarm.faults and loop.time() < until_s:
            await asyncio.sleep(rng.expovariate(1 / swarm.fault_interval_s))
            if rng.random() < 0.4:
                self._repair_one()
            else:
                self.injected += 1
                await self._actions[rng.choice(swarm.faults)]()

    def heal(self) -> None:
        """End all faults: repair the network, and start all nodes that are not destroyed."""
        self._trace.add("nemesis heals everything")
        self._network.heal()
        self._network.quality = QUIET_LINK
        if self._swarm.wrong_clocks:
            for node in self._nodes:
                node.clock.skew_ms = 0
        self._pending_crashes = 0
        self._away = None
        for node in self._nodes:
            node.resume()
            if node.up and (node.failed or node.may_fail):
                node.crash(power=False)
            if not node.up:
                node.start()

    def _repair_one(self) -> None:
        """Start or resume a random node, or repair the network."""
        down = [
            node
            for node in self._nodes
            if not node.destroyed
            and node is not self._away
            and (not node.up or node.paused or node.failed)
        ]
        if down and self._rng.random() < 0.8:
            node = self._rng.choice(down)
            if node.failed:
                node.crash(power=False)
            if node.up:
                node.resume()
            else:
                node.start()
        else:
            self._trace.add("nemesis heals the network")
            self._network.heal()
            self._network.quality = self._swarm.link

    def _victim(self) -> SimNode | None:
        """Return a random node that is up. With a probability of one half, it is a leader."""
        up = [node for node in self._nodes if node.up]
        leading = [node for node in up if node.leads()]
        if leading and self._rng.random() < 0.5:
            return self._rng.choice(leading)
        return self._rng.choice(up) if up else None

    async def _power(self) -> None:
        if self._rng.random() < 0.1:
            for node in self._nodes:
                if node.up:
                    node.crash(power=True)
        elif (node_or_none := self._victim()) is not None:
            node_or_none.crash(power=True)

    async def _kill(self) -> None:
        node = self._victim()
        if node is not None:
            node.crash(power=False)
            if self._rng.random() < 0.5:
                node.start()

    async def _stop(self) -> None:
        node = self._victim()
        if node is not None and node.ready and not node.paused:
            await node.stop()

    async def _pause(self) -> None:
        node = self._victim()
        if node is not None:
            node.pause()

    async def _pause_leader(self) -> None:
        """Partition a leader from the other nodes, but not from the clients, and pause it at once.

        The others elect a new leader. Then the paused one continues, and believes that it leads.
        """
        leading = [node for node in self._nodes if node.leads() and node.up and not node.paused]
        if not leading:
            return
        node = self._rng.choice(leading)
        process = node.process
        others = [each.node_id for each in self._nodes if each is not node]
        self._cut_both_ways([node.node_id], others)
        node.pause()
        await asyncio.sleep(self._swarm.election_timeout_s * self._rng.uniform(2, 6))
        if node.process is process:
            node.resume()
        # Clients need time to send requests to it before the next fault.
        await asyncio.sleep(self._swarm.election_timeout_s)

    async def _outage(self) -> None:
        """Keep a node down until the cluster replaces it. There is one such node at a time."""
        node = self._victim()
        if node is None or self._away is not None:
            return
        self._away = node
        node.crash(power=self._swarm.may_cut_power)
        away_s = self._rng.uniform(1.3, 2.5) * REPLACED_AFTER_S
        self._network.loop.call_outside(away_s, self._end_outage, node)

    def _end_outage(self, node: SimNode) -> None:
        if self._away is node:
            self._away = None
            if not node.up:
                node.start()

    async def _partition(self) -> None:
        """Divide the nodes and clients into two random partitions."""
        names = [*(node.node_id for node in self._nodes), *self._clients]
        self._rng.shuffle(names)
        split = self._rng.randint(1, len(names) - 1)
        self._cut_both_ways(names[:split], names[split:])

    async def _isolate(self) -> None:
        node = self._victim()
        if node is not None:
            others = [each.node_id for each in self._nodes if each is not node]
            with_clients = self._rng.random() < 0.5
            self._cut_both_ways([node.node_id], [*others, *(self._clients if with_clients else ())])

    async def _one_way(self) -> None:
        source, target = self._rng.sample([node.node_id for node in self._nodes], 2)
        self._trace.add(f"nemesis cuts {source} > {target}")
        self._network.cut(source, target)

    def _cut_both_ways(self, some: Sequence[str], others: Sequence[str]) -> None:
        self._trace.add(f"nemesis cuts {some} from {others}")
        for one in some:
            for other in others:
                self._network.cut(one, other)
                self._network.cut(other, one)

    async def _slow_network(self) -> None:
        self._trace.add("nemesis slows the network down")
        quality = self._network.quality
        self._network.quality = replace(quality, longest_s=self._rng.uniform(0.05, 0.4))

    async def _clock_jump(self) -> None:
        node = self._rng.choice(list(self._nodes))
        node.clock.skew_ms += self._rng.randint(-5000, 5000)
        self._trace.add(f"nemesis sets the wall clock of {node.node_id}")

    async def _wrong_clock(self) -> None:
        """Set the wall clock of one node to a wrong time. It is the same node during the run."""
        node = self._nodes[self._swarm.seed % len(self._nodes)]
        node.clock.skew_ms = wrong_skew_ms(self._clock_rng)
        self._trace.add(f"nemesis sets the wall clock of {node.node_id} to {node.clock.skew_ms}")

    async def _transfer(self) -> None:
        node = self._victim()
        if node is None or node.host is None or node.paused:
            return
        target = NodeId(self._rng.choice(list(self._nodes)).node_id)
        for replica in node.host.replicas.values():
            if replica.serving:
                self._trace.add(f"nemesis moves group {replica.group} to {target}")
                try:
                    # Tasks that this starts must end with the process of the node.
                    node.process.context().run(replica.transfer_leadership, target)
                except QuorumlogError as error:
                    self._trace.add(f"refused: {error}")

    async def _reset(self) -> None:
        self._trace.add("nemesis resets all connections")
        self._nodes[0].world.fabric.reset_all()

    async def _io_error(self) -> None:
        node = self._victim()
        if node is not None:
            node.fail_disk(errno.EIO)

    async def _disk_full(self) -> None:
        node = self._victim()
        if node is not None:
            node.fail_disk(errno.ENOSPC)

    @property
    def is_all_repaired(self) -> bool:
        """Whether the nodes have repaired all data that :mod:`sim.corruption` has damaged."""
        return self._corruption.is_repaired()

    @property
    def damaged_places(self) -> int:
        return self._corruption.places

    async def _corrupt(self) -> None:
        self._corruption.inject()

    async def _crash_at_message(self) -> None:
        """Let some nodes crash right after they send a message, or while they save a snapshot."""
        self._pending_crashes += self._rng.randint(1, 4)

    def _message_sent(self, source: str, target: str, group: RaftGroupId, payload: bytes) -> None:
        chance = 0.0 if group >= FIRST_RESERVED_GROUP else _CRASH_CHANCE.get(payload[0], 0.0)
        if self._pending_crashes and self._rng.random() < chance:
            self._pending_crashes -= 1
            # Not immediately, because a node must complete the present turn of the event loop.
            self._network.loop.call_outside(0.0, self._crash, NodeId(source))

    def _snapshot_begins(self, node: SimNode) -> None:
        if self._pending_crashes and self._rng.random() < _SAVE_CRASH_CHANCE:
            self._pending_crashes -= 1
            self._network.loop.call_outside(0.0, self._crash, node.node_id)

    def _crash(self, name: NodeId) -> None:
        node = next(each for each in self._nodes if each.node_id == name)
        if node.up and not node.paused:
            node.crash(power=self._rng.random() < 0.5 and self._swarm.may_cut_power)
            delay_s = self._rng.uniform(0.0, 0.05)
            self._network.loop.call_outside(delay_s, self._restart, node, node.incarnation)

    def _restart(self, node: SimNode, incarnation: int) -> None:
        if not node.up and node.incarnation == incarnation:
            node.start()
