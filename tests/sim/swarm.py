"""The settings of a seed: the size of the cluster, the network, the clients, and the faults.

This is swarm testing: every seed disables most kinds of faults. So each kind occurs alone and in
many combinations, and does not hide others.
"""

import random
from dataclasses import dataclass, field, replace
from typing import Any

from quorumlog.log.config import FSYNC_ALWAYS, FSYNC_INTERVAL
from quorumlog.replication.journal.config import JournalConfig
from sim.executor import ExecutorSpeed
from sim.network import LinkQuality

FAULTS = (
    "power",
    "kill",
    "stop",
    "pause",
    "partition",
    "isolate",
    "one_way",
    "slow_network",
    "clock_jump",
    "transfer",
    "reset",
    "crash_at_message",
    "io_error",
    "disk_full",
)

REPLACED_AFTER_S = 5
"""The smallest value that the setting of the cluster allows."""

_REPLACEMENT_FAULTS_S = 12.0
_REPLACEMENT_FAULT_INTERVAL_S = 4.0
_OTHER_FAULTS = 1
"""Duration, interval and number of other faults in seeds in which failed nodes are replaced."""

NEVER_S = float("inf")
"""As ``quiesce_after_s``, it keeps groups active from their first proposal on."""

_INTERVAL_SHARE = 0.15
"""The share of seeds whose topics have ``fsync=interval``."""

_MOVING_SHARE = 0.25
"""The share of seeds in which replicas are reassigned and voters change."""

_CHURNING_SHARE = 0.6
"""The share of these in which nodes join and are removed."""

_REPLACING_SHARE = 0.25
"""The share of seeds with reassignments in which the cluster replaces failed nodes."""

_LIMITED_SHARE = 0.2
"""The share of seeds with retention, and of those in which a client deletes records."""

_PAUSED_LEADER_SHARE = 0.2
"""The share of seeds in which partitioned leaders are paused."""

_SLOW_DISKS_SHARE = 0.1
"""The share of seeds with slow disks (:mod:`sim.slow_disks`)."""

_CORRUPTION_SHARE = 0.2
"""The share of seeds in which synced data is lost."""


LONG_MEMORY_S = 24 * 3600.0
"""Longer than any run: partitions forget no producer."""

_RECREATION_SHARE = 0.05
"""The share of seeds without reassignments in which a topic is deleted and created again."""


@dataclass(frozen=True, slots=True)
class Swarm:
    seed: int
    nodes: int
    partitions: int
    election_timeout_s: float
    fsync: str
    """The setting of the topics. The metadata is always synced."""
    fsync_interval_s: float
    segment_bytes: int
    tail_cache_bytes: int
    max_append_bytes: int
    max_inflight_bytes: int
    coalesce_bytes: int
    state_interval_bytes: int
    link: LinkQuality
    executor: ExecutorSpeed
    max_drift: float
    max_skew_ms: int
    faults: tuple[str, ...]
    fault_interval_s: float
    fault_duration_s: float
    producers: int
    records_per_producer: int
    record_bytes: int
    burst: int
    batch_bytes: int
    consumers: int
    retention_records: int
    """A setting of the topic, like ``retention_ms``. -1: no limit."""
    retention_ms: int
    trims: bool
    """A client deletes records before random offsets."""
    max_lag_s: float
    """The time for which files are kept for a follower that lacks them."""
    loop_flush_s: float
    """0: only the executor flushes, which takes virtual time."""
    quiesce_after_s: float
    """See ``ReplicationConfig``. In some seeds, groups with proposals never quiesce."""
    moves: bool
    """An operator reassigns replicas. The cluster has more nodes than a partition has replicas."""
    churns: bool
    """Nodes join and are removed."""
    replaces: bool
    """The cluster replaces nodes that are silent for ``REPLACED_AFTER_S``, and some nodes are down
    for a longer time. Gossip reports failed nodes."""
    slow_disks: bool
    """Flushes of some disks take up to seconds (:mod:`sim.slow_disks`)."""
    surveyors: int
    """The number of clients whose history is checked for linearizability."""
    holders: int
    """The number of clients with fencing tokens and checkpoints."""
    producer_memory_s: float = LONG_MEMORY_S
    """A partition remembers batches for this time, also without their records."""
    journal: JournalConfig = field(default_factory=JournalConfig)
    recreates_topic: bool = False
    """A topic is deleted, created again, and gets more partitions, while its clients continue."""
    reports_failures: bool = False
    """Gossip reports failed nodes, although the cluster does not replace them."""
    keyed: int = 0
    """The number of clients that append to keys with expected versions."""
    deciders: int = 0
    """The number of clients whose decisions compete (:mod:`sim.decisions`)."""
    decision_cleanup: str = ""
    """What removes records of their topic: scavenge or retention. Empty: nothing."""
    cleanup: str = ""
    """The setting of a compacted topic (:mod:`sim.compaction`). Empty: there is none."""
    coordination: tuple[str, ...] = ()
    """The kinds of the clients of tables and locks (:mod:`sim.coordination.workload`)."""
    groups: tuple[str, ...] = ()
    """The group of each member and worker (:mod:`sim.groups.workload`)."""
    kafka: tuple[str, ...] = ()
    """The kinds of the clients of Kafka's protocol (:mod:`sim.kafka.workload`)."""
    kafka_groups: str = ""
    """Where the groups of these clients are stored (:mod:`sim.kafka.seeds`)."""
    kafka_topic: str = ""
    """What happens to the records of their topic. Empty: they stay on the disks."""
    transactions: bool = False
    """These clients are those of :mod:`sim.transactions.workload`."""
    protocols: tuple[str, ...] = ()
    """They are those of :mod:`sim.seats.workload`, and use these group protocols in turn."""
    purges: bool = False
    """Partitions are purged after very few aborted transactions."""
    long_cut: bool = False
    """After the other faults, one node is cut off from the others (:mod:`sim.kafka.long_cut`)."""
    max_pending_bytes: int = 0
    """The limit of uncommitted bytes in each replica. 0: the default, which no seed reaches."""
    balances: bool = False
    """The cluster balances itself, and a topic is brought back (:mod:`sim.operations`)."""
    tiers: bool = False
    """Old records move to a bucket (:mod:`sim.tiering`)."""
    min_upload_bytes: int = 0
    """Smaller uploads wait for their turn. With 0, all records leave the disks at once."""
    quotas: bool = False
    """All topics have rates, and a tenant reaches its limits (:mod:`sim.quotas`)."""
    has_workers: bool = False
    """Machines have several workers, and crash with all of them (:mod:`sim.workers`)."""
    disk_bytes: int = 0
    """The size of each disk (:mod:`sim.machine_faults`). 0: no limit."""
    wrong_clocks: bool = False
    """The wall clock of one node is wrong by minutes to days."""
    cache_misses: float = 0.0
    """The share of reads that the page cache cannot serve (:mod:`sim.page_cache`)."""
    loading_s: float = 0.0
    """How long a table or a key index takes to load (:mod:`sim.slow_loading`)."""
    encrypts: bool = False
    """The logs are encrypted."""
    scrub_pause_s: float = 0.3
    """The pause between two passes of the scrubber, in seeds with corruption."""
    real_transport: bool = False
    """Messages between nodes pass through the real streams (:mod:`sim.streams.cluster`)."""
    era: str = ""
    """Tells the cluster that is backed up from the restored one (:mod:`sim.restore.simulation`), so
    that their values and request ids differ. Empty: the seed has no restore."""
    backs_up_cluster: bool = False
    """The backups are taken over the network, and not from the directories of the nodes."""

    @staticmethod
    def drawn(seed: int) -> "Swarm":
        rng = rng_for(seed, "swarm")
        faults = tuple(fault for fault in FAULTS if rng.random() < 0.4)
        quiesce_rng = rng_for(seed, "sleep")
        fsync_rng = rng_for(seed, "fsync")
        fsync = FSYNC_ALWAYS
        if fsync_rng.random() < _INTERVAL_SHARE:
            fsync = FSYNC_INTERVAL
            faults = tuple(fault for fault in faults if fault != "power")
        if rng_for(seed, "rot").random() < _CORRUPTION_SHARE:
            faults = (*faults, "corruption")
        if rng_for(seed, "nap").random() < _PAUSED_LEADER_SHARE:
            faults = (*faults, "pause_leader")
        moves_rng = rng_for(seed, "moves")
        moves = moves_rng.random() < _MOVING_SHARE
        drawn = Swarm(
            seed=seed,
            moves=moves,
            churns=moves and rng_for(seed, "churn").random() < _CHURNING_SHARE,
            replaces=moves and rng_for(seed, "replace").random() < _REPLACING_SHARE,
            nodes=rng.choice((3, 3, 3, 3, 5)),
            partitions=rng.choice((1, 1, 2)) * quiesce_rng.choice((1, 1, 3)),
            election_timeout_s=rng.choice((0.15, 0.3)),
            fsync=fsync,
            fsync_interval_s=fsync_rng.choice((0.01, 0.1)),
            segment_bytes=rng.choice((1024, 4096, 1 << 20)),
            tail_cache_bytes=rng.choice((0, 2048, 1 << 20)),
            max_append_bytes=rng.choice((256, 4096, 1 << 20)),
            max_inflight_bytes=rng.choice((4096, 1 << 20)),
            coalesce_bytes=rng_for(seed, "coalesce").choice((0, 512, 64 * 1024)),
            state_interval_bytes=rng_for(seed, "state").choice((1, 25_000, 125_000, 1 << 26)),
            link=_draw_link(rng),
            executor=_draw_executor(rng),
            max_drift=rng.choice((0.0, 0.0, 0.01, 0.1)),
            max_skew_ms=rng.choice((0, 100, 60_000)),
            faults=faults,
            fault_interval_s=rng.choice((0.05, 0.15, 0.4)),
            fault_duration_s=rng.uniform(1.0, 5.0),
            producers=rng.choice((1, 2)),
            records_per_producer=rng.choice((10, 40, 100)),
            record_bytes=rng.choice((16, 16, 300)),
            burst=rng.choice((1, 3, 8, 20)),
            batch_bytes=rng.choice((1, 64, 1 << 20)),
            consumers=rng.choice((1, 1, 2)),
            **_draw_deletion(rng_for(seed, "deletion")),
            slow_disks=rng_for(seed, "slow disks").random() < _SLOW_DISKS_SHARE,
            loop_flush_s=rng_for(seed, "loop_flush").choice((0.0, 0.0, 0.001)),
            quiesce_after_s=quiesce_rng.choice((0.02, 0.1, 0.4, NEVER_S)),
            surveyors=rng_for(seed, "surveyors").choice((0, 0, 0, 1, 2, 3)),
            holders=rng_for(seed, "holders").choice((0, 0, 0, 0, 2, 3)),
            keyed=rng_for(seed, "keyed").choice((0, 0, 0, 0, 0, 0, 2, 3)),
            producer_memory_s=rng_for(seed, "memory").choice((0.0, 0.5, LONG_MEMORY_S)),
            cache_misses=rng_for(seed, "page cache").choice((0.0, 0.0, 0.1, 1.0)),
            journal=_draw_journal(rng_for(seed, "journal")),
            recreates_topic=not moves and rng_for(seed, "renewal").random() < _RECREATION_SHARE,
        )
        if moves:
            drawn = replace(drawn, nodes=moves_rng.choice((4, 4, 5)))
        if drawn.slow_disks:
            drawn = with_slow_disks(drawn)
        return _with_few_faults(drawn) if drawn.replaces else drawn

    @property
    def may_cut_power(self) -> bool:
        """Whether nodes may lose power at any time. With ``interval``, acknowledged records may not
        be synced."""
        return self.fsync == FSYNC_ALWAYS

    @property
    def may_destroy(self) -> bool:
        """Whether a node may be destroyed. Its replicas are lost, so no other data may be lost."""
        return self.churns and "corruption" not in self.faults

    @property
    def forgets_producers(self) -> bool:
        """Whether a partition may forget the last batches of a producer."""
        may_expire = self.producer_memory_s < LONG_MEMORY_S or self.wrong_clocks
        return may_expire and (self.deletes or self.tiers)

    @property
    def deletes(self) -> bool:
        """Whether records may be deleted before all consumers have read them."""
        return self.trims or max(self.retention_records, self.retention_ms) > 0


def with_slow_disks(drawn: Swarm) -> Swarm:
    """Enable slow disks. Then no flush runs in the event loop, where it takes no virtual time."""
    return replace(drawn, slow_disks=True, loop_flush_s=0.0)


def _with_few_faults(drawn: Swarm) -> Swarm:
    """Reduce the other faults, because the cluster replaces no node while a second one is down."""
    return replace(
        drawn,
        faults=("outage", *drawn.faults[:_OTHER_FAULTS]),
        fault_interval_s=_REPLACEMENT_FAULT_INTERVAL_S,
        fault_duration_s=_REPLACEMENT_FAULTS_S,
    )


def _draw_deletion(rng: random.Random) -> dict[str, Any]:
    """Draw the settings for deletion. Most seeds delete no records."""
    has_limits = rng.random() < _LIMITED_SHARE
    return {
        "trims": rng.random() < _LIMITED_SHARE,
        "retention_records": rng.choice((2, 5, 20)) if has_limits else -1,
        "retention_ms": rng.choice((-1, -1, 1500)) if has_limits else -1,
        "max_lag_s": rng.choice((0.0, 0.5, 1e6)),
    }


def rng_for(seed: int, concern: str) -> random.Random:
    """Return the random generator for one concern of a seed.

    Each concern has a separate one, so that an additional draw does not change the others. Another
    name of a concern changes what all seeds do.
    """
    return random.Random(f"{seed}/{concern}")


def _draw_journal(rng: random.Random) -> JournalConfig:
    """With small limits, a run of seconds rolls, trims, fills and removes its journals."""
    return JournalConfig(
        max_bytes=rng.choice((16 * 1024, 128 * 1024, 1 << 28)),
        max_append_bytes=rng.choice((512, 4096)),
        max_deferred_bytes=rng.choice((4096, 1 << 20)),
        checkpoint_s=rng.choice((0.5, 2.0, 10.0)),
    )


def _draw_link(rng: random.Random) -> LinkQuality:
    def perhaps(chance: float) -> float:
        return chance if rng.random() < 0.3 else 0.0

    return LinkQuality(
        longest_s=rng.choice((0.001, 0.005, 0.02)),
        slow_chance=perhaps(0.05),
        slow_s=rng.choice((0.1, 0.5)),
        loss=perhaps(rng.uniform(0.01, 0.2)),
        duplicate=perhaps(rng.uniform(0.01, 0.3)),
        reorder=rng.random() < 0.3,
        stream_break=perhaps(rng.uniform(0.005, 0.05)),
    )


def _draw_executor(rng: random.Random) -> ExecutorSpeed:
    return ExecutorSpeed(
        longest_s=rng.choice((0.001, 0.003, 0.02)),
        slow_chance=rng.choice((0.0, 0.0, 0.1)),
        slow_s=rng.choice((0.1, 0.4)),
    )
