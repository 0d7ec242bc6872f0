"""Backups of nodes, their restores, recoveries and the tools for logs, with records in a bucket."""

import asyncio
import json
import re
import shutil
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

import quorumlog
from cli.runner import invoke
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.backups import back_up_node, recovery, restore_node, restore_partition
from quorumlog.errors import UnusableDirectory
from quorumlog.log.format.batch import HEADER_SIZE, Kind
from quorumlog.log.inspection.dump import dump
from quorumlog.server.node import core
from quorumlog.server.node.identity import Seat
from quorumlog.server.partition.bucket.storage import TieringConfig
from support.local_nodes import client_of
from support.waiting import until

pytestmark = pytest.mark.slow

UPLOADED, RECORDS = 5, 7
VALUES = [b"value %d" % number for number in range(RECORDS)]
NAMED = f"t/0: offsets [0, {UPLOADED}) are only in object storage"
QUICK = {"election_timeout_ms": 50, "heartbeat_ms": 10, "retention_interval_ms": 100}

command = partial(invoke, None)


@dataclass
class Site:
    """A stopped node, and its backup. Each uploaded record is in an object of its own."""

    root: Path

    def __getitem__(self, name):
        return str(self.root / name)

    def object_with(self, offset):
        (path,) = (self.root / "bucket").rglob(f"*-{offset}-{offset + 1}-*")
        return path

    def edit_manifest(self, **fields):
        path = self.root / "backup/backup.json"
        manifest = json.loads(path.read_text()) | fields
        path.write_text(json.dumps({key: it for key, it in manifest.items() if it is not None}))


async def make_site(root, **settings):
    (root / "bucket").mkdir()
    site = Site(root)
    settings |= QUICK | {"object_storage": site["bucket"]}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(core, "TieringConfig", partial(TieringConfig, page_objects=2))
        async with client_of(root / "node", **settings) as client:
            await client.create_topic("t", 1, config={"local_retention_ms": 100})
            async with client.producer("t") as producer:
                for offset, value in enumerate(VALUES):
                    if offset == UPLOADED:
                        await client.alter_topic("t", config={"local_retention_ms": -1})
                    await producer.send(value)
                    if offset < UPLOADED:
                        await until(partial(local_log_begins_at, site, offset + 1), 60)
    back_up_node(site["node"], site["backup"], allow_missing=True)


def local_log_begins_at(site, offset):
    with quorumlog.follow(site["node/groups/1"], keys=keys_of(site)) as log:
        return log.start_offset == offset


def keys_of(site):
    return site["keys.toml"] if (site.root / "keys.toml").exists() else None


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    plain, encrypted = tmp_path_factory.mktemp("plain"), tmp_path_factory.mktemp("encrypted")
    keys = str(encrypted / "keys.toml")
    assert command("log", "new-key", keys).code == 0
    asyncio.run(make_site(plain))
    asyncio.run(make_site(encrypted, keys=keys))
    return {"plain": plain, "encrypted": encrypted}


@pytest.fixture
def site(originals, tmp_path, monkeypatch):
    monkeypatch.delenv("QUORUMLOG_OBJECT_STORAGE", raising=False)
    return Site(shutil.copytree(originals["plain"], tmp_path / "site"))


@pytest.fixture
def encrypted(originals, tmp_path):
    return Site(shutil.copytree(originals["encrypted"], tmp_path / "site"))


def records_in(directory, **options):
    with quorumlog.open(directory, **options) as log:
        return {each.offset: each.value for each in log.read(log.start_offset)}


def ranges(left_out):
    return [(each.start_offset, each.end_offset) for each in left_out]


def remove_states(directory):
    for path in Path(directory).glob("*.state"):
        path.unlink()


def test_a_backup_names_the_records_that_it_lacks_and_is_no_success(site):
    done = command("backup", site["node"], site["new"])
    assert (done.code, f"left out: {NAMED}" in done.out) == (1, True)
    accepted = command("backup", site["node"], site["new"], "--allow-missing", "--json")
    result = json.loads(accepted.out)
    assert (accepted.code, result["complete"]) == (0, False)
    assert result["left_out"][0]["end_offset"] == UPLOADED
    remove_states(site["node/groups/1"])
    with pytest.raises(UnusableDirectory, match=re.escape(NAMED)):
        back_up_node(site["node"], site["new"])


def test_a_backup_without_the_keys_does_not_take_uploaded_records_for_deleted_ones(encrypted):
    site = encrypted
    remove_states(site["node/groups/1"])
    (unknown,) = back_up_node(site["node"], site["new"], allow_missing=True).left_out
    assert str(unknown).startswith(f"Raft group 1: offsets [0, {UPLOADED}) may be only in object")
    (unknown,) = restore_partition(site["new"], "1", site["log"], allow_missing=True).left_out
    assert "may be only in object storage" in str(unknown)
    with_keys = back_up_node(site["node"], site["new"], keys=site["keys.toml"], allow_missing=True)
    assert [*map(str, with_keys.left_out)] == [NAMED]
    assert "t/0" not in (site.root / "new/backup.json").read_text()


@pytest.mark.parametrize("release", ["0.3.0", quorumlog.__version__])
def test_a_restore_without_the_bucket_names_what_it_needs_of_it(site, release):
    if release == "0.3.0":
        site.edit_manifest(release=release, has_used_object_storage=None)
    done = command("restore", site["backup"], site["cluster"])
    assert (done.code, f"not checked: {NAMED}" in done.out) == (0, True)
    assert f"depends on the folder {site.object_with(0).parents[2].name}" in done.out
    assert "and the old cluster's `--object-storage`" in done.out
    done = command("restore", site["backup"], site["log"], "--partition", "t/0")
    assert (done.code, NAMED in done.err) == (1, True)
    assert not Path(site["log"]).exists()
    for flags in ((), ("--partition", "t/0")):
        done = command("restore", site["backup"], site["new"], *flags, "--allow-missing", "--json")
        assert NAMED in done.err
        assert (done.code, json.loads(done.out)["complete"]) == (0, False)
        shutil.rmtree(site["new"])


async def test_a_restore_checks_the_bucket_and_names_the_folder_that_it_depends_on(site):
    restored = restore_node([site["backup"]], site["new"], object_storage=site["bucket"])
    folder = site.object_with(0).parents[2]
    assert (restored.left_out, restored.needed_folders) == ((), (str(folder),))
    async with (
        client_of(site.root / "new", object_storage=site["bucket"], **QUICK) as client,
        client.consumer("t", follow=False) as consumer,
    ):
        assert [each.value async for each in consumer] == VALUES


def test_a_restore_prints_the_folder_and_the_flag_for_the_new_node(site):
    done = command("restore", site["backup"], site["new"], "--object-storage", site["bucket"])
    assert done.code == 0
    assert f"depends on the folder {site.object_with(0).parents[2]}" in done.out
    assert f"--data-dir {site['new']} --object-storage {site['bucket']}`" in done.out


def remove_object(site):
    site.object_with(1).unlink()


def truncate_object(site):
    path = site.object_with(4)
    path.write_bytes(path.read_bytes()[:-1])


def remove_page(site):
    (site.object_with(2).parent / "catalog").unlink()


DAMAGE = [(remove_object, (1, 2)), (truncate_object, (4, 5)), (remove_page, (2, 4))]


@pytest.mark.parametrize(("damage", "lost"), DAMAGE)
def test_exactly_the_records_of_lost_objects_are_named_and_left_out(site, damage, lost):
    damage(site)
    options = {"object_storage": site["bucket"]}
    for restore in (
        partial(restore_node, [site["backup"]], site["new"]),
        partial(restore_partition, site["backup"], "t/0", site["log"]),
    ):
        with pytest.raises(UnusableDirectory, match=rf"\[{lost[0]}, {lost[1]}\) cannot be read"):
            restore(**options)
        assert ranges(restore(**options, allow_missing=True).left_out) == [lost]
    kept = {offset: it for offset, it in enumerate(VALUES) if offset not in range(*lost)}
    assert records_in(site["log"]) == kept


def test_a_bucket_that_is_away_is_not_taken_for_a_checked_one(site):
    shutil.rmtree(site["bucket"])
    with pytest.raises(UnusableDirectory, match="could not be checked"):
        restore_node([site["backup"]], site["new"], object_storage=site["bucket"])


def test_objects_must_be_readable_with_the_key_file_of_the_new_node(encrypted):
    site = encrypted
    assert command("log", "new-key", site["other.toml"]).code == 0
    restore = partial(restore_node, [site["backup"]], site["new"], object_storage=site["bucket"])
    with pytest.raises(UnusableDirectory, match="cannot be read from object storage"):
        restore(keys=[site["keys.toml"], site["other.toml"]])
    assert restore(keys=[site["other.toml"], site["keys.toml"]]).left_out == ()


def test_a_restored_partition_has_all_records_and_needs_no_bucket(encrypted):
    site, keys = encrypted, encrypted["keys.toml"]
    copied = restore_partition(
        site["backup"], "t/0", site["log"], keys=keys, object_storage=site["bucket"]
    )
    assert (copied.start_offset, copied.end_offset, copied.left_out) == (0, RECORDS, ())
    shutil.rmtree(site["bucket"])
    assert not any(b"value" in path.read_bytes() for path in (site.root / "log").glob("*.log"))
    assert command("log", "verify", site["log"], "--keys", keys).code == 0
    assert records_in(site["log"], keys=keys) == dict(enumerate(VALUES))


def test_a_recovery_names_what_the_bucket_lacks_before_it_asks(site, monkeypatch):
    lost = (Seat("lost", "lost", "127.0.0.1:1"),)
    monkeypatch.setattr(recovery, "_others", lambda identity, metadata: lost)
    monkeypatch.setattr(recovery, "check_lost", lambda *_: None)
    recover = partial(command, "cluster", "recover", "--data-dir", site["node"])
    unchecked = recover()
    assert (unchecked.code, f"left out: {NAMED}" in unchecked.out) == (1, True)
    checked = recover("--object-storage", site["bucket"]).out
    assert "left out" not in checked
    assert "depends on the folder" in checked
    remove_object(site)
    done = recover("--object-storage", site["bucket"], "--yes")
    assert "left out: t/0: offsets [1, 2) cannot be read" in done.out
    assert "recovered without the records" in done.out


def test_the_copy_of_one_replica_says_what_it_lacks_at_each_step(site):
    lacks = f"offsets [0, {UPLOADED}) are only in object storage"
    done = command("backup", site["node/groups/1"], site["copy"])
    assert (done.code, lacks in done.out) == (1, True)
    done = command("restore", site["copy"], site["log"])
    assert (done.code, lacks in done.err) == (1, True)
    import_ = partial(command, "import", site["copy"], "--topic", "t", "--data-dir", site["new"])
    done = import_()
    assert (done.code, NAMED in done.err) == (1, True)
    assert import_("--allow-missing").code == 0


def test_the_log_that_an_incomplete_import_advises_is_imported_with_all_records(site):
    restore_partition(site["backup"], "t/0", site["log"], object_storage=site["bucket"])
    imported = quorumlog.import_logs({"t": site["log"]}, site["new"])
    (topic,) = imported.topics
    assert (topic.start_offset, topic.end_offset, imported.left_out) == (0, RECORDS, ())


@pytest.mark.parametrize("release", ["0.3", "this"])
def test_python_names_what_the_copy_of_an_encrypted_replica_lacks(encrypted, release, caplog):
    site, keys = encrypted, None
    shutil.rmtree(site["backup"])
    with pytest.raises(UnusableDirectory, match="allow_missing=True"):
        quorumlog.backup(site["node/groups/1"], site["backup"])
    copied = quorumlog.backup(site["node/groups/1"], site["backup"], allow_missing=True)
    assert ranges(copied.left_out) == [(0, UPLOADED)]
    assert "records_left_out" in caplog.text
    if release == "0.3":
        site.edit_manifest(left_out=None)
        keys = site["keys.toml"]
    with pytest.raises(UnusableDirectory, match="allow_missing=True"):
        quorumlog.restore(site["backup"], site["log"], keys=keys)
    restored = quorumlog.restore(site["backup"], site["log"], keys=keys, allow_missing=True)
    assert ranges(restored.left_out) == [(0, UPLOADED)]


def test_verify_and_dump_name_the_records_that_they_do_not_read(site):
    lacks = f"{site['node/groups/1']}: offsets [0, {UPLOADED}) are only in object storage"
    assert f"not checked: {lacks}" in command("log", "verify", site["node"]).out
    (named,) = json.loads(command("log", "verify", site["backup"], "--json").out)["not_checked"]
    assert named["end_offset"] == UPLOADED
    assert f"not shown: {lacks}" in command("log", "dump", site["node/groups/1"]).err
    assert not command("log", "dump", site["node/groups/1"], "--from", str(UPLOADED)).err


def test_a_repair_that_drops_the_list_of_objects_names_their_records(site):
    directory = site["node/groups/1"]
    assert command("log", "repair", directory).code == 0
    remove_states(directory)
    for each in list(dump(SystemDisk(), directory)):
        if each.stored.header.kind is Kind.COMMAND:
            with open(each.file, "r+b") as file:
                file.seek(each.byte_position + HEADER_SIZE)
                file.write(b"damage")
    for flags in ((), ("--yes",)):
        done = command("log", "repair", directory, *flags)
        assert done.code == 1
        assert f"offsets [0, {UPLOADED}) may be only in object storage" in done.err
