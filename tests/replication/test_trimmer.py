"""The start of a group's log is the committed one on every replica, also after a restart."""

import asyncio
from dataclasses import replace

import pytest

from quorumlog.errors import Closed
from quorumlog.log.config import LogConfig
from quorumlog.log.state_snapshot import StateSnapshot, load_newest, save_snapshot
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.replica import Replica
from quorumlog.replication.state_machine import LogStart
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import Index, NodeId, Offset
from support.replica_cluster import GROUP, Cluster, draft
from support.virtual_time import simulated
from support.waiting import until

RECORD = bytes(300)
DIRECTORY = "groups/1"
RARELY = ReplicationConfig(state_interval_bytes=1 << 40)
EVERY_BATCH = ReplicationConfig(state_interval_bytes=1)


async def cluster_with(
    size: int, records: int, config: ReplicationConfig = RARELY
) -> tuple[Cluster, Replica]:
    """Records of their own batches, about three in a segment, applied on all members."""
    cluster = Cluster(size, machine=PartitionMachine)
    cluster.log_config = LogConfig(segment_bytes=1200, index_interval_bytes=256)
    await cluster.open(config)
    leader = await cluster.leader()
    for _ in range(records):
        await leader.propose(draft(RECORD))
    return cluster, leader


def machine_of(replica: Replica) -> PartitionMachine:
    machine = replica.state_machine
    assert isinstance(machine, PartitionMachine)
    return machine


async def trim(leader: Replica, offset: int, free_index: int) -> LogStart:
    start = await leader.propose(machine_of(leader).start_draft(offset, free_index))
    assert isinstance(start, LogStart)
    return start


def segments_of(cluster: Cluster, node: NodeId) -> list[str]:
    names = cluster.disks[node].list_directory(DIRECTORY)
    return [name for name in names if name.endswith(".log")]


@simulated
async def test_all_logs_start_at_the_committed_start() -> None:
    cluster, leader = await cluster_with(3, 10)
    cut_off = next(node for node in cluster.nodes if node != cluster.node_of(leader))
    cluster.wire.cut.add(cut_off)
    assert await trim(leader, 7, 6) == LogStart(Offset(7), Index(6))
    assert leader.log.start_offset == 7
    assert cluster.replicas[cut_off].log.start_offset == 0
    cluster.wire.cut.clear()
    await until(lambda: all(each.log.start_offset == 7 for each in cluster.replicas.values()))
    states = {each.state_machine.snapshot() for each in cluster.replicas.values()}
    assert len(states) == 1
    await cluster.close()


@simulated
async def test_an_uncommitted_start_changes_no_log() -> None:
    cluster, leader = await cluster_with(3, 5)
    cluster.wire.cut.add(cluster.node_of(leader))
    outcome = leader.propose(machine_of(leader).start_draft(4, 3))
    await asyncio.sleep(0.1)
    assert leader.log.start_offset == 0
    await cluster.close()
    assert outcome.exception() is not None


@simulated
async def test_segments_with_only_deleted_records_are_removed_if_no_member_needs_them() -> None:
    cluster, leader = await cluster_with(1, 13)
    before = segments_of(cluster, NodeId("n0"))
    await trim(leader, 12, 5)
    # The segment with index 5 is the second one, which has batches that other members may need.
    assert await leader.trimmer.remove_deleted(1 << 40) == 1
    assert segments_of(cluster, NodeId("n0")) == before[1:]
    await trim(leader, 12, 12)
    assert await leader.trimmer.remove_deleted(9) == 2
    assert await leader.trimmer.remove_deleted(1 << 40) == 1
    assert leader.log.start_index > 9
    await cluster.close()


@simulated
async def test_segments_that_the_core_does_not_know_as_durable_stay() -> None:
    cluster, leader = await cluster_with(1, 13)
    await trim(leader, 12, 12)
    # This is the time between the end of a flush and the next turn of the event loop.
    leader.core.durable_index = Index(5)
    assert await leader.trimmer.remove_deleted(1 << 40) == 1
    assert leader.log.start_index <= 5
    await cluster.close()


@simulated
async def test_the_last_segment_is_sealed_as_soon_as_all_in_it_is_deleted() -> None:
    cluster, leader = await cluster_with(1, 2)
    await trim(leader, 2, 3)
    await trim(leader, 2, 4)
    assert leader.log.active_base_offset == 2
    assert await leader.trimmer.remove_deleted(1 << 40) == 1
    assert len(segments_of(cluster, NodeId("n0"))) == 1
    assert leader.log.last_index == 5
    await cluster.close()


@simulated
async def test_a_roll_seals_the_last_segment_without_a_further_batch() -> None:
    cluster, leader = await cluster_with(1, 1)
    before = len(segments_of(cluster, NodeId("n0")))
    leader.trimmer.roll()
    await until(lambda: len(segments_of(cluster, NodeId("n0"))) == before + 1)
    infos, _ = await leader.trimmer.segments_before_damage()
    assert (infos[-1].is_active, infos[-1].base_offset) == (True, 1)
    await cluster.close()


@simulated
async def test_a_few_segments_in_memory_are_described_without_a_thread(monkeypatch) -> None:
    cluster, leader = await cluster_with(1, 1)
    with monkeypatch.context() as patch:
        patch.setattr(leader.trimmer, "_executor", None)
        assert await leader.trimmer.segments_before_damage() == (leader.log.segments(), None)
    await cluster.close()


@pytest.mark.parametrize("config", [RARELY, EVERY_BATCH], ids=["from the log", "from the state"])
@pytest.mark.parametrize("is_clean", [True, False], ids=["stopped", "killed"])
@simulated
async def test_a_restart_keeps_the_start(config: ReplicationConfig, is_clean: bool) -> None:
    cluster, leader = await cluster_with(1, 12, config)
    node = NodeId("n0")
    await trim(leader, 8, 8)
    assert await leader.trimmer.remove_deleted(1 << 40) > 0
    state = leader.state_machine.snapshot()
    await asyncio.sleep(0.1)
    disk = cluster.disks[node].copy()
    await cluster.close()
    if not is_clean:
        cluster.disks[node] = disk
    await cluster.open_node(node, config)
    replica = cluster.replicas[node]
    await until(lambda: replica.serving)
    assert replica.log.start_offset == 8
    assert replica.log.start_index > 1
    assert replica.high_watermark.value == 12
    assert replica.state_machine.snapshot() == state
    await cluster.close()


@simulated
async def test_the_state_advances_the_start_of_a_log_with_an_older_mark() -> None:
    cluster, leader = await cluster_with(1, 6, EVERY_BATCH)
    node = NodeId("n0")
    old = cluster.disks[node].copy()
    await trim(leader, 5, 0)
    await leader.trimmer.save_state()
    saved = load_newest(cluster.disks[node], DIRECTORY, 1 << 40).snapshot
    assert saved is not None
    await cluster.close()
    for name in old.list_directory(DIRECTORY):
        if name.endswith(".state"):
            old.remove(f"{DIRECTORY}/{name}")
    cluster.disks[node] = old
    with_state(cluster, saved)
    await cluster.open_node(node, EVERY_BATCH)
    assert cluster.replicas[node].log.start_offset == 5
    await cluster.close()


def with_state(cluster: Cluster, saved: StateSnapshot) -> None:
    """Give the log, which ends before ``saved`` was made, that state with the index of its own last
    batch."""
    as_of_before = replace(saved, index=Index(saved.index - 1))
    save_snapshot(cluster.disks[NodeId("n0")], DIRECTORY, as_of_before)


@simulated
async def test_a_configuration_is_saved_before_its_batch_is_removed() -> None:
    cluster, leader = await cluster_with(1, 6)
    node = NodeId("n0")
    members = Members(tuple(cluster.nodes), (NodeId("learner"),))
    await leader.change_members(members)
    for _ in range(8):
        await leader.propose(draft(RECORD))
    await trim(leader, 14, 14)
    cluster.disks[node].capacity_bytes = 0
    assert await leader.trimmer.remove_deleted(1 << 40) == 2
    assert leader.log.start_index <= 8, "the configuration is batch 8"
    cluster.disks[node].capacity_bytes = None
    assert await leader.trimmer.remove_deleted(1 << 40) > 0
    assert leader.log.start_index > 8
    saved = load_newest(cluster.disks[node], DIRECTORY, 1 << 40).snapshot
    assert saved is not None
    assert Members.decode(saved.configuration) == members
    disk = cluster.disks[node].copy()
    await cluster.close()
    cluster.disks[node] = disk
    await cluster.open_node(node, RARELY)
    assert cluster.replicas[node].core.members == members
    await cluster.close()


async def after_a_move(config: ReplicationConfig) -> tuple[Cluster, Replica, NodeId, Members]:
    """A group of three whose logs start after the batch that made a node a learner, and a stopped
    follower."""
    cluster, leader = await cluster_with(3, 6, config)
    node = next(node for node in cluster.nodes if node != cluster.node_of(leader))
    members = Members(tuple(cluster.nodes), (NodeId("learner"),))
    await leader.change_members(members)
    for _ in range(8):
        await leader.propose(draft(RECORD))
    await trim(leader, 14, 14)
    replicas = list(cluster.replicas.values())
    await until(lambda: all(each.applied_index == leader.applied_index for each in replicas))
    await asyncio.sleep(0.1)
    follower = cluster.replicas[node]
    assert await follower.trimmer.remove_deleted(1 << 40) > 0
    assert follower.log.start_index > 8, "the configuration is batch 8"
    await cluster.hosts[node].close()
    return cluster, leader, node, members


def states_of(cluster: Cluster, node: NodeId) -> list[str]:
    names = cluster.disks[node].list_directory(DIRECTORY)
    return [f"{DIRECTORY}/{name}" for name in names if name.endswith(".state")]


@simulated
async def test_a_replica_that_lost_its_configuration_with_its_states_resyncs() -> None:
    cluster, _, node, members = await after_a_move(EVERY_BATCH)
    for path in states_of(cluster, node):
        cluster.disks[node].flip_bit(path, 60, 3)
    cluster.wire.cut.add(node)
    await cluster.open_node(node, EVERY_BATCH)
    replica = cluster.hosts[node].replicas[GROUP]
    assert (replica.log.last_index, replica.core.recovering) == (0, True)
    cluster.wire.cut.clear()
    await until(lambda: not cluster.hosts[node].replicas[GROUP].core.recovering)
    await until(lambda: cluster.hosts[node].replicas[GROUP].core.members == members)
    await cluster.close()


@simulated
async def test_a_later_configuration_in_the_log_replaces_lost_states() -> None:
    cluster, leader, node, _ = await after_a_move(EVERY_BATCH)
    await cluster.open_node(node, EVERY_BATCH)
    later = Members(tuple(cluster.nodes), (NodeId("other"),))
    await leader.change_members(later)
    replica = cluster.replicas[node]
    await until(lambda: replica.applied_index == leader.applied_index)
    await cluster.hosts[node].close()
    for path in states_of(cluster, node):
        cluster.disks[node].flip_bit(path, 60, 3)
    await cluster.open_node(node, EVERY_BATCH)
    core = cluster.replicas[node].core
    assert (core.members, core.recovering) == (later, False)
    await cluster.close()


@simulated
async def test_the_configuration_of_an_unreadable_state_applies() -> None:
    cluster, _, node, members = await after_a_move(EVERY_BATCH)
    disk = cluster.disks[node]
    newest = load_newest(disk, DIRECTORY, 1 << 40).snapshot
    assert newest is not None
    for path in states_of(cluster, node):
        disk.remove(path)
    save_snapshot(disk, DIRECTORY, replace(newest, state=b"of a later release"))
    await cluster.open_node(node, EVERY_BATCH)
    replica = cluster.hosts[node].replicas[GROUP]
    assert replica.log.start_index > 8
    assert (replica.core.members, replica.core.recovering) == (members, False)
    await cluster.close()


@simulated
async def test_a_log_without_its_first_batches_and_without_states_is_opened() -> None:
    cluster, leader = await cluster_with(3, 8)
    await trim(leader, 6, 6)
    node = next(node for node in cluster.nodes if node != cluster.node_of(leader))
    follower = cluster.replicas[node]
    await until(lambda: follower.applied_index == leader.applied_index)
    await asyncio.sleep(0.1)
    assert await follower.trimmer.remove_deleted(1 << 40) > 0
    cluster.power_cut(node)
    assert states_of(cluster, node) == []
    await cluster.open_node(node, RARELY)
    replica = cluster.replicas[node]
    assert replica.log.start_index > 1
    assert (replica.core.members, replica.core.recovering) == (leader.core.members, False)
    await cluster.close()


@simulated
async def test_a_close_waits_for_the_work_in_progress() -> None:
    cluster, leader = await cluster_with(1, 13)
    await trim(leader, 12, 12)
    removing = asyncio.create_task(leader.trimmer.remove_deleted(1 << 40))
    await asyncio.sleep(0)
    removing.cancel()
    await cluster.close()
    assert len(segments_of(cluster, NodeId("n0"))) == 1
    with pytest.raises(Closed):
        await leader.trimmer.segments_before_damage()
