"""Backs up a cluster under load and faults, restores it, and continues the load.

1. The *old* cluster runs like that of any other seed, while an operator backs up its nodes,
   or the whole cluster over the network.
2. It works on for a while, and is lost.
3. The restore creates the first nodes of the *new* cluster. :mod:`sim.restore.checks` checks them.
4. The same kinds of clients continue, the cluster grows to three nodes, and the faults begin
   again. From here on, this is a run like any other, whose histories begin with the restored
   batches. After backups over the network, the operator also restores one topic.
"""

import asyncio
import math
import random
import sys
import uuid
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final
from unittest.mock import patch

from quorumlog.backups.repair import Repair
from quorumlog.backups.restore import RestoredNode, restore
from quorumlog.errors import QuorumlogError, UnusableDirectory
from quorumlog.log.state_snapshot import load_newest
from quorumlog.server.node.storage import DataDirectory
from quorumlog.types import METADATA_GROUP
from sim import clock as clocks
from sim.clock import SimClock
from sim.coordination.ledger import Ledger
from sim.disk import SimDisk
from sim.groups.workload import with_members
from sim.history import Violation
from sim.isolation import captured_logs, garbage_collector_disabled
from sim.node import DATA_DIRECTORY
from sim.process import Process
from sim.restore import checks
from sim.restore.backups import BACKUPS, DATA, Backups
from sim.restore.over_the_network import ClusterBackups, small_limits
from sim.simulation import LIVENESS_S, START_S, Result, Simulation, SimulationFailed
from sim.swarm import Swarm, rng_for
from sim.workload import TOPIC
from support.faults.group_programs import CONSUMER_GROUPS, COPIERS, INPUTS, QUEUES

TELLERS: Final = ("teller", "teller")
LOCKERS: Final = ("locker", "locker")

BUCKET_SEEDS: Final = range(8_500_000, 9_000_000)
"""These have topics in object storage. The new cluster gets another bucket."""

_LATE_TABLE: Final = "late"
"""A table that no backup has. Both clusters create it."""

_NODES: Final = 3
_NEW_FAULTS_S: Final = 3.0
_DOWNTIMES_S: Final = (0.0, 1.0, 86_400.0)
_EPOCHS_MS: Final = (clocks.EPOCH_MS, 1_767_400_000_000)
"""In 2023 and in 2026. The revisions after a restore depend on the date."""


def with_restore(drawn: Swarm) -> Swarm:
    """Draw the clients of a seed with a restore."""
    rng = rng_for(drawn.seed, "restore")
    groups = rng.sample((COPIERS, *CONSUMER_GROUPS, *QUEUES), rng.choice((0, 1, 1, 1, 2)))
    kinds = rng.choice((TELLERS, TELLERS, LOCKERS, TELLERS + LOCKERS))
    if groups and rng.random() < 0.7:
        kinds = ()
    swarm = with_load(drawn, tuple(dict.fromkeys(groups)), kinds)
    if drawn.seed in BUCKET_SEEDS:
        return replace(swarm, backs_up_cluster=True, tiers=True)
    return replace(swarm, backs_up_cluster=rng.random() < 0.5)


def with_load(drawn: Swarm, groups: tuple[str, ...], kinds: tuple[str, ...]) -> Swarm:
    """Use two members of each group, and these clients of tables."""
    swarm = with_members(drawn, *groups, *groups)
    return replace(swarm, coordination=kinds, slow_disks=False, era="old")


def run(swarm: Swarm, echo: Callable[[str], None] | None = None) -> Result:
    """Run both clusters of a seed. Raises SimulationFailed."""
    epoch_ms = rng_for(swarm.seed, "date").choice(_EPOCHS_MS)
    with (
        garbage_collector_disabled(),
        patch.object(clocks, "EPOCH_MS", epoch_ms),
        small_limits(rng_for(swarm.seed, "limits of backups")),
    ):
        old = _OldCluster(swarm, echo)
        before = old.run()
        counts = Counter(before.coordination)
        try:
            with captured_logs(None):
                new = _NewCluster(old, echo)
        except Exception as error:
            if isinstance(error, UnusableDirectory) and old.has_moved:
                counts += old.backups.counts
                return replace(before, coordination={**counts, "refused restores": 1})
            raise SimulationFailed(swarm, error, old.trace, "during the restore") from error
        after = new.run()
        counts += old.backups.counts
        counts["restores"] = 1
        counts["inconsistent restores"] = int(not new.restored.is_consistent)
    return replace(
        after,
        digest=before.digest + after.digest,
        virtual_s=after.virtual_s - new.downtime_s,
        turns=before.turns + after.turns,
        messages=before.messages + after.messages,
        faults=before.faults + after.faults,
        records=before.records + after.records,
        elections=before.elections + after.elections,
        coordination=dict(counts + Counter(after.coordination)),
    )


class _Cluster(Simulation):
    """What the operator does in both clusters."""

    async def _lock_late_table(self) -> int:
        """Create the table, and return the token of a lock in it. Raises the errors of calls."""
        process, rng = Process("admin"), rng_for(self.swarm.seed, "admin")
        fabric, servers = self._world.fabric, self.machines.servers

        async def lock() -> int:
            async with fabric.new_client(servers, process, rng, LIVENESS_S / 4) as client:
                await client.create_topic(_LATE_TABLE, config={"table": True})
                async with client.table(_LATE_TABLE).lock("lock") as held:
                    return held.token

        return await self.loop.create_task(lock(), context=process.context())


class _OldCluster(_Cluster):
    """
    Attributes:
        has_moved: replicas were reassigned during the last round of backups. So the backups may
            lack a partition, and the restore may refuse them.
        has_removed: a log was compacted or has deleted records during the last round. So no
            consistent state may be left in the backups, and the restore may report that.
        before_last: with a restore to a time, what the last backup has. ``promised`` is then what
            the backup before has.
        late_token: of a lock that was acquired after the backups. 0: none was.
    """

    def __init__(self, swarm: Swarm, echo: Callable[[str], None] | None) -> None:
        super().__init__(swarm, echo)
        self._rng = rng_for(swarm.seed, "backups")
        self.backups: Backups | ClusterBackups = (
            ClusterBackups(self, self._rng)
            if swarm.backs_up_cluster
            else Backups(self.machines, self._rng, self.trace)
        )
        self.promised: checks.Promised
        self.before_last: checks.Promised | None = None
        self.has_moved = self.has_removed = False
        self.late_token = 0
        # The load lasts as long as the backups.
        self.groups.records, self.coordination.steps = math.inf, sys.maxsize

    async def _phases(self) -> None:
        await self._form()
        self._start_clients()
        backing_up = self.loop.spawn(Process("backups"), self._back_up(), "backups")
        await self._inject_faults()
        await backing_up
        # A drained or lost node can prevent this.
        with suppress(QuorumlogError):
            self.late_token = await self._lock_late_table()
        await asyncio.sleep(self._rng.uniform(0, 1))

    def _topics(self) -> list[tuple[str, dict[str, Any]]]:
        """In any order, because a backup copies them in that order."""
        topics = super()._topics()
        return self._rng.sample(topics, len(topics))

    async def _back_up(self) -> None:
        rng, duration_s = self._rng, self.swarm.fault_duration_s
        await asyncio.sleep(rng.uniform(0.5, duration_s / 2))
        at_first = checks.Promised.of(self), self._removed()
        has_earlier = rng.random() < (0.8 if self.swarm.backs_up_cluster else 0.4)
        if has_earlier:
            await self.backups.take(between_nodes_s=0.0, between_logs_s=0.01)
            await asyncio.sleep(rng.uniform(0, duration_s / 4))
        self.trace.add("the last round of backups begins")
        self.promised = checks.Promised.of(self)
        replicas, removed = self._replicas(), self._removed()
        scale = min(duration_s / 5, 1)  # tests ask for short runs
        await self.backups.take(
            between_nodes_s=scale * rng.choice((0.0, 0.3, 2.0)),
            between_logs_s=scale * rng.choice((0.02, 0.1, 0.3)),
        )
        if isinstance(self.backups, Backups):
            self.promised.allow_for_clocks(self.groups, self.backups.earliest_ms)
            self.has_moved = replicas != self._replicas()
        elif has_earlier and rng.random() < 0.5:
            self.backups.choose_time()
            if self.backups.time_ms is not None:
                self.before_last, (self.promised, removed) = self.promised, at_first
        self.has_removed = removed != self._removed()

    def _removed(self) -> list[object]:
        partitions = (
            each for topic in self.machines.metadata.topics() for each in topic.partitions
        )
        histories = (self.checker.history(each.group) for each in partitions)
        return [(each.starts[-1], each.compaction) for each in histories]

    def _replicas(self) -> list[object]:
        return [topic.partitions for topic in self.machines.metadata.topics()]


class _NewCluster(_Cluster):
    def __init__(self, old: _OldCluster, echo: Callable[[str], None] | None) -> None:
        """Restore the backups of ``old``. Raises the errors of the restore, and Violation."""
        self._old = old
        self._rng = rng_for(old.swarm.seed, "new cluster")
        self.downtime_s = self._rng.choice(_DOWNTIMES_S)
        clock = SimClock(old.loop, skew_ms=int(self.downtime_s * 1000))
        disks, self.restored = _restore(old.backups, clock, self._rng)
        old.trace.add(f"the restore ends: {self.restored}")
        if not (self.restored.is_consistent or old.has_removed):
            raise Violation(f"the backups have all batches, but {self.restored.notes}")
        identities = []
        for disk in disks:
            data = DataDirectory.open(disk, DATA)
            data.release()
            identities.append(data.identity)
        # Partitions have one replica at first, so no fault may destroy it.
        faults = tuple(each for each in old.swarm.faults if each not in ("corruption", "outage"))
        swarm = replace(
            old.swarm,
            era="new",
            faults=faults,
            moves=False,
            churns=False,
            replaces=False,
            fault_duration_s=_NEW_FAULTS_S,
            fault_interval_s=0.3,
        )
        super().__init__(swarm, echo, identities[0])
        self.loop.end_s = old.loop.time() + self.downtime_s + START_S
        self.loop.jump(old.loop.time() + self.downtime_s)
        self._first = self.nodes[identities[0].node_id]
        for identity, disk in zip(identities, disks, strict=True):
            self.nodes[identity.node_id].disk = disk
        self._restored_rows: dict[str, int] = {}
        if isinstance(old.backups, ClusterBackups):
            self.tiering.bucket.objects |= old.backups.new_bucket.objects

    async def _phases(self) -> None:
        self._read_disk(self._first.disk.copy())
        self._resume_ledgers()
        checks.check_positions(self.groups, self._old.promised)
        for node in self.nodes.values():
            node.start()
        await checks.resume_groups(
            self.groups,
            self._old.groups,
            self._old.promised,
            is_consistent=self.restored.is_consistent,
        )
        await checks.resume_transactions(self.coordination.evidence)
        if not self.restored.is_consistent:
            # Programs may repeat outputs, also those that the new cluster has just delivered.
            for history in self.checker.histories.values():
                history.forget_values()
        while not self._knows_all(self._first):
            await asyncio.sleep(0.05)
        self._start_clients()
        await asyncio.sleep(self._rng.uniform(0, 1))
        while len(self.nodes) < _NODES:
            # Configurations in the restored logs name the old nodes.
            self.machines.join(prefix="r")
            await asyncio.sleep(self._rng.uniform(0.01, 0.3))
        restoring = self.loop.spawn(Process("restore"), self._restore_topic(), "restore")
        await self._inject_faults()
        await restoring
        while not self._has_grown():
            await asyncio.sleep(0.05)
        token = await self._lock_late_table()
        await self._finish()
        self._check_tokens(token)

    async def _restore_topic(self) -> None:
        if isinstance(backups := self._old.backups, ClusterBackups):
            await asyncio.sleep(self._rng.uniform(0, _NEW_FAULTS_S))
            await backups.restore_topic(self, TOPIC, self._rng)
            backups.counts["restored topics"] += 1

    def _read_disk(self, disk: SimDisk) -> None:
        """Let the histories begin with the restored logs."""
        old = self._old
        snapshot = load_newest(disk, f"{DATA_DIRECTORY}/{METADATA_GROUP}", 1 << 63).snapshot
        self.checker.restore_metadata(snapshot)
        for topic in old.machines.metadata.topics():
            for partition in topic.partitions if topic.name != _LATE_TABLE else ():
                group = self._groups[topic.name, partition.partition] = partition.group
                batches = checks.read_restored(
                    disk,
                    self._first.clock,
                    old.checker.history(group),
                    old.promised.batches[group],
                    is_table=topic.config.table,
                    lacks_catalogs=topic.config._is_tiered,
                )
                self.checker.history(group).restore(batches)
                if topic.config._is_tiered:
                    self._check_uploads(f"{topic.name}/{partition.partition}", group)
                if isinstance(old.backups, ClusterBackups) and old.before_last is not None:
                    checks.check_time(
                        batches,
                        old.checker.history(group),
                        old.backups.time_ms or 0,
                        old.backups.taken[-2].manifest.logs[group].end.next_index - 1,
                        0 if self.restored.notes else old.before_last.batches[group],
                    )

    def _check_uploads(self, name: str, group: int) -> None:
        old, history = self._old.checker.history(group), self.checker.history(group)
        self.tiering.watch_restored(history)
        if history.first_offset > old.first_offset:
            raise Violation(f"{name} is restored without the records before {history.first_offset}")
        if not old.first_offset and any(f"{name}: goes back" in it for it in self.restored.notes):
            raise Violation(f"{name} has deleted nothing, but {self.restored.notes}")

    def _resume_ledgers(self) -> None:
        self.coordination.open_ledgers()
        self.groups.open_ledgers()
        for name, ledger in _ledgers_of(self).items():
            ledger.take_over()
            self._restored_rows[name] = len(ledger.rows)
        evidence, before = self.coordination.evidence, self._old.coordination.evidence
        evidence.targets |= before.targets
        if not self.restored.is_consistent:
            evidence.unchecked.update(before.targets)
        evidence.refused |= self._old.promised.refused
        evidence.locks |= {name: lock.after_restore() for name, lock in before.locks.items()}
        for partition in range(len(self.groups.ends)) if self.groups.names else ():
            history = self.checker.history(self._group_of(partition, INPUTS))
            self.groups.ends[partition] = len(history.records)

    def _has_grown(self) -> bool:
        topics = self.machines.metadata.topics()
        return all(len(each.replicas) == _NODES for topic in topics for each in topic.partitions)

    def _check_tokens(self, late_token: int) -> None:
        before = _ledgers_of(self._old)
        for name, ledger in _ledgers_of(self).items():
            checks.check_revisions(ledger, self._restored_rows[name], before[name])
        if late_token <= self._old.late_token:
            raise Violation(
                f"a table that was created after the backups has token {late_token} after "
                f"{self._old.late_token}"
            )


def _ledgers_of(cluster: Simulation) -> dict[str, Ledger]:
    return {**cluster.coordination.evidence.ledgers, **cluster.groups.ledgers}


def _restore_nodes(
    disk: SimDisk, paths: list[str], clock: SimClock, rng: random.Random
) -> RestoredNode:
    """Accept a result that is refused as inconsistent, which the checks then judge. They know all
    outputs, so a mere doubt about outputs must not excuse anything."""
    state = rng.getstate()
    try:
        restored = restore(disk, paths, DATA, clock)
    except UnusableDirectory as error:
        if "taken at the same time" not in str(error):
            raise
        rng.setstate(state)
        with patch.object(Repair, "_report_outputs", lambda *_: None):
            return restore(disk, paths, DATA, clock, allow_missing=True)
    if not restored.is_consistent:
        raise Violation(f"an inconsistent result was not refused: {restored.notes}")
    return restored


def _restore(
    backups: Backups | ClusterBackups, clock: SimClock, rng: random.Random
) -> tuple[list[SimDisk], RestoredNode]:
    """Run the restore, and cut the power: its result must be durable."""
    with patch.object(uuid, "uuid4", lambda: uuid.UUID(int=rng.getrandbits(128))):
        if isinstance(backups, ClusterBackups):
            return backups.restore(clock.wall_ms(), rng)
        disk = backups.storage.copy()
        restored = _restore_nodes(disk, list(backups.paths.values()), clock, rng)
    disk.crash()
    disk.remove_directory(BACKUPS)
    return [disk], restored
