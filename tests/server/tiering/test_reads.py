"""Real brokers with a bucket in memory, in virtual time."""

import asyncio
import random
from dataclasses import replace

import pytest

from quorumlog._base.ports import MAX_TRANSFER_S, MemberState
from quorumlog.errors import (
    ConditionFailed,
    InvalidArgument,
    OffsetOutOfRange,
    StorageError,
    Unavailable,
)
from quorumlog.log.config import LogConfig
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Draft, iterate_batches
from quorumlog.log.format.records import decode_records, encode_body
from quorumlog.log.key_index.paging import KeyRead
from quorumlog.log.key_index.reading import decoded
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.partition.bucket.storage import TieringConfig
from quorumlog.server.partition.uploaded import catalog_of
from quorumlog.server.partition.values import At, Earliest, Since
from quorumlog.types import MAX_VERSION, RecordData
from sim.tiering import SimBucket
from support.brokers import Brokers
from support.virtual_time import simulated

KEYS = KeyRing.generate("first")
LOCAL_BYTES = 64 * 1024
COUNT = 600


def value_of(offset):
    return b"secret %d " % offset + bytes(1000)


class Tiered(Brokers):
    log, retention = LogConfig(segment_bytes=16 * 1024), RetentionConfig(interval_s=0.5)

    def __init__(self, names="abc", **changes):
        """``changes`` has other settings for some nodes."""
        super().__init__(names)
        self.bucket = new_bucket()
        self.changes = changes

    def tiering(self, node):
        usual = {"bucket": self.bucket, "keys": KEYS, "cache_bytes": 200_000}
        sizes = {"object_bytes": 8192, "block_bytes": 4096, "page_objects": 4}
        return TieringConfig(**usual | sizes | self.changes.get(node, {}))

    async def filled(self, count=COUNT, **config):
        await self.create("t", replicas=3, leader="a", local_retention_bytes=LOCAL_BYTES, **config)
        await asyncio.sleep(0.3)
        await self.append(0, count)

    async def append(self, start, end):
        """Two records in a batch. The time of both is 2000 plus the first offset."""
        for first in range(start, end, 2):
            self.now_ms = 2000 + first
            records = [
                RecordData(value_of(at), b"%d" % (at % 3), timestamp=10**6 - at)
                for at in (first, first + 1)
            ]
            await self.broker.produce("t", 0, Draft.of(encode_body(records), 2))
        await asyncio.sleep(5)

    def replica(self, node="a"):
        return self.nodes[node].host.replicas[self.group("t")]

    def storage(self, node="a"):
        return self.nodes[node].controller.bucket_reader.storage

    def objects(self):
        return sorted(name for name in self.bucket.objects if "-" in name.rpartition("/")[2])

    async def read(self, offset=0, node="a", max_bytes=20_000, wanted=None):
        records = []
        while offset < self.end("t"):
            found = await self.nodes[node].broker.fetch(
                "t", 0, offset, max_bytes, 0, True, wanted=wanted
            )
            for batch in iterate_batches(found.data):
                records += decode_records(batch.header, batch.body, offset)
            offset = found.next_offset
        return records

    async def start_offset(self):
        return (await self.broker.find_offset("t", 0, Earliest())).offset


def new_bucket():
    return SimBucket(asyncio.get_running_loop(), random.Random(0))


@pytest.mark.long
@simulated
async def test_every_replica_keeps_the_stated_amount_and_reads_everything():
    async with Tiered() as cluster:
        await cluster.filled()
        for node in "abc":
            size_bytes = cluster.replica(node).log.maintenance.size_bytes()
            assert LOCAL_BYTES <= size_bytes < 3 * LOCAL_BYTES
            found = await cluster.read(node=node)
            assert [each.value for each in found] == [value_of(at) for at in range(COUNT)]
            assert cluster.nodes[node].controller.bucket_reader.cache.size_bytes <= 200_000
        for offset, max_bytes in ((1, 1), (77, 3000), (301, 1 << 20)):
            found = await cluster.read(offset, max_bytes=max_bytes)
            assert [each.offset for each in found] == list(range(offset, COUNT))
        assert await cluster.start_offset() == 0
        assert not any(b"secret" in each for each in cluster.bucket.objects.values())


@pytest.mark.long
@simulated
async def test_a_replay_downloads_each_byte_once_and_a_short_read_little():
    async with Tiered() as cluster:
        await cluster.filled()
        before = cluster.storage().downloaded_bytes
        await cluster.broker.fetch("t", 0, 100, 1, 0)
        await asyncio.sleep(1)
        assert cluster.storage().downloaded_bytes - before < 8000
        await cluster.read(node="b")
        stored = sum(map(len, cluster.bucket.objects.values()))
        assert cluster.storage("b").downloaded_bytes <= stored


@pytest.mark.long
@simulated
async def test_times_are_found_in_the_bucket_and_on_the_disks():
    async with Tiered() as cluster:
        await cluster.filled()
        for offset in range(0, COUNT + 2, 2):
            for time_ms in (1999 + offset, 2000 + offset):
                found = await cluster.broker.find_offset("t", 0, Since(time_ms))
                assert found.offset == offset
        wanted = ReadFilter(since_ms=10**6 - 210, before_ms=10**6 - 200)
        found = await cluster.read(node="b", wanted=wanted)
        assert [each.offset for each in found] == list(range(201, 211))
        assert cluster.storage("b").downloaded_bytes < 50_000
        found = await cluster.read(wanted=ReadFilter(key=b"1", contains=b"secret 5"))
        assert [each.offset for each in found] == [
            at for at in range(COUNT) if at % 3 == 1 and str(at).startswith("5")
        ]


async def offsets_of_key(broker, key, *, reverse=False):
    offsets, version = [], MAX_VERSION if reverse else 0
    while version >= 0:
        page = await broker.keyed.find("t", 0).read(KeyRead(key, version, reverse=reverse))
        records = [decoded(*each) for each in page.records]
        offsets += [each.offset for each in records]
        assert all(each.value == value_of(each.offset) for each in records)
        if not page.has_more:
            break
        version = records[-1].version + (-1 if reverse else 1)
    return offsets


@pytest.mark.slow
@simulated
async def test_a_new_replica_copies_the_local_part_and_knows_all_keys():
    async with Tiered("abcd") as cluster:
        await cluster.filled(0, key_index=True)
        first = Draft.of(encode_body([RecordData(value_of(0), b"old", {RECORD_ID: b"id"})]), 1)
        await cluster.broker.keyed.find("t", 0).append(first, {})
        await cluster.append(1, 301)
        await cluster.broker.keyed.find("t", 0).truncate(b"2", 50)
        await cluster.append(301, COUNT + 1)
        assert await offsets_of_key(cluster.broker, b"1") == list(range(1, COUNT + 1, 3))
        group = cluster.group("t")
        await cluster.propose(assign_replicas={"group": group, "wanted": ["d", "a", "b"]})
        await asyncio.sleep(10)
        assert cluster.replica("d").log.maintenance.size_bytes() < 3 * LOCAL_BYTES
        await cluster.lead("t", "d")
        broker = cluster.nodes["d"].broker
        assert await offsets_of_key(broker, b"1", reverse=True) == list(range(COUNT - 2, 0, -3))
        assert await offsets_of_key(broker, b"2") == list(range(152, COUNT + 1, 3))
        assert (await broker.keyed.find("t", 0).append(first, {})).is_duplicate
        cluster.bucket.is_down = True
        second = Draft.of(encode_body([RecordData(b"", b"old")]), 1)
        with pytest.raises(ConditionFailed):
            await broker.keyed.find("t", 0).append(second, {b"old": 1})
        assert (await broker.keyed.find("t", 0).append(second, {b"old": 0})).versions == (1,)


@pytest.mark.long
@simulated
async def test_without_the_bucket_records_stay_on_the_disks():
    async with Tiered() as cluster:
        await cluster.filled(200)
        start = cluster.replica().log.start_offset
        cluster.bucket.is_down = True
        await cluster.append(200, COUNT)
        assert cluster.replica().log.start_offset == start > 0
        assert len(await cluster.read(start)) == COUNT - start
        with pytest.raises(Unavailable, match="the bucket has failed"):
            await cluster.read()
        assert cluster.storage().failures
        cluster.bucket.is_down = False
        await asyncio.sleep(10)
        assert cluster.replica().log.start_offset > COUNT - 100
        assert len(await cluster.read()) == COUNT


@pytest.mark.long
@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        (lambda: {"bucket": new_bucket()}, "node-c has not written to this node's bucket"),
        (lambda: {"bucket": None}, "node-c has not written to this node's bucket"),
        (lambda: {"keys": KeyRing.generate("first")}, "node-c is missing this node's key 'first'"),
    ],
)
@simulated
async def test_nothing_leaves_the_disks_that_another_replica_could_not_read(changes, cause):
    async with Tiered(c=changes()) as cluster:
        await cluster.filled(200)
        assert cluster.replica().log.start_offset == 0
        assert cause in cluster.storage().failure


@pytest.mark.parametrize(
    ("limit", "kept"),
    [({"retention_records": 400}, 400), ({"retention_bytes": 500_000}, None), ({}, 499)],
)
@pytest.mark.slow
@simulated
async def test_retention_and_trimming_remove_objects(limit, kept):
    async with Tiered() as cluster:
        await cluster.filled()
        before = cluster.objects()
        stray = before[0][:-8] + "00000000"
        cluster.bucket.objects[stray] = b"an upload that was not committed"
        if limit:
            await cluster.propose(alter_topic={"name": "t", "config": limit})
        else:
            assert await cluster.broker.delete_before("t", 0, 101) == 101
        await asyncio.sleep(20)
        start = await cluster.start_offset()
        if kept is None:
            stored = sum(len(cluster.bucket.objects[name]) for name in cluster.objects())
            # A segment that is uploaded after the deletion loses the 12 KiB of its header.
            assert 475_000 <= stored + cluster.replica().log.maintenance.size_bytes() < 560_000
        else:
            assert kept <= COUNT - start < kept + 10
        needed = [name for name in before if int(name.split("-")[-2]) > start]
        assert cluster.objects()[: len(needed)] == needed != before
        assert [each.offset for each in await cluster.read(start)] == list(range(start, COUNT))
        assert (await cluster.broker.find_offset("t", 0, Since(0))).offset == start
        with pytest.raises(OffsetOutOfRange):
            await cluster.broker.find_offset("t", 0, At(start - 1))
        await cluster.broker.delete_before("t", 0, COUNT)
        await asyncio.sleep(5)
        assert cluster.objects() == []
        await cluster.append(COUNT, COUNT + 200)
        assert len(await cluster.read(COUNT)) == 200
        assert cluster.objects()


@pytest.mark.long
@pytest.mark.parametrize("leader", ["a", "b"], ids=["same leader", "new leader"])
@simulated
async def test_a_late_upload_of_deleted_records_is_removed_again(leader):
    cluster = Tiered()
    cluster.retention = replace(cluster.retention, late_upload_s=10)
    async with cluster:
        await cluster.filled(300)
        before = dict(cluster.bucket.objects)
        # The second command could tell a new leader that the first objects are gone for good.
        for offset in (100, 150):
            await cluster.broker.delete_before("t", 0, offset)
            await asyncio.sleep(2)
        needed = set(cluster.bucket.objects)
        assert needed < set(before)
        if leader != "a":
            cluster.replica().transfer_leadership(leader)
        await asyncio.sleep(4)
        cluster.bucket.objects |= before
        await asyncio.sleep(20)
        assert set(cluster.bucket.objects) == needed

        # Later leaders need not look for these objects.
        replica = cluster.replica(leader)
        first_number = catalog_of(replica).first_number
        await cluster.nodes[leader].broker.delete_before("t", 0, 200)
        await asyncio.sleep(2)
        assert catalog_of(replica).removed_number == first_number


@pytest.mark.long
@simulated
async def test_old_objects_expire_by_age():
    async with Tiered() as cluster:
        await cluster.filled(200, retention_ms=20_000)
        await asyncio.sleep(5)
        await cluster.append(200, 400)
        assert await cluster.start_offset() == 0
        await asyncio.sleep(10)
        assert 190 <= await cluster.start_offset() <= 200
        await asyncio.sleep(15)
        assert await cluster.start_offset() == 400
        assert cluster.objects() == []


@pytest.mark.long
@simulated
async def test_objects_stay_while_a_deleted_topic_is_kept():
    async with Tiered() as cluster:
        await cluster.filled(200)
        group, before = cluster.group("t"), cluster.objects()
        await cluster.propose(delete_topic={"name": "t", "kept_until_ms": 10**15})
        await asyncio.sleep(5)
        assert cluster.objects() == before != []
        deletion = {"first_group": group, "kept_until_ms": 10**15}
        await cluster.propose(purge_topics={"deletions": [deletion]})
        await asyncio.sleep(5)
        assert not [name for name in cluster.bucket.objects if f"/{group}/" in name]


@pytest.mark.slow
@simulated
async def test_the_slowest_upload_after_a_deletion_is_removed_too():
    async with Tiered("a") as cluster:
        await cluster.create("t", replicas=1, local_retention_bytes=LOCAL_BYTES)
        await asyncio.sleep(0.3)
        await cluster.append(0, 200)
        late = cluster.objects()[-1]
        await cluster.propose(delete_topic={"name": "t"})
        await asyncio.sleep(MAX_TRANSFER_S)
        assert cluster.objects() == []
        cluster.bucket.objects[late] = b"late"
        await asyncio.sleep(700)
        assert cluster.objects() == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("harm", "cause"),
    [
        (lambda data: None, "is missing"),
        (lambda data: data[:-1], "is damaged at the offsets"),
        (lambda data: data[:-9] + bytes([data[-9] ^ 1]) + data[-8:], "is damaged at the offsets"),
        (lambda data: data[:150] + bytes([data[150] ^ 1]) + data[151:], "is damaged at its head"),
    ],
)
@simulated
async def test_a_lost_object_is_named_and_harms_no_replica(harm, cause):
    async with Tiered() as cluster:
        await cluster.filled(200)
        name, replica = cluster.objects()[2], cluster.replica()
        if (data := harm(cluster.bucket.objects.pop(name))) is not None:
            cluster.bucket.objects[name] = data
        with pytest.raises(StorageError, match=f"{name}.* {cause}"):
            await cluster.read()
        after = int(name.split("-")[-2])
        assert len(await cluster.read(after)) == 200 - after
        assert cluster.replica() is replica
        assert replica.serving


@pytest.mark.slow
@simulated
async def test_a_topic_with_records_in_the_bucket_is_not_compacted():
    async with Tiered() as cluster:
        await cluster.filled(200)
        compact = {"cleanup": "compact", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 0}
        with pytest.raises(InvalidArgument, match="cannot move records to object storage"):
            await cluster.admin()._topics.alter("t", 0, 0, compact, 0, force=True)
        compact["local_retention_bytes"] = -1
        await cluster.propose(alter_topic={"name": "t", "config": compact})
        await asyncio.sleep(10)
        assert len(await cluster.read()) == 200
        start = await cluster.broker.delete_before("t", 0, cluster.replica().log.start_offset)
        await asyncio.sleep(10)
        assert len(await cluster.read(start)) == 3


@pytest.mark.slow
@simulated
async def test_an_upload_does_not_bring_back_what_compaction_has_removed_meanwhile():
    async with Tiered() as cluster:
        await cluster.filled(0)
        may_end, put = asyncio.Event(), cluster.bucket.put

        async def slow(name, data):
            if "-" in name.rpartition("/")[2]:
                await may_end.wait()
            await put(name, data)

        cluster.bucket.put = slow
        await cluster.append(0, 200)
        compact = {"cleanup": "compact", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 0}
        await cluster.propose(
            alter_topic={"name": "t", "config": compact | {"local_retention_bytes": -1}}
        )
        await asyncio.sleep(10)
        assert len(await cluster.read()) == 3
        may_end.set()
        await asyncio.sleep(5)
        assert len(await cluster.read()) == 3


@pytest.mark.parametrize("pages", [range(9), [8], [3, 12]])
@pytest.mark.slow
@simulated
async def test_lost_pages_affect_only_their_objects(pages):
    async with Tiered() as cluster:
        await cluster.filled()
        lost = tuple(f"cluster-1/{cluster.group('t')}/{page:08d}/" for page in pages)
        for folder in lost:
            del cluster.bucket.objects[f"{folder}catalog"]
        for name in cluster.objects():
            first, end = map(int, name.split("-")[-3:-1])
            if name.startswith(lost) and first < end:
                start = end
                with pytest.raises(StorageError, match="catalog is missing"):
                    await cluster.broker.fetch("t", 0, first, 1, 0)
            elif first < end:
                assert (await cluster.broker.fetch("t", 0, first, 1, 0)).next_offset == first + 2
        await cluster.broker.delete_before("t", 0, start)
        await asyncio.sleep(5)
        assert f"-{start}-" in cluster.objects()[0]


@pytest.mark.long
@simulated
async def test_what_an_earlier_process_has_announced_does_not_count():
    async with Tiered() as cluster:
        await cluster.filled(200)
        start = cluster.replica().log.start_offset
        cluster.tags["c"]["bucket"] = "restarted with another bucket"
        await cluster.append(200, 400)
        assert cluster.replica().log.start_offset == start
        assert "node-c has not written" in cluster.storage().failure
        cluster.states["c"] = MemberState.FAILED
        await asyncio.sleep(5)
        assert cluster.replica().log.start_offset > start


@pytest.mark.slow
@simulated
async def test_a_replica_that_cannot_serve_the_history_declines_to_lead():
    async with Tiered("abcd") as cluster:
        await cluster.filled(200, key_index=True)
        name = cluster.objects()[3]
        data = cluster.bucket.objects.pop(name)
        await cluster.propose(assign_replicas={"group": cluster.group("t"), "wanted": [*"abd"]})
        await asyncio.sleep(5)
        with pytest.raises(Unavailable, match="while its replica is loading"):
            await cluster.broker.transfer_leadership("t", 0, "d")
        with pytest.raises(Unavailable, match=f"{name} is missing"):
            await cluster.nodes["d"].controller.key_indexes[cluster.group("t")].catch_up()
        cluster.bucket.objects[name] = data
        await asyncio.sleep(3)
        assert await cluster.broker.transfer_leadership("t", 0, "d") == "d"


@simulated
async def test_local_retention_is_refused_without_a_bucket():
    async with Tiered("a", a={"bucket": None}) as cluster:
        with pytest.raises(InvalidArgument, match="--object-storage"):
            await cluster.admin()._topics.create("t", 1, 1, {"local_retention_ms": 1000})


@pytest.mark.long
@simulated
async def test_a_repeated_batch_is_recognised_when_its_records_are_only_in_the_bucket():
    async with Tiered() as brokers:
        await brokers.filled(0)
        producer_id, _ = await brokers.broker.allocate_producer()
        first = replace(Draft.of(encode_body([RecordData(b"once")]), 1), producer_id=producer_id)
        acknowledged = await brokers.broker.produce("t", 0, first)
        await brokers.append(1, COUNT + 1)
        await brokers.lead("t", "b")
        assert brokers.replica("b").log.start_index > 2
        successor = brokers.nodes["b"].broker
        assert await successor.produce("t", 0, first) == acknowledged
        second = await successor.produce("t", 0, replace(first, sequence=1))
        assert second.base_offset == COUNT + 1
