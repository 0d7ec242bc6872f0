"""Whatever a location has lost, no command calls it complete, and the last good copy stays."""

import asyncio
import json
import shutil

import pytest

from backups.cluster.test_golden import save
from quorumlog.cli.main import run
from quorumlog.errors import Unavailable
from support.cluster_backups import at_a_site, stored_values


@at_a_site
async def write_backups(site, folder):
    await site.client.create_topic("orders")
    for value in (b"one", b"two", b"three"):
        await site.send("orders", value)
        await site.back_up()
    save(site, folder)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    folder = tmp_path_factory.mktemp("location")
    write_backups(folder=folder)
    return folder


def remove(path):
    shutil.rmtree(path) if path.is_dir() else path.unlink()


def empty(path):
    remove(path) if path.is_dir() else path.write_bytes(b"")


def make_older(path):
    """Give a manifest the content of the first one."""
    shutil.copy(min(path.parent.iterdir()), path)


@pytest.mark.long
@pytest.mark.parametrize("harm", [remove, empty])
def test_the_list_fails_whichever_object_or_folder_is_lost(original, tmp_path, capsys, harm):
    names = [path.relative_to(original) for path in original.rglob("*")]
    for number, name in enumerate(each for each in names if each.parts[0] != "completed"):
        location = shutil.copytree(original, tmp_path / str(number))
        harm(location / name)
        for flags in ((), ("--verify",)):
            assert run(["cluster", "backups", str(location), *flags]) == 1, name
            assert "damaged" in capsys.readouterr().out


@pytest.mark.parametrize("harm", [remove, empty, make_older])
def test_a_restore_does_not_pass_silently_over_the_newest_backup(original, tmp_path, capsys, harm):
    location = shutil.copytree(original, tmp_path / "location")
    newest = max(location.glob("backups/*"))
    harm(newest)
    assert run(["cluster", "backups", str(location)]) == 1
    capsys.readouterr()
    assert run(["cluster", "restore", str(location), str(tmp_path / "new"), "--json"]) == 1
    printed = capsys.readouterr()
    assert str(newest) in printed.err
    if harm is remove:
        assert json.loads(printed.out)["complete"] is False
        remove(max(location.glob("completed/*")))
        assert run(["cluster", "backups", str(location), "--verify"]) == 0


def test_backups_that_an_earlier_release_has_taken_or_dropped_are_not_lost(original, tmp_path):
    location = shutil.copytree(original, tmp_path / "location")
    remove(max(location.glob("completed/*")))
    remove(min(location.glob("backups/*")))
    assert run(["cluster", "backups", str(location), "--verify"]) == 0


def test_a_location_without_backups_is_not_verified(tmp_path, capsys):
    assert run(["cluster", "backups", str(tmp_path)]) == 0
    assert "has no backup" in capsys.readouterr().err
    assert run(["cluster", "backups", str(tmp_path), "--verify"]) == 1


def remove_objects_of(site, backup):
    for name in [each for each in site.bucket.objects if each.startswith(f"logs/{backup}")]:
        del site.bucket.objects[name]


@at_a_site
async def test_a_backup_fails_if_an_object_disappears_meanwhile(site):
    await site.client.create_topic("orders")
    await site.send("orders", b"one")
    first = (await site.back_up()).manifest
    await site.send("orders", b"two")
    site.bucket.before = lambda verb, _: verb == "put" and remove_objects_of(site, first.id)
    with pytest.raises(Unavailable, match="is missing or has another size"):
        await site.back_up()
    assert site.cluster.metadata.last_backup.time_ms == first.point_ms
    await site.back_up()
    assert await stored_values(site.archive, "orders") == [b"one", b"two"]


async def full_backups(site, count):
    await site.client.create_topic("orders")
    await site.send("orders", b"one")
    ids = []
    for _ in range(count):
        ids.append((await site.back_up(is_full=True)).manifest.id)
        await asyncio.sleep(2)
    return ids


@at_a_site
async def test_an_intact_backup_stays_while_the_oldest_one_to_keep_is_damaged(site):
    first, second = await full_backups(site, 2)
    remove_objects_of(site, second)
    taken = await site.back_up(keep_s=1, is_full=True)
    assert (taken.dropped, f"backup {second} is damaged" in taken.notes[-1]) == ([], True)
    await asyncio.sleep(2)
    assert (await site.back_up(keep_s=1)).dropped == [first, second]
    assert await site.archive.lost(await site.archive.ids()) == {}


@at_a_site
async def test_the_objects_of_a_lost_manifest_stay_for_as_long_as_the_backup_would(site):
    (first,) = await full_backups(site, 1)
    name = f"backups/{first}.json.gz"
    manifest = site.bucket.objects.pop(name)
    await site.back_up(keep_s=3600)
    site.bucket.objects[name] = manifest
    assert await stored_values(site.archive, "orders", backup=first) == [b"one"]


@at_a_site
async def test_a_new_backup_sorts_after_those_whose_manifests_are_lost(site):
    lost = [(await site.back_up()).manifest.id for _ in range(4)]
    for backup in lost:
        del site.bucket.objects[f"backups/{backup}.json.gz"]
    assert (await site.back_up()).manifest.id > max(lost)


@pytest.mark.long
@at_a_site
async def test_the_only_copy_of_a_deleted_topic_whose_node_is_down_stays(site):
    await site.client.alter_cluster(keep_deleted_s=3600)
    await site.client.create_topic("orders", replicas=1)
    await site.send("orders", b"one")
    (holder,) = site.cluster.metadata.partition("orders", 0).replicas
    await site.client.delete_topic("orders")
    first = (await site.back_up()).manifest
    site.cluster.crash(site.cluster.nodes[holder])
    for _ in range(2):
        await asyncio.sleep(2)
        taken = await site.back_up(is_full=True, keep_s=0)
    assert (taken.dropped, first.id in taken.notes[-1]) == ([], True)


@at_a_site
async def back_up_without_a_deleted_topic(site, folder, has_earlier_copy):
    await site.client.alter_cluster(keep_deleted_s=3600)
    await site.client.create_topic("orders", replicas=1)
    await site.send("orders", b"one")
    if has_earlier_copy:
        await site.back_up()
    (holder,) = site.cluster.metadata.partition("orders", 0).replicas
    await site.client.delete_topic("orders")
    site.cluster.crash(site.cluster.nodes[holder])
    await asyncio.sleep(2)
    await site.back_up()
    save(site, folder)


@pytest.mark.long
@pytest.mark.parametrize("has_earlier_copy", [False, True])
def test_the_list_names_the_incomplete_copy_of_a_deleted_topic(tmp_path, capsys, has_earlier_copy):
    back_up_without_a_deleted_topic(folder=tmp_path, has_earlier_copy=has_earlier_copy)
    capsys.readouterr()
    assert run(["cluster", "backups", str(tmp_path), "--json"]) == 1
    *earlier, last = json.loads(capsys.readouterr().out)["backups"]
    assert [each["lacking"] for each in earlier] == [[]] * has_earlier_copy
    (line,) = last["lacking"]
    assert line.startswith("orders/0 (deleted): may")
