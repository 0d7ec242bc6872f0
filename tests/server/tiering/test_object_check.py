"""The check of objects in the background, and the call behind ``cluster check-objects``."""

import asyncio

import pytest

from quorumlog._base.ports import ObjectArchived
from quorumlog.cli.cluster.check_objects import print_report
from quorumlog.errors import StorageError, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.tiering import object_check
from support.changing_buckets import KEYS, ChangingBuckets, CountingBucket
from support.virtual_time import simulated

HARMS = {
    "missing": lambda data: None,
    "damaged: it has": lambda data: data[:-1],
    "unreadable": lambda data: data[:150] + bytes([data[150] ^ 1]) + data[151:],
}


def lost_in(report):
    return [each.name for partition in report.failures for each in partition.lost]


def refuse(bucket, name, error):
    """Let each read of this object raise ``error``."""
    get = bucket.get

    async def refusing_get(wanted, *arguments):
        if wanted == name:
            raise error
        return await get(wanted, *arguments)

    bucket.get = refusing_get


def end_of(name):
    return int(name.split("-")[-2])


@pytest.mark.long
@simulated
async def test_the_command_counts_the_objects_of_each_folder_and_key():
    async with ChangingBuckets() as cluster:
        await cluster.tiered("deleted")
        await cluster.propose(delete_topic={"name": "deleted", "kept_until_ms": 10**15})
        await cluster.create("plain", partitions=2)
        with_first = len(cluster.bucket.objects) - 4  # three nodes and a partition
        await cluster.restart_with("abc", keys=KEYS.with_new_key("second"))
        await cluster.tiered()
        report, names = await cluster.checked(), cluster.bucket.with_records()
        assert (report.is_intact, report.objects) == (True, len(names))
        assert report.size_bytes == sum(len(cluster.bucket.objects[name]) for name in names)
        stored = len(cluster.bucket.objects) - 5
        assert report.folders == {"cluster-1": stored}
        assert report.keys == {"first": with_first, "second": stored - with_first}
        await cluster.admin()._topics.purge("deleted", 0)
        assert (await cluster.checked()).keys.keys() == {"second"}


@pytest.mark.long
@pytest.mark.parametrize("cause", HARMS)
@simulated
async def test_a_lost_object_is_a_problem_until_it_is_back(cause):
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        name = cluster.bucket.with_records()[5]
        data = cluster.bucket.objects.pop(name)
        if (harmed := HARMS[cause](data)) is not None:
            cluster.bucket.objects[name] = harmed
        (failure,) = (await cluster.checked()).failures
        (lost,) = failure.lost
        assert (failure.topic, lost.name, lost.next_offset) == ("t", name, end_of(name))
        assert lost.cause.startswith(cause)
        assert (cluster.count_lost(), cluster.faults()) == (1, {})
        cluster.bucket.objects[name] = data
        await asyncio.sleep(15)
        assert cluster.count_lost() == 0


@pytest.mark.parametrize("pages", [[], [0], [0, 1]])
@simulated
async def test_the_advised_trim_ends_the_problem(pages):
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        names = [f"cluster-1/1/{page:08d}/catalog" for page in pages]
        names = names or cluster.bucket.with_records()[:2]
        for name in names:
            del cluster.bucket.objects[name]
        report = await cluster.checked()
        assert (lost_in(report), cluster.count_lost()) == (names, len(names))
        end = max(each.next_offset for each in report.failures[0].lost)
        await cluster.broker.delete_before("t", 0, end)
        await asyncio.sleep(3)
        assert cluster.count_lost() == 0
        assert (await cluster.checked()).is_intact
        assert (await cluster.broker.fetch("t", 0, end, 1, 0)).data


@pytest.mark.long
@pytest.mark.parametrize("is_deleted", [False, True])
@simulated
async def test_an_incomplete_copy_is_noticed_at_the_start(is_deleted):
    async with ChangingBuckets() as cluster:
        await cluster.tiered()
        if is_deleted:
            await cluster.propose(delete_topic={"name": "t", "kept_until_ms": 10**15})
        copy = CountingBucket(cluster.bucket.objects)
        names = [copy.with_records()[1], copy.with_records()[-1]]
        for name in names:
            del copy.objects[name]
        await cluster.restart_with("abc", bucket=copy)
        assert (cluster.count_lost(), cluster.faults()) == (2, {})
        report = await cluster.checked()
        assert (lost_in(report), report.failures[0].is_deleted) == (names, is_deleted)


@pytest.mark.long
@simulated
async def test_outdated_files_of_a_deleted_topic_raise_no_alarm():
    async with ChangingBuckets() as cluster:
        await cluster.tiered()
        await cluster.lead("t", "a")
        cluster.hold("c", cluster.group("t"))
        await cluster.broker.delete_before("t", 0, 40)
        await asyncio.sleep(3)
        await cluster.propose(delete_topic={"name": "t", "kept_until_ms": 10**15})
        for _ in range(40):
            await asyncio.sleep(0.25)
            assert cluster.count_lost() == 0
        assert (await cluster.checked()).is_intact


@simulated
async def test_a_reader_that_misses_an_object_starts_a_check():
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        del cluster.bucket.objects[cluster.bucket.with_records()[0]]
        with pytest.raises(StorageError):
            await cluster.count_readable()
        await asyncio.sleep(2)
        assert cluster.count_lost() == 1


@pytest.mark.parametrize("position", [150, -1], ids=["head", "records"])
@simulated
async def test_damage_that_a_reader_finds_is_a_problem_until_it_is_repaired(position):
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        name = cluster.bucket.with_records()[5]
        intact = cluster.bucket.objects[name]
        damaged = bytearray(intact)
        damaged[position] ^= 1
        cluster.bucket.objects[name] = bytes(damaged)
        with pytest.raises(StorageError):
            await cluster.count_readable()
        await asyncio.sleep(2)
        assert cluster.count_lost() == 1
        assert lost_in(await cluster.checked()) == [name]
        cluster.bucket.objects[name] = intact
        await asyncio.sleep(15)
        assert (cluster.count_lost(), await cluster.count_readable()) == (0, 100)


@pytest.mark.parametrize("is_page", [False, True])
@simulated
async def test_the_command_advises_no_trim_of_an_archived_object(is_page, capsys):
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        name = "cluster-1/1/00000000/catalog" if is_page else cluster.bucket.with_records()[5]
        refuse(cluster.bucket, name, ObjectArchived("restore it"))
        report = await cluster.checked()
        assert (report.is_intact, cluster.count_lost()) == (False, 1)
        print_report(report)
        output = capsys.readouterr().out
        assert f"t/0 has 1 archived object:\n  {name} is archived\n  Restore" in output
        assert "trim" not in output


@simulated
async def test_an_object_that_the_store_refuses_does_not_stop_the_check_of_other_partitions():
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        await cluster.tiered("other", on="a")
        names = cluster.bucket.with_records()
        refuse(cluster.bucket, names[0], Unavailable("access denied"))
        del cluster.bucket.objects[names[-5]]
        await cluster.restart_with("a")
        assert cluster.count_lost() == 1


@simulated
async def test_a_cluster_without_a_bucket_passes_with_a_deleted_topic():
    async with ChangingBuckets("a", a={"bucket": None}) as cluster:
        await cluster.create("t")
        await cluster.propose(delete_topic={"name": "t", "kept_until_ms": 10**15})
        assert (await cluster.checked()).is_intact


@simulated
async def test_objects_that_retention_removes_during_the_check_are_not_lost():
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        listed = cluster.bucket.list

        async def trim_first(folder):
            cluster.bucket.list = listed
            await cluster.broker.delete_before("t", 0, 50)
            await asyncio.sleep(2)
            return await listed(folder)

        cluster.bucket.list = trim_first
        assert (await cluster.checked()).is_intact
        assert cluster.bucket.requests["delete"]


@pytest.mark.long
@pytest.mark.parametrize(
    "cause", ["the bucket has failed", "cannot be reached", "is not in the key ring"]
)
@simulated
async def test_what_cannot_be_checked_is_neither_intact_nor_lost(cause):
    async with ChangingBuckets() as cluster:
        await cluster.tiered(on="c")
        if cause == "is not in the key ring":
            await cluster.restart_with("c", keys=None)
        cluster.bucket.is_down = cause == "the bucket has failed"
        cluster.down.update("c" if cause == "cannot be reached" else "")
        report = await cluster.checked()
        assert (report.is_intact, lost_in(report), cluster.count_lost()) == (False, [], 0)
        assert cause in report.failures[0].error


@simulated
async def test_a_topic_that_the_caller_does_not_see_counts_as_not_checked():
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")

        async def hide_all(request, caller):
            return pb.ListTopicsResponse()

        cluster.services.methods["/quorumlog.v1.Admin/ListTopics"].handler = hide_all
        (failure,) = (await cluster.checked()).failures
        assert "may describe all topics" in failure.error


@pytest.mark.slow
@simulated
async def test_the_slow_check_finds_a_loss_at_a_pace_that_partitions_do_not_raise(monkeypatch):
    monkeypatch.setattr(object_check, "_SLOWEST_S", 2.0)
    async with ChangingBuckets("a") as cluster:
        for number in range(10):
            await cluster.tiered(f"t{number}", on="a", records=8)
        del cluster.bucket.objects[cluster.bucket.with_records()[-1]]
        cluster.bucket.requests.clear()
        await asyncio.sleep(60)
        assert cluster.count_lost() == 1
        # 30 of the slow check, 10 for the lost object, and 2 for the node's announcement.
        assert cluster.bucket.requests.total() <= 45
