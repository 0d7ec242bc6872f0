"""Cleanup scavenge erases deleted streams from the objects. Real brokers, in virtual time."""

import asyncio
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock

import pytest

from quorumlog.errors import Unavailable, UnsafeChange
from quorumlog.log.format.batch import Draft, iterate_batches
from quorumlog.log.format.records import decode_records, encode_body
from quorumlog.log.key_index.paging import KeyRead
from quorumlog.log.key_index.reading import decoded
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.server.admin import scavenging
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.partition.bucket.reader import BucketReader
from quorumlog.server.partition.bucket.storage import ObjectStorage
from quorumlog.server.tiering import deletions
from quorumlog.server.tiering.erasure import Obstacle
from quorumlog.types import RecordData
from server.tiering.test_reads import LOCAL_BYTES, Tiered
from support.virtual_time import simulated

SCAVENGE = {"cleanup": "scavenge", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1000}
LATE_UPLOAD_S = 10
ROUND_S = 6
"""From a deletion to the end of its round."""


class Store(Tiered):
    """The objects are not encrypted, so that tests can search them."""

    retention = RetentionConfig(interval_s=0.5, late_upload_s=LATE_UPLOAD_S)

    def tiering(self, node):
        return replace(super().tiering(node), keys=None)

    async def opened(self, **config):
        """``gone`` has events in the first objects, and ``kept`` in all of them."""
        config = {"local_retention_bytes": LOCAL_BYTES, "key_index": True} | config
        await self.create("t", replicas=3, leader="a", **config)
        await asyncio.sleep(0.3)
        await self.add(10, "gone", "kept")
        await self.add(70, "kept")
        await asyncio.sleep(3)

    async def add(self, count, *streams, node="a"):
        """Each batch has one event of each stream."""
        for _ in range(count):
            values = [f"event of {each} ".encode().ljust(1000) for each in streams]
            await self.write(*map(RecordData, values, map(str.encode, streams)), node=node)

    async def write(self, *records, node="a"):
        draft = Draft.of(encode_body(records), len(records))
        return await self.nodes[node].broker.keyed.find("t", 0).append(draft, {})

    async def delete_stream(self, stream, node="a"):
        return (await self.write(RecordData(None, stream.encode()), node=node)).base_offset

    async def alter(self, **config):
        await self.admin()._topics.alter("t", 0, 0, config, 0)

    async def versions(self, stream, node="a"):
        broker, found = self.nodes[node].broker, []
        while True:
            page = await broker.keyed.find("t", 0).read(
                KeyRead(stream.encode(), found[-1] + 1 if found else 0)
            )
            found += [decoded(*each).version for each in page.records]
            if not page.has_more:
                return found

    async def count(self, stream, node="a"):
        """The events of ``stream`` that a consumer gets."""
        records = await self.read(await self.start_offset(), node)
        return sum(each.key == stream.encode() and each.value is not None for each in records)

    def with_events_of(self, stream):
        text = f"event of {stream} ".encode()
        return [name for name, data in self.bucket.objects.items() if text in data]

    def move_to_former_folder(self):
        """As if the cluster had been recovered from an earlier one. Returns the folder."""
        own, former = (f"{each}/{self.group('t')}" for each in ("cluster-1", "earlier"))
        objects = self.bucket.objects
        for name in [each for each in objects if each.startswith(f"{own}/")]:
            objects[name.replace(own, former)] = objects.pop(name)
        for node in "abc":
            machine = self.replica(node).state_machine
            machine.catalog = machine.catalog.in_folder(former)
        return former

    def status(self, node="a"):
        return self.nodes[node].controller.erasure_status(self.group("t"))

    def catalog(self):
        return self.replica().state_machine.catalog


@pytest.mark.long
@simulated
async def test_a_stream_is_erased_from_objects_that_are_older_than_the_setting():
    async with Store() as store:
        await store.opened()
        affected = store.with_events_of("gone")
        untouched = set(store.with_events_of("kept")) - set(affected)
        leftover = affected[0][:-8] + "00000000"
        store.bucket.objects[leftover] = store.bucket.objects[affected[0]]
        foreign = f"cluster-1/{store.group('t')}/notes.txt"
        store.bucket.objects[foreign] = b"not an object of the log"
        assert await store.count("gone", "b") == 10
        offset = await store.delete_stream("gone")
        await store.alter(**SCAVENGE)
        await asyncio.sleep(ROUND_S)
        assert store.with_events_of("gone") == []
        assert {*untouched, foreign} <= set(store.bucket.objects)
        pages = [name for name in store.bucket.objects if "catalog" in name]
        assert sorted(pages) == [store.catalog().page_name(n) for n in store.catalog().pages[:-1]]
        for node in "abc":
            assert (await store.count("gone", node), await store.count("kept", node)) == (0, 80)
        assert await store.versions("kept") == list(range(80))
        assert await store.versions("gone") == [10]

        # The upload of a deposed leader arrives late.
        assert store.status().complete_to <= offset
        store.bucket.objects[leftover] = b"event of gone "
        await asyncio.sleep(LATE_UPLOAD_S + 1)
        assert store.with_events_of("gone") == []
        assert store.status() == (offset + 1, None, ())


@pytest.mark.long
@simulated
async def test_a_request_erases_without_the_intervals_and_a_new_leader_continues_it():
    async with Store() as store:
        await store.opened(cleanup="scavenge")
        for node in store.nodes.values():
            erasure = node.controller._uploads._progress[store.group("t")].erasure
            erasure._context = replace(erasure._context, config=RetentionConfig(interval_s=3600))
        await asyncio.sleep(1)
        await store.delete_stream("gone")
        offset, _ = await scavenging.begin(store.broker, "t", 0, ANY_TOPIC)
        await store.lead("t", "b")
        progress = partial(scavenging.progress, store.nodes["b"].broker, "t", 0, ANY_TOPIC, offset)
        assert store.with_events_of("gone")
        async with asyncio.timeout(ROUND_S):
            while any(await progress()):
                await asyncio.sleep(0.1)
        assert store.with_events_of("gone") == []
        assert await store.versions("kept", "b") == list(range(80))


@pytest.mark.long
@pytest.mark.parametrize("truncates", [False, True])
@simulated
async def test_a_request_finds_a_last_truncation_that_has_left_the_disk(truncates):
    async with Store() as store:
        await store.opened(cleanup="scavenge")
        await store.alter(local_retention_ms=1000)
        await store.add(1, "kept")
        if truncates:
            await store.broker.keyed.find("t", 0).truncate(b"gone", 5)
        last_index = store.replica().log.last_index
        await asyncio.sleep(60)
        assert store.replica().log.start_index > last_index
        assert await scavenging.begin(store.broker, "t", 0, ANY_TOPIC) == (91, truncates)


@pytest.mark.long
@simulated
async def test_tombstones_stay_in_the_objects_when_their_stream_is_deleted_or_truncated_again():
    async with Store("abcd") as store:
        await store.opened()
        for _ in range(2):
            await store.delete_stream("gone")
            await store.add(2, "gone")
        await store.broker.keyed.find("t", 0).truncate(b"gone", 15)
        await store.add(40, "other")
        await asyncio.sleep(3)
        assert store.replica().log.start_offset > 96
        await store.alter(**SCAVENGE)
        await asyncio.sleep(ROUND_S)
        await store.propose(assign_replicas={"group": store.group("t"), "wanted": [*"abd"]})
        await asyncio.sleep(5)
        for node in "ad":
            await store.lead("t", node)
            records = [each for each in await store.read(0, node) if each.key == b"gone"]
            assert [each.value is None for each in records] == [True, True, False]
            assert await store.versions("gone", node) == [15]


@pytest.mark.slow
@simulated
async def test_a_new_replica_builds_the_same_index_from_the_rewritten_objects():
    async with Store("abcd") as store:
        await store.opened(**SCAVENGE)
        await store.delete_stream("gone")
        await store.broker.keyed.find("t", 0).truncate(b"kept", 30)
        await store.add(1, "gone")
        await store.add(40, "other")
        await asyncio.sleep(ROUND_S)
        await store.propose(assign_replicas={"group": store.group("t"), "wanted": [*"abd"]})
        await asyncio.sleep(5)
        assert await store.count("kept") == 50
        await store.lead("t", "d")
        assert await store.versions("kept", "d") == list(range(30, 80))
        assert await store.versions("gone", "d") == [10, 11]
        await store.delete_stream("kept", "d")
        await asyncio.sleep(ROUND_S)
        assert store.with_events_of("kept") == []


@pytest.mark.slow
@simulated
async def test_a_later_erasure_reads_only_the_objects_of_its_stream():
    async with Store() as store:
        await store.opened(**SCAVENGE)
        await store.add(100, "kept")
        await asyncio.sleep(ROUND_S)
        await store.add(1, "kept")
        await asyncio.sleep(ROUND_S)
        affected, read, get = store.with_events_of("gone"), set(), store.bucket.get

        async def watched(name, *part):
            read.add(name)
            return await get(name, *part)

        store.bucket.get = watched
        await store.delete_stream("gone")
        await asyncio.sleep(ROUND_S)
        assert store.with_events_of("gone") == []
        assert {name for name in read if "catalog" not in name and "-" in name[10:]} == {*affected}
        assert len(store.with_events_of("kept")) > 5 * len(affected)


@pytest.mark.slow
@simulated
async def test_more_deletions_than_one_round_can_hold(monkeypatch):
    monkeypatch.setattr(deletions, "_MAP_BYTES", 1)
    async with Store() as store:
        await store.opened()
        streams = [f"s{number}" for number in range(10)]
        await store.add(2, *streams)
        await store.add(40, "kept")
        await store.write(*(RecordData(None, each.encode()) for each in streams))
        await store.alter(**SCAVENGE)
        await asyncio.sleep(3 * ROUND_S)
        assert [each for each in streams if store.with_events_of(each)] == []
        assert await store.count("gone") == 10


@pytest.mark.slow
@simulated
async def test_erasure_waits_for_the_minimal_lag():
    async with Store() as store:
        await store.opened(**SCAVENGE | {"min_compaction_lag_ms": 30_000})
        await asyncio.sleep(20)
        await store.delete_stream("gone")
        await store.add(80, "kept")
        await asyncio.sleep(25)
        assert await store.count("gone") == 10
        await asyncio.sleep(20)
        assert store.with_events_of("gone") == []


@pytest.mark.slow
@simulated
async def test_the_id_of_an_erased_event_is_free_again():
    async with Store() as store:
        await store.opened(**SCAVENGE)
        gone, kept = (RecordData(b"v", key, {RECORD_ID: key}) for key in (b"gone", b"kept"))
        await store.write(gone, kept)
        await store.add(40, "kept")
        await asyncio.sleep(3)
        await store.delete_stream("gone")
        await asyncio.sleep(ROUND_S)
        await store.lead("t", "b")
        assert (await store.write(kept, node="b")).is_duplicate
        assert not (await store.write(gone, node="b")).is_duplicate
        assert (await store.write(gone, node="b")).is_duplicate


@pytest.mark.slow
@simulated
async def test_retention_and_erasure_work_on_the_same_objects():
    async with Store() as store:
        await store.opened(**SCAVENGE)
        await store.add(10, "gone", "kept")
        await store.add(40, "kept")
        await store.broker.delete_before("t", 0, 17)
        await store.delete_stream("gone")
        await asyncio.sleep(ROUND_S)
        assert store.with_events_of("gone") == []
        assert await store.count("kept") == 122
        await store.broker.delete_before("t", 0, 95)
        await asyncio.sleep(3)
        assert await store.count("kept") == 48
        stored = sum(len(store.bucket.objects[name]) for name in store.with_events_of("kept"))
        assert store.catalog().size_bytes == stored


@pytest.mark.parametrize("obstacle", [Obstacle.REPLICAS, Obstacle.OBJECTS])
@pytest.mark.slow
@simulated
async def test_an_erasure_that_is_stuck_says_why_and_continues_later(obstacle):
    async with Store() as store:
        await store.opened(**SCAVENGE)

        async def refuse(name):
            raise Unavailable("the object is locked")

        if obstacle is Obstacle.REPLICAS:
            store.nodes["c"].host.clean_points.receive = lambda *message: None
        else:
            store.bucket.delete = refuse
        offset = await store.delete_stream("gone")
        await asyncio.sleep(30)
        assert store.status().obstacle is None
        await asyncio.sleep(40)
        assert store.status().obstacle is obstacle
        assert store.status().complete_to <= offset
        vars(store.bucket).pop("delete", None)
        vars(store.nodes["c"].host.clean_points).pop("receive", None)
        await asyncio.sleep(ROUND_S + LATE_UPLOAD_S)
        assert store.status() == (offset + 1, None, ())
        assert store.with_events_of("gone") == []


@pytest.mark.slow
@simulated
async def test_the_folder_of_an_earlier_cluster_is_copied_and_reported():
    async with Store() as store:
        await store.opened()
        former, objects = store.move_to_former_folder(), store.bucket.objects
        before = {name: data for name, data in objects.items() if name.startswith(former)}
        await store.alter(**SCAVENGE)
        await asyncio.sleep(ROUND_S)
        assert store.status().obstacle is None
        offset = await store.delete_stream("gone")
        await asyncio.sleep(ROUND_S + 2 * LATE_UPLOAD_S)
        assert store.status() == (offset, Obstacle.FOLDER, (former,))
        assert {name: objects.pop(name) for name in before} == before
        assert store.with_events_of("gone") == []
        await asyncio.sleep(15)
        assert store.status() == (offset + 1, None, ())
        assert await store.count("kept", "b") == 80


@pytest.mark.slow
@simulated
async def test_a_former_folder_does_not_count_as_removed_while_the_bucket_is_not_mounted():
    async with Store() as store:
        await store.opened()
        former = store.move_to_former_folder()
        await store.alter(**SCAVENGE)
        await asyncio.sleep(ROUND_S)
        assert store.catalog().erasure.former_folders == (former,)
        store.bucket.objects.clear()
        await asyncio.sleep(25)
        assert store.catalog().erasure.former_folders == (former,)


@pytest.mark.slow
@simulated
async def test_an_erasure_that_outlasts_the_deletion_of_its_topic_stays_the_only_one():
    async with Store() as store:
        await store.opened(**SCAVENGE)
        await store.add(1, "second", "kept")
        await store.add(40, "kept")
        await store.delete_stream("gone")
        await asyncio.sleep(ROUND_S)
        (affected,) = store.with_events_of("second")
        put, is_answered = store.bucket.put, asyncio.Event()

        async def answer_late_once(name, data):
            await put(name, data)
            if name[:-8] == affected[:-8]:
                store.bucket.put = put
                await is_answered.wait()

        store.bucket.put = answer_late_once
        await store.delete_stream("second")
        await asyncio.sleep(ROUND_S)
        # The nodes are too busy to close the replicas before the topic is back.
        for node in store.nodes.values():
            node.controller._local_replicas.reconcile = AsyncMock(return_value=None)
        await store.propose(set_cluster={"keep_deleted_s": 60})
        await store.admin()._topics.delete("t", 0)
        await asyncio.sleep(2)
        await store.admin()._topics.undelete("t", 0, "")
        await asyncio.sleep(ROUND_S)
        is_answered.set()
        await asyncio.sleep(ROUND_S)
        assert store.with_events_of("second") == []
        assert await store.count("kept") == 121


@pytest.mark.slow
@simulated
async def test_a_restored_cluster_reads_what_erasure_has_left_of_the_objects_in_its_backup():
    async with Store() as store:
        await store.opened(**SCAVENGE)
        await store.add(6, "gone", "kept")
        await store.add(20, "kept")
        await asyncio.sleep(3)
        backed_up = store.catalog()
        reader = BucketReader(ObjectStorage(store.tiering("a")), lambda: "restored")
        await store.delete_stream("gone")
        await asyncio.sleep(ROUND_S)
        offset, end, found = 0, backed_up.recent[-1].next_offset, []
        while offset < end:
            data, offset = await reader.fetch(backed_up, offset, 20_000)
            for batch in iterate_batches(data):
                found += decode_records(batch.header, batch.body)
        await reader.close()
        assert found == [each for each in await store.read() if each.offset < end]


@pytest.mark.slow
@simulated
async def test_a_cleanup_that_cannot_reach_the_objects_is_refused_or_reported():
    async with Store() as store:
        await store.opened()
        with pytest.raises(UnsafeChange, match="has records in object storage"):
            await store.alter(cleanup="compact", local_retention_bytes=-1)
        await store.delete_stream("gone")
        config = SCAVENGE | {"local_retention_bytes": -1}
        await store.propose(alter_topic={"name": "t", "config": config | {"cleanup": "compact"}})
        await asyncio.sleep(ROUND_S)
        assert store.status().obstacle is Obstacle.COMPACT
        assert store.with_events_of("gone")
        await store.propose(alter_topic={"name": "t", "config": config})
        await asyncio.sleep(ROUND_S)
        assert store.with_events_of("gone") == []
        assert store.status().obstacle is None


@pytest.mark.long
@pytest.mark.parametrize("next_leader", "ab")
@simulated
async def test_the_late_removal_of_an_uncommitted_upload_spares_its_repetition(next_leader):
    async with Store() as store:
        await store.opened(**SCAVENGE)
        bucket, first_new = store.bucket, store.catalog().next_number
        put, late_removals = bucket.put, []

        async def put_without_answer(name, data):
            await put(name, data)
            number = name.rpartition("/")[2].partition("-")[0]
            if number.isdigit() and int(number) >= first_new:
                raise Unavailable("the answer was lost")

        async def delete_later(name):
            late_removals.append(name)

        bucket.put, bucket.delete = put_without_answer, delete_later
        await store.add(40, "kept")
        await store.delete_stream("gone")
        await asyncio.sleep(ROUND_S)
        assert any(f"/{first_new:010d}-" in name for name in late_removals)
        await store.lead("t", next_leader)
        bucket.put = put
        await asyncio.sleep(3)
        assert store.catalog().next_number > first_new
        for name in late_removals:
            bucket.objects.pop(name, None)
        records = await store.read(node=next_leader)
        assert sum(each.key == b"kept" for each in records) == 120


@simulated
async def test_a_request_names_a_damaged_object_and_ends_when_that_is_restored():
    async with Store() as store:
        await store.opened(cleanup="scavenge")
        objects, name = store.bucket.objects, store.with_events_of("gone")[0]
        intact = objects[name]
        objects[name] = intact.replace(b"event of kept", b"event of kepT")
        await store.delete_stream("gone")
        offset, _ = await scavenging.begin(store.broker, "t", 0, ANY_TOPIC)
        progress = partial(scavenging.progress, store.broker, "t", 0, ANY_TOPIC, offset)
        await asyncio.sleep(ROUND_S)
        with pytest.raises(Unavailable, match=f"{name} in the bucket is damaged"):
            await progress()
        objects[name] = intact
        await asyncio.sleep(10 * ROUND_S)
        assert not any(await progress())
        assert store.with_events_of("gone") == []
