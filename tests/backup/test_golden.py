"""Backups in format 1 stay readable. Never change the files: a new format gets new ones.

``golden/v1`` has two backups in clear text and an encrypted one, which ``write`` has made.
"""

import gzip
from pathlib import Path

from quorumlog.log.backup.key_files import KeyFiles
from quorumlog.log.key_ring import KeyRing
from quorumlog.node.backup.cluster.manifest import Manifest
from support.cluster_backups import at_a_site, restore_node, stored_values

GOLDEN = Path(__file__).parent / "golden" / "v1"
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
    for name, data in site.bucket.objects.items():
        (GOLDEN / name).parent.mkdir(parents=True, exist_ok=True)
        (GOLDEN / name).write_bytes(data)


def golden_objects():
    files = (each for each in GOLDEN.rglob("*") if each.is_file())
    return {each.relative_to(GOLDEN).as_posix(): each.read_bytes() for each in files}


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


def test_this_release_writes_the_same_manifests():
    for name, data in golden_objects().items():
        if name.startswith("backups/"):
            assert gzip.decompress(Manifest.decode(data, name).encode()) == gzip.decompress(data)


if __name__ == "__main__":
    write()
