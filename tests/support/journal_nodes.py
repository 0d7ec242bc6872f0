"""Hosts with several Raft groups on simulated disks, so that they use their journals."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import replace
from typing import Any, TypeVar

from quorumlog.log.config import LogConfig
from quorumlog.log.journal.anchor import JournalPaths
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.host import GroupHost
from quorumlog.replication.journal.config import JournalConfig
from quorumlog.replication.replica import Replica
from quorumlog.types import NodeId, RaftGroupId
from sim.clock import SimClock
from sim.disk import SimDisk, SimulatedCrash
from sim.executor import ExecutorSpeed, SimExecutor
from sim.process import PROCESS, Process
from support.replica_cluster import Machine, Wire, draft, values_of
from support.waiting import until

T = TypeVar("T")

PATHS = JournalPaths("groups")


class PowerLost(Exception):
    """The disk of a node has reached the operation that ``crash_before`` names."""


class RecordingDisk(SimDisk):
    """``synced`` has the path of each sync of a file."""

    def __init__(self, seed: object, capacity_bytes: int | None = None) -> None:
        super().__init__(random.Random(str(seed)), capacity_bytes)
        self.synced: list[str] = []

    def count(self, kind: str, path: str) -> None:
        if kind == "sync":
            self.synced.append(path)
        super().count(kind, path)


class Node:
    """A machine. Its disk outlives its processes.

    ``acknowledged`` has, for each group, the bodies of the proposals that have succeeded here.
    """

    def __init__(
        self,
        name: str = "n0",
        *,
        groups: int = 3,
        voters: Iterable[str] | None = None,
        wire: Wire | None = None,
        journal: JournalConfig | None = None,
        disk: RecordingDisk | None = None,
    ) -> None:
        self.name = NodeId(name)
        self.groups = [RaftGroupId(number) for number in range(1, groups + 1)]
        self.members = Members(tuple(map(NodeId, voters or (name,))))
        self.wire = wire or Wire()
        self.disk = disk or RecordingDisk(name)
        self.log_config = LogConfig()
        self.config = ReplicationConfig(
            reserve_bytes=self.disk.capacity_bytes or 0,
            loop_flush_s=0.0,
            journal=journal or JournalConfig(),
        )
        self.acknowledged: dict[RaftGroupId, list[bytes]] = {group: [] for group in self.groups}
        self.leader: Node | None = None
        """The node that led all groups at first, if there are several nodes."""
        self.host: GroupHost
        self._process = Process(name)
        self._power_lost = asyncio.Event()
        self._ended: list[object] = []
        """Earlier processes are kept alive, because their destructors would run outside them."""
        self._writes = 0

    def replica(self, group: int) -> Replica:
        return self.host.replicas[RaftGroupId(group)]

    @property
    def has_journal(self) -> bool:
        return self.disk.exists(PATHS.journal) or self.disk.exists(PATHS.anchor)

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run ``work`` in the present process. Raises PowerLost if that ends first."""
        task = asyncio.get_running_loop().create_task(work, context=self._process.context())
        lost = asyncio.ensure_future(self._power_lost.wait())
        await asyncio.wait([task, lost], return_when=asyncio.FIRST_COMPLETED)
        lost.cancel()
        if not task.done():
            self._ended.append(task)
            raise PowerLost
        if isinstance(task.exception(), SimulatedCrash):
            raise PowerLost
        return task.result()

    async def start(self, groups: Iterable[int] | None = None) -> None:
        """Start a process, and open ``groups``. Default: all. An only voter then leads them."""
        self.wire.processes[self.name] = self._process = Process(self.name)
        self._power_lost = asyncio.Event()
        token = PROCESS.set(self._process)
        try:
            self.host = self._create_host()
        finally:
            PROCESS.reset(token)
        for group in self.groups if groups is None else groups:
            await self.open(group)
        if len(self.members.voters) == 1:
            await self.lead()

    async def lead(self) -> None:
        """Win the election in each open group."""
        await self.run(self._lead())

    async def open(self, group: int) -> Replica:
        opening = self.host.open_group(RaftGroupId(group), self.members, Machine(), self.log_config)
        return await self.run(opening)

    async def write(self, groups: Iterable[int] | None = None, size_bytes: int = 100) -> None:
        """Propose one record to each of ``groups`` in the same turn, and wait for all."""
        await self.run(self._write(self.groups if groups is None else groups, size_bytes))

    async def write_together(self) -> None:
        """Write until the newest batch of each group is in the journal, and not in its segment."""
        for _ in range(3):
            await self.write()
        for group in self.groups:
            log = self.replica(group).log
            assert log.written_index < log.durable_index == log.last_index

    async def wait(self, time_s: float) -> None:
        await self.run(asyncio.sleep(time_s))

    async def stop(self) -> None:
        await self.run(self.host.close())
        self.crash(power=False)

    def crash(self, *, power: bool = True) -> None:
        self._process.kill()
        self.wire.handlers.pop(self.name, None)
        self._ended += self._process, self.host
        if power:
            self.disk.crash()
        else:
            self.disk.kill()

    def check_complete(self) -> None:
        """Check that each open group has applied its acknowledged records, once and in order."""
        for group, replica in self.host.replicas.items():
            wanted = self.acknowledged[group]
            assert [value for value in values_of(replica) if value in wanted] == wanted

    def _create_host(self) -> GroupHost:
        rng = random.Random(f"{self.name} {len(self._ended)}")
        return GroupHost(
            node_id=self.name,
            directory=PATHS.groups,
            disk=self.disk,
            clock=SimClock(asyncio.get_running_loop()),
            executor=_MortalExecutor(self._process, rng, self._power_lost),
            transport=self.wire.port(self.name),
            rng=rng,
            config=self.config,
            keys=self.log_config.keys,
        )

    async def _lead(self) -> None:
        for replica in self.host.replicas.values():
            if not replica.serving:
                replica.campaign()
        await until(lambda: all(each.serving for each in self.host.replicas.values()))

    async def _write(self, groups: Iterable[int], size_bytes: int) -> None:
        async def write_one(group: RaftGroupId) -> None:
            self._writes += 1
            record = draft(b"%d " % self._writes + b"." * size_bytes)
            await self.replica(group).propose(record)
            self.acknowledged[group].append(bytes(record.body))

        writes = [write_one(RaftGroupId(group)) for group in groups]
        for outcome in await asyncio.gather(*writes, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome


class _MortalExecutor(SimExecutor):
    """Ends its process when the disk loses power."""

    def __init__(self, process: Process, rng: random.Random, power_lost: asyncio.Event) -> None:
        super().__init__(process, rng, ExecutorSpeed())
        self._power_lost = power_lost

    def run(self, function: Callable[[], T]) -> Awaitable[T]:
        def run_or_end() -> T:
            try:
                return function()
            except SimulatedCrash as crash:
                self._process.kill()
                self._power_lost.set()
                raise PowerLost from crash

        return super().run(run_or_end)


async def three_nodes(
    groups: int = 3, loop_flush_s: float = 0.0, wire: Wire | None = None
) -> list[Node]:
    """Three running nodes, of which the first leads all groups."""
    names, wire = ("n0", "n1", "n2"), wire or Wire()
    nodes = [Node(name, groups=groups, voters=names, wire=wire) for name in names]
    for node in nodes:
        node.leader, node.acknowledged = nodes[0], nodes[0].acknowledged
        node.config = replace(node.config, loop_flush_s=loop_flush_s)
        await node.start()
    await nodes[0].lead()
    return nodes
