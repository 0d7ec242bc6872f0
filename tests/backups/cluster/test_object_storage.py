"""Backups and restores of topics that have records in object storage, in virtual time."""

import asyncio
import gzip
import itertools
import random
from contextlib import closing
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock, patch

import pytest

from quorumlog.backups.cluster.restoring import new_objects
from quorumlog.backups.cluster.restoring.lacking import LackingSearch
from quorumlog.backups.cluster.restoring.plan import Plan
from quorumlog.backups.cluster.stored.manifest import Offsets, object_name
from quorumlog.backups.cluster.taking import object_copy
from quorumlog.backups.cluster.taking.object_copy import Copying, ObjectCopies
from quorumlog.errors import (
    ConfigError,
    InvalidArgument,
    NotFound,
    StorageError,
    Unavailable,
)
from quorumlog.log.backup.key_files import KeyFiles
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft, Kind, iterate_batches, join_batches
from quorumlog.log.format.records import decode_records
from quorumlog.log.log import Log
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.protocol._pb import backup_pb2 as pb
from quorumlog.server.partition.bucket.objects import encode_extents
from quorumlog.server.partition.bucket.reader import BucketReader
from quorumlog.server.partition.bucket.storage import ObjectStorage, TieringConfig
from quorumlog.server.partition.machine import PartitionMachine
from sim.restore.over_the_network import SimBucket, damage_of
from support.cluster_backups import at_a_site, restore_node

TOPIC = "orders"
COUNT = 40
SEGMENT_RECORDS = 4
NODE_KEYS = KeyRing.generate("of-nodes")
BACKUP_KEYS = KeyFiles({"backup.toml": KeyRing.generate("of-backup")})

with_bucket = at_a_site(has_bucket=True)


@pytest.fixture(autouse=True)
def small_pages_and_lists():
    with patch.object(new_objects, "PAGE_OBJECTS", 3), patch.object(object_copy, "LIST_OBJECTS", 4):
        yield


def values(start, end):
    return [b"secret %03d " % offset + bytes(200) for offset in range(start, end)]


async def fill(site, **config):
    await site.client.create_topic(TOPIC, config={"local_retention_ms": 200, **config})
    await append(site, 0, COUNT)


async def produce(site, start, end):
    async with site.client.producer(TOPIC) as producer:
        for value in values(start, end):
            await producer.send(value, key=b"key")
            await producer.flush()


async def append(site, start, end):
    """Append the records, and wait until no disk has them."""
    await produce(site, start, end)
    # With a key index, a last segment that also has later commands stays.
    kept = SEGMENT_RECORDS if site.cluster.metadata.topic(TOPIC).config.key_index else 0

    def has_moved(log):
        return log.start_offset == end and log.origin.base_offset >= end - kept

    await site.cluster.until(lambda: all(map(has_moved, site.logs(TOPIC))))


def group_of(site, topic=TOPIC):
    return site.cluster.metadata.partition(topic, 0).group


def objects_in(bucket):
    """The names of the objects with records, by their first offset."""
    parts = {name: name.rpartition("/")[2].split("-") for name in bucket.objects}
    return {int(each[1]): name for name, each in parts.items() if len(each) == 4}


def offsets_of(name):
    return Offsets(*map(int, name.split("-")[-3:-1]))


def middle_object(site):
    names = objects_in(site.objects)
    return names[sorted(names)[len(names) // 2]]


def without(offsets, end=COUNT):
    return values(0, offsets.start) + values(offsets.end, end)


def copies_in(manifest, site):
    return list(manifest.logs[group_of(site)].uploaded.copies)


def damage(bucket, name):
    data = bucket.objects[name]
    bucket.objects[name] = data[:-1] + bytes([data[-1] ^ 1])


def new_bucket():
    return SimBucket(random.Random(0))


class Restored:
    """One partition on a restored disk, as a node reads it that has replayed its whole log."""

    def __init__(self, site, disk, group, keys=None):
        self._keys = keys
        self.machine = PartitionMachine()
        path, clock = f"data/groups/{group}", site.cluster.nodes["n1"].clock
        with closing(Log.open(disk, path, LogConfig(keys=keys), clock)) as log:
            self.batches = list(log.batches(log.start_index))
        for batch in self.batches:
            self.machine.apply(batch)

    @property
    def local_records(self):
        return sum(each.header.record_count for each in self.batches)

    async def values(self, bucket):
        machine, batches = self.machine, []
        reader = BucketReader(ObjectStorage(TieringConfig(bucket, self._keys)), lambda: "")
        offset = machine.first_offset
        while offset < machine.log_start.offset:
            data, offset = await reader.fetch(machine.catalog, offset, 1 << 20)
            batches += iterate_batches(data)
        await reader.close()
        batches += (each for each in self.batches if each.header.kind is Kind.RECORDS)
        records = (record for each in batches for record in decode_records(each.header, each.body))
        return [each.value for each in records if each.offset >= machine.first_offset]


async def restored_values(site, group=None, keys=None, time_ms=0, bucket=None, **options):
    """Restore the cluster, by default with an empty bucket, and read the topic."""
    bucket = bucket or new_bucket()
    plan = Plan((await site.archive.ids())[-1], time_ms, 1_800_000_000_000, 1, 1, 1)
    _, disk = await restore_node(site.archive, plan, keys, bucket=bucket, **options)
    last_file = keys and KeyRing(keys.active, {keys.active: keys.key(keys.active)})
    return await Restored(site, disk, group or group_of(site), last_file).values(bucket)


async def back_up_as_0_3(site, **options):
    """A backup without the objects, and without a word about them."""
    manifest = (await site.back_up(**options)).manifest
    logs = {group: replace(entry, uploaded=None) for group, entry in manifest.logs.items()}
    manifest = replace(manifest, logs=logs, release="0.3.0")
    site.bucket.objects[f"backups/{manifest.id}.json.gz"] = manifest.encode()
    return manifest


# -- everything comes back ---------------------------------------------------------------------


@pytest.mark.long
@with_bucket
async def test_a_cluster_is_restored_after_its_topic_and_its_bucket_are_gone(site):
    await fill(site)
    await site.client.commit_checkpoint(TOPIC, "reader", {0: 7})
    await site.client.alter_topic(TOPIC, config={"local_retention_ms": 3_600_000})
    await site.send(TOPIC, *values(COUNT, COUNT + 2))
    taken = await site.back_up()
    assert (taken.lacking, taken.notes) == ([], [])
    site.objects.objects.clear()

    bucket, group = new_bucket(), group_of(site)
    result, disk = await restore_node(site.archive, bucket=bucket)
    site.bucket.objects.clear()
    restored = Restored(site, disk, group)
    assert (result.is_consistent, result.notes) == (True, ())
    assert (result.left_out, result.needed_folders) == ((), ())
    assert await restored.values(bucket) == values(0, COUNT + 2)
    assert restored.local_records == 2
    assert restored.machine.client_state.checkpoints == {"reader": 7}
    assert restored.machine.catalog.folders == ((0, f"{result.cluster_id}/{group}"),)
    assert f"{result.cluster_id}/partitions/{group}" in bucket.objects
    old_id = taken.manifest.cluster_id.encode()
    assert not any(old_id + b"/" in bytes(each.body) for each in restored.batches)


@pytest.mark.long
@at_a_site(has_bucket=True, keys=NODE_KEYS)
async def test_the_last_key_file_alone_reads_what_three_nodes_restore(site):
    await fill(site)
    backup = (await site.back_up(keys=BACKUP_KEYS, open_bucket=lambda _: site.objects)).manifest.id
    assert await restored_values(site, keys=BACKUP_KEYS) == values(0, COUNT)

    new_keys = KeyRing.generate("of-new-nodes")
    both = KeyFiles({"backup.toml": BACKUP_KEYS, "new.toml": new_keys})
    results = []
    for plan in Plan(backup, 0, 1_800_000_000_000, 1, 3, 1).of_all_nodes:
        bucket = new_bucket()
        result, disk = await restore_node(site.archive, plan, both, bucket=bucket)
        restored = Restored(site, disk, group_of(site), new_keys)
        assert await restored.values(bucket) == values(0, COUNT)
        assert not any(b"secret" in each for each in bucket.objects.values())
        stored = [bucket.objects[name] for name in sorted(objects_in(bucket).values())]
        results.append((result.cluster_id, join_batches(restored.batches), stored))
    assert results[0] == results[1] == results[2]
    assert not any(b"secret" in each for each in site.bucket.objects.values())


@pytest.mark.slow
@with_bucket
async def test_a_repeated_restore_continues_with_the_objects_that_are_missing(site):
    await fill(site)
    await site.back_up()
    bucket, written = new_bucket(), []

    def fail_late(verb, name):
        if verb == "put" and len(objects_in(bucket)) >= 5:
            raise Unavailable("the bucket has failed")

    bucket.before = fail_late
    with pytest.raises(Unavailable):
        await restored_values(site, bucket=bucket)
    present = set(objects_in(bucket).values())
    bucket.before = lambda verb, name: written.append(name) if verb == "put" else None
    assert await restored_values(site, bucket=bucket) == values(0, COUNT)
    assert present
    assert not present & set(written)


@pytest.mark.slow
@with_bucket
async def test_an_event_store_is_restored_alone_and_owns_its_objects(site):
    await fill(site, key_index=True)
    await site.client.truncate_key(TOPIC, b"key", 3)
    await append(site, COUNT, COUNT + 5)
    await site.client.commit_checkpoint(TOPIC, "reader", {0: 7})
    await site.back_up()
    await site.client.delete_topic(TOPIC, force=True)
    await site.cluster.until(lambda: not objects_in(site.objects))

    assert (await site.restore_topic(TOPIC, TOPIC)).notes == []
    assert await site.values(TOPIC) == values(0, COUNT + 5)
    await produce(site, COUNT + 5, COUNT + 6)
    await site.cluster.until(lambda: COUNT + 5 in objects_in(site.objects))
    found = [(each.version, each.value) async for each in site.client.read_key(TOPIC, b"key")]
    assert found == list(enumerate(values(3, COUNT + 6), 3))
    assert await site.client.checkpoints(TOPIC) == {"reader": {0: 7}}
    await site.client.delete_before(TOPIC, 0, 20, force=True)
    await site.cluster.until(lambda: 0 not in objects_in(site.objects))
    await site.client.delete_topic(TOPIC, force=True)
    await site.cluster.until(lambda: not objects_in(site.objects))


@pytest.mark.slow
@with_bucket
async def test_a_deleted_topic_is_backed_up_with_its_objects(site):
    await fill(site)
    group = group_of(site)
    await site.client.alter_cluster(keep_deleted_s=3600)
    await site.client.delete_topic(TOPIC, force=True)
    await asyncio.sleep(1)
    assert (await site.back_up()).notes == []
    await site.back_up()
    assert await restored_values(site, group) == values(0, COUNT)
    await site.restore_topic(TOPIC, "again")
    assert await site.values("again") == values(0, COUNT)


@pytest.mark.slow
@with_bucket
async def test_trimmed_records_stay_deleted_and_leave_the_backups(site):
    await fill(site)
    first = (await site.back_up()).manifest
    await site.client.delete_before(TOPIC, 0, 21)
    for _ in range(3):
        await asyncio.sleep(2)
        last = (await site.back_up(keep_s=0)).manifest
    assert await restored_values(site) == values(21, COUNT)
    for copy in copies_in(first, site):
        assert (copy.stored.name in site.bucket.objects) == (copy.offsets.end > 21)
    await site.client.delete_before(TOPIC, 0, COUNT)
    await site.back_up()
    result, _ = await restore_node(site.archive)
    assert result.is_consistent
    assert await damage_of(site.archive, last) == []


@pytest.mark.slow
@with_bucket
async def test_an_erased_stream_leaves_the_next_backup(site):
    await fill(site, key_index=True, cleanup="scavenge", max_compaction_lag_ms=1000)
    first = (await site.back_up()).manifest
    await site.client.truncate_key(TOPIC, b"key", 30)
    await append(site, COUNT, COUNT + 1)
    await site.cluster.until(
        lambda: not any(b"secret 000" in each for each in site.objects.objects.values())
    )
    manifest = (await site.back_up()).manifest
    assert not any(b"secret 000" in site.bucket.objects[it.name] for it in manifest.objects())
    assert await restored_values(site) == values(30, COUNT + 1)
    await site.restore_topic(TOPIC, "copy")
    found = [(each.version, each.value) async for each in site.client.read_key("copy", b"key")]
    assert found == list(enumerate(values(30, COUNT + 1), 30))

    # The log of another leader may begin earlier than the copies end.
    calls, group, numbers = site.calls(), group_of(site), itertools.count(1000)
    await calls.describe()

    def new_name(group):
        return object_name(first.id, group, next(numbers))

    async def store(group, data, end):
        return await site.archive.put(new_name(group), data, end)

    copies = ObjectCopies(Copying(calls, site.archive, None, new_name, store, None), group, None)
    copies.continue_from(first.logs[group].uploaded, lambda stored: False)
    await copies.update(partial(calls.read, group), SEGMENT_RECORDS)
    await copies.save(SEGMENT_RECORDS)
    stored = (site.bucket.objects[each.stored.name] for each in copies.saved.copies)
    assert not any(b"secret 020" in each for each in stored)


# -- points in time ----------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("has_earlier", [True, pytest.param(False, marks=pytest.mark.slow)])
@with_bucket
async def test_a_point_in_time_may_lie_inside_any_object(site, has_earlier):
    await fill(site)
    if has_earlier:
        await site.back_up()
    await append(site, COUNT, 2 * COUNT)
    moments = {}
    for end in range(2 * COUNT + 1, 2 * COUNT + 7):
        await site.send(TOPIC, *values(end - 1, end))
        await site.client.commit_checkpoint(TOPIC, "reader", {0: end})
        moments[end] = await site.moment()
    await append(site, 2 * COUNT + 6, 3 * COUNT)
    backup = (await site.back_up()).manifest.id
    site.objects.objects = {k: v for k, v in site.objects.objects.items() if "/nodes/" in k}

    for end, time_ms in moments.items():
        bucket, plan = new_bucket(), Plan(backup, time_ms, 1_800_000_000_000, 1, 1, 1)
        result, disk = await restore_node(site.archive, plan, bucket=bucket)
        restored = Restored(site, disk, group_of(site))
        assert result.is_consistent
        assert all("has all records" in each for each in result.notes)
        assert await restored.values(bucket) == values(0, end)
        assert restored.machine.client_state.checkpoints == {"reader": end}
        assert restored.local_records < end - COUNT, "the log begins after the earlier backup"
    await site.restore_topic(TOPIC, "then", moments[2 * COUNT + 3])
    assert await site.values("then") == values(0, 2 * COUNT + 3)
    assert await site.client.checkpoints("then") == {"reader": {0: 2 * COUNT + 3}}


@pytest.mark.slow
@with_bucket
async def test_a_point_in_time_has_the_records_that_were_trimmed_after_it(site):
    await fill(site)
    await site.client.alter_topic(TOPIC, config={"local_retention_ms": 3_600_000})
    await site.send(TOPIC, *values(COUNT, 2 * COUNT))
    await site.back_up()
    await site.client.alter_topic(TOPIC, config={"local_retention_ms": 200})
    await append(site, 2 * COUNT, 3 * COUNT)
    time_ms = await site.moment()
    # Now only the chunks of the first backup have the offsets from COUNT on.
    await site.client.delete_before(TOPIC, 0, 2 * COUNT - 5)
    await append(site, 3 * COUNT, 3 * COUNT + 1)
    await site.back_up()
    assert await restored_values(site, time_ms=time_ms) == values(0, 3 * COUNT)


@pytest.mark.slow
@with_bucket
async def test_a_point_in_time_has_the_records_that_were_erased_after_it(site):
    config = {"key_index": True, "cleanup": "scavenge", "max_compaction_lag_ms": 1000}
    await fill(site, **config)
    await site.client.alter_topic(TOPIC, config={"local_retention_ms": 3_600_000})
    await produce(site, COUNT, 2 * COUNT)
    await site.back_up()
    await site.client.alter_topic(TOPIC, config={"local_retention_ms": 200})
    await append(site, 2 * COUNT, 3 * COUNT)
    time_ms = await site.moment()
    # Now only the chunks of the first backup have the records from COUNT on.
    await site.client.truncate_key(TOPIC, b"key", 2 * COUNT - 10)
    await append(site, 3 * COUNT, 3 * COUNT + 1)
    await site.cluster.until(
        lambda: not any(b"secret 050" in each for each in site.objects.objects.values())
    )
    await site.back_up()
    assert await restored_values(site, time_ms=time_ms) == values(0, 3 * COUNT)


# -- each object once --------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("can_copy", [True, False])
@with_bucket
async def test_each_object_is_copied_once_and_inside_the_store_if_possible(site, can_copy):
    requests = []
    site.bucket.can_copy = can_copy
    site.bucket.before = lambda verb, name: requests.append((verb, name))
    await fill(site)
    await site.back_up(open_bucket=lambda _: site.objects)
    await append(site, COUNT, 2 * COUNT)
    manifest = (await site.back_up(open_bucket=lambda _: site.objects)).manifest
    names = {each.stored.name for each in copies_in(manifest, site)}
    writes = [verb for verb, name in requests if name in names and verb != "get"]
    assert writes == ["copy" if can_copy else "put"] * len(objects_in(site.objects))

    reads = []
    site.objects.before = lambda verb, name: reads.append(name) if verb == "get" else None
    last = (await site.back_up(open_bucket=lambda _: site.objects)).manifest
    assert [name for name in reads if f"/{group_of(site)}/" in name] == []
    assert last.logs[group_of(site)].lists == manifest.logs[group_of(site)].lists
    assert await damage_of(site.archive, last) == []
    assert await restored_values(site) == values(0, 2 * COUNT)
    text = gzip.decompress(last.encode()).decode()
    assert not any(f'"{name}"' in text for name in names), "the manifest names only the lists"


@pytest.mark.slow
@with_bucket
async def test_a_failed_backup_keeps_the_objects_that_it_has_copied(site):
    await fill(site)
    copied = []

    def fail_late(verb, name):
        if verb == "copy" and len(copied) >= 6:
            raise Unavailable("the bucket has failed")
        copied.extend([name] if verb == "copy" else [])

    site.bucket.before = fail_late
    with pytest.raises(Unavailable):
        await site.back_up(open_bucket=lambda _: site.objects)
    site.bucket.before = lambda verb, name: None
    manifest = (await site.back_up()).manifest
    assert set(copied) < {each.stored.name for each in copies_in(manifest, site)}
    assert await restored_values(site) == values(0, COUNT)


@pytest.mark.parametrize("is_list", [False, True], ids=["object", "list"])
@pytest.mark.slow
@with_bucket
async def test_damage_to_a_copy_is_found_and_the_next_backup_replaces_it(site, is_list):
    await fill(site)
    first = (await site.back_up()).manifest
    listed = first.logs[group_of(site)].lists[1]
    victim = listed.stored if is_list else listed.copies[0].stored
    lost = Offsets(listed.copies[0].offsets.start, listed.copies[-1 if is_list else 0].offsets.end)
    data = bytearray(site.bucket.objects[victim.name])
    data[(victim.byte_position or 0) + victim.size_bytes - 1] ^= 1
    site.bucket.objects[victim.name] = bytes(data)

    assert len(await damage_of(site.archive, first)) == 1
    with pytest.raises((StorageError, NotFound), match="add --allow-missing"):
        await restored_values(site)
    assert await restored_values(site, allow_missing=True) == without(lost)
    second = (await site.back_up()).manifest
    replaced = set(copies_in(first, site)) - set(copies_in(second, site))
    assert replaced == set(listed.copies if is_list else listed.copies[:1])
    assert await restored_values(site) == values(0, COUNT)


@pytest.mark.slow
@with_bucket
async def test_a_point_in_time_passes_over_a_backup_that_is_known_to_be_damaged(site):
    await fill(site)
    time_ms = await site.moment()
    await append(site, COUNT, COUNT + 5)
    first = (await site.back_up()).manifest
    damage(site.bucket, copies_in(first, site)[0].stored.name)
    with pytest.raises(StorageError, match="cannot be read"):
        await restored_values(site, time_ms=time_ms)
    await site.back_up()
    assert await restored_values(site, time_ms=time_ms) == values(0, COUNT)


@pytest.mark.slow
@with_bucket
async def test_objects_that_are_deleted_during_a_backup_do_not_count_as_lacking(site):
    await fill(site)
    calls, read_object = site.calls(), None

    async def trim_first(request):
        if 0 in objects_in(site.objects):
            await site.client.delete_before(TOPIC, 0, 30)
            await site.cluster.until(lambda: 0 not in objects_in(site.objects))
            await asyncio.sleep(1)
        return await read_object(request)

    read_object, calls.read_object = calls.read_object, trim_first
    site.calls = lambda: calls
    assert (await site.back_up()).lacking == []
    assert await restored_values(site) == values(30, COUNT)


# -- what is lacking is named ------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize(
    "fault",
    [
        "damaged",
        *(pytest.param(it, marks=pytest.mark.slow) for it in ("lost", "last lost", "page lost")),
    ],
)
@with_bucket
async def test_a_backup_names_an_unreadable_original_and_has_the_rest(site, fault):
    await fill(site)
    names, saved = objects_in(site.objects), dict(site.objects.objects)
    name = names[max(names)] if fault == "last lost" else middle_object(site)
    lost = offsets_of(name)
    if fault == "damaged":
        damage(site.objects, name)
    elif fault == "page lost":
        folder = name.rpartition("/")[0]
        in_page = sorted(offsets_of(each) for each in names.values() if each.startswith(folder))
        lost = Offsets(in_page[0].start, in_page[-1].end)
        del site.objects.objects[f"{folder}/catalog"]
    else:
        del site.objects.objects[name]
    text = f"orders/0: lacks the offsets {lost}, which were in object storage"

    taken = await site.back_up(open_bucket=lambda _: site.objects)
    assert [each.partition(": the object")[0] for each in taken.lacking] == [text]
    assert site.cluster.metadata.last_backup is None
    assert (await LackingSearch(site.archive, None).of(taken.manifest)).lines == [text]
    bucket = new_bucket()
    with pytest.raises(NotFound, match="add --allow-missing") as refusal:
        await restore_node(site.archive, bucket=bucket)
    assert text in str(refusal.value)
    assert not bucket.objects
    with pytest.raises(NotFound, match="add --allow-missing"):
        await site.restore_topic(TOPIC, "copy")
    assert not site.cluster.metadata.deleted_topics()

    result, disk = await restore_node(site.archive, bucket=bucket, allow_missing=True)
    assert (result.is_consistent, result.notes) == (False, (text,))
    assert [(each.start_offset, each.end_offset) for each in result.left_out] == [lost]
    assert await Restored(site, disk, group_of(site)).values(bucket) == without(lost)
    assert (await site.restore_topic(TOPIC, "copy", allow_missing=True)).notes == [text]
    assert await site.values("copy") == without(lost)

    site.objects.objects |= saved
    assert (await site.back_up()).lacking == []
    assert site.cluster.metadata.last_backup is not None
    assert await restored_values(site) == values(0, COUNT)


@pytest.mark.slow
@pytest.mark.slow
@with_bucket
async def test_a_lost_object_with_only_commands_is_named_too(site):
    def with_only_commands():
        names = (each for each in site.objects.objects if each.count("-") == 3)
        return [each for each in names if offsets_of(each).is_empty]

    await fill(site, key_index=True)
    for version in range(1, COUNT):
        await site.client.truncate_key(TOPIC, b"key", version)
    await append(site, COUNT, 2 * COUNT)
    name = with_only_commands()[0]
    stored = site.objects.objects.pop(name)
    (line,) = (await site.back_up()).lacking
    assert f"{offsets_of(name)} (commands" in line
    with pytest.raises(NotFound, match="truncations of streams"):
        await restored_values(site)

    site.objects.objects[name] = stored
    assert (await site.back_up()).lacking == []
    del site.objects.objects[name]
    assert (await site.back_up(is_full=True)).lacking == []
    assert await restored_values(site) == values(0, 2 * COUNT)


@pytest.mark.long
@with_bucket
async def test_a_copy_outlives_the_loss_of_its_original(site):
    await fill(site)
    await site.back_up()
    del site.objects.objects[middle_object(site)]
    await append(site, COUNT, COUNT + 5)
    assert (await site.back_up()).lacking == []
    assert await restored_values(site) == values(0, COUNT + 5)


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "fault"),
    [
        ({"is_full": True}, "object"),
        ({"keys": BACKUP_KEYS}, "object"),
        pytest.param({"is_full": True}, "page", marks=pytest.mark.slow),
    ],
    ids=["full", "new key", "lost page"],
)
@with_bucket
async def test_a_backup_that_copies_everything_takes_a_lost_object_from_the_last_one(
    site, options, fault
):
    await fill(site)
    first = (await site.back_up()).manifest
    if fault == "object":
        del site.objects.objects[middle_object(site)]
    else:
        # The nodes would still have a deleted page in their caches.
        calls = site.calls()
        calls.list_objects = AsyncMock(side_effect=StorageError("the page is missing"))
        site.calls = lambda: calls
    assert (await site.back_up(**options)).lacking == []
    for stored in first.objects():
        site.bucket.objects.pop(stored.name, None)
    assert await restored_values(site, keys=options.get("keys")) == values(0, COUNT)


@pytest.mark.long
@with_bucket
async def test_a_backup_that_lacks_records_drops_no_earlier_one_that_has_them(site):
    await fill(site)
    first = (await site.back_up(keys=BACKUP_KEYS)).manifest
    del site.objects.objects[middle_object(site)]
    # Without the key, the copy of the lost object cannot be used.
    assert (await site.back_up(is_full=True)).lacking
    await asyncio.sleep(2)
    taken = await site.back_up(keep_s=0)
    assert taken.dropped == []
    assert any("no backup was dropped" in each for each in taken.notes)
    taken = await site.back_up(keep_s=0, allow_missing=True)
    assert (taken.dropped, first.id in taken.notes[-1]) == ([], True)
    await site.client.delete_before(TOPIC, 0, COUNT)
    assert first.id in (await site.back_up(keep_s=0)).dropped


@pytest.mark.long
@with_bucket
async def test_a_repeated_restore_writes_an_object_again_that_is_cut_short(site):
    await fill(site)
    await site.back_up()
    bucket = new_bucket()
    await restore_node(site.archive, bucket=bucket)
    first, second, *_ = objects_in(bucket).values()
    bucket.objects[first] = b""
    bucket.objects[second] = bucket.objects[second][:-1]
    assert await restored_values(site, bucket=bucket) == values(0, COUNT)


@pytest.mark.long
@with_bucket
async def test_an_outage_of_the_nodes_bucket_fails_the_backup_and_is_no_loss(site):
    await fill(site)
    site.objects.failure_chance = 1.0
    with pytest.raises(Unavailable, match="the object storage of orders/0"):
        await site.back_up()
    assert await site.archive.ids() == []


@pytest.mark.long
@at_a_site(has_bucket=True, keys=NODE_KEYS)
async def test_a_backup_of_0_3_says_what_it_lacks_and_takes_it_from_the_old_bucket(site):
    await fill(site)
    manifest = await back_up_as_0_3(site, keys=BACKUP_KEYS)
    text = "orders/0: lacks the offsets [0, 40), which were in object storage"
    assert (
        "'of-backup' as --keys" in (await LackingSearch(site.archive, None).of(manifest)).unchecked
    )
    assert (await LackingSearch(site.archive, BACKUP_KEYS).of(manifest)).lines == [text]
    await site.restore_topic(TOPIC, "local", keys=BACKUP_KEYS)
    assert (site.announced[0], await site.values("local")) == (text, [])
    with pytest.raises(NotFound, match=r"key 'of-nodes'.* --keys has the keys of its nodes"):
        await restore_node(site.archive, keys=BACKUP_KEYS, bucket=site.objects)
    result, disk = await restore_node(site.archive, keys=BACKUP_KEYS, allow_missing=True)
    assert (result.is_consistent, result.notes) == (False, (text,))
    assert Restored(site, disk, group_of(site), BACKUP_KEYS).machine.first_offset == COUNT

    both = KeyFiles({"nodes.toml": NODE_KEYS, "backup.toml": BACKUP_KEYS})
    await site.restore_topic(TOPIC, "copy", keys=both, bucket=site.objects)
    assert await site.values("copy") == values(0, COUNT)
    result, disk = await restore_node(site.archive, keys=both, bucket=site.objects)
    bucket = new_bucket()
    bucket.objects = {k: v for k, v in site.objects.objects.items() if result.cluster_id in k}
    assert result.is_consistent
    assert await Restored(site, disk, group_of(site), BACKUP_KEYS).values(bucket) == values(
        0, COUNT
    )

    assert (await site.back_up(keys=BACKUP_KEYS)).lacking == []
    assert await restored_values(site, keys=BACKUP_KEYS) == values(0, COUNT)


@pytest.mark.slow
@with_bucket
async def test_a_point_between_backups_of_0_3_needs_the_old_bucket_or_consent(site):
    await site.client.create_topic(TOPIC, config={"local_retention_ms": 200})
    await back_up_as_0_3(site)
    await append(site, 0, COUNT)
    time_ms = await site.moment()
    await append(site, COUNT, COUNT + 5)
    await back_up_as_0_3(site)
    with pytest.raises(NotFound, match="had offset 0 in object storage"):
        await restored_values(site, time_ms=time_ms)
    plan = Plan((await site.archive.ids())[-1], time_ms, 1_800_000_000_000, 1, 1, 1)
    (note,) = (await restore_node(site.archive, plan))[0].notes
    assert ("goes back" in note, "with --object-storage" in note) == (True, True)
    assert await restored_values(site, time_ms=time_ms, allow_missing=True) == []
    assert await restored_values(site, time_ms=time_ms, bucket=site.objects) == values(0, COUNT)


@pytest.mark.long
@with_bucket
async def test_a_restore_without_a_bucket_reads_the_objects_of_the_old_cluster(site):
    await fill(site)
    for back_up in (partial(back_up_as_0_3, site), site.back_up):
        await back_up()
        result, disk = await restore_node(site.archive)
        assert (result.is_consistent, result.notes) == (True, ())
        assert result.needed_folders == (site.cluster.metadata.cluster_id,)
        assert [(each.start_offset, each.end_offset) for each in result.left_out] == [(0, COUNT)]
        assert await Restored(site, disk, group_of(site)).values(site.objects) == values(0, COUNT)
    with pytest.raises(ConfigError, match=r"orders/0 had records .* add --object-storage"):
        await restore_node(site.archive, allow_missing=True)


# -- the calls ---------------------------------------------------------------------------------


@pytest.mark.long
@with_bucket
async def test_a_node_reads_and_writes_only_the_objects_of_the_named_partition(site):
    await fill(site)
    calls, group = site.calls(), group_of(site)
    await calls.describe()
    catalog = site.cluster.nodes["n1"].host.replicas[group].state_machine.catalog
    number, extent = catalog.next_number - 1, catalog.recent[-1]
    foreign = catalog.in_folder(f"another-cluster/{group}")
    stored = site.objects.objects[catalog.object_name(number, extent)]
    site.objects.objects[foreign.object_name(number, extent)] = stored

    async def read(**changes):
        fields = {"catalog": catalog.encode(), "extent": encode_extents([extent])} | changes
        return await calls.read_object(pb.ReadObjectRequest(group=group, number=number, **fields))

    assert (await read()).blocks
    with pytest.raises(StorageError, match="has no objects in the folder 'another-cluster"):
        await read(catalog=foreign.encode())
    # In a restored cluster, this could be a partition that only its origin has.
    unknown = catalog.in_folder(f"{calls.cluster_id}/1000").encode()
    request = pb.ListObjectsRequest(
        cluster_id=calls.cluster_id, group=1000, catalog=unknown, page=catalog.recent_page
    )
    with pytest.raises(NotFound, match="no partition with Raft group 1000"):
        await calls.call("ListObjects", request, pb.ListObjectsResponse)
    for changes in ({"catalog": b"?"}, {"extent": b"?"}, {"block": 1000}):
        with pytest.raises(InvalidArgument):
            await read(**changes)
    with pytest.raises(InvalidArgument, match="has no page 1000"):
        await calls.list_objects(
            pb.ListObjectsRequest(group=group, catalog=catalog.encode(), page=1000)
        )

    async def write(group, **fields):
        request = pb.WriteObjectRequest(cluster_id=calls.cluster_id, group=group, **fields)
        await calls.call("WriteObject", request, pb.WriteObjectResponse)

    batches = join_batches([Draft.of(b"", kind=Kind.COMMAND).stamp(1000, 1, 1000, 0)])
    with pytest.raises(NotFound, match="is not being restored"):
        await write(group, batches=batches)
    request = pb.StageTopicRequest(name="copy", partitions=1, replicas=3)
    staged = (await calls.call("StageTopic", request, pb.StagedTopic)).first_group
    await asyncio.sleep(0.5)
    for fields in ({}, {"batches": b"?"}, {"batches": batches, "catalog": catalog.encode()}):
        with pytest.raises(InvalidArgument):
            await write(staged, **fields)
