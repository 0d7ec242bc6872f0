"""A move checks the room on the disks before it begins and while it copies, and can be given up."""

import asyncio
import errno

import pytest

from quorumlog._base.ports import Space
from quorumlog._base.runtime.system import SystemClock, SystemDisk
from quorumlog.backups.copying import copy_node
from quorumlog.backups.restore import restore
from quorumlog.errors import InvalidArgument, UnsafeChange, UnusableDirectory
from quorumlog.log.key_index.store import Changes, Covered
from quorumlog.server.admin.cluster import ClusterAdmin
from quorumlog.server.admin.worker_count import WorkerCount
from quorumlog.server.control.key_indexes import FileKeyStores
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.node.identity import Identity, IdentityFile
from quorumlog.server.status.reports.usage import Usage
from quorumlog.server.status.room import DiskRoom, Shortage
from server.broker.test_machines import called_at
from sim.restore.backups import DATA
from support.small_moves import MIB, PARTITION_BYTES, SmallDisks

DISK_BYTES, MARGIN_BYTES = 800 * MIB, 100 * MIB


def find_shortages(moving, reports):
    return DiskRoom(moving, reports).shortages


def move(group, *to, index=None):
    return PartitionInfo(0, group, ("a",), to, reassignment_index=index or group)


def disk(free_mib, sizes=()):
    return Usage({group: mib * MIB for group, mib in sizes}, Space(DISK_BYTES, free_mib * MIB))


SOURCE = disk(0, [(1, 200), (2, 200), (3, 50)])


def test_a_move_must_leave_an_eighth_of_a_small_disk_free_and_a_gibibyte_of_a_large_one():
    assert not find_shortages([move(1, "b")], {"a": SOURCE, "b": disk(300)})
    assert find_shortages([move(1, "b")], {"a": SOURCE, "b": disk(299)}) == {
        1: Shortage("b", 200 * MIB, 0, MARGIN_BYTES, 299 * MIB)
    }
    large = Usage({}, Space(1 << 40, 1224 * MIB))
    assert not find_shortages([move(1, "b")], {"a": SOURCE, "b": large})


def test_a_small_replica_moves_to_a_large_disk_that_is_nearly_full():
    source = Usage({1: MIB, 2: 50 * MIB})
    for free_mib, waiting in ((900, set()), (850, {2}), (129, {2}), (128, {1, 2})):
        reports = {"a": source, "b": Usage({}, Space(1 << 40, free_mib * MIB))}
        assert find_shortages([move(1, "b"), move(2, "b")], reports).keys() == waiting


def test_each_pick_takes_the_room_of_its_replica_and_without_room_the_first_node_waits():
    room = DiskRoom([move(1, "b")], {"a": SOURCE, "b": disk(400), "c": disk(300)})
    assert [room.pick(move(group), ["b", "c"]) for group in (2, 3, 2)] == ["c", "b", "b"]


def test_earlier_moves_to_any_worker_of_a_machine_count_and_one_that_waits_holds_up_no_other():
    moves = [move(3, "b"), move(2, "b+1-x"), move(1, "b")]
    found = find_shortages(moves, {"a": SOURCE, "b": disk(400), "b+1-x": disk(400)})
    assert found == {2: Shortage("b+1-x", 200 * MIB, 200 * MIB, MARGIN_BYTES, 400 * MIB)}


def test_a_move_that_copies_keeps_its_room_and_needs_only_its_rest_and_half_the_margin():
    moves = [move(1, "b"), move(2, "b")]
    assert find_shortages(moves, {"a": SOURCE, "b": disk(350, [(2, 10)])}).keys() == {1}
    assert find_shortages(moves, {"a": SOURCE, "b": disk(100, [(2, 150)])}).keys() == {1}
    assert find_shortages(moves, {"a": SOURCE, "b": disk(99, [(2, 150)])}).keys() == {1, 2}


def test_a_move_that_waits_for_one_disk_takes_no_room_on_another():
    reports = {"a": SOURCE, "b": disk(300), "c": disk(100)}
    assert find_shortages([move(1, "b", "c"), move(2, "b")], reports).keys() == {1}


def test_the_key_index_of_a_replica_needs_room_too(tmp_path):
    stores = FileKeyStores(SystemDisk(), str(tmp_path))
    store = stores.open(1)
    store.write(Changes(), Covered(1, b""))
    store.close()
    source = Usage({1: 200 * MIB}, index_sizes=stores.sizes())
    (shortage,) = find_shortages([move(1, "b")], {"a": source, "b": disk(300)}).values()
    assert shortage.needed_bytes > 200 * MIB


async def started(cluster, *nodes):
    await cluster.start("n1")
    return await cluster.fill(*nodes)


@pytest.mark.long
def test_a_move_without_room_waits_with_the_numbers_and_begins_when_there_is_room(caplog):
    async def scenario(cluster):
        (group,) = await started(cluster, "n1")
        cluster.leave_free("n2", PARTITION_BYTES)
        await cluster.assign(group, "n2")
        for _ in range(200):
            await asyncio.sleep(0.05)
            assert cluster.copied_bytes("n2", group) == 0
        assert "partitions_without_leader" not in caplog.text
        assert cluster.waiting() == {
            "big/0": "it needs 1.0 MiB on n2, whose disk has 0.9 MiB free and keeps 0.1 MiB for "
            "other writes"
        }
        cluster.leave_free("n2", 2 * PARTITION_BYTES)
        await cluster.until(lambda: cluster.holders(group) == ("n2",) and not cluster.waiting())
        assert cluster.has_all_records(group)

    SmallDisks(3).run(scenario)


@pytest.mark.long
def test_moves_of_two_leaders_do_not_count_on_the_same_room():
    async def scenario(cluster):
        first, second = await started(cluster, "n1", "n2")
        cluster.leave_free("n3", 2 * PARTITION_BYTES)
        await cluster.assign(first, "n3")
        await cluster.assign(second, "n3")
        await cluster.until(lambda: "for other moves" in cluster.waiting().get("big/1", ""))
        await cluster.until(lambda: cluster.holders(first) == ("n3",))
        await asyncio.sleep(5)
        assert cluster.waiting().keys() == {"big/1"}
        assert cluster.copied_bytes("n3", second) == 0

    SmallDisks(3).run(scenario)


@pytest.mark.long
def test_a_copy_stops_and_is_deleted_when_other_files_take_its_room():
    async def scenario(cluster):
        (group,) = await started(cluster, "n1")
        await cluster.assign(group, "n2")
        await cluster.until(lambda: cluster.copied_bytes("n2", group) > 0)
        cluster.leave_free("n2", PARTITION_BYTES * 7 // 8)
        await cluster.until(lambda: cluster.waiting() and not cluster.copied_bytes("n2", group))
        assert not cluster.replica(cluster.nodes["n1"], group).core.members.learners
        cluster.leave_free("n2", 2 * PARTITION_BYTES)
        await cluster.until(lambda: cluster.holders(group) == ("n2",))
        assert cluster.has_all_records(group)

    SmallDisks(3).run(scenario)


def test_a_move_to_a_node_that_is_down_is_checked_when_the_node_returns():
    async def scenario(cluster):
        (group,) = await started(cluster, "n1")
        cluster.leave_free("n2", PARTITION_BYTES)
        cluster.crash(cluster.nodes["n2"])
        await cluster.assign(group, "n2")
        await asyncio.sleep(3)
        assert not cluster.replica(cluster.nodes["n1"], group).core.members.learners
        cluster.restart(cluster.nodes["n2"])
        await cluster.until(cluster.waiting)

    SmallDisks(3).run(scenario)


def silence_disk(monkeypatch, node):
    def fail(replicas):
        raise OSError(errno.EIO, "the disk fails")

    monkeypatch.setattr(node.controller.usage, "_read", fail)


@pytest.mark.long
def test_a_move_to_a_disk_that_does_not_report_is_a_problem(monkeypatch):
    async def scenario(cluster):
        (group,) = await started(cluster, "n1")
        silence_disk(monkeypatch, cluster.nodes["n2"])
        await cluster.assign(group, "n2")
        await cluster.until(cluster.waiting)
        assert cluster.waiting() == {"big/0": "the disk of n2 does not report its sizes in time"}
        monkeypatch.undo()
        await cluster.until(lambda: cluster.holders(group) == ("n2",) and not cluster.waiting())

    SmallDisks(3).run(scenario)


def test_a_partition_leaves_a_leader_whose_disk_does_not_report(monkeypatch):
    async def scenario(cluster):
        await cluster.start("n1", "n2")
        leader = await cluster.led()
        (follower,) = {"n1", "n2"} - {leader.node_id}
        silence_disk(monkeypatch, leader)
        await cluster.move(leader.node_id, follower, "n3")
        await cluster.until(lambda: len(cluster.partition.replicas) == 3)

    SmallDisks(3).run(scenario)


@pytest.mark.long
@pytest.mark.parametrize("cause", ["drain", "removal", "failure"])
def test_a_replica_that_has_to_leave_its_node_goes_to_a_node_with_room(cause):
    async def scenario(cluster):
        await cluster.start("n5")
        (group,) = await cluster.fill("n1")
        await cluster.assign(group, "n1", "n2", "n3")
        await cluster.until(lambda: len(cluster.metadata.group(group).replicas) == 3)
        cluster.leave_free("n4", PARTITION_BYTES)  # it has the fewest replicas
        asked = cluster.nodes["n2"]
        admin = ClusterAdmin(asked.broker)
        if cause == "drain":
            await called_at(asked, admin.drain_node("n3", replicas=True))
        elif cause == "removal":
            await called_at(asked, admin.remove_node("n3"))
        else:
            await cluster.order(pb.Command(set_cluster={"replace_failed_after_s": 5}))
            cluster.crash(cluster.nodes["n3"])
        await cluster.until(lambda: cluster.holders(group) == ("n1", "n2", "n5"))

    SmallDisks(5).run(scenario)


def test_the_move_of_an_operator_is_refused_with_the_numbers():
    async def scenario(cluster):
        (group,) = await started(cluster, "n1")
        cluster.leave_free("n2", PARTITION_BYTES)
        asked = cluster.nodes["n3"]
        with pytest.raises(UnsafeChange, match=r"big/0 cannot move, because it needs 1\.\d MiB on"):
            await called_at(asked, ClusterAdmin(asked.broker).assign_replicas("big", 0, ["n2"]))
        assert cluster.holders(group) == ("n1",)

    SmallDisks(3).run(scenario)


def test_the_moves_of_a_drain_are_cancelled_after_its_undo_and_leave_no_partial_copy():
    async def scenario(cluster):
        (group,) = await started(cluster, "n1")
        asked = cluster.nodes["n3"]
        admin = ClusterAdmin(asked.broker)
        drain = pb.DrainNode(node="n1", replicas=True, candidates=["n2"])
        await cluster.order(pb.Command(drain_node=drain))
        await cluster.until(lambda: cluster.copied_bytes("n2", group) > 0)
        with pytest.raises(InvalidArgument, match="`quorumlog cluster drain n1 --undo`"):
            await called_at(asked, admin.assign_replicas("big", 0, ["n1"]))
        await called_at(asked, admin.drain_node("n1", undo=True))
        await called_at(asked, admin.assign_replicas("big", 0, ["n1"]))
        await cluster.until(lambda: group not in cluster.nodes["n2"].host.replicas)
        assert cluster.holders(group) == ("n1",)
        assert cluster.has_all_records(group)

    SmallDisks(3).run(scenario)


def test_the_backup_of_a_node_that_is_still_copying_is_not_taken_for_the_whole_partition():
    disks = []

    async def scenario(cluster):
        await cluster.start("n2")
        (group,) = await cluster.fill("n1")
        await cluster.assign(group, "n2")
        await cluster.until(lambda: cluster.copied_bytes("n2", group) > PARTITION_BYTES // 4)
        disks.append(cluster.nodes["n2"].disk.copy())

    SmallDisks(3).run(scenario)
    disk, clock = disks[0], SystemClock()
    IdentityFile(disk, DATA).save(Identity("n2", "cluster"))
    copy_node(disk, DATA, "/backup", clock)
    with pytest.raises(UnusableDirectory, match="big/0 had not finished moving"):
        restore(disk, ["/backup"], "/new", clock)
    restored = restore(disk, ["/backup"], "/new", clock, allow_missing=True)
    assert not restored.is_consistent
    assert restored.notes == ("big/0: may be far behind, because it was being copied",)


def test_a_restart_with_the_former_workers_takes_back_the_moves_of_fewer_workers():
    async def scenario(cluster):
        await cluster.start("n2")
        first, worker = cluster.nodes["n1"], cluster.machines.join("n1+1-")
        await cluster.until(lambda: cluster.metadata.node(worker) is not None)
        (group,) = await cluster.fill(worker)
        cluster.leave_free("n1", PARTITION_BYTES)

        def run_with(count):
            work = WorkerCount(first.broker, count, first.clock).run()
            return cluster.loop.spawn(first.process, work, "worker count")

        fewer = run_with(1)
        await cluster.until(cluster.waiting)
        fewer.cancel()
        run_with(2)
        await cluster.until(lambda: cluster.holders(group) == (worker,) and not cluster.waiting())
        assert cluster.metadata.may_lead(worker)
        assert cluster.has_all_records(group)

    SmallDisks(3).run(scenario)
