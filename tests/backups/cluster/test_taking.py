"""What `cluster backup` stores, and what it does when the cluster or the bucket fails."""

import asyncio
import gzip
from dataclasses import replace

import pytest

from quorumlog.backups.cluster.stored.manifest import Manifest, new_id
from quorumlog.backups.cluster.taking import backup as taking
from quorumlog.backups.cluster.taking import log_copy
from quorumlog.errors import (
    ConfigError,
    Conflict,
    Corrupt,
    InvalidArgument,
    KeyMissing,
    NotFound,
    Unavailable,
    UnusableDirectory,
    WrongCluster,
)
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.server.metadata.model import LastBackup
from quorumlog.types import RecordData
from sim.restore.over_the_network import damage_of
from support.cluster_backups import at_a_site, restore_node, stored_records, stored_values

NODE_KEYS, KEYS = KeyRing.generate("of-nodes"), KeyRing.generate("of-backups")
LARGE = [bytes([number]) * 10_000 for number in range(4)]


async def with_orders(site, *values):
    await site.client.create_topic("orders")
    await site.send("orders", *values)


async def damage_of_all(site):
    manifests = [await site.archive.load(each) for each in await site.archive.ids()]
    return [await damage_of(site.archive, each) for each in manifests]


@at_a_site
async def test_a_backup_copies_only_what_is_new_also_from_another_leader(site):
    await with_orders(site, *LARGE)
    first = (await site.back_up(max_age_s=60)).manifest
    assert site.cluster.metadata.last_backup == LastBackup(first.point_ms, 60)
    await site.client.transfer_leadership("orders", 0)
    await site.send("orders", b"new")
    second = (await site.back_up()).manifest
    assert first.copied_bytes > 40_000 > 5000 > second.copied_bytes
    assert await stored_values(site.archive, "orders") == [*LARGE, b"new"]
    assert await stored_values(site.archive, "orders", backup=first.id) == LARGE
    assert (await site.back_up(is_full=True)).manifest.copied_bytes > 40_000


@at_a_site
async def test_a_backup_continues_when_the_leader_fails_in_the_middle_of_a_log(site, monkeypatch):
    monkeypatch.setattr(log_copy, "CHUNK_BYTES", 1)
    monkeypatch.setattr(taking, "SMALL_BYTES", 0)
    await with_orders(site, *LARGE)
    leader, puts = site.cluster.leader(1), []

    def crash_at_the_third_object(verb, name):
        if verb == "put" and "/1-" in name:
            puts.append(name)
            if len(puts) == 3:
                site.cluster.crash(leader)

    monkeypatch.setattr("quorumlog.server.broker.backups.reading.READ_BYTES", 1)
    site.bucket.before = crash_at_the_third_object
    await site.back_up()
    assert not leader.up
    assert await stored_values(site.archive, "orders") == LARGE


@at_a_site
async def test_a_failed_backup_is_not_listed_and_the_next_one_continues_it(site, monkeypatch):
    monkeypatch.setattr(taking, "SMALL_BYTES", 0)
    await with_orders(site, *LARGE)

    def refuse_the_metadata(verb, name):
        if verb == "put" and "/0-" in name:
            raise Unavailable("the bucket is away")

    site.bucket.before = refuse_the_metadata
    with pytest.raises(Unavailable, match="the bucket is away"):
        await site.back_up()
    assert await site.archive.ids() == []
    assert site.cluster.metadata.last_backup is None
    site.bucket.before = lambda verb, name: None
    assert (await site.back_up()).manifest.copied_bytes < 10_000
    assert await stored_values(site.archive, "orders") == LARGE
    assert not await site.bucket.list("unfinished")


@at_a_site
async def test_a_partition_without_a_leader_fails_the_backup_by_its_name(site):
    await site.client.create_topic("lonely", replicas=1)
    site.cluster.crash(site.cluster.nodes[site.cluster.metadata.partition("lonely", 0).replicas[0]])
    await asyncio.sleep(1)
    with pytest.raises(Unavailable, match="lonely/0 is not available"):
        await site.back_up()
    assert await site.archive.ids() == []


@at_a_site
async def test_the_backups_of_another_cluster_are_refused_and_stay(site):
    manifest = replace((await site.back_up()).manifest, cluster_id="other")
    site.bucket.objects[f"backups/{manifest.id}.json.gz"] = manifest.encode()
    before = dict(site.bucket.objects)
    with pytest.raises(WrongCluster, match="has backups of cluster other"):
        await site.back_up(is_full=True, keep_s=0)
    assert site.bucket.objects == before


@pytest.mark.long
@at_a_site
async def test_overlapping_backups_leave_only_complete_ones(site):
    await with_orders(site, b"first")
    site.bucket.longest_s, conflicts = 0.05, 0
    for number in range(8):
        await site.send("orders", b"%d" % number)
        both = site.back_up(keep_s=0, is_full=True), site.back_up(keep_s=0)
        outcomes = await asyncio.gather(*both, return_exceptions=True)
        errors = [each for each in outcomes if isinstance(each, Exception)]
        assert all(isinstance(each, Conflict) for each in errors)
        conflicts += len(errors)
        assert not any(await damage_of_all(site))
    assert conflicts >= 8
    assert await site.archive.ids()


@pytest.mark.long
@at_a_site
async def test_dropping_keeps_what_a_restore_within_the_time_needs_and_nothing_else(site):
    await with_orders(site)
    site.bucket.objects["logs/notes.txt"] = b"of the operator"
    taken = []
    for number in range(4):
        await site.send("orders", b"%d" % number)
        taken.append((await site.back_up(is_full=number == 1)).manifest)
        await asyncio.sleep(2)
    last = await site.back_up(keep_s=5)
    assert last.dropped == [taken[0].id]
    kept = [*taken[1:], last.manifest]
    assert await site.archive.ids() == [each.id for each in kept]
    assert set(await site.archive.sizes()) == {it.name for each in kept for it in each.objects()}
    assert "logs/notes.txt" in site.bucket.objects
    time_ms = last.manifest.started_ms - 5000
    assert await stored_values(site.archive, "orders", time_ms=time_ms) == [b"0", b"1"]
    await site.back_up(keep_s=0)
    assert len(await site.archive.ids()) == 2


@at_a_site
async def test_a_backup_follows_a_damaged_manifest_with_a_complete_one(site):
    await with_orders(site, b"one")
    name = f"backups/{(await site.back_up()).manifest.id}.json.gz"
    site.bucket.objects[name] = site.bucket.objects[name][:-9]
    with pytest.raises(Corrupt, match="a manifest"):
        await stored_values(site.archive, "orders")
    await site.back_up()
    assert await stored_values(site.archive, "orders") == [b"one"]


def test_a_manifest_of_a_later_release_is_refused():
    with pytest.raises(UnusableDirectory, match="later release"):
        Manifest.decode(gzip.compress(b'{"format": 4}'), "it")


@at_a_site
async def test_frequent_backups_do_not_accumulate_small_objects(site, monkeypatch):
    monkeypatch.setattr(log_copy, "MAX_SMALL_CHUNKS", 3)
    await with_orders(site)
    for number in range(7):
        await site.send("orders", b"%d" % number)
        assert len((await site.back_up()).manifest.logs[1].chunks) <= 3
    assert await stored_values(site.archive, "orders") == [b"%d" % each for each in range(7)]


@pytest.mark.long
@at_a_site
async def test_a_key_stays_deleted_if_its_tombstone_came_and_went_between_backups(site):
    lags = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1000}
    config = {"cleanup": "compact", "tombstone_retention_ms": 1000, **lags}
    await site.client.create_topic("users", config=config)
    await site.client.append_at("users", 0, 0, [RecordData(b"1", b"gone"), RecordData(b"1", b"b")])
    await site.back_up()
    await site.client.append_at("users", 0, 2, [RecordData(None, b"gone"), RecordData(b"2", b"b")])
    while len(await site.records("users")) > 1:
        await asyncio.sleep(0.5)
    await site.back_up()
    assert [each.key for each in await stored_records(site.archive, "users")] == [b"b"]


@at_a_site
async def test_a_backup_leaves_out_what_retention_has_removed(site):
    await with_orders(site, *LARGE)
    await site.back_up()
    await site.send("orders", b"new")
    await site.client.delete_before("orders", 0, 4)
    await site.cluster.until(lambda: all(it.origin.base_offset == 4 for it in site.logs("orders")))
    assert (await site.back_up()).manifest.size_bytes < 10_000
    assert await stored_values(site.archive, "orders") == [b"new"]


@pytest.mark.long
@at_a_site
async def test_a_deleted_topic_is_copied_from_its_newest_closed_replica(site):
    await site.client.alter_cluster(keep_deleted_s=3600)
    await with_orders(site, b"one")
    await site.back_up()
    behind = site.cluster.nodes["n1"]
    site.cluster.crash(behind)
    await site.send("orders", b"two")
    await site.client.delete_topic("orders")
    site.cluster.restart(behind)
    await asyncio.sleep(2)
    assert (await site.back_up()).notes == []
    await site.restore_topic("orders", "again")
    assert await site.values("again") == [b"one", b"two"]


@at_a_site
async def test_a_deleted_topic_whose_node_is_down_does_not_prevent_a_backup(site):
    await site.client.alter_cluster(keep_deleted_s=3600)
    await site.client.create_topic("lonely", replicas=1)
    (node,) = site.cluster.metadata.partition("lonely", 0).replicas
    await site.client.delete_topic("lonely")
    site.cluster.crash(site.cluster.nodes[node])
    await asyncio.sleep(1)
    (note,) = (await site.back_up()).notes
    assert note.startswith("lonely/0 (deleted) may lack records")


@pytest.mark.long
@at_a_site(keys=NODE_KEYS)
async def test_nothing_of_encrypted_nodes_reaches_the_bucket_in_clear_text(site):
    await site.client.create_topic("secret-topic")
    await site.send("secret-topic", b"secret-value")
    await site.client.commit_checkpoint("secret-topic", "secret-name", {0: 1})
    with pytest.raises(ConfigError, match="must be encrypted too"):
        await site.back_up()
    assert not site.bucket.objects
    await site.back_up(keys=KEYS)
    for name, data in site.bucket.objects.items():
        assert b"secret" not in (gzip.decompress(data) if name.endswith(".gz") else data)
    assert await damage_of_all(site) == [[]]
    for wrong in (None, NODE_KEYS, KeyRing.generate("of-backups")):
        with pytest.raises(KeyMissing, match="encrypted with key 'of-backups'"):
            await stored_values(site.archive, "secret-topic", keys=wrong)
    await site.restore_topic("secret-topic", "again", keys=KEYS)
    assert await site.values("again") == [b"secret-value"]


@at_a_site
async def test_a_backup_with_a_new_key_needs_no_earlier_one(site):
    await with_orders(site, b"one")
    await site.back_up()
    for keys in (KEYS, KeyRing.generate("of-backups"), KeyRing.generate("next")):
        manifest = (await site.back_up(keys=keys)).manifest
        assert manifest.copied_bytes == manifest.size_bytes
        assert await stored_values(site.archive, "orders", keys=keys) == [b"one"]
    with pytest.raises(ConfigError, match="are encrypted: add --keys"):
        await site.back_up()


@pytest.mark.parametrize("start", [0, 3])
@at_a_site
async def test_a_deleted_topic_with_several_segments_is_copied(site, start):
    await site.client.alter_cluster(keep_deleted_s=3600)
    await site.client.create_topic("orders")
    values = [bytes([number]) * 900 for number in range(6)]
    await site.send("orders", *values)
    await site.client.delete_before("orders", 0, start)
    await asyncio.sleep(3)
    await site.client.delete_topic("orders")
    await asyncio.sleep(1)
    await site.back_up()
    assert not (await site.restore_topic("orders", "copy")).notes
    assert await site.values("copy") == values[start:]


@at_a_site
async def test_a_restore_repeats_that_the_copy_of_a_deleted_topic_is_incomplete(site):
    await site.client.alter_cluster(keep_deleted_s=3600)
    (holder,) = (await site.client.create_topic("orders", replicas=1)).partitions[0].replicas
    await site.send("orders", b"one")
    await site.back_up()
    await site.send("orders", b"two")
    await site.client.delete_topic("orders")
    site.cluster.nodes[holder].crash(power=False)
    await asyncio.sleep(15)
    await site.back_up()
    for restored in (
        await site.restore_topic("orders", "copy"),
        (await restore_node(site.archive))[0],
    ):
        assert "orders: may lack records" in restored.notes[0]
    assert "orders: may lack records" in site.announced[0]


@at_a_site
async def test_dropping_keeps_what_an_overlapping_backup_needs(site):
    await site.client.create_topic("orders")
    await site.send("orders", b"one" * 500)
    first = (await site.back_up()).manifest
    await asyncio.sleep(2)
    full = (await site.back_up(is_full=True)).manifest
    await asyncio.sleep(2)
    # It began after the full one, and was killed before it noticed that one.
    late = replace(first, id=new_id(full.created_ms + 1000, full.id, site.rng), previous=first.id)
    await site.archive.publish(late, [first.id, full.id])
    ids, objects = await site.archive.ids(), await site.archive.sizes()
    assert await site.archive.drop_before(full.created_ms + 1, ids, objects) == [first.id]
    assert await damage_of(site.archive, late) == []


@at_a_site
async def test_a_time_before_the_cluster_and_the_names_of_restores_are_refused(site):
    await site.back_up()
    with pytest.raises(NotFound, match="did not exist"):
        await site.restore_topic("orders", "copy", time_ms=1000)
    with pytest.raises(InvalidArgument, match="reserved"):
        await site.client.create_topic("quorumlog-restoring.orders")
