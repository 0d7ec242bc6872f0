"""Adds nodes to the cluster, and removes nodes as ``cluster remove`` does.

At most one node is destroyed before it is removed. Then every partition has three replicas, and no
other data is lost. So two other nodes have its data.
"""

import asyncio
import random
from typing import Final

from quorumlog.client.client import AsyncClient
from quorumlog.errors import QuorumlogError
from quorumlog.server.metadata.model import MembershipStatus
from quorumlog.types import NodeId
from sim.loop import SimLoop
from sim.machines import Machines
from sim.process import Process
from sim.rpc import RpcFabric
from sim.trace import Trace

MAX_JOINED: Final = 3
MAX_REMOVED: Final = 3

_MIN_NODES: Final = 4
"""With fewer nodes, none is removed before another one joins, because partitions have three
replicas."""

_CALL_S: Final = 4.0
_CHECK_INTERVAL_S: Final = 0.3


class Churn:
    """Adds nodes, and removes nodes that are up or have just been destroyed.

    Every removal is completed: the request is repeated if its outcome is unknown, or if an operator
    has cancelled the removal.
    """

    def __init__(
        self,
        loop: SimLoop,
        fabric: RpcFabric,
        machines: Machines,
        *,
        may_destroy: bool,
        pace_s: float,
        rng: random.Random,
        trace: Trace,
    ) -> None:
        self.joined: list[NodeId] = []
        self.removed: list[NodeId] = []
        """The nodes whose removal was requested. The last one may still be in the cluster."""
        self._loop = loop
        self._fabric = fabric
        self._machines = machines
        self._may_destroy = may_destroy
        self._pace_s = pace_s
        self._rng = rng
        self._trace = trace
        self._replacement: NodeId | None = None
        self._stopping = False
        self._task: asyncio.Task[None] | None = None

    @property
    def leaving(self) -> NodeId | None:
        """The node that is being removed, or None."""
        last = self.removed[-1] if self.removed else None
        return None if last is None or self._machines.metadata.is_removed(last) else last

    def start(self) -> None:
        process = Process("churn")
        self._task = self._loop.spawn(process, self._work(process), "churn")

    async def finish(self) -> None:
        """Stop, and wait until every removal is complete."""
        self._stopping = True
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _work(self, process: Process) -> None:
        while not self._stopping:
            await asyncio.sleep(self._rng.uniform(0, self._pace_s))
            if self.leaving is None:
                self._begin()
            if self.leaving is not None and not self._is_leaving():
                await self._order(process)
        while self.leaving is not None:
            if not self._is_leaving():
                await self._order(process)
            await asyncio.sleep(_CHECK_INTERVAL_S)

    def _begin(self) -> None:
        """Add a node, or choose one to remove, sometimes with a replacement."""
        rng = self._rng
        present = [node.node_id for node in self._machines.members]
        if len(self.joined) < MAX_JOINED and (len(present) < _MIN_NODES or rng.random() < 0.4):
            self.joined.append(self._machines.join())
        elif len(self.removed) < MAX_REMOVED and len(present) >= _MIN_NODES:
            # A node that is destroyed before its registration never becomes a member.
            registered = [each for each in present if self._machines.metadata.node(each)]
            victim = rng.choice(registered)
            self._replacement = None
            if self._may_destroy and rng.random() < 0.5 and self._machines.may_destroy(victim):
                self._machines.destroy(victim)
                if len(self.joined) < MAX_JOINED and rng.random() < 0.7:
                    self._replacement = self._machines.join()
                    self.joined.append(self._replacement)
            elif rng.random() < 0.3:
                self._replacement = rng.choice([each for each in present if each != victim])
            self.removed.append(victim)

    def _is_leaving(self) -> bool:
        leaving = self.leaving
        known = self._machines.metadata.node(leaving) if leaving is not None else None
        return known is not None and known.status is MembershipStatus.LEAVING

    async def _order(self, process: Process) -> None:
        """Request the removal. It may be refused because the replacement is not registered yet, or
        is drained. Then the next request may name no replacement."""
        leaving, replacement = self.removed[-1], self._replacement
        addresses = list(self._machines.servers)
        self._rng.shuffle(addresses)
        client = AsyncClient(
            *addresses,
            connector=self._fabric.client(process),
            request_timeout_s=_CALL_S,
            connect_timeout_s=_CALL_S,
            rng=random.Random(self._rng.random()),
        )
        async with client:
            try:
                moving = await client.remove_node(leaving, replacement)
            except QuorumlogError as error:
                self._trace.add(f"removal of {leaving} for {replacement}: {error}")
                if self._rng.random() < 0.3:
                    self._replacement = None
            else:
                self._trace.add(f"removal of {leaving} for {replacement} moves {moving}")
