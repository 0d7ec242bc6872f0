"""Retention: the leader proposes deletions, and every replica removes its own segments."""

import asyncio

import pytest
from structlog.testing import capture_logs

from quorumlog.errors import ConfigError
from quorumlog.log.config import LogConfig
from quorumlog.log.segments.segment import DATA_START
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.replica import Replica
from quorumlog.server.cleaning.retention import (
    SEGMENTS_PER_TURN,
    RetentionConfig,
    RetentionReconciler,
    free_index_of,
)
from quorumlog.server.control.loop import ReconcileLoop
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import NodeId
from sim.clock import SimClock
from support.replica_cluster import GROUP, Cluster, draft
from support.virtual_time import simulated
from support.waiting import until

RECORD = bytes(300)
LONG = RetentionConfig(interval_s=1.0, max_lag_s=1000.0)


class Kept:
    """A topic ``t`` with one partition, and a reconciler on each node."""

    def __init__(self, size: int, config: RetentionConfig = LONG, **limits: int) -> None:
        self.cluster = Cluster(size, machine=PartitionMachine)
        self.cluster.log_config = LogConfig(segment_bytes=1200, index_interval_bytes=256)
        self.metadata = MetadataState()
        self.config = config
        self.replication = ReplicationConfig()
        self.apply(
            pb.Command(
                create_topic=pb.CreateTopic(
                    name="t", partitions=1, replicas=size, candidates=self.cluster.nodes
                )
            )
        )
        self.limit(**limits)
        self.reconcilers: dict[NodeId, RetentionReconciler] = {}
        self.loops: dict[NodeId, ReconcileLoop] = {}

    def apply(self, command: pb.Command) -> None:
        result = self.metadata.apply(command.SerializeToString(), self.metadata.applied_index + 1)
        assert not result.error, result.message

    def limit(self, **limits: int) -> None:
        config = pb.TopicConfig(**limits)
        self.apply(pb.Command(alter_topic=pb.AlterTopic(name="t", config=config)))

    async def open(self) -> Replica:
        await self.cluster.open(self.replication)
        for node in self.cluster.nodes:
            self.reconcilers[node] = RetentionReconciler(
                node_id=node,
                host=self.cluster.hosts[node],
                metadata=self.metadata,
                clock=self.cluster.hosts[node].clock,
                config=self.config,
                confirm=lambda: asyncio.sleep(0, result=True),
            )
        return await self.cluster.leader()

    def run(self) -> list[asyncio.Task[None]]:
        """Reconcile on every node, periodically and when its disk is almost full."""
        tasks = []
        for node, reconciler in self.reconcilers.items():
            loop = self.loops[node] = ReconcileLoop(interval_s=self.config.interval_s)
            self.cluster.hosts[node].space.on_low(loop.trigger)
            loop.trigger()
            tasks.append(asyncio.create_task(loop.run(reconciler)))
        return tasks

    async def turns(self, count: int = 4) -> None:
        """Delete what is due on all nodes, ``count`` times, with time for the steps in between."""
        for _ in range(count):
            for reconciler in self.reconcilers.values():
                await reconciler.delete_due()
            await asyncio.sleep(0.2)

    @property
    def starts(self) -> list[int]:
        return [replica.log.start_offset for replica in self.cluster.replicas.values()]

    def bytes_of(self, node: NodeId) -> int:
        disk, directory = self.cluster.disks[node], f"groups/{GROUP}"
        names = [name for name in disk.list_directory(directory) if name.endswith(".log")]
        return sum(disk.open_readonly(f"{directory}/{name}").size_bytes() for name in names)


async def produce(leader: Replica, count: int) -> None:
    for _ in range(count):
        await leader.propose(draft(RECORD))


async def trim(leader: Replica, offset: int) -> None:
    machine = leader.state_machine
    assert isinstance(machine, PartitionMachine)
    await leader.propose(machine.start_draft(offset, 0))


@simulated
async def test_records_over_a_limit_are_deleted_with_their_files_on_all_replicas() -> None:
    kept = Kept(3, retention_records=6)
    leader = await kept.open()
    await produce(leader, 30)
    before = {node: kept.bytes_of(node) for node in kept.cluster.nodes}
    await kept.turns()
    assert len(set(kept.starts)) == 1
    # At most a quarter of the limit remains in excess: then the active segment is rolled.
    assert 30 - 6 - 4 <= kept.starts[0] <= 30 - 6
    for node, replica in kept.cluster.replicas.items():
        assert kept.bytes_of(node) < before[node]
        assert replica.log.start_index > 15
    assert len({each.state_machine.snapshot() for each in kept.cluster.replicas.values()}) == 1
    await kept.cluster.close()


@pytest.mark.parametrize("limits", [{"retention_bytes": 1 << 16}, {"retention_ms": 5000}])
@simulated
async def test_retention_by_size_and_by_age_deletes_old_records(limits: dict[str, int]) -> None:
    kept = Kept(1, **limits)
    leader = await kept.open()
    await produce(leader, 60)
    await asyncio.sleep(6)
    await produce(leader, 4)
    await kept.turns()
    start = leader.log.start_offset
    # By size, some of the first 60 records remain. By age, only those in one segment do.
    assert 40 <= start <= 60
    await kept.turns(2)
    assert leader.log.start_offset == start
    await kept.cluster.close()


@simulated
async def test_an_idle_partition_becomes_empty_and_causes_no_further_writes() -> None:
    kept = Kept(3, retention_ms=2000)
    leader = await kept.open()
    await produce(leader, 7)
    await asyncio.sleep(3)
    await kept.turns()
    await asyncio.sleep(3)
    await kept.turns()
    assert kept.starts == [7, 7, 7]
    assert all(each.log.start_index > 7 for each in kept.cluster.replicas.values())
    last_index = leader.log.last_index
    for _ in range(3):
        await asyncio.sleep(3)
        await kept.turns(2)
    assert leader.log.last_index == last_index
    await kept.cluster.close()


@simulated
async def test_records_are_deleted_only_while_a_limit_is_set() -> None:
    kept = Kept(1)
    leader = await kept.open()
    await produce(leader, 12)
    await kept.turns()
    assert kept.starts == [0]
    kept.limit(retention_records=6)
    await kept.turns()
    start = leader.log.start_offset
    assert 0 < start <= 6
    kept.limit(retention_records=-1)
    await produce(leader, 12)
    await kept.turns()
    assert leader.log.start_offset == start
    await kept.cluster.close()


@simulated
async def test_deleted_records_are_removed_from_the_disks_up_to_the_last_one() -> None:
    kept = Kept(3)
    leader = await kept.open()
    await produce(leader, 10)
    await trim(leader, 10)
    await until(lambda: kept.starts == [10, 10, 10])
    await kept.turns()
    for replica in kept.cluster.replicas.values():
        assert replica.log.start_index > 10
        assert len(replica.log.segments()) == 1
    await produce(leader, 1)
    assert leader.high_watermark.value == 11
    await kept.cluster.close()


@simulated
async def test_deleted_records_remain_on_disk_for_a_follower_that_needs_them() -> None:
    kept = Kept(3, retention_records=6)
    leader = await kept.open()
    behind = next(node for node in kept.cluster.nodes if node != kept.cluster.node_of(leader))
    await produce(leader, 3)
    kept.cluster.wire.cut.add(behind)
    await produce(leader, 27)
    await kept.turns()
    assert leader.log.start_offset >= 20
    assert leader.log.start_index <= 5, "the follower has the no-op and three records"
    kept.cluster.wire.cut.clear()
    await until(lambda: kept.cluster.replicas[behind].high_watermark.value == 30)
    await until(lambda: len(set(kept.starts)) == 1)
    await kept.turns()
    assert all(each.log.start_index > 15 for each in kept.cluster.replicas.values())
    await kept.cluster.close()


@simulated
async def test_files_do_not_remain_for_a_follower_that_is_silent_for_too_long() -> None:
    kept = Kept(3, RetentionConfig(interval_s=1.0, max_lag_s=5.0), retention_records=6)
    leader = await kept.open()
    await produce(leader, 3)
    behind = next(node for node in kept.cluster.nodes if node != kept.cluster.node_of(leader))
    kept.cluster.wire.cut.add(behind)
    await produce(leader, 27)
    now_s = SimClock(asyncio.get_running_loop()).monotonic_s
    assert free_index_of(leader, now_s(), 5.0) <= 5
    await kept.turns(2)
    assert leader.log.start_index <= 5
    await asyncio.sleep(6)
    assert free_index_of(leader, now_s(), 5.0) == leader.applied_index
    await kept.turns()
    assert leader.log.start_index > 15
    assert free_index_of(kept.cluster.replicas[behind], now_s(), 5.0) == 0
    await kept.cluster.close()


@simulated
async def test_one_turn_removes_a_limited_number_of_files() -> None:
    kept = Kept(1)
    kept.cluster.log_config = LogConfig(segment_bytes=1024, index_interval_bytes=256)
    leader = await kept.open()
    for _ in range(SEGMENTS_PER_TURN + 10):
        await leader.propose(draft(bytes(900)))
    await trim(leader, leader.high_watermark.value)
    reconciler = kept.reconcilers[NodeId("n0")]
    assert await reconciler.delete_due(), "the command that gives the files free"
    await asyncio.sleep(0.2)
    before = len(leader.log.segments())
    assert await reconciler.delete_due()
    assert before - len(leader.log.segments()) <= SEGMENTS_PER_TURN
    await kept.turns()
    assert len(leader.log.segments()) == 1
    assert not await reconciler.delete_due()
    await kept.cluster.close()


@simulated
async def test_retention_runs_periodically_and_after_a_trigger() -> None:
    kept = Kept(1, RetentionConfig(interval_s=50.0), retention_records=6)
    leader = await kept.open()
    await produce(leader, 12)
    (task,) = kept.run()
    await until(lambda: leader.log.start_offset > 0)
    await asyncio.sleep(5)
    start = leader.log.start_offset
    await produce(leader, 12)
    await asyncio.sleep(5)
    assert leader.log.start_offset == start
    kept.loops[NodeId("n0")].trigger()
    await until(lambda: leader.log.start_offset > start)
    task.cancel()
    await kept.cluster.close()


@simulated
async def test_a_fenced_or_closed_replica_does_not_stop_retention() -> None:
    kept = Kept(1, retention_records=6)
    leader = await kept.open()
    await produce(leader, 12)
    await leader.close()
    assert not await kept.reconcilers[NodeId("n0")].delete_due()
    leader.failure = OSError("broken on purpose")
    assert not await kept.reconcilers[NodeId("n0")].delete_due()


@pytest.mark.parametrize("wrong", [{"interval_s": 0.0}, {"max_lag_s": -1.0}])
def test_invalid_settings_are_refused(wrong: dict[str, float]) -> None:
    with pytest.raises(ConfigError):
        RetentionConfig(**wrong)


STATES = ReplicationConfig(state_interval_bytes=1000)
"""Snapshots are saved so often that a start reads only a small part of the log."""


def damage_a_header(kept: Kept, node: NodeId, number: int, byte_position: int = 16) -> None:
    """Damage a header in a sealed segment while the node is down."""
    disk, directory = kept.cluster.disks[node], f"groups/{GROUP}"
    names = sorted(name for name in disk.list_directory(directory) if name.endswith(".log"))
    disk.flip_bit(f"{directory}/{names[number]}", byte_position, 0)


@pytest.mark.parametrize("byte_position", [16, DATA_START + 16], ids=["segment", "batch"])
@simulated
async def test_a_damaged_header_does_not_stop_retention_without_another_copy(byte_position) -> None:
    kept = Kept(1, retention_records=6)
    kept.replication = STATES
    leader = await kept.open()
    await produce(leader, 30)
    segments = leader.log.segments()
    node = kept.cluster.nodes[0]
    kept.cluster.power_cut(node)
    damage_a_header(kept, node, 5, byte_position)
    leader = await kept.open()
    await kept.turns()
    first_kept = next(each for each in segments if each.next_offset > 30 - 6)
    assert leader.log.start_offset == first_kept.base_offset > segments[5].base_offset
    assert leader.log.start_index == first_kept.first_index
    assert leader.failure is None
    await kept.cluster.close()


@simulated
async def test_a_replica_is_repaired_after_retention_found_damage() -> None:
    kept = Kept(3, retention_records=6)
    kept.replication = STATES
    leader = await kept.open()
    await produce(leader, 30)
    node = next(each for each in kept.cluster.nodes if each != kept.cluster.node_of(leader))
    for each in kept.cluster.nodes:
        kept.cluster.power_cut(each)
    damage_a_header(kept, node, 5)
    await kept.open()
    assert kept.cluster.replicas[node].failure is None
    await kept.turns(10)
    replicas = {each: kept.cluster.hosts[each].replicas[GROUP] for each in kept.cluster.nodes}
    assert kept.cluster.hosts[node].counts.corruptions == 1
    await until(lambda: len({replica.applied_index for replica in replicas.values()}) == 1)
    assert len({replica.log.start_offset for replica in replicas.values()}) == 1
    await kept.cluster.close()


DAY_MS = 86_400_000


def set_clock(kept: Kept, leader: Replica, skew_ms: int) -> None:
    """Set the wall clock of the leader's node."""
    clock = kept.cluster.hosts[kept.cluster.node_of(leader)]._clocks._own
    assert isinstance(clock, SimClock)
    clock.skew_ms = skew_ms


def set_clocks(kept: Kept, *skews_ms: int) -> None:
    """Set the wall clocks of all nodes, the leader's first."""
    replicas = sorted(kept.cluster.replicas.values(), key=lambda replica: not replica.serving)
    for replica, skew_ms in zip(replicas, skews_ms, strict=True):
        set_clock(kept, replica, skew_ms)


@pytest.mark.long
@simulated
async def test_a_leader_whose_clock_is_ahead_does_not_delete_young_records() -> None:
    kept = Kept(3, retention_ms=30_000)
    leader = await kept.open()
    await produce(leader, 30)
    await asyncio.sleep(5)
    set_clock(kept, leader, 2 * DAY_MS)
    await produce(leader, 4)
    await kept.turns()
    assert kept.starts == [0, 0, 0]
    # Records that the process has seen for the whole time are that old, whatever the clocks show.
    for _ in range(12):
        await asyncio.sleep(3)
        await kept.turns(1)
    assert set(kept.starts) == {34}
    await kept.cluster.close()


@simulated
async def test_records_of_a_leader_whose_clock_is_behind_are_not_deleted_early() -> None:
    kept = Kept(3, retention_ms=30_000)
    leader = await kept.open()
    await asyncio.sleep(1)
    set_clock(kept, leader, -2 * DAY_MS)
    await produce(leader, 30)
    others = [each for each in kept.cluster.replicas.values() if each is not leader]
    leader.transfer_leadership(kept.cluster.node_of(others[0]))
    await until(lambda: others[0].serving)
    await produce(others[0], 4)
    await kept.turns()
    assert kept.starts == [0, 0, 0]
    await kept.cluster.close()


@simulated
async def test_a_single_node_deletes_nothing_when_its_clock_is_set_forward() -> None:
    kept = Kept(1, retention_ms=30_000)
    leader = await kept.open()
    await kept.turns(1)
    await produce(leader, 30)
    set_clock(kept, leader, 2 * DAY_MS)
    await kept.turns()
    assert kept.starts == [0]
    await kept.cluster.close()


@simulated
async def test_nothing_is_deleted_when_all_clocks_are_set_forward_together() -> None:
    kept = Kept(3, retention_ms=30_000)
    leader = await kept.open()
    await produce(leader, 30)
    await asyncio.sleep(1)
    await kept.turns(1)
    set_clocks(kept, *[2 * DAY_MS] * 3)
    await asyncio.sleep(12)
    await kept.turns()
    assert kept.starts == [0, 0, 0]
    await kept.cluster.close()


@pytest.mark.long
@pytest.mark.parametrize(
    "skews_ms",
    [
        (0, 60_000),
        (60_000, 0),
        (0, 60_000, 2 * DAY_MS),
        (60_000, 2 * DAY_MS, 0),
        (400 * DAY_MS, 0, 0),
    ],
)
@simulated
async def test_old_records_are_deleted_after_a_restart_although_clocks_disagree(
    skews_ms: tuple[int, ...],
) -> None:
    kept = Kept(len(skews_ms), retention_ms=DAY_MS)
    kept.cluster.skews_ms = dict.fromkeys(kept.cluster.nodes, -10 * DAY_MS)
    await produce(await kept.open(), 30)
    for node, skew_ms in zip(kept.cluster.nodes, skews_ms, strict=True):
        kept.cluster.power_cut(node)
        kept.cluster.skews_ms[node] = skew_ms
    await produce(await kept.open(), 20)
    await kept.turns(12)
    assert 20 < min(kept.starts) <= 30
    await kept.cluster.close()


@simulated
async def test_records_with_future_timestamps_are_deleted_after_their_real_age() -> None:
    kept = Kept(1, retention_ms=30_000)
    leader = await kept.open()
    set_clock(kept, leader, 2 * DAY_MS)
    await produce(leader, 30)
    set_clock(kept, leader, 0)
    for _ in range(12):
        await asyncio.sleep(5)
        await kept.turns(1)
    # The last records did not fill a segment.
    assert kept.starts == [30]
    await kept.cluster.close()


def test_a_deletion_is_logged_once_with_its_reason() -> None:
    @simulated
    async def scenario() -> None:
        kept = Kept(3, retention_records=6)
        leader = await kept.open()
        await produce(leader, 30)
        await kept.turns()
        await kept.turns()
        start = kept.starts[0]
        deleted = [each for each in logs if each["event"] == "records_deleted"]
        assert sum(each["records"] for each in deleted) == start
        assert {each["reason"] for each in deleted} == {"records"}
        assert deleted[0]["partition"] == "t/0"
        assert deleted[0]["bytes"] > 0
        removed = [each for each in logs if each["event"] == "segments_removed"]
        assert sum(each["next_offset"] - each["first_offset"] for each in removed) == 3 * start
        await kept.cluster.close()

    with capture_logs() as logs:
        scenario()
