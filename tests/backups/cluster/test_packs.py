"""The requests of backups grow with bytes, and not with partitions."""

import asyncio
from collections import Counter

import pytest

from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.damage import DamageSearch
from quorumlog.backups.cluster.stored.manifest import Boundary
from quorumlog.backups.cluster.taking import packs
from quorumlog.backups.cluster.taking.packs import Packer
from quorumlog.errors import Unavailable
from support.cluster_backups import at_a_site, restore_node, stored_values


def count_requests(site):
    requests = Counter()
    site.bucket.before = lambda verb, name: requests.update([verb])
    return requests


async def write_to_all(site, partitions, value):
    async with site.client.producer("orders") as producer:
        for partition in range(partitions):
            await producer.send(value, partition=partition)


@pytest.mark.long
@pytest.mark.parametrize("partitions", [1, 20])
@at_a_site
async def test_a_backup_of_little_data_makes_the_same_requests_for_any_partitions(site, partitions):
    await site.client.create_topic("orders", partitions=partitions)
    for value in (b"one", b"two"):
        await write_to_all(site, partitions, value)
        requests = count_requests(site)
        await site.back_up()
    # A pack and a manifest, new and previous, and the mark of its completion.
    assert requests == {"put": 3, "get": 2, "list": 8}

    requests, search = count_requests(site), await DamageSearch.begin(site.archive)
    for backup in await site.archive.ids():
        await search.verify(await site.archive.load(backup))
    assert requests["get"] == 4
    await site.restore_topic("orders", "copy")
    assert sorted(await site.values("copy")) == [b"one"] * partitions + [b"two"] * partitions


@pytest.mark.long
@at_a_site
async def test_an_idle_topic_does_not_keep_a_purged_one_in_the_bucket(site, monkeypatch):
    monkeypatch.setattr(packs, "REPACK_MS", 5000)
    for topic in ("idle", "purged"):
        await site.client.create_topic(topic)
        await site.send(topic, f"record of {topic}".encode())
    await site.back_up()
    await site.client.delete_topic("purged")
    places = []
    for _ in range(6):
        await asyncio.sleep(3)
        places.append((await site.back_up(keep_s=0)).manifest.logs[1].chunks)
    assert not any(b"record of purged" in each for each in site.bucket.objects.values())
    assert await stored_values(site.archive, "idle") == [b"record of idle"]
    assert (await restore_node(site.archive))[0].is_consistent
    assert places[0] != places[-2] == places[-1]


@pytest.mark.long
@at_a_site
async def test_a_backup_that_fails_continues_after_its_last_pack(site):
    await site.client.create_topic("orders")
    await site.send("orders", b"one" * 10_000)
    await site.client.create_topic("lonely", replicas=1)
    (holder,) = site.cluster.metadata.partition("lonely", 0).replicas
    site.cluster.crash(site.cluster.nodes[holder])
    await asyncio.sleep(1)
    with pytest.raises(Unavailable, match="lonely/0"):
        await site.back_up()
    site.cluster.restart(site.cluster.nodes[holder])
    taken = await site.back_up()
    assert (taken.notes, taken.manifest.copied_bytes < 10_000) == ([], True)
    assert await stored_values(site.archive, "orders") == [b"one" * 10_000]


@at_a_site
async def test_a_pack_whose_request_has_failed_is_written_later(site):
    archive = Archive(site.bucket, "bucket", timeout_s=0)
    packer = Packer(archive, iter(["first", "second"]).__next__)
    first = await packer.add(b"one", Boundary())
    site.bucket.failure_chance = 1.0
    with pytest.raises(Unavailable):
        await packer.flush()
    site.bucket.failure_chance = 0.0
    second = await packer.add(b"two", Boundary())
    await packer.flush()
    assert [await archive.get(each) for each in (first, second)] == [b"one", b"two"]
