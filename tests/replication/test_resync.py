"""A replica with a damaged log quarantines it, copies the log again, and grants no votes until
then."""

import asyncio
import errno
from dataclasses import replace
from random import Random
from typing import Any

import pytest
from structlog.testing import capture_logs

from quorumlog.errors import Corrupt, StorageError
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.log import Log, LogConfig
from quorumlog.log.segments.segment import DATA_START
from quorumlog.replication.catch_up import recovery
from quorumlog.replication.catch_up.resync import (
    MAX_QUARANTINED,
    ResyncMarker,
    check_not_lost,
    finish_replacement,
    is_recovering,
    quarantined_directories,
    read_marker,
    remove_marker,
    start_resync,
)
from quorumlog.replication.core.role import Role
from quorumlog.replication.replica import Replica
from quorumlog.types import NodeId, RaftGroupId, Term
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import FixedClock
from support.replica_cluster import GROUP, Cluster, draft, machine_of, values_of
from support.virtual_time import simulated
from support.waiting import until

DIRECTORY = "groups/7"
STATE = HardState(Term(12), NodeId("n3"))

# -- on disk -----------------------------------------------------------------------------------


def damaged_disk(seed: int = 1) -> SimDisk:
    disk = SimDisk(Random(seed))
    disk.make_directory(DIRECTORY)
    Log.open(disk, DIRECTORY, LogConfig(), FixedClock()).close()
    file = HardStateFile(disk, f"{DIRECTORY}/hard-state")
    file.save(STATE)
    file.close()
    disk.sync_directory(DIRECTORY)
    return disk


def hard_state_in(disk: SimDisk, directory: str = DIRECTORY) -> HardState:
    file = HardStateFile(disk, f"{directory}/hard-state")
    try:
        return file.load()
    finally:
        file.close()


def is_begun(disk: SimDisk) -> bool:
    """Whether the new directory is in place. Otherwise the old one must be."""
    assert hard_state_in(disk) == STATE
    assert not disk.exists(f"{DIRECTORY}.new")
    names = disk.list_directory(DIRECTORY)
    if f"{1:020}.log" in names:
        assert not is_recovering(disk, DIRECTORY)
        assert quarantined_directories(disk, DIRECTORY) == []
        return False
    assert is_recovering(disk, DIRECTORY)
    assert read_marker(disk, DIRECTORY) == ResyncMarker(5_000, 1, "rot")
    assert f"{1:020}.log" in disk.list_directory(f"{DIRECTORY}.damaged-1")
    return True


def test_the_new_directory_has_term_vote_and_a_resync_marker() -> None:
    disk = damaged_disk()
    assert start_resync(disk, DIRECTORY, "rot", 5_000) == f"{DIRECTORY}.damaged-1"
    assert is_begun(disk)
    remove_marker(disk, DIRECTORY)
    disk.crash()
    assert not is_recovering(disk, DIRECTORY)


def test_a_power_cut_at_every_call_leaves_the_old_directory_or_the_new_one() -> None:
    outcomes = set()
    for change in range(1, 30):
        for seed in range(8):
            disk = damaged_disk(seed * 100 + change)
            disk.crash_before(change)
            decided = False
            try:
                start_resync(disk, DIRECTORY, "rot", 5_000)
                decided = True
            except SimulatedCrash:
                pass
            disk.crash()
            finish_replacement(disk, DIRECTORY)
            disk.crash()
            begun = is_begun(disk)
            assert begun or not decided
            outcomes.add((decided, begun))
    assert outcomes == {(False, False), (False, True), (True, True)}


def test_an_interrupted_call_can_be_repeated() -> None:
    change = 0
    while True:
        change += 1
        disk = damaged_disk(change)
        disk.fail_at(change)
        try:
            start_resync(disk, DIRECTORY, "rot", 5_000)
        except (OSError, StorageError):
            finish_replacement(disk, DIRECTORY)
            if not is_begun(disk):
                start_resync(disk, DIRECTORY, "rot", 5_000)
            assert is_begun(disk)
        else:
            break
    assert change > 10


def test_without_term_and_vote_no_resync_starts() -> None:
    disk = damaged_disk()
    for byte_position in (20, 4116, 8212, 12308):
        disk.flip_bit(f"{DIRECTORY}/hard-state", byte_position, 1)
    with pytest.raises(Corrupt, match="term and vote"):
        start_resync(disk, DIRECTORY, "rot", 5_000)
    assert disk.list_directory("groups") == ["7"]


def test_quarantined_directories_have_a_limit_and_none_is_deleted() -> None:
    disk = damaged_disk()
    for number in range(1, MAX_QUARANTINED + 1):
        assert start_resync(disk, DIRECTORY, "rot", 0) == f"{DIRECTORY}.damaged-{number}"
    before = disk.list_directory("groups")
    with pytest.raises(StorageError, match="check the disk"):
        start_resync(disk, DIRECTORY, "rot", 0)
    assert disk.list_directory("groups") == before
    disk.remove_directory(f"{DIRECTORY}.damaged-1")
    assert start_resync(disk, DIRECTORY, "rot", 0) == f"{DIRECTORY}.damaged-{MAX_QUARANTINED + 1}"


def test_a_damaged_resync_marker_still_counts() -> None:
    disk = damaged_disk()
    start_resync(disk, DIRECTORY, "rot", 5_000)
    whole = disk.content(f"{DIRECTORY}/recovering")
    head = "8813000000000000" + "01000000" + "03000000" + "0000000000000000"
    assert whole.hex() == "514c5201" + "ae0dc9f6" + head + "726f74"
    for byte_position in range(len(whole)):
        disk.flip_bit(f"{DIRECTORY}/recovering", byte_position, 2)
        assert is_recovering(disk, DIRECTORY)
        assert read_marker(disk, DIRECTORY) is None
        disk.flip_bit(f"{DIRECTORY}/recovering", byte_position, 2)
    disk.open(f"{DIRECTORY}/recovering").truncate(0)
    assert is_recovering(disk, DIRECTORY)
    assert read_marker(disk, DIRECTORY) is None


def test_a_deleted_log_is_noticed() -> None:
    disk = damaged_disk()
    check_not_lost(disk, DIRECTORY)
    disk.remove(f"{DIRECTORY}/{1:020}.log")
    with pytest.raises(Corrupt, match="was in use"):
        check_not_lost(disk, DIRECTORY)
    start_resync(disk, DIRECTORY, "gone", 0)
    check_not_lost(disk, DIRECTORY)
    disk.make_directory("groups/8")
    check_not_lost(disk, "groups/8")


def test_a_log_without_a_header_is_noticed_if_term_and_vote_exist() -> None:
    """A file as a crash leaves it while it is created, or as a file system check empties it."""
    disk = damaged_disk()
    segment = f"{DIRECTORY}/{1:020}.log"
    for size_bytes in (0, 64, DATA_START):
        disk.open(segment).truncate(size_bytes)
        with pytest.raises(Corrupt):
            check_not_lost(disk, DIRECTORY)
    disk.remove(f"{DIRECTORY}/hard-state")
    check_not_lost(disk, DIRECTORY)


def test_a_recovering_replica_without_term_and_vote_stays_closed() -> None:
    disk = damaged_disk()
    start_resync(disk, DIRECTORY, "rot", 0)
    disk.remove(f"{DIRECTORY}/hard-state")
    with pytest.raises(Corrupt, match="term and vote"):
        check_not_lost(disk, DIRECTORY)
    with pytest.raises(Corrupt, match="term and vote"):
        start_resync(disk, DIRECTORY, "rot", 0)


# -- in a group --------------------------------------------------------------------------------


async def cluster_with(count: int = 40, size: int = 3) -> tuple[Cluster, Replica]:
    cluster = Cluster(size)
    cluster.log_config = replace(cluster.log_config, segment_bytes=4096, tail_cache_bytes=0)
    await cluster.open()
    leader = await cluster.leader()
    for number in range(count):
        await leader.propose(draft(b"%d/" % number + bytes(300)))
    await until(lambda: all(r.applied_index == leader.log.last_index for r in here(cluster)))
    return cluster, leader


def here(cluster: Cluster) -> list[Replica]:
    return [host.replicas[GROUP] for host in cluster.hosts.values() if GROUP in host.replicas]


def replica_on(cluster: Cluster, node: NodeId) -> Replica:
    return cluster.hosts[node].replicas[GROUP]


def follower_of(cluster: Cluster, leader: Replica) -> NodeId:
    return next(node for node in cluster.nodes if cluster.replicas[node] is not leader)


def segments_on(cluster: Cluster, node: NodeId) -> list[str]:
    directory = f"groups/{GROUP}"
    names = cluster.disks[node].list_directory(directory)
    return [f"{directory}/{name}" for name in names if name.endswith(".log")]


def rot(cluster: Cluster, node: NodeId, segment: int) -> None:
    """Flip a bit in the first batch of a segment."""
    cluster.disks[node].flip_bit(segments_on(cluster, node)[segment], DATA_START + 90, 3)


def report_damage(cluster: Cluster, node: NodeId) -> None:
    """Report corruption that is in no segment, so that no single batches can be repaired."""
    host, process = cluster.hosts[node], cluster.wire.processes[node]
    process.context().run(host.report_damage, GROUP, Corrupt("file", 1, "this", "that"))


def has_recovered(cluster: Cluster, node: NodeId, leader: Replica) -> bool:
    replica = cluster.hosts[node].replicas.get(GROUP)
    return (
        replica is not None
        and replica.failure is None
        and not replica.core.recovering
        and replica.applied_index == leader.log.last_index
        and values_of(replica) == values_of(leader)
        and not is_recovering(cluster.disks[node], f"groups/{GROUP}")
    )


@simulated
async def test_a_log_found_corrupt_at_open_is_quarantined_and_copied_again() -> None:
    cluster, leader = await cluster_with()
    lost = follower_of(cluster, leader)
    # Without the marks, nothing tells where the log ends.
    cluster.power_cut(lost)
    cluster.disks[lost].zero(segments_on(cluster, lost)[-1], 0, DATA_START)
    term = leader.core.term
    await cluster.open_node(lost)
    again = replica_on(cluster, lost)
    assert again.core.recovering
    assert again.core.term == term
    assert again.log.last_index == 0
    await leader.propose(draft(b"meanwhile"))
    await until(lambda: has_recovered(cluster, lost, leader))
    assert quarantined_directories(cluster.disks[lost], f"groups/{GROUP}") == [
        f"groups/{GROUP}.damaged-1"
    ]
    await cluster.close()


@simulated
async def test_a_leader_that_finds_corruption_steps_down_and_resyncs() -> None:
    cluster, leader = await cluster_with()
    node = cluster.node_of(leader)
    values = list(values_of(leader))
    machine = machine_of(leader)
    rot(cluster, node, 1)
    report_damage(cluster, node)
    assert leader.failure is not None
    del cluster.replicas[node]
    new = await cluster.leader()
    await new.propose(draft(b"next"))
    await until(lambda: has_recovered(cluster, node, new))
    again = replica_on(cluster, node)
    assert machine_of(again) is machine
    assert machine.values[: len(values)] == values
    assert sorted(set(machine.applied)) == machine.applied, "something was applied twice"
    await cluster.close()


@pytest.mark.long
@simulated
async def test_a_resyncing_replica_does_not_elect_one_intact_replica_of_three() -> None:
    cluster, leader = await cluster_with()
    lost = follower_of(cluster, leader)
    # It does not know where its log has ended.
    cluster.power_cut(lost)
    cluster.disks[lost].remove_directory(f"groups/{GROUP}")
    cluster.wire.cut.add(lost)
    await cluster.open_node(lost)
    await until(lambda: leader.serving)
    third = next(n for n in cluster.nodes if n not in (lost, cluster.node_of(leader)))
    await leader.propose(draft(b"the two others have this"))
    # The leader has failed for good. One complete replica of three is left.
    cluster.power_cut(cluster.node_of(leader))
    cluster.wire.cut.clear()
    with capture_logs() as logs:
        await asyncio.sleep(recovery.LEADERLESS_WARNING_S + 10)
    assert not replica_on(cluster, third).serving
    assert replica_on(cluster, lost).core.recovering
    assert replica_on(cluster, lost).core.role is Role.FOLLOWER
    (entry,) = [line for line in logs if line["event"] == "recovering_without_leader"]
    assert "quorumlog log repair" in entry["way_out"]
    # The first one is back, so there is a leader again, and soon a third voter.
    node = cluster.node_of(leader)
    await cluster.open_node(node)
    await until(lambda: any(replica.serving for replica in here(cluster)))
    new = next(replica for replica in here(cluster) if replica.serving)
    assert replica_on(cluster, lost) is not new
    await until(lambda: has_recovered(cluster, lost, new))
    await cluster.close()


@pytest.mark.parametrize("size", [2, 4])
@simulated
async def test_half_of_the_replicas_refill_the_other_half(size: int) -> None:
    cluster, leader = await cluster_with(5, size)
    values = list(values_of(leader))
    lost = [cluster.node_of(leader), follower_of(cluster, leader)][: size // 2]
    for node in lost:
        report_damage(cluster, node)
        del cluster.replicas[node]
    new = await cluster.leader()
    await until(lambda: all(has_recovered(cluster, node, new) for node in lost))
    assert values_of(new) == values
    await cluster.close()


@simulated
async def test_a_replica_with_an_emptied_log_resyncs_before_it_votes() -> None:
    cluster, leader = await cluster_with(2)
    node = follower_of(cluster, leader)
    await cluster.hosts[node].close()
    (segment,) = segments_on(cluster, node)
    for name in cluster.disks[node].list_directory(f"groups/{GROUP}"):
        if name not in ("hard-state", "lock"):
            cluster.disks[node].remove(f"groups/{GROUP}/{name}")
    cluster.disks[node].open(segment, create=True).close()
    cluster.wire.cut.add(node)
    await cluster.open_node(node)
    assert replica_on(cluster, node).core.recovering
    cluster.wire.cut.clear()
    await until(lambda: has_recovered(cluster, node, leader))
    await cluster.close()


@simulated
async def test_a_replica_without_term_and_vote_resyncs_in_a_later_term() -> None:
    cluster, leader = await cluster_with(2)
    node = follower_of(cluster, leader)
    await cluster.hosts[node].close()
    voted_in = hard_state_in(cluster.disks[node], f"groups/{GROUP}").term
    cluster.disks[node].remove(f"groups/{GROUP}/hard-state")
    await cluster.open_node(node)
    assert replica_on(cluster, node).core.recovering
    assert replica_on(cluster, node).core.term > voted_in
    del cluster.replicas[node]
    await until(lambda: any(has_recovered(cluster, node, r) for r in here(cluster) if r.serving))
    await cluster.close()


@simulated
async def test_a_replica_without_term_and_vote_stays_closed_if_no_list_has_it() -> None:
    cluster, leader = await cluster_with(2)
    node = follower_of(cluster, leader)
    await cluster.hosts[node].close()
    cluster.disks[node].remove(f"groups/{GROUP}/hard-state")
    cluster.disks[node].remove("groups.list")
    before = cluster.disks[node].list_directory(f"groups/{GROUP}")
    with pytest.raises(Corrupt, match="term and vote"):
        await cluster.open_node(node)
    assert cluster.disks[node].list_directory(f"groups/{GROUP}") == before
    await cluster.close()


@simulated
async def test_a_recovering_replica_still_recovers_after_a_restart() -> None:
    cluster, leader = await cluster_with()
    lost = follower_of(cluster, leader)
    report_damage(cluster, lost)
    await until(lambda: replica_on(cluster, lost).core.recovering)
    cluster.power_cut(lost)
    cluster.wire.cut.add(lost)
    await cluster.open_node(lost)
    assert replica_on(cluster, lost).core.recovering
    cluster.wire.cut.clear()
    await until(lambda: has_recovered(cluster, lost, leader))
    await cluster.close()


@pytest.mark.long
@simulated
async def test_a_power_cut_at_any_moment_of_it_is_fine() -> None:
    clusters = []  # what has died in them is kept from the destructors
    for delay_ms in range(0, 120, 4):
        cluster, leader = await cluster_with(12)
        clusters.append(cluster)
        lost = follower_of(cluster, leader)
        report_damage(cluster, lost)
        await asyncio.sleep(delay_ms / 1000)
        cluster.power_cut(lost)
        await cluster.open_node(lost)
        await until(lambda c=cluster, n=lost, r=leader: has_recovered(c, n, r))
        await cluster.close()


@simulated
async def test_the_only_voter_stays_closed_and_logs_what_to_do() -> None:
    cluster, leader = await cluster_with(size=1)
    node = cluster.node_of(leader)
    with capture_logs() as logs:
        report_damage(cluster, node)
        await asyncio.sleep(1)
    (entry,) = [line for line in logs if line["event"] == "only_copy_damaged"]
    assert "quorumlog log repair" in entry["way_out"]
    assert replica_on(cluster, node) is leader
    await leader.propose(draft(b"what is whole is served"))
    # After a crash the last segment is read at open.
    cluster.power_cut(node)
    rot(cluster, node, -1)
    with pytest.raises(Corrupt):
        await cluster.open_node(node)
    assert cluster.disks[node].list_directory("groups") == [str(GROUP)]


@simulated
async def test_a_replica_with_too_many_quarantined_directories_stays_closed() -> None:
    cluster, leader = await cluster_with(5)
    lost = follower_of(cluster, leader)
    for _ in range(MAX_QUARANTINED):
        report_damage(cluster, lost)
        await until(lambda: has_recovered(cluster, lost, leader))
    with capture_logs() as logs:
        report_damage(cluster, lost)
        await asyncio.sleep(2)
    assert replica_on(cluster, lost).failure is not None
    (entry,) = [line for line in logs if line["event"] == "group_stays_closed"]
    assert "check the disk" in entry["error"]
    await leader.propose(draft(b"the others go on"))
    await cluster.hosts[lost].delete_group(RaftGroupId(GROUP))
    assert cluster.disks[lost].list_directory("groups") == []
    await cluster.close()


@simulated
async def test_an_answer_from_before_the_loss_does_not_complete_the_recovery() -> None:
    cluster, leader = await cluster_with()
    lost = follower_of(cluster, leader)
    answers: list[tuple[Any, ...]] = []
    deliver = cluster.wire.handlers[lost]

    def hold_back(sender: NodeId, group: RaftGroupId, payload: memoryview) -> None:
        if payload[0] == 67:
            answers.append((sender, group, bytes(payload)))
        else:
            deliver(sender, group, payload)

    cluster.wire.handlers[lost] = hold_back
    report_damage(cluster, lost)
    await until(lambda: len(answers) > 1)
    await until(lambda: replica_on(cluster, lost).log.last_index == leader.log.last_index)
    report_damage(cluster, lost)
    await asyncio.sleep(1)
    asked_before = answers[0]
    sender, group, payload = asked_before
    deliver(sender, group, memoryview(payload))
    await asyncio.sleep(1)
    assert replica_on(cluster, lost).core.recovering
    cluster.wire.handlers[lost] = deliver
    await until(lambda: has_recovered(cluster, lost, leader))
    await cluster.close()


@simulated
async def test_a_replica_that_cannot_be_opened_again_yet_can_be_deleted_at_once() -> None:
    cluster, leader = await cluster_with(5)
    lost = follower_of(cluster, leader)
    host, disk = cluster.hosts[lost], cluster.disks[lost]
    rename = disk.rename

    def refuse(source: str, target: str) -> None:
        raise OSError(errno.EIO, "Input/output error", source)

    disk.rename = refuse
    report_damage(cluster, lost)
    await asyncio.sleep(5)
    assert "Input/output error" in host.inactive()[RaftGroupId(GROUP)]
    disk.rename = rename
    async with asyncio.timeout(0.5):
        await host.delete_group(RaftGroupId(GROUP))
    assert host.replicas == {}
    await cluster.close()
