"""Backups in formats 1 and 2 stay readable. Never change the files: a new format gets new ones.

``golden/v1`` has two backups in clear text and an encrypted one, which ``write`` has made.
``golden/v2`` has an encrypted one with packs and records from object storage, from ``write_v2``.
"""

import gzip
import json
from pathlib import Path

from quorumlog.backups.cluster.stored.manifest import Manifest, encode_list
from quorumlog.log.backup.key_files import KeyFiles
from quorumlog.log.segments.key_ring import KeyRing
from support.cluster_backups import at_a_site, restore_node, stored_values

GOLDEN = Path(__file__).parent / "golden" / "v1"
GOLDEN_V2 = GOLDEN.with_name("v2")
UPLOADED = [bytes([number]) * 300 for number in range(6)]
KEYS = KeyFiles({"golden": KeyRing("golden", {"golden": bytes(range(32))})})


@at_a_site
async def write(site):
    await site.client.create_topic("orders")
    await site.client.table("settings").put("colour", b"red")
    await site.send("orders", b"one")
    await site.client.commit_checkpoint("orders", "reader", {0: 1})
    await site.back_up()
    await site.send("orders", b"two")
    await site.back_up()
    await site.back_up(keys=KEYS)
    save(site, GOLDEN)


@at_a_site(has_bucket=True)
async def write_v2(site):
    await site.client.create_topic("orders", config={"local_retention_ms": 200})
    await site.send("orders", *UPLOADED)
    await site.cluster.until(lambda: all(it.origin.base_offset for it in site.logs("orders")))
    await site.back_up(keys=KEYS)
    save(site, GOLDEN_V2)


def save(site, folder):
    for name, data in site.bucket.objects.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)


def golden_objects(folder=GOLDEN):
    files = (each for each in folder.rglob("*") if each.is_file())
    return {each.relative_to(folder).as_posix(): each.read_bytes() for each in files}


@at_a_site
async def test_backups_of_format_1_are_restored(site):
    site.bucket.objects = golden_objects()
    first, second, _ = await site.archive.ids()
    assert await stored_values(site.archive, "orders", backup=first) == [b"one"]
    assert await stored_values(site.archive, "orders", backup=second) == [b"one", b"two"]
    restored, _ = await restore_node(site.archive, keys=KEYS)
    assert (restored.topics, restored.is_consistent) == (2, True)
    await site.restore_topic("orders", "orders", keys=KEYS)
    assert await site.values("orders") == [b"one", b"two"]
    assert await site.client.checkpoints("orders") == {"reader": {0: 1}}


@at_a_site(has_bucket=True)
async def test_backups_of_format_2_are_restored(site):
    site.bucket.objects = golden_objects(GOLDEN_V2)
    await site.restore_topic("orders", "orders", keys=KEYS)
    assert await site.values("orders") == UPLOADED
    restored, _ = await restore_node(site.archive, keys=KEYS, bucket=site.objects)
    assert (restored.topics, restored.is_consistent) == (1, True)


@at_a_site
async def test_this_release_writes_the_same_lists(site):
    site.bucket.objects = golden_objects(GOLDEN_V2)
    (backup,) = await site.archive.ids()
    (listed,) = (await site.archive.load(backup)).logs[1].lists
    written = encode_list(await site.archive.copies_in(listed))
    assert gzip.decompress(written) == gzip.decompress(await site.archive.get(listed.stored))


def test_this_release_writes_the_same_manifests_in_format_3():
    added = {"purged_to": 0, "was_unavailable": False}
    for name, data in (*golden_objects().items(), *golden_objects(GOLDEN_V2).items()):
        if name.startswith("backups/"):
            stored = json.loads(gzip.decompress(data))
            logs = {group: added | entry for group, entry in stored["logs"].items()}
            written = json.loads(gzip.decompress(Manifest.decode(data, name).encode()))
            assert written == stored | {"format": 3, "logs": logs}


if __name__ == "__main__":
    write_v2()
