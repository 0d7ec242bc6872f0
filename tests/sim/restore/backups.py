"""An operator that backs up every node with the real code, while the cluster works and fails."""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Final

from quorumlog.backups.copying import copy_node
from quorumlog.errors import Corrupt, UnusableDirectory
from quorumlog.protocol.shared_directory import IDENTITY_NAME
from quorumlog.server.node.identity import Identity, IdentityFile
from quorumlog.types import NodeId
from sim.disk import SimDisk, SimulatedCrash
from sim.machines import Machines
from sim.node import DATA_DIRECTORY, SimNode
from sim.restore.blocking import BlockingCall
from sim.trace import Trace

DATA: Final = DATA_DIRECTORY.partition("/")[0]
BACKUPS: Final = "backups"

_RETRY_S: Final = 0.5
_WITHIN_LOG_CHANCE: Final = 0.02
_WITHIN_LOG_S: Final = 0.05
"""The probability that time passes before a read within one log, and the longest such time."""


class Backups:
    """Backs up all nodes in rounds. Later rounds are incremental.

    Attributes:
        storage: the disk with all backups, which does not fail.
        paths: the backup of each node. That of a lost node may be from an earlier round.
        earliest_ms: the earliest time that a backup of the last round has read from a wall clock.
    """

    def __init__(self, machines: Machines, rng: random.Random, trace: Trace) -> None:
        self.storage = SimDisk(random.Random(rng.random()))
        self.storage.make_directory(BACKUPS)
        self.paths: dict[NodeId, str] = {}
        self.earliest_ms = math.inf
        self.counts = Counter[str]()
        self._machines = machines
        self._rng = rng
        self._trace = trace

    async def take(self, *, between_nodes_s: float, between_logs_s: float) -> None:
        """Back up every node that is not lost, including those that join meanwhile.

        The arguments are the longest pauses. Half of the rounds wait for each backup to end.
        """
        rng, in_turn = self._rng, self._rng.random() < 0.5
        self.earliest_ms = math.inf
        tasks: dict[NodeId, asyncio.Task[None]] = {}
        while True:
            nodes = self._machines.nodes.values()
            if left := [node for node in nodes if not (node.is_lost or node.node_id in tasks)]:
                node = rng.choice(left)
                tasks[node.node_id] = asyncio.create_task(self._back_up(node, between_logs_s))
                if in_turn:
                    await tasks[node.node_id]
                await asyncio.sleep(rng.uniform(0, between_nodes_s))
            elif all(task.done() for task in tasks.values()):
                break
            else:
                await asyncio.wait(tasks.values())
        await asyncio.gather(*tasks.values())

    async def _back_up(self, node: SimNode, between_logs_s: float) -> None:
        """Repeat the backup until it succeeds or the node is lost."""
        while not node.is_lost:
            try:
                return await self._try(node, between_logs_s)
            except (SimulatedCrash, UnusableDirectory, Corrupt) as error:
                if isinstance(error, Corrupt) and not (node.was_corrupted or node.holes.destroyed):
                    raise
                self._trace.add(f"the backup of {node.node_id} fails: {error}")
                self.counts["failed backups"] += 1
            await asyncio.sleep(_RETRY_S)

    async def _try(self, node: SimNode, between_logs_s: float) -> None:
        call: BlockingCall = BlockingCall()
        disk = _BackupDisk(node, self.storage, self._rng, call.sleep, between_logs_s)
        if not disk.exists(f"{DATA}/{IDENTITY_NAME}"):
            # Simulated nodes do not need this file.
            IdentityFile(disk, DATA).save(Identity(node.node_id, node.world.cluster_id))
        path = f"{BACKUPS}/{node.node_id}"

        def wall_ms() -> int:
            self.earliest_ms = min(self.earliest_ms, node.clock.wall_ms())
            return node.clock.wall_ms()

        clock = SimpleNamespace(wall_ms=wall_ms, monotonic_s=node.clock.monotonic_s)
        self._trace.add(f"the backup of {node.node_id} begins")
        done = await call.run(lambda: copy_node(disk, DATA, path, clock))
        self._trace.add(f"the backup of {node.node_id} ends: {done}")
        self.paths[node.node_id] = path
        self.counts["backups"] += 1
        self.counts["incremental backups"] += done.reused_bytes > 0


class _BackupDisk(SimDisk):
    """The files of a node and the backups, for a process beside the node.

    The process outlives that of the node, but not a power cut. Time passes whenever it turns to
    another log, and sometimes between two reads of one log.
    """

    def __init__(
        self,
        node: SimNode,
        storage: SimDisk,
        rng: random.Random,
        sleep: Callable[[float], None],
        between_logs_s: float,
    ) -> None:
        super().__init__(rng)
        self.mount(node.disk, DATA)
        self.mount(storage, BACKUPS)
        self._node = node
        self._sleep = sleep
        self._between_logs_s = between_logs_s
        self._boot = node.disk.power_cuts
        self._group = ""

    def list_directory(self, path: str) -> list[str]:
        self._take_time(path)
        return super().list_directory(path)

    def count(self, kind: str, path: str) -> None:
        self._take_time(path)
        super().count(kind, path)

    def _take_time(self, path: str) -> None:
        if not path.startswith(f"{DATA_DIRECTORY}/"):
            return
        before, self._group = self._group, path.split("/")[2]
        if before != self._group:
            self._sleep(self.rng.uniform(0, self._between_logs_s))
        elif self.rng.random() < _WITHIN_LOG_CHANCE:
            self._sleep(self.rng.uniform(0, _WITHIN_LOG_S))
        if self._node.destroyed or self._node.disk.power_cuts != self._boot:
            self._is_down = True
