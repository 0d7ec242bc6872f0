"""Runs a whole cluster from one seed.

1. The nodes start and the topics are created, without faults.
2. Producers and consumers work while the nemesis injects the faults of the seed.
3. All faults end. Within ``LIVENESS_S`` virtual seconds, every record must be acknowledged, read by
   every consumer, and applied on every node.
4. With ``fsync=interval``, all nodes lose power as soon as no sync is due. No record may be lost.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, Final
from unittest.mock import patch

from quorumlog.api.reading import tail_encoder
from quorumlog.log.config import LogConfig
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.config import RaftConfig
from quorumlog.replication.core.members import Members
from quorumlog.server.broker.limits import Limits
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.control.leaders.leader_balance import BalanceConfig
from quorumlog.server.node.identity import Identity
from quorumlog.types import NodeId, RaftGroupId
from sim.campaign import SeedFailed
from sim.checkers import Checker
from sim.churn import Churn
from sim.compaction import COMPACTED_TOPIC, CompactedTopic, with_compaction
from sim.coordination.workload import Coordination, with_coordination
from sim.corruption_seeds import CORRUPTION_SEEDS, with_corruption
from sim.decisions import DECISION_SEEDS, DECISION_TOPIC, Decisions, with_decisions
from sim.disk import SimulatedCrash
from sim.faults import QUIET_LINK, Nemesis
from sim.groups.workload import GROUP_SEEDS, Groups, with_groups
from sim.history import Violation
from sim.holders import HELD_TOPIC, Holders
from sim.isolation import captured_logs, garbage_collector_disabled
from sim.kafka.seeds import has_kafka, with_kafka
from sim.kafka.workload import KafkaClients
from sim.keyed import KEYED_TOPIC, KeyedWriters
from sim.loop import SimLoop, SimulationError
from sim.machine_faults import AgeWatch, with_machine_faults
from sim.machines import Machines, address_of
from sim.membership import CLUSTER_ID, Roster, member
from sim.network import SimNetwork
from sim.node import NodeSettings, SimNode, World
from sim.operations import Operations, has_operations, rack_of, with_operations
from sim.quotas import Tenant, with_quotas
from sim.reassignment import Operator
from sim.rpc import RpcFabric
from sim.seats.seeds import SEAT_SEEDS, with_seats
from sim.seats.workload import SeatedClients
from sim.slow_disks import SlowDisks
from sim.slow_loading import with_slow_loading
from sim.streams.cluster import StreamNetwork, with_real_transport
from sim.survey import Survey
from sim.swarm import NEVER_S, REPLACED_AFTER_S, Swarm, rng_for
from sim.tiering import LATE_REQUEST_S, Tiering, has_tiering, with_tiering
from sim.topic_recreation import TopicRecreation
from sim.trace import Trace
from sim.transactions.seeds import has_transactions, with_transactions
from sim.transactions.workload import TransactionalClients
from sim.workers import Workers, has_workers, with_workers
from sim.workload import TOPIC, Workload

START_S: Final = 60.0
"""Time limit of the first phase. Without faults, it takes much less time."""

LIVENESS_S: Final = 60.0
"""Time limit after the faults have ended. Clients may first wait for timeouts of up to 15 s."""

SYNC_S: Final = 5.0
"""Time limit for all syncs that are due with ``fsync=interval``, without faults."""


@dataclass(frozen=True, slots=True)
class Result:
    """The figures of a run without a violation."""

    seed: int
    digest: str
    virtual_s: float
    turns: int
    messages: int
    faults: int
    damaged_places: int
    records: int
    elections: int
    journal_writes: int
    coordination: dict[str, int]

    def counts(self) -> dict[str, int]:
        return {
            "messages": self.messages,
            "faults": self.faults,
            "damaged places": self.damaged_places,
            "elections": self.elections,
            "journal writes": self.journal_writes,
            "records read": self.records,
            **self.coordination,
        }


class SimulationFailed(SeedFailed):
    """A seed has failed. The message has the settings, the last events, and how to repeat it."""

    def __init__(self, swarm: Swarm, error: BaseException, trace: Trace, state: str) -> None:
        self.seed = swarm.seed
        self.error = error
        super().__init__(
            f"{type(error).__name__}: {error}\n{swarm}\n{state}\n{trace.tail()}\n"
            f"Reproduce it: make sim SEEDS=1 START={swarm.seed}"
        )


def run(seed: int, echo: Callable[[str], None] | None = None) -> Result:
    """Run one seed. ``echo`` is called with every line of the trace.

    Raises:
        SimulationFailed: the system broke a guarantee, made no progress, or had an unhandled error.
    """
    # When the garbage collector is enabled again, the simulation is no longer referenced. So the
    # collector does not scan it repeatedly.
    with garbage_collector_disabled(), _pacing(seed):
        return Simulation(swarm_of(seed), echo).run()


def _pacing(seed: int) -> AbstractContextManager[object]:
    """In every third seed, nodes pace two clients of a partition as they do a thousand."""
    if seed % 3:
        return nullcontext()
    return patch.multiple(
        tail_encoder, PACED_CALLS=2, PAUSE_PER_CALL_S=0.01, PAUSE_PER_SLOW_CALL_S=0.05
    )


def swarm_of(seed: int) -> Swarm:
    """Return the settings with which :func:`run` runs a seed."""
    return with_slow_loading(with_quotas(_workloads_of(seed)))


def _workloads_of(seed: int) -> Swarm:
    swarm = with_real_transport(Swarm.drawn(seed))
    if seed in CORRUPTION_SEEDS:
        return with_corruption(swarm)
    if seed in DECISION_SEEDS:
        return with_decisions(swarm)
    if seed in SEAT_SEEDS:
        return with_seats(swarm)
    if has_transactions(seed):
        return with_transactions(swarm)
    if has_workers(seed):
        return with_workers(swarm)
    if has_kafka(seed):
        return with_kafka(swarm)
    if has_operations(seed):
        return with_operations(swarm)
    if has_tiering(seed):
        return with_tiering(swarm)
    if seed not in GROUP_SEEDS:
        swarm = with_coordination(swarm)
    if not swarm.coordination:
        swarm = with_groups(swarm)
    if swarm.coordination or swarm.groups:
        return swarm
    return with_compaction(with_machine_faults(swarm))


class Simulation:
    def __init__(
        self, swarm: Swarm, echo: Callable[[str], None] | None = None, first: Identity | None = None
    ) -> None:
        """``first`` is one of the initial nodes of a restored cluster."""
        self.swarm = swarm
        self.loop = SimLoop()
        self.trace = Trace(self.loop.time, echo)
        self._verbose = echo is not None
        kind = StreamNetwork if swarm.real_transport else SimNetwork
        network = kind(self.loop, rng_for(swarm.seed, "network"), self.trace, QUIET_LINK)
        self._network = network
        names = [NodeId(f"n{number}") for number in range(1, swarm.nodes + 1)]
        # A restore reads ids of topics, which depend on the id of the cluster.
        cluster_id = f"{CLUSTER_ID}-{swarm.seed}" if swarm.era else CLUSTER_ID
        if first is not None:
            names, cluster_id = [seat.node_id for seat in first.voters], first.cluster_id
        members = [member(name, address_of(name), cluster_id) for name in names]
        self.tiering = Tiering(swarm, self.loop)
        self._world = World(
            loop=self.loop,
            trace=self.trace,
            network=network,
            fabric=RpcFabric(network),
            settings=_settings(swarm),
            roster=Roster(
                self.loop,
                rng_for(swarm.seed, "gossip"),
                members,
                reports_failures=swarm.replaces or swarm.reports_failures,
                rack_of=rack_of if swarm.balances else None,
            ),
            voters=Members(tuple(names)),
            cluster_id=cluster_id,
            tiering=self.tiering.config,
        )
        self._groups: dict[tuple[str, int], int] = {}
        self.machines = Machines(self._world, swarm.seed)
        self.machines.on_join = self._joined
        self.nodes = self.machines.nodes
        self.checker = Checker(self.nodes)
        self.checker.may_move = swarm.moves or swarm.balances or swarm.has_workers
        if swarm.wrong_clocks:
            self.checker.ages = AgeWatch(self.loop.time, swarm.retention_ms)
        for node in self.nodes.values():
            node.on_left = self.checker.left
            node.on_crash = self.checker.before_crash
        network.tap(self.checker.sent)
        self.loop.after_turn = self.checker.after_turn
        self.workload = Workload(
            swarm,
            self.loop,
            self._world.fabric,
            self.machines.servers,
            self.checker,
            self._group_of,
            self.trace,
        )
        self.survey = Survey(
            swarm, self.loop, self._world.fabric, self.machines.servers, self.trace
        )
        self.holders = Holders(
            swarm,
            self.loop,
            self._world.fabric,
            self.machines.servers,
            lambda: self.checker.history(self._group_of(0, HELD_TOPIC)),
            self.trace,
        )
        self.keyed = KeyedWriters(
            swarm,
            self.loop,
            self._world.fabric,
            self.machines.servers,
            lambda: self._group_of(0, KEYED_TOPIC),
            lambda: self.checker.history(self._group_of(0, KEYED_TOPIC)),
            self.trace,
        )
        self.decisions = Decisions(
            swarm,
            self.loop,
            self._world.fabric,
            self.machines.servers,
            lambda: self.checker.history(self._group_of(0, DECISION_TOPIC)),
        )
        self.compacted = CompactedTopic(
            swarm,
            self.loop,
            self._world.fabric,
            self.machines.servers,
            lambda: self._group_of(0, COMPACTED_TOPIC),
            lambda: self.checker.history(self._group_of(0, COMPACTED_TOPIC)),
            self.trace,
        )
        self.coordination = Coordination(
            swarm,
            self.loop,
            self._world.fabric,
            self.machines,
            lambda topic: self.checker.history(self._group_of(0, topic)),
            self.trace,
        )
        self.groups = Groups(
            swarm,
            self.loop,
            self._world.fabric,
            self.machines,
            lambda topic, partition: self.checker.history(self._group_of(partition, topic)),
            self.trace,
        )
        kafka_clients = TransactionalClients if swarm.transactions else KafkaClients
        if swarm.protocols:
            kafka_clients = SeatedClients
        self.kafka = kafka_clients(
            swarm,
            self.loop,
            self._world.fabric,
            self.machines,
            self.checker.histories,
            self.trace,
        )
        for node in self.nodes.values():
            node.on_serve = self.kafka.serve
        self.recreation = TopicRecreation(
            swarm,
            self.loop,
            self._world.fabric,
            self.machines.servers,
            self.checker.histories,
            self.trace,
        )
        self.operations = Operations(
            swarm, self.loop, self._world.fabric, self.machines, self.trace
        )
        self.workers = Workers(swarm, self.loop, self._world.fabric, self.machines, self.trace)
        self.tenant = Tenant(
            swarm,
            self.loop,
            self._world.fabric,
            self.machines,
            lambda topic: len(self.checker.history(self._group_of(0, topic)).leaders),
        )
        # If replicas can be lost permanently, each partition needs three of them.
        may_lose = "corruption" in swarm.faults or swarm.churns or swarm.has_workers
        self.operator = Operator(
            self.loop,
            self._world.fabric,
            self.machines.addresses,
            lambda: self.machines.metadata,
            sizes=(3,) if may_lose else (3, 3, 3, 2, 1, swarm.nodes),
            pace_s=swarm.fault_duration_s / (1 if swarm.balances else 3),
            rng=rng_for(swarm.seed, "operator"),
            trace=self.trace,
        )
        self.churn = Churn(
            self.loop,
            self._world.fabric,
            self.machines,
            may_destroy=swarm.may_destroy,
            pace_s=swarm.fault_duration_s / 3,
            rng=rng_for(swarm.seed, "churn orders"),
            trace=self.trace,
        )
        self.slow_disks = SlowDisks(
            self.loop,
            self._world.fabric,
            self.machines,
            lambda partition: self.checker.history(self._group_of(partition)),
            partitions=swarm.partitions,
            rng=rng_for(swarm.seed, "slow disks"),
            trace=self.trace,
        )
        self.nemesis = Nemesis(
            swarm,
            list(self.nodes.values()),
            self.checker,
            [
                *self.workload.names,
                *self.survey.names,
                *self.holders.names,
                *self.keyed.names,
                *self.decisions.names,
                *self.compacted.names,
                *self.coordination.names,
                *self.groups.names,
                *self.kafka.names,
                "operator",
                "churn",
                *self.recreation.names,
                *self.operations.names,
                *self.tenant.names,
                *self.workers.names,
            ],
            rng_for(swarm.seed, "faults"),
            self.trace,
        )

    def _joined(self, node: SimNode) -> None:
        node.on_left = self.checker.left
        node.on_crash = self.checker.before_crash
        node.on_serve = self.kafka.serve
        self.nemesis.add(node)

    def run(self) -> Result:
        """Run the simulation. Can be called only once. Raises SimulationFailed."""
        with captured_logs(self.trace if self._verbose else None), garbage_collector_disabled():
            try:
                with (
                    self.coordination.seeded_request_ids(),
                    self.groups.seeded_modules(),
                    self.kafka.seeded_modules(),
                    self.decisions.seeded_modules(),
                    self._network.installed(),
                ):
                    self.loop.run_until_complete(self._phases())
            except (SimulationError, SimulatedCrash, Exception) as error:
                raise SimulationFailed(self.swarm, error, self.trace, self._state()) from error
            finally:
                self.loop.dispose()
        counts = self.coordination.counts() | self.groups.counts() | self.decisions.counts()
        return Result(
            seed=self.swarm.seed,
            digest=self.trace.digest,
            virtual_s=self.loop.time(),
            turns=self.loop.turns,
            messages=self._network.sent,
            faults=self.nemesis.injected,
            damaged_places=self.nemesis.damaged_places,
            records=self.workload.consumed,
            elections=sum(len(each.leaders) for each in self.checker.histories.values()),
            journal_writes=sum(node.journal_writes for node in self.nodes.values()),
            coordination=counts | self.kafka.counts,
        )

    async def _phases(self) -> None:
        await self._form()
        self._start_clients()
        await self._inject_faults()
        await self._finish()

    async def _form(self) -> None:
        self.loop.end_s = START_S
        for node in self.nodes.values():
            node.start()
        self.workers.join()
        while not all(self._knows_all(node) for node in self.nodes.values()):
            await asyncio.sleep(0.05)
        uploaded = (TOPIC, KEYED_TOPIC, DECISION_TOPIC, COMPACTED_TOPIC, self.kafka.TOPIC)
        for topic, config in self._topics():
            tiering = self.tiering.settings if topic in uploaded else {}
            await self.workload.create_topic(topic, **config, **tiering)
            while not all(node.metadata.has_topic(topic) for node in self.nodes.values()):
                await asyncio.sleep(0.05)
            for each in self.machines.metadata.topic(topic).partitions if tiering else ():
                self.tiering.watch(self.checker.history(each.group))
        if self.swarm.replaces:
            await self.workload.set_cluster(REPLACED_AFTER_S)
        self.coordination.open_ledgers()
        self.groups.open_ledgers()

    def _topics(self) -> list[tuple[str, dict[str, Any]]]:
        """The topics and their settings, in the order in which they are created."""
        plain = (TOPIC, *self.survey.topics, *self.holders.topics, *self.recreation.topics)
        topics = {topic: {} for topic in plain} | self.keyed.topics | self.compacted.topics
        topics |= self.coordination.topics | self.groups.topics | self.kafka.topics
        topics |= self.decisions.topics
        return list((topics | self.operations.topics | self.tenant.topics).items())

    def _start_clients(self) -> None:
        self.loop.end_s = self.loop.time() + 100 * self.swarm.fault_duration_s
        self._network.quality = self.swarm.link
        self.workload.start()
        self.survey.start()
        self.holders.start()
        self.keyed.start()
        self.decisions.start()
        self.compacted.start()
        self.coordination.start()
        self.groups.start()
        self.kafka.start()
        self.recreation.start()
        self.operations.start()
        self.tenant.start()
        self.workers.start()
        if self.swarm.moves:
            self.operator.start()
        if self.swarm.churns:
            self.churn.start()
        if self.swarm.slow_disks:
            self.slow_disks.start(self.swarm.fault_duration_s)

    async def _inject_faults(self) -> None:
        self.tiering.bucket.is_faulty = True
        await self.nemesis.run()
        self.tiering.bucket.is_faulty = False
        self.loop.end_s = self.loop.time() + LIVENESS_S
        self.slow_disks.heal()
        self.workers.calm()
        self.nemesis.heal()
        self.groups.calm()
        self.kafka.is_calm = True

    async def _finish(self) -> None:
        await self.operator.stop_draining()
        await self.operations.stop()
        await self.tenant.finish()
        await self.churn.finish()
        await self.workers.wait_for_counts()
        await self.operator.finish()
        await self.workload.finished()
        await self.survey.finish()
        await self.holders.finish()
        await self.keyed.finish()
        await self.decisions.finish()
        await self.compacted.finish()
        await self.coordination.finish()
        await self.groups.finish()
        await self.kafka.finish()
        await self.recreation.finish()
        await self.operations.wait_until_balanced()
        await self.workers.wait_until_balanced()
        while not (
            self.checker.converged()
            and self.checker.moved()
            and self.tiering.is_settled()
            and self.nemesis.is_all_repaired
            and self.keyed.has_indexes(self.nodes)
            and self.compacted.is_compacted(self.nodes)
        ):
            await asyncio.sleep(0.05)
        self.checker.check_metadata()
        self.checker.check_starts()
        self.keyed.check(self.nodes)
        self.decisions.check()
        self.compacted.check(self.nodes, self.tiering)
        await self.coordination.check_replicas()
        self._check_all_read()
        if self.swarm.slow_disks:
            self.loop.end_s = self.loop.time() + 2 * LIVENESS_S
            await self.operations.stop_balancing()
            await self.slow_disks.check_progress(self.checker.histories)
        if self.swarm.wrong_clocks:
            await self._wait_until_expired()
        await self._lose_a_leader_at_rest()
        if not self.swarm.may_cut_power:
            await self._lose_all_power()
        await self.coordination.check_replicas()
        self.kafka.check()
        self.checker.check_states()

    async def _wait_until_expired(self) -> None:
        """Wait until retention has deleted all records. It can do so after the clocks are right."""
        group = RaftGroupId(self._group_of(0))
        self.loop.end_s = self.loop.time() + LIVENESS_S
        while True:
            hosts = [node.host for node in self.nodes.values() if node.host is not None]
            logs = [host.replicas[group].log for host in hosts if group in host.replicas]
            if all(log.start_offset == log.end_offset for log in logs):
                return
            await asyncio.sleep(0.05)

    async def _lose_a_leader_at_rest(self) -> None:
        """Kill the machine of a leader of quiesced groups, and start it again.

        Its groups must elect another leader, and return to the preferred one afterwards.
        """
        may_quiesce = self.swarm.quiesce_after_s < NEVER_S
        self.loop.end_s = self.loop.time() + LIVENESS_S
        while not (self.checker.led() and self.checker.can_lose_a_voter()):
            await asyncio.sleep(0.05)
        while not self.checker.led() or may_quiesce > self.checker.all_quiesced():
            await asyncio.sleep(0.05)
        victim = next(node for node in self.machines.members if node.leads())
        victims = self.workers.of_machine(victim.node_id)
        for each in victims:
            each.crash(power=False)
        while not self.checker.led():
            await asyncio.sleep(0.05)
        for each in victims:
            each.start()
        while not (
            all(each.ready for each in victims)
            and self.checker.converged()
            and self.checker.led()
            and self.checker.preferred_lead()
        ):
            await asyncio.sleep(0.05)

    async def _lose_all_power(self) -> None:
        """Wait until no sync is due, and cut the power of all nodes. No data may be lost."""
        nodes = self.machines.members
        self.loop.end_s = self.loop.time() + SYNC_S
        while not all(node.synced for node in nodes):
            await asyncio.sleep(0.01)
        self.loop.end_s = self.loop.time() + LIVENESS_S
        groups = {node.node_id: set(node.host.replicas) for node in nodes if node.host}
        for node in nodes:
            node.crash(power=True)
            node.start()
        while not all(self._holds(node, groups[node.node_id]) for node in nodes):
            await asyncio.sleep(0.05)
        while not self.checker.converged():
            await asyncio.sleep(0.05)

    def _holds(self, node: SimNode, groups: set[RaftGroupId]) -> bool:
        return node.ready and node.host is not None and groups <= node.host.replicas.keys()

    def _knows_all(self, node: SimNode) -> bool:
        return node.ready and len(node.metadata.nodes()) == len(self.nodes)

    def _check_all_read(self) -> None:
        swarm = self.swarm
        expected = swarm.producers * swarm.records_per_producer
        histories = [
            self.checker.history(self._group_of(number)) for number in range(swarm.partitions)
        ]
        committed = sum(len(history.records) for history in histories)
        acknowledged, given_up = self.workload.acknowledged, self.workload.given_up
        appended = committed - self.workload.restored
        if expected != acknowledged + given_up or not acknowledged <= appended <= expected:
            raise Violation(
                f"{expected} records were sent, {acknowledged} acknowledged, {given_up} have an "
                f"unknown outcome, {appended} are committed"
            )
        if self.workload.consumed + self.workload.skipped != committed * swarm.consumers:
            raise Violation(
                f"{committed} records were read {self.workload.consumed} times, and skipped "
                f"{self.workload.skipped} times because they were deleted"
            )

    def _group_of(self, partition: int, topic: str = TOPIC) -> int:
        group = self._groups.get((topic, partition))
        if group is None:
            group = self.machines.metadata.partition(topic, partition).group
            self._groups[topic, partition] = group
        return group

    def _state(self) -> str:
        """Describe the state of all clients, nodes and replicas."""
        lines = [self.workload.describe()]
        for node in self.nodes.values():
            lines.append(f"{node.node_id} {node.process.state.value}")
            for group, replica in node.host.replicas.items() if node.host else ():
                core, log = replica.core, replica.log
                lines.append(
                    f"  group {group} {core.role.value} term {core.term} leader {core.leader_id} "
                    f"commit {core.commit_index} applied {replica.applied_index} "
                    f"last {log.last_index} durable {log.durable_index}"
                )
            for damage in node.host.repairs.damage().values() if node.host else ():
                lines += [
                    f"  {each.path} lacks {each.indexes}: {each.outlook.value} {each.obstacle}"
                    for each in damage
                ]
        return "\n".join(lines)


def _settings(swarm: Swarm) -> NodeSettings:
    raft = RaftConfig(
        election_timeout_s=swarm.election_timeout_s,
        heartbeat_s=swarm.election_timeout_s / 3,
        max_append_bytes=swarm.max_append_bytes,
        coalesce_bytes=swarm.coalesce_bytes,
        max_inflight_bytes=max(swarm.max_inflight_bytes, swarm.max_append_bytes),
    )
    keys = KeyRing.generate("k1", rng_for(swarm.seed, "keys").randbytes) if swarm.encrypts else None
    settings = NodeSettings(
        replication=ReplicationConfig(
            raft=raft,
            state_interval_bytes=swarm.state_interval_bytes,
            quiesce_after_s=swarm.quiesce_after_s,
            idle_after_s=swarm.quiesce_after_s,
            loop_flush_s=swarm.loop_flush_s,
            journal=swarm.journal,
            small_backlog=0 if swarm.loading_s else ReplicationConfig().small_backlog,
            reserve_bytes=swarm.disk_bytes,
            disk_full_retry_s=0.2 if swarm.disk_bytes else 1.0,
            clock_interval_s=1.0 if swarm.wrong_clocks else 10.0,
            clock_tolerance_s=0.5 if swarm.wrong_clocks else 5.0,
        ),
        log=LogConfig(
            segment_bytes=swarm.segment_bytes,
            index_interval_bytes=256,
            tail_cache_bytes=swarm.tail_cache_bytes,
            fsync_interval_s=swarm.fsync_interval_s,
            keys=keys,
        ),
        limits=Limits(),
        cache_misses=swarm.cache_misses,
        loading_s=swarm.loading_s,
        scrubs="corruption" in swarm.faults,
        scrub_pause_s=swarm.scrub_pause_s,
        retention=RetentionConfig(
            interval_s=0.25,
            max_lag_s=swarm.max_lag_s,
            producer_memory_s=swarm.producer_memory_s,
            late_upload_s=LATE_REQUEST_S,
            min_upload_bytes=swarm.min_upload_bytes,
        ),
        balance=BalanceConfig(interval_s=0.2, rest_s=0.2, settle_s=0.4),
        executor=swarm.executor,
        disk_bytes=swarm.disk_bytes or None,
        max_drift=swarm.max_drift,
        max_skew_ms=swarm.max_skew_ms,
    )
    if swarm.max_pending_bytes:
        # The configuration demands room for the largest batch, which would take long to fill. A
        # replica without uncommitted batches accepts a batch of any size.
        object.__setattr__(settings.replication, "max_pending_bytes", swarm.max_pending_bytes)
    return settings
