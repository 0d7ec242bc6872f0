"""The repair tells the only replica of a partition from one of several, and is the last resort if
all of them are damaged."""

import asyncio
import re
import shlex
from contextlib import closing, suppress
from dataclasses import replace
from itertools import count

import pytest

from quorumlog._base.runtime.durable_files import replace_file
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import decode_records, encode_body
from quorumlog.log.inspection.damage import Span
from quorumlog.log.inspection.repair import RepairReport
from quorumlog.log.log import Log
from quorumlog.log.segments.paths import segment_name
from quorumlog.server.node.identity import Identity, IdentityFile, Seat
from quorumlog.server.node.repair.directory import DirectoryRepair
from quorumlog.types import RecordData
from sim.disk import SimDisk, SimulatedCrash
from sim.node import SimNode
from sim.storage.batches import FixedClock
from support.events import logged
from support.lost_majority import LostMajority
from support.moving_cluster import RECORDS, SETTINGS, MovingCluster, without_checks

DATA = "data"
REPLICA = f"{DATA}/groups/1"
SEGMENT = f"{REPLICA}/{segment_name(1)}"
DAMAGED = b"the damaged record"


async def append(cluster: MovingCluster, value: bytes, group: int = 1) -> None:
    await cluster.until(lambda: cluster.leader(group) is not None)
    leader = cluster.leader(group)
    draft = Draft.of(encode_body([RecordData(value)]), 1, Kind.RECORDS)
    await leader.process.context().run(cluster.replica(leader, group).propose, draft)


async def stop(cluster: MovingCluster, node: SimNode) -> SimDisk:
    cluster.crash(node)
    await cluster.until(lambda: not node.up)
    seats = tuple(Seat(name, name, "") for name in cluster.names)
    identity = Identity(node.node_id, node.world.cluster_id, seats, lists_groups=True)
    IdentityFile(node.disk, DATA).save(identity)
    return node.disk


def damage(disk: SimDisk) -> None:
    disk.flip_bit(SEGMENT, disk.content(SEGMENT).index(DAMAGED), 0)


def repair(disk: SimDisk, path: str = DATA, *, is_last_resort: bool = False) -> RepairReport:
    """Repair all logs in ``path``, and return the report of the partition."""
    work = DirectoryRepair(disk, FixedClock(), None, path, is_last_resort=is_last_resort)
    reports = {each: work.repair_log(each, is_done=True) for each in work.paths}
    report = reports.pop(REPLICA)
    assert not [each for each in reports.values() if each.refusals]
    return report


def records_in(log: Log) -> dict[int, bytes | None]:
    batches = [each for each in log.batches(log.start_index) if each.header.kind is Kind.RECORDS]
    return {
        it.offset: it.value for each in batches for it in decode_records(each.header, each.body)
    }


@pytest.mark.parametrize(
    ("first", "last"),
    [(["n1"], None), (["n1", "n2", "n3"], None), (["n1"], ["n1", "n2"]), (["n1", "n2"], ["n1"])],
    ids=["one", "three", "grown", "shrunk"],
)
def test_the_present_members_decide_whether_a_replica_gets_a_gap(first, last):
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start(*first)
        if last:
            await cluster.move(*last)
            await cluster.until_whole()
        for value in (DAMAGED, b"a", b"b"):
            await append(cluster, value)
        disk = await stop(cluster, cluster.nodes["n1"])
        damage(disk)
        report = repair(disk)
        lost = [span for action in report.actions for span in action.lost]
        if len(last or first) == 1:
            assert (lost, report.refusals) == ([Span(RECORDS, RECORDS + 1)], [])
        else:
            assert not lost
            assert f"`quorumlog log repair {REPLICA} --last-resort`" in report.refusals[-1]

    MovingCluster(3).run(scenario)


@pytest.mark.long
def test_the_printed_last_resort_revives_a_partition_whose_replicas_have_the_same_damage():
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        for value in (DAMAGED, b"a", b"b"):
            await append(cluster, value)
        await asyncio.sleep(1)
        nodes = list(cluster.nodes.values())
        for node in nodes:
            damage(await stop(cluster, node))
            # With term and vote, the replica would keep its log.
            node.disk.remove(f"{REPLICA}/hard-state")
        with logged("recovering_without_leader") as events:
            for node in nodes:
                cluster.restart(node)
            await cluster.until(lambda: not events.empty())
            advice = events.get()["way_out"]
        *_, path, flag = shlex.split(re.search(r"`(quorumlog log .+)`", advice)[1])
        assert flag == "--last-resort"
        for node in nodes:
            report = repair(await stop(cluster, node), path, is_last_resort=True)
            assert [it for each in report.actions for it in each.lost] == [Span(20, 21)]
            assert report.after.is_clean
        for node in nodes:
            cluster.restart(node)
        await append(cluster, b"c")
        await asyncio.sleep(1)
        for node in nodes:
            records = records_in(cluster.replica(node, 1).log)
            assert sorted(records) == [*range(20), 21, 22, 23]

    without_checks().run(scenario)


@pytest.mark.long
def test_the_printed_move_heals_an_active_segment_that_nothing_reads():
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        for value in (DAMAGED, b"a", b"b"):
            await append(cluster, value)
        await asyncio.sleep(1)
        node = cluster.nodes["n1"]
        disk = await stop(cluster, node)
        damage(disk)
        disk.rename(*shlex.split(re.search(r"`mv ([^`]+)`", repair(disk).refusals[-1])[1]))
        cluster.restart(node)
        await asyncio.sleep(10)
        replica = cluster.replica(node, 1)
        assert not replica.core.recovering
        assert records_in(replica.log)[RECORDS] == DAMAGED
        assert not repair(await stop(cluster, node)).refusals

    without_checks().run(scenario)


@pytest.mark.long
def test_an_only_copy_that_had_moved_can_move_again_after_the_loss_of_its_directory():
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n2")
        await cluster.move("n1")
        await cluster.until(lambda: cluster.partition.holders == ("n1",))
        await asyncio.sleep(1)
        node = cluster.nodes["n1"]
        disk = await stop(cluster, node)
        disk.remove_directory(REPLICA)
        assert repair(disk).after.is_clean
        cluster.restart(node)
        await append(cluster, b"new")
        await cluster.move("n3")
        await cluster.until(lambda: cluster.partition.holders == ("n3",))
        records = records_in(cluster.replica(cluster.nodes["n3"], 1).log)
        assert records == {2_000_000_000: b"new"}

    without_checks().run(scenario)


def with_older_segment() -> SimDisk:
    """The disk of a crashed node with an only copy. Its segment lacks offset 20, and its journal
    has the offsets after that."""
    disks = []

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", partitions=2)
        node = cluster.nodes["n1"]
        older = node.disk.content(SEGMENT)
        await append(cluster, b"lost")
        await append(cluster, b"other", 2)
        for number in range(3):
            await append(cluster, b"journaled %d" % number)
            await append(cluster, b"other %d" % number, 2)
        disk = await stop(cluster, node)
        replace_file(disk, SEGMENT, older)
        disks.append(disk.copy())

    MovingCluster(3).run(scenario)
    return disks[0]


def check_repaired(disk: SimDisk) -> None:
    assert not disk.exists(f"{REPLICA}/recovering")
    with closing(Log.open(disk, REPLICA, LogConfig(), FixedClock(), is_complete=True)) as log:
        assert sorted(records_in(log)) == [*range(20), 21, 22, 23]
        assert log.end_offset >= 2_000_000_000


def test_an_only_copy_keeps_the_journaled_batches_that_do_not_continue_it():
    disk = with_older_segment()
    report = repair(disk)
    assert [it for each in report.actions for it in each.lost] == [Span(20, 21), Span(24, None)]
    assert not repair(disk).actions
    check_repaired(disk)


@pytest.mark.long
def test_the_repair_of_a_lost_end_is_completed_after_a_power_failure_at_any_call():
    original = with_older_segment()
    for change in count(1):
        disk = original.copy()
        disk.crash_before(change)
        with suppress(SimulatedCrash):
            repair(disk)
            break
        disk.crash()
        assert not repair(disk).refusals
        check_repaired(disk)
    assert change > 10


@pytest.mark.long
def test_the_last_resort_joins_a_resynced_log_and_the_rest_of_its_quarantined_directory():
    values = [b"%03d" % number * 1500 for number in range(100)]
    quarantined = f"{REPLICA}.damaged-1"

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        for value in values:
            await append(cluster, value)
        await asyncio.sleep(1)
        node = cluster.nodes["n3"]
        disk = await stop(cluster, node)
        disk.remove(f"{REPLICA}/hard-state")
        disk.sync_directory(REPLICA)
        cluster.restart(node)
        await cluster.until(lambda: disk.exists(quarantined))
        await cluster.until(lambda: not disk.exists(f"{quarantined}/{segment_name(1)}"))
        await stop(cluster, node)
        assert values[-1] not in disk.content(SEGMENT)
        report = repair(disk, REPLICA, is_last_resort=True)
        assert f"its log and the rest in {quarantined}" in report.actions[-1].sentence
        assert report.after.is_clean
        assert not disk.exists(f"{REPLICA}/recovering")
        with closing(Log.open(disk, REPLICA, LogConfig(), FixedClock(), is_complete=True)) as log:
            assert list(records_in(log).values())[RECORDS:] == values

    replication = replace(SETTINGS.replication, catch_up_bytes_s=100_000)
    log = replace(SETTINGS.log, tail_cache_bytes=0)
    LostMajority(3, settings=replace(SETTINGS, replication=replication, log=log)).run(scenario)
