"""Quarantined files are deleted as far as the group confirms them, and a recovery uses the rest."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from quorumlog.cli.cluster.recover_partitions import _plan_lines
from quorumlog.client.admin.partition_recovery import Recovery
from quorumlog.log.inspection.dump import DumpedBatch, dump
from quorumlog.log.journal.anchor import JournalPaths
from quorumlog.log.segments.paths import first_indexes_of, segment_name
from quorumlog.log.segments.segment import DATA_START
from quorumlog.replication.catch_up.resync import MAX_QUARANTINED, quarantined_directories
from quorumlog.server.metadata._pb import metadata_pb2
from sim.corruption import copy_directory
from sim.disk import SimDisk
from sim.node import DATA_DIRECTORY
from support.lost_majority import FIRST, LostMajority
from support.moving_cluster import SETTINGS, TOPIC

pytestmark = pytest.mark.long

VALUES = [b"value-%03d-" % number + Random(number).randbytes(4000) for number in range(100)]
"""They fill seven segments."""
LOST = [b"lost %d" % number for number in range(5)]
SLOW = replace(
    SETTINGS,
    replication=replace(SETTINGS.replication, catch_up_bytes_s=100_000),
    log=replace(SETTINGS.log, tail_cache_bytes=0),
)
"""The rate applies only to batches that the leader reads from its disk."""


def directory_of(cluster: LostMajority) -> str:
    return f"{DATA_DIRECTORY}/{cluster.group}"


def segments_in(disk: SimDisk, directory: str) -> list[str]:
    firsts = first_indexes_of(disk.list_directory(directory)) if disk.exists(directory) else []
    return [f"{directory}/{segment_name(first)}" for first in firsts]


def quarantined(cluster: LostMajority, name: str) -> list[str]:
    return quarantined_directories(cluster[name].disk, directory_of(cluster))


def content_of(disk: SimDisk, path: str) -> bytes:
    try:
        return disk.content(path)
    except IsADirectoryError:
        return b"".join(content_of(disk, f"{path}/{name}") for name in disk.list_directory(path))


def remains_on(cluster: LostMajority, name: str) -> list:
    return list(cluster[name].controller.quarantine.remains)


def write(disk: SimDisk, path: str, data: bytes) -> None:
    file = disk.open(path, create=True)
    file.write_at(0, [data])
    file.sync()
    file.close()
    disk.sync_directory(path.rpartition("/")[0])


async def filled(cluster: LostMajority, *replicas: str) -> None:
    await cluster.start(*replicas)
    await cluster.append(*VALUES)
    await asyncio.sleep(15.0)  # the journal is written to the segments


async def destroy(cluster: LostMajority, name: str, segment: int | None = None) -> None:
    """Stop the node, and start it without its term and vote, and without a segment."""
    await cluster.lose(name)
    disk, directory = cluster[name].disk, directory_of(cluster)
    disk.remove(f"{directory}/hard-state")
    if segment is not None:
        disk.remove(segments_in(disk, directory)[segment])
    disk.sync_directory(directory)
    cluster.restart(cluster[name])
    while not quarantined(cluster, name):
        await asyncio.sleep(0.001)


async def until_cleared(cluster: LostMajority, name: str) -> None:
    await cluster.until(lambda: not quarantined(cluster, name))


def stored_values(cluster: LostMajority, name: str) -> int:
    """The number of ``VALUES`` that are somewhere among the replicas of the node."""
    content = content_of(cluster[name].disk, DATA_DIRECTORY)
    return sum(value[:20] in content for value in VALUES)


# -- a resync ------------------------------------------------------------------------------------


@pytest.mark.parametrize("segment", [None, 0, -2])
def test_a_quarantined_directory_is_gone_after_the_resync(segment):
    async def scenario(cluster: LostMajority) -> None:
        await filled(cluster, "n1", "n2", "n3")
        for _ in range(MAX_QUARANTINED + 1):
            await destroy(cluster, "n3", segment)
            await until_cleared(cluster, "n3")
            await cluster.until_regrown()
            await asyncio.sleep(15.0)
        assert not remains_on(cluster, "n3")

    LostMajority(3, limit_s=300).run(scenario)


def test_no_batch_is_deleted_before_the_replica_has_it_whenever_the_power_fails():
    async def scenario(cluster: LostMajority) -> None:
        await filled(cluster, "n1", "n2", "n3")
        await destroy(cluster, "n3")
        sizes, rng = set(), Random(1)
        (found,) = quarantined(cluster, "n3")
        while segments_in(cluster["n3"].disk, found):
            await asyncio.sleep(rng.uniform(1.0, 2.5))
            await cluster.lose("n3")
            disk = cluster["n3"].disk
            content = content_of(disk, DATA_DIRECTORY)
            if disk.exists(journal := JournalPaths(DATA_DIRECTORY).journal):
                content += content_of(disk, journal)
            assert all(value in content for value in VALUES)
            sizes.add(len(segments_in(disk, found)))
            cluster.restart(cluster["n3"])
        await until_cleared(cluster, "n3")
        assert len(sizes) > 3

    LostMajority(3, settings=SLOW, limit_s=300).run(scenario)


@pytest.mark.parametrize("segment_bytes", [1 << 17, 1 << 26])
def test_a_resync_does_not_fill_a_disk_that_is_more_than_half_full(segment_bytes):
    values = [Random(number).randbytes(40_000) for number in range(150)]

    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n1", "n2", "n3")
        await cluster.append(*values)
        await asyncio.sleep(45.0)
        disk = cluster["n3"].disk
        disk.capacity_bytes = 1 << 40
        used_bytes = disk.capacity_bytes - disk.space(DATA_DIRECTORY).free_bytes
        disk.capacity_bytes = used_bytes + 3_000_000
        await destroy(cluster, "n3")
        free = []
        cluster.after_turn = lambda: free.append(disk.space(DATA_DIRECTORY).free_bytes)
        await until_cleared(cluster, "n3")
        await cluster.until_regrown()
        assert min(free) > 200_000

    replication = replace(SETTINGS.replication, catch_up_bytes_s=1_000_000)
    log = replace(SLOW.log, segment_bytes=segment_bytes)
    settings = replace(SETTINGS, replication=replication, log=log)
    LostMajority(3, settings=settings, limit_s=200).run(scenario)


def test_a_tail_that_was_never_committed_goes_too():
    async def scenario(cluster: LostMajority) -> None:
        await filled(cluster, "n1", "n2", "n3")
        name = (await cluster.led()).node_id
        others = [each for each in cluster.names if each != name]
        cluster.cut([name], others)
        doomed = asyncio.create_task(cluster.append(b"never committed", among=[name]))
        await asyncio.sleep(0.2)
        doomed.cancel()
        await cluster.lose(name)
        cluster.network.heal()
        await destroy(cluster, name)
        cluster.cut([name], others)
        await asyncio.sleep(10.0)
        assert b"never committed" in content_of(cluster[name].disk, quarantined(cluster, name)[0])
        cluster.network.heal()
        await until_cleared(cluster, name)
        assert await cluster.values() == [*FIRST, *VALUES]

    LostMajority(3).run(scenario)


def test_batches_that_retention_has_deleted_need_no_copy():
    async def scenario(cluster: LostMajority) -> None:
        await filled(cluster, "n1", "n2", "n3")
        await cluster.lose("n3")
        async with cluster.client("n1") as client:
            await client.alter_topic(TOPIC, config={"retention_records": 10})
        await cluster.until(lambda: cluster.open_replica("n1").log.start_index > 50)
        await destroy(cluster, "n3")
        await until_cleared(cluster, "n3")
        assert stored_values(cluster, "n3") < 60

    LostMajority(3).run(scenario)


def test_the_copy_of_a_replica_that_has_moved_away_is_confirmed_by_the_leader():
    async def scenario(cluster: LostMajority) -> None:
        await filled(cluster, "n1", "n2", "n4")
        await cluster.lose("n4")
        await cluster.move("n1", "n2", "n3")
        await cluster.until(lambda: "n4" not in cluster.partition.holders)
        await destroy(cluster, "n4", 3)
        await until_cleared(cluster, "n4")
        assert stored_values(cluster, "n4") == 0

    LostMajority(4).run(scenario)


def test_deleting_the_topic_removes_its_quarantined_files():
    async def scenario(cluster: LostMajority) -> None:
        await left_behind(cluster)
        await cluster.order(metadata_pb2.Command(delete_topic=metadata_pb2.DeleteTopic(name=TOPIC)))
        await cluster.until(lambda: not remains_on(cluster, "n4"))
        assert LOST[0] not in content_of(cluster["n4"].disk, DATA_DIRECTORY)

    LostMajority().run(scenario)


# -- other quarantined files ---------------------------------------------------------------------


def test_a_segment_that_an_earlier_release_has_replaced_is_deleted():
    async def scenario(cluster: LostMajority) -> None:
        await filled(cluster, "n1", "n2", "n3")
        await cluster.lose("n3")
        disk = cluster["n3"].disk
        path = segments_in(disk, directory_of(cluster))[2]
        write(disk, f"{path}.damaged-1", disk.content(path))
        disk.flip_bit(f"{path}.damaged-1", DATA_START + 5000, 1)
        cluster.restart(cluster["n3"])
        await cluster.until(lambda: not disk.exists(f"{path}.damaged-1"))
        await cluster.until_regrown()

    LostMajority(3).run(scenario)


def test_a_corrupt_journal_is_deleted_when_the_replicas_have_recovered():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n1", "n2", "n3", partitions=4)
        async with cluster.client() as client, client.producer(TOPIC) as producer:
            for value in VALUES[:20]:
                await asyncio.gather(*(producer.send(value, partition=it) for it in range(4)))
        await cluster.lose("n3")
        disk, paths = cluster["n3"].disk, JournalPaths(DATA_DIRECTORY)
        disk.zero(segments_in(disk, paths.journal)[-1], DATA_START + 64, 100)
        cluster.restart(cluster["n3"])
        while not disk.exists(paths.damaged):
            await asyncio.sleep(0.001)
        cluster.cut(["n3"], ["n1", "n2"])
        await asyncio.sleep(12.0)
        assert [each.folder.path for each in remains_on(cluster, "n3")] == [paths.damaged]
        cluster.network.heal()
        await cluster.until(lambda: not disk.exists(paths.damaged))

    LostMajority(3).run(scenario)


def test_the_directory_of_another_log_stays():
    async def scenario(cluster: LostMajority) -> None:
        await filled(cluster, "n1", "n2", "n3")
        disk, path = cluster["n3"].disk, f"{directory_of(cluster)}.damaged-1"
        copy_directory(disk, f"{DATA_DIRECTORY}/0", disk, path)
        commands = [it.stored.body for it in dump(disk, path) if isinstance(it, DumpedBatch)]
        await asyncio.sleep(12.0)
        (left,) = remains_on(cluster, "n3")
        assert "another log" in left.reason
        assert all(bytes(body) in content_of(disk, path) for body in commands)

    LostMajority(3).run(scenario)


async def left_behind(cluster: LostMajority) -> None:
    """``n4`` returns with ``LOST``, after the partition was recovered without them."""
    await filled(cluster, "n4", "n5", "n1")
    cluster.cut(["n1"], ["n4", "n5"])
    await asyncio.sleep(2.0)
    await cluster.append(*LOST, among=["n4", "n5"])
    await cluster.lose("n4", "n5")
    cluster.network.heal()
    await cluster.recover()
    await cluster.until_regrown()
    cluster.restart(cluster["n4"])
    await cluster.until(
        lambda: cluster["n4"].ready and any(it.reason for it in remains_on(cluster, "n4"))
    )


def test_of_a_replica_that_a_recovery_has_left_behind_only_the_lost_records_stay():
    async def scenario(cluster: LostMajority) -> None:
        await left_behind(cluster)
        async with cluster.client("n1") as client:
            await client.alter_topic(TOPIC, config={"retention_ms": 1000})
        await cluster.produce(*VALUES[:30])
        await cluster.until(lambda: cluster.open_replica("n1").log.start_index > 200)
        await cluster.lose("n4")
        cluster.restart(cluster["n4"])
        await asyncio.sleep(12.0)
        disk, (left,) = cluster["n4"].disk, remains_on(cluster, "n4")
        assert "acknowledged records" in left.reason
        assert stored_values(cluster, "n4") == 0
        found = [it.stored for it in dump(disk, left.folder.path) if isinstance(it, DumpedBatch)]
        records = [bytes(batch.body) for batch in found if batch.header.record_count]
        assert [body[-len(LOST[0]) :] for body in records] == LOST
        disk.remove_directory(left.folder.path)
        await cluster.until(lambda: not remains_on(cluster, "n4"))

    LostMajority(limit_s=200).run(scenario)


# -- a recovery ----------------------------------------------------------------------------------


async def lose_the_others_during_the_resync(
    cluster: LostMajority, segment: int | None, copied: int
) -> None:
    await filled(cluster, "n4", "n5", "n1")
    if not copied:
        await cluster.lose("n4", "n5")
    await destroy(cluster, "n1", segment)
    if copied:
        disk, (path,) = cluster["n1"].disk, quarantined(cluster, "n1")
        count = len(segments_in(disk, path))
        await cluster.until(lambda: len(segments_in(disk, path)) <= count - copied)
        await cluster.lose("n4", "n5")
    await cluster.until(lambda: cluster.open_replica("n1") is not None)
    assert cluster.open_replica("n1").log.end_offset < len(VALUES)


@pytest.mark.parametrize(("segment", "copied"), [(None, 0), (None, 2), (1, 2)])
def test_a_recovery_joins_the_resynced_log_and_the_quarantined_rest(segment, copied):
    async def scenario(cluster: LostMajority) -> None:
        await lose_the_others_during_the_resync(cluster, segment, copied)
        async with cluster.client() as client:
            lines = list(_plan_lines(await Recovery(client).plan()))
        assert f"on n1 and its quarantined directory {directory_of(cluster)}.damaged-1" in lines[0]
        (step,) = await cluster.recover()
        assert (step.end_offset, step.missing_offsets) == (len(FIRST) + len(VALUES), 0)
        await cluster.until_regrown()
        assert await cluster.values() == [*FIRST, *VALUES]
        await until_cleared(cluster, "n1")

    LostMajority(settings=SLOW, limit_s=200).run(scenario)


@pytest.mark.parametrize("segment", [0, 3])
def test_a_recovery_names_the_offsets_that_no_directory_has_and_keeps_the_later_ones(segment):
    async def scenario(cluster: LostMajority) -> None:
        await lose_the_others_during_the_resync(cluster, segment, 0)
        (step,) = await cluster.recover()
        assert step.missing_offsets
        expected = [*FIRST, *VALUES]
        del expected[step.first_missing : step.first_missing + step.missing_offsets]
        await cluster.until_regrown()
        assert await cluster.values() == expected

    LostMajority(limit_s=200).run(scenario)


def test_records_that_a_recovery_has_lost_stay_in_quarantine_also_in_a_compacted_topic():
    async def scenario(cluster: LostMajority) -> None:
        await filled(cluster, "n1", "n2", "n3")
        compact = metadata_pb2.AlterTopic(name=TOPIC, config={"cleanup": "compact"})
        await cluster.order(metadata_pb2.Command(alter_topic=compact))
        for segment, name in enumerate(("n1", "n2", "n3"), start=1):
            await cluster.lose(name)
            disk, directory = cluster[name].disk, directory_of(cluster)
            disk.remove(f"{directory}/hard-state")
            disk.remove(segments_in(disk, directory)[segment])
            disk.sync_directory(directory)
        for name in ("n1", "n2", "n3"):
            cluster.restart(cluster[name])
        await asyncio.sleep(10.0)
        (step,) = await cluster.recover()
        assert step.missing_offsets
        await cluster.until_regrown()
        await asyncio.sleep(15.0)
        for name in {"n1", "n2", "n3"} - {step.node}:
            assert stored_values(cluster, name) == len(VALUES)
            assert [bool(each.reason) for each in remains_on(cluster, name)] == [True]

    LostMajority(3, limit_s=200).run(scenario)


def test_a_recovery_prefers_the_quarantined_directory_to_a_shorter_intact_log():
    async def scenario(cluster: LostMajority) -> None:
        await filled(cluster, "n4", "n5", "n1")
        await cluster.lose("n5")
        await cluster.append(*LOST)
        await cluster.lose("n4")
        await destroy(cluster, "n1")
        cluster.restart(cluster["n5"])
        await asyncio.sleep(5.0)
        (step,) = await cluster.recover()
        assert step.node == "n1"
        assert await cluster.values() == [*FIRST, *VALUES, *LOST]

    LostMajority(limit_s=200).run(scenario)
