"""Runs the clients that use Kafka's protocol, and checks that they make progress.

They work during the faults, and the consumers of groups are paused and killed. After the faults:

1. All clients have to finish their work.
2. In some seeds, they have to go on while one node is cut off from the others.
3. If the topic loses records, the producers are quiet until it has, and then write again.
4. The readers read the topic once more from its start.

The clients are imported only when they start, because other seeds need not wait a second for that.
"""

import asyncio
import random
import uuid
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final
from unittest.mock import patch

from quorumlog.errors import QuorumlogError, TopicExists
from quorumlog.protocol.names import GROUP_TABLE
from quorumlog.server.cleaning import compaction
from quorumlog.server.cleaning.open_partitions import OpenPartition
from quorumlog.server.kafka.groups import coordinator, limits
from sim.history import GroupHistory, Violation
from sim.kafka import seeds
from sim.kafka.group_ledger import GroupLedger
from sim.kafka.long_cut import NOTICED_AFTER_S, LongCut
from sim.kafka.ports import KafkaPort
from sim.kafka.topic_ledger import Change, TopicLedger
from sim.loop import SimLoop
from sim.machines import Machines
from sim.node import SimNode
from sim.process import Process
from sim.rpc import RpcFabric
from sim.swarm import Swarm, rng_for
from sim.trace import Trace

_RECREATOR: Final = "recreator"
_MOVER: Final = "mover"
_EARLY: Final = "early"
"""The name of all clients that start together with a node."""

_POLL_S: Final = 0.1
_PROGRESS_S: Final = 40.0
"""The time in which the clients have to finish what they were given."""
_QUIET_S: Final = 3.0
"""Long enough for retention, uploads, and all steps of compaction."""

_RETENTION: Final = {"retention_ms": 300}
_COMPACTION: Final = {
    "cleanup": "compact",
    "min_compaction_lag_ms": 0,
    "max_compaction_lag_ms": 300,
    "tombstone_retention_ms": 100,
    "max_tombstone_retention_ms": 200,
}


class KafkaClients:
    """The clients of ``swarm.kafka``, and the ports that serve them."""

    TOPIC: Final = "orders"
    PARTITIONS = range(2)
    KINDS_WITH_GROUPS: tuple[str, ...] = (seeds.MEMBER, seeds.ASSIGNER)
    READERS: tuple[str, ...] = seeds.READERS

    def __init__(
        self,
        swarm: Swarm,
        loop: SimLoop,
        fabric: RpcFabric,
        machines: Machines,
        histories: Mapping[int, GroupHistory],
        trace: Trace,
    ) -> None:
        """``histories`` contains the histories of all groups."""
        sizes = Counter(swarm.kafka)
        self.names = [f"{kind}-{number}" for kind in sizes for number in range(sizes[kind])]
        self.swarm = swarm
        self.loop = loop
        self.fabric = fabric
        self.machines = machines
        self.histories = histories
        self.trace = trace
        self.counts: Counter[str] = Counter()
        self.ledger = TopicLedger(self.TOPIC, histories, self.counts)
        self.cut = LongCut(fabric.network, machines, self.counts)
        self.is_calm = self.is_over = False
        self.is_compacted = swarm.kafka_topic in seeds.WITH_COMPACTION
        self.topic_may_be_missing = True
        self.topic_is_final = swarm.kafka_topic != seeds.RECREATED
        ending = "/$ü *" if swarm.kafka_groups == seeds.SHARED else ""
        self._groups = {
            kind: GroupLedger(kind + ending, self._history_of_table, self.counts)
            for kind in self.KINDS_WITH_GROUPS
            if kind in sizes
        }
        self._started = 0
        self._clients: dict[str, Any] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}

    @property
    def topics(self) -> dict[str, dict[str, Any]]:
        """The clients create the tables of their groups, during the faults."""
        settings: dict[str, Any] = {"partitions": len(self.PARTITIONS)}
        if self.swarm.kafka_topic == seeds.EXPIRED:
            settings |= _RETENTION
        if self.is_compacted:
            settings |= _COMPACTION
        return {self.TOPIC: settings} if self.names else {}

    @contextmanager
    def seeded_modules(self) -> Iterator[None]:
        """Set the request ids, which are stored, let the lease of a group end within a run, and
        choose the release of compaction."""
        rng = rng_for(self.swarm.seed, "kafka modules")
        lease_s = rng.choice((2, 6, 15))
        with ExitStack() as stack:
            if self.names:
                for module, name, value in (
                    (uuid, "uuid4", lambda: uuid.UUID(int=rng.getrandbits(128))),
                    (coordinator, "LEASE_MS", lease_s * 1000),
                    (coordinator, "_RENEW_S", lease_s / 6),
                ):
                    stack.enter_context(patch.object(module, name, value))
            # The seeds with shared groups also have the wait for further members.
            if self.swarm.kafka_groups == seeds.OWN_TABLES:
                stack.enter_context(patch.object(limits, "INITIAL_DELAY_MS", 0))
            else:
                stack.enter_context(patch.object(limits, "MAX_OWN_TABLES", 0))
            if self.swarm.kafka_topic == seeds.ENDS_IN_A_HOLE:
                stack.enter_context(patch.object(compaction, "_first_kept_offset", keep_nothing))
            yield

    def serve(self, node: SimNode) -> None:
        """Open the port of a node's new process, and start a client together with it."""
        if not self.names:
            return
        from sim.kafka.beginners import EarlyClient

        rng = rng_for(self.swarm.seed, f"port {node.node_id} {node.incarnation}")
        KafkaPort(node, rng, self.cut.is_noticed_between)
        process = Process(_EARLY)
        self.loop.spawn(process, EarlyClient(self, process, rng, node).run(), "kafka")

    def group_of(self, client: str) -> GroupLedger:
        return self._groups[_kind_of(client)]

    def _history_of_table(self, table: str) -> GroupHistory | None:
        metadata = self.machines.metadata
        if not metadata.has_topic(table):
            return None
        return self.histories.get(metadata.partition(table, 0).group)

    def note_batch(self, address: str, group: int, size_bytes: int) -> None:
        """Count the situation of the replica that a producer sends a batch to."""
        node = next(each for each in self.machines.nodes.values() if each.address == address)
        replica = node.host.replicas.get(group) if node.up and node.host else None
        if replica is None:
            return
        self.counts["batches during a transfer"] += replica.transferring
        limit_bytes = node.world.settings.replication.max_pending_bytes
        is_full = replica._proposals.pending_bytes + size_bytes > limit_bytes
        self.counts["batches for a full partition"] += is_full

    # -- processes -----------------------------------------------------------------------------

    def start(self) -> None:
        self.topic_may_be_missing = not self.topic_is_final
        for name in self.names:
            self._start(name)
        if not self.topic_is_final:
            process = Process(_RECREATOR)
            self._tasks[_RECREATOR] = self.loop.spawn(process, self._recreate(process), "kafka")
        if self._groups and self.swarm.kafka_groups == seeds.MOVED:
            process = Process(_MOVER)
            self._tasks[_MOVER] = self.loop.spawn(process, self._move_groups(process), "kafka")

    def _start(self, name: str) -> None:
        from sim.kafka.profiles import PROFILES

        self._started += 1
        process, rng = Process(name), rng_for(self.swarm.seed, f"{name}.{self._started}")
        self._clients[name] = PROFILES[_kind_of(name)](self, process, rng)
        self._tasks[name] = self.loop.spawn(process, self._clients[name].run(), "kafka")

    def _of_kinds(self, *kinds: str) -> list[Any]:
        return [client for name, client in self._clients.items() if _kind_of(name) in kinds]

    async def _recreate(self, process: Process) -> None:
        """Delete the topic and create it again, until the faults end."""
        rng = rng_for(self.swarm.seed, _RECREATOR)
        servers, partitions = self.machines.servers, len(self.PARTITIONS)
        async with self.fabric.new_client(servers, process, rng, _PROGRESS_S) as client:
            while not self.topic_is_final:
                await asyncio.sleep(rng.uniform(0, self.swarm.fault_duration_s / 2))
                is_last = self.is_calm
                try:
                    if not is_last and self.machines.metadata.has_topic(self.TOPIC):
                        await client.delete_topic(self.TOPIC)
                        await asyncio.sleep(rng.choice((0, 0, 0.3)))
                    with suppress(TopicExists):
                        await client.create_topic(self.TOPIC, partitions=partitions, replicas=3)
                except QuorumlogError as error:
                    self.trace.add(f"not recreated: {error}")
                else:
                    # Each further creation would be a command that the followers do not have yet.
                    while is_last and not self._is_topic_known_everywhere():
                        await asyncio.sleep(_POLL_S)
                    self.topic_is_final = is_last

    async def _move_groups(self, process: Process) -> None:
        """Create the table of each group while it is in use, as a native member does."""
        rng = rng_for(self.swarm.seed, _MOVER)
        async with self.fabric.new_client(
            self.machines.servers, process, rng, _PROGRESS_S
        ) as client:
            for group in self._groups.values():
                await asyncio.sleep(rng.uniform(0, self.swarm.fault_duration_s / 2))
                while not group.has_moved:
                    group.catch_up()
                    if group.was_shared:
                        with suppress(QuorumlogError):
                            await client.create_topic(
                                GROUP_TABLE + group.name, config={"table": True}
                            )
                    await asyncio.sleep(5 * _POLL_S)

    def _is_topic_known_everywhere(self) -> bool:
        newest = self.machines.metadata.applied_index
        return all(node.metadata.applied_index == newest for node in self.machines.members)

    async def linger(self, process: Process, rng: random.Random) -> None:
        """Sometimes the process is paused or killed, now or during its next requests."""
        chance, after_s = 1.0 if self.is_calm else rng.random(), rng.uniform(0, 0.06)
        if chance < 0.02:
            self.loop.call_outside(after_s, self._pause, process, rng.uniform(0.5, 3.0))
        elif chance < 0.04:
            self.loop.call_outside(after_s, self._kill, process)
        await asyncio.sleep(rng.uniform(0, 0.05))

    def _pause(self, process: Process, for_s: float) -> None:
        self.trace.add(f"{process.name} pauses for {for_s:.3f} s")
        process.pause()
        self.loop.call_outside(for_s, self.loop.resume, process)

    def _kill(self, process: Process) -> None:
        if process.alive and not self.is_calm:
            self.trace.add(f"{process.name} is killed")
            process.kill()
            self.loop.call_outside(0.1, self._start, process.name)

    # -- after the faults ----------------------------------------------------------------------

    async def finish(self) -> None:
        """Raises Violation if a client is stuck. In the end, the members stop without leaving, and
        their group has to become empty."""
        if not self.names:
            return
        remaining_s = self.loop.end_s - self.loop.time()
        if _RECREATOR in self._tasks:
            await asyncio.wait([self._tasks[_RECREATOR]])
        await self._settle("after the faults")
        if _MOVER in self._tasks:
            _, pending = await asyncio.wait([self._tasks[_MOVER]], timeout=_PROGRESS_S)
            if pending:
                raise Violation("a group does not move to its table")
            await self._settle("after the move")
        if self.swarm.long_cut:
            await self._work_during_a_cut()
        if self.swarm.kafka_topic not in (seeds.KEPT, seeds.RECREATED):
            await self._work_after_a_pause()
        await self._before_last_reading()
        for reader in self._of_kinds(*self.READERS):
            reader.must_restart = True
        await self._settle("from the start")
        self.is_over = True
        for producer in self._of_kinds(*seeds.IDEMPOTENT, *seeds.PLAIN):
            producer.process.kill()
        for group in self._groups.values():
            while group.members:
                await asyncio.sleep(_POLL_S)
                group.catch_up()
        self.loop.end_s = self.loop.time() + remaining_s

    async def _before_last_reading(self) -> None:
        """A step for subclasses."""

    async def _work_during_a_cut(self) -> None:
        """The clients write at once. When the node knows that it is alone, they ask it first."""
        groups = [self.ledger.log_of(at).group for at in self.PARTITIONS]
        node = self.cut.choose(groups, rng_for(self.swarm.seed, "long cut"))
        if node is None:
            return
        with self.cut.around(node):
            self._write([Change(b"at the cut", is_tombstone=False)])
            await asyncio.sleep(NOTICED_AFTER_S + 1)
            for client in self._clients.values():
                client.start_at(node.address)
            self._write([Change(b"in the cut", is_tombstone=False)])
            await self._settle(f"while {node.node_id} is cut off")

    async def _work_after_a_pause(self) -> None:
        """The last record of a compacted partition is a tombstone, and it becomes old too."""
        await asyncio.sleep(_QUIET_S)
        self._write([Change(b"last", is_tombstone=self.is_compacted)])
        await self._settle("after a pause")
        if self.is_compacted:
            await asyncio.sleep(_QUIET_S)

    def _write(self, changes: Sequence[Change]) -> None:
        for producer in self._of_kinds(*seeds.IDEMPOTENT, *seeds.PLAIN):
            for partition in self.PARTITIONS:
                producer.write(partition, changes)

    async def _settle(self, when: str) -> None:
        """Wait until all records are acknowledged, read and committed."""
        deadline_s = self.loop.time() + _PROGRESS_S
        self.loop.end_s = deadline_s + _PROGRESS_S
        while waiting := self._waiting():
            if self.loop.time() > deadline_s:
                raise Violation(f"no progress {when}: {'; '.join(waiting)}")
            await asyncio.sleep(_POLL_S)

    def _waiting(self) -> list[str]:
        needs = {name: client.waits_for() for name, client in self._clients.items()}
        waiting = [f"{name} waits for {need}" for name, need in needs.items() if need]
        generations = {member.generation for member in self._of_kinds(seeds.MEMBER)}
        if len(generations) > 1:
            waiting.append(f"the members are in the generations {sorted(generations)}")
        return waiting

    def check(self) -> None:
        """Check what was stored after the clients had ended."""
        for group in self._groups.values():
            group.catch_up()
        if self.names:
            self.ledger.check()


def keep_nothing(partition: OpenPartition) -> int:
    """Let compaction also remove a tombstone that is the last record."""
    return partition.replica.high_watermark.value


def _kind_of(client: str) -> str:
    return client.partition("-")[0]
