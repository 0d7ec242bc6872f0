"""The node that has formed the cluster alone starts again with an empty disk.

It may form a second cluster, but has to give way to the first one, also across power failures. The
nodes of the first cluster must serve after a restart, although the new node refuses them.
"""

import asyncio
import random
from dataclasses import replace
from typing import Any, Final

from quorumlog._shared.net.peer_calls import Introduction
from quorumlog.errors import Unavailable
from quorumlog.protocol._pb import peer_pb2, quorumlog_pb2
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.joining import claims
from quorumlog.server.node.joining.other_clusters import OtherClusters
from sim.executor import SimExecutor
from sim.forming.checker import FormationChecker
from sim.forming.machine import DATA_DIRECTORY, Machine, World
from sim.history import Violation
from sim.process import Process

_CALL_INTERVAL_S: Final = 1.0
_GIVES_WAY_S: Final = 30.0
"""Includes slow disks and a restart."""
_WATCHED_S: Final = 15.0


class _EmptyMachine(Machine):
    """Takes the place of ``lost``. The calls of ``members`` replace their replication streams."""

    def __init__(self, lost: Machine, members: list[Machine], rng: random.Random) -> None:
        world = replace(lost.world, checker=FormationChecker(lost.world.trace), machines={})
        world.checker.add_foreign_cluster(lost.serves, lost.world.checker.voters)
        super().__init__(world, lost.name, lost.host, lost.expect, lost.seeds, rng)
        self.members = members
        self.has_yielded = False

    async def _run_node(self, process: Process, executor: SimExecutor) -> None:
        await super()._run_node(process, executor)
        if self.has_yielded:
            self.world.checker.violation = Violation(f"{self.name} serves after it has yielded")
            return
        others = OtherClusters(
            name=self.name,
            address=self.address,
            gossip_address=self.gossip,
            metadata=MetadataState(),
            calls=self,
            standing=lambda: claims.Standing(0.0, is_unused=True, is_alone=True),
        )
        watching = asyncio.create_task(others.watch(self.serves))
        while not watching.done():
            for member in self.members:
                others.called_by(peer_pb2.Hello(cluster_id=member.serves, address=member.address))
            await asyncio.wait([watching], timeout=_CALL_INTERVAL_S)
        claim = watching.result()
        await executor.run(
            lambda: claims.save_claim(self.disk, DATA_DIRECTORY, self.node_id, claim)
        )
        self.has_yielded = True
        raise claims.refusal(claim, DATA_DIRECTORY)

    async def identify(self, address: str) -> Introduction:
        for member in self.members:
            if member.address == address and member.up:
                return Introduction(member.node_id, member.serves, address)
        raise Unavailable("nobody is there")

    async def call(self, *request: Any) -> quorumlog_pb2.Metadata:
        raise Unavailable("this simulation has no metadata")


async def lose_the_first_disk(world: World, rng: random.Random) -> None:
    """Run the accident in a cluster whose nodes all serve. Raises Violation."""
    first, *others = world.machines.values()
    members = [machine for machine in others if machine.serves]
    if not (first.serves and members):
        return
    empty = _EmptyMachine(first, members, rng)
    first.destroy()
    world.trace.add(f"{first.name} starts with an empty disk")
    world.loop.end_s = world.loop.time() + 2 * (_GIVES_WAY_S + _WATCHED_S)
    empty.start()
    for machine in (empty, *members):
        if rng.random() < 0.5:
            world.loop.call_outside(rng.uniform(0, 2.0), machine.lose_power)
    await asyncio.sleep(_GIVES_WAY_S)
    if empty.serves and not empty.has_yielded:
        raise Violation(f"{empty.name} still serves in a second cluster")
    if not all(member.serves for member in members):
        raise Violation("the second cluster keeps a node of the first one from serving")
    empty.lose_power()
    await asyncio.sleep(_WATCHED_S)
    if empty.world.checker.violation is not None:
        raise empty.world.checker.violation
