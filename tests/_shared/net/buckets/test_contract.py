"""A folder, a real S3 server, Azurite and the buckets of the simulator behave alike."""

import asyncio
import random
import sys
from types import SimpleNamespace

import pytest

from quorumlog._base.runtime.system import SystemDisk
from quorumlog._shared.net.buckets.locations import open_bucket, resolved_location
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.manifest import Manifest, time_of
from quorumlog.errors import ConfigError, Unavailable
from quorumlog.server.partition.bucket.catalog import Catalog, is_of_a_catalog
from quorumlog.server.partition.bucket.storage import ObjectStorage, TieringConfig
from quorumlog.server.tiering.registry import Registry
from sim import tiering
from sim.restore import over_the_network
from support.virtual_time import simulated


@pytest.fixture(
    params=[
        "folder",
        "of nodes",
        "of backups",
        pytest.param("s3", marks=pytest.mark.slow),
        pytest.param("azure", marks=pytest.mark.slow),
    ]
)
async def new_bucket(request, opened, tmp_path_factory):
    """Returns a function that opens an empty bucket. All are in the same store."""
    if request.param == "folder":
        return lambda: opened(tmp_path_factory.mktemp("bucket"))
    if request.param == "of nodes":
        loop = SimpleNamespace(call_outside=asyncio.get_running_loop().call_later)
        return lambda: tiering.SimBucket(loop, random.Random(0))
    if request.param == "of backups":
        return lambda: over_the_network.SimBucket(random.Random(0))
    server = request.getfixturevalue(request.param)
    return lambda: opened(server.new_url(), server.environment())


@pytest.fixture
def bucket(new_bucket):
    return new_bucket()


async def test_objects_are_written_read_listed_and_deleted(bucket):
    assert await bucket.list("") == []
    for name in ("a/2", "a/b/1", "ab/1", "a/2"):
        await bucket.put(name, name.encode() * 3)
    assert await bucket.get("a/2") == b"a/2a/2a/2"
    assert await bucket.get("a/2", 1, 3) == b"/2a"
    assert await bucket.get("a/2", 7, 100) == await bucket.get("a/2", 7) == b"/2"
    assert await bucket.list("a") == [("a/2", 9), ("a/b/1", 15)]
    await bucket.delete("a/2")
    await bucket.delete("a/2")
    assert [each.name for each in await bucket.list("")] == ["a/b/1", "ab/1"]
    with pytest.raises(FileNotFoundError):
        await bucket.get("a/2")


async def test_a_copy_replaces_an_object_and_outlives_its_original(new_bucket, request):
    source, target = new_bucket(), new_bucket()
    await source.put("a/1", b"original")
    await target.put("b/2", b"older")
    is_copied = await target.copy_from(source, "a/1", "b/2")
    assert is_copied == (request.node.callspec.params["new_bucket"] != "azure")
    await source.put("a/1", b"changed")
    await source.delete("a/1")
    expected = b"original" if is_copied else b"older"
    assert await target.list("") == [("b/2", len(expected))]
    assert await target.get("b/2") == expected


async def test_a_missing_original_is_not_copied(new_bucket):
    target = new_bucket()
    assert not await target.copy_from(new_bucket(), "a", "b")
    assert await target.list("") == []


async def test_an_object_of_another_store_is_not_copied(bucket):
    assert not await bucket.copy_from(SimpleNamespace(), "a", "b")


async def test_a_folder_that_this_machine_has_not_mounted_is_not_copied_from(opened, tmp_path):
    assert not await opened(tmp_path).copy_from(opened(tmp_path / "of-the-nodes"), "a", "b")


async def test_damage_to_a_file_does_not_reach_its_copy(opened, tmp_path):
    bucket = opened(tmp_path)
    await bucket.put("a", b"original")
    assert await bucket.copy_from(bucket, "a", "b")
    (tmp_path / "a").write_bytes(b"damaged")
    assert await bucket.get("b") == b"original"


async def test_a_deletion_removes_the_folders_that_it_empties(opened, tmp_path):
    bucket = opened(tmp_path)
    for name in ("a/b/c/1", "a/2"):
        await bucket.put(name, b"")
    await bucket.delete("a/b/c/1")
    assert sorted(each.name for each in tmp_path.rglob("*")) == ["2", "a"]
    await bucket.delete("a/2")
    assert list(tmp_path.iterdir()) == []


async def test_a_write_succeeds_although_a_deletion_removes_its_folder(
    opened, tmp_path, monkeypatch
):
    open_file = SystemDisk.open

    def remove_the_folder_first(disk, path, **options):
        monkeypatch.setattr(SystemDisk, "open", open_file)
        (tmp_path / "a").rmdir()
        return open_file(disk, path, **options)

    monkeypatch.setattr(SystemDisk, "open", remove_the_folder_first)
    bucket = opened(tmp_path)
    await bucket.put("a/1", b"1")
    assert await bucket.get("a/1") == b"1"


async def leave_a_draft(bucket, name, monkeypatch):
    """Write an object as a process does that is killed just before the rename."""
    with monkeypatch.context() as killed:
        killed.setattr(SystemDisk, "rename", lambda *_: None)
        await bucket.put(name, b"records")


async def test_a_purge_and_an_erasure_find_what_a_killed_upload_has_left(
    opened, tmp_path, monkeypatch
):
    bucket = opened(tmp_path)
    await leave_a_draft(bucket, "cluster/1/00000000/0000000000-0-10-0badcafe", monkeypatch)
    storage = ObjectStorage(TieringConfig(bucket))
    assert [is_of_a_catalog(name) for name in await storage.names_in("cluster/1")] == [True]
    await Registry(storage, "cluster").empty_partition(1)
    assert list(tmp_path.iterdir()) == []


async def test_retention_removes_the_drafts_of_only_deleted_objects_and_pages(
    opened, tmp_path, monkeypatch
):
    bucket = opened(tmp_path)
    for name in ("0000000003-30-40-0badcafe", "catalog"):
        await leave_a_draft(bucket, f"cluster/1/00000000/{name}", monkeypatch)
    drafts = [stored.name for stored in await bucket.list("cluster/1")]
    for first_number, is_deleted in ((3, False), (4, True)):
        catalog = Catalog.before_first(0, page_objects=4)._replace(first_number=first_number)
        assert [catalog.is_removable(name, page=0) for name in drafts] == [is_deleted] * 2


async def test_dropping_old_backups_removes_what_a_killed_one_has_left(
    opened, tmp_path, monkeypatch
):
    bucket = opened(tmp_path)
    archive = Archive(bucket, str(tmp_path), timeout_s=0)
    killed, kept = "20260101T000000Z-000000", "20260102T000000Z-000000"
    await leave_a_draft(bucket, f"logs/{killed}/1-0", monkeypatch)
    await leave_a_draft(bucket, f"backups/{killed}.json.gz", monkeypatch)
    await archive.publish(Manifest(kept, "", "cluster", "0.4", 0, 0, 0, "", 0, 0, {}), known=[])
    assert await archive.ids() == [kept]
    await archive.drop_before(time_of(kept), [kept], await archive.sizes())
    assert not (tmp_path / "logs").exists()


async def test_a_missing_folder_is_a_failure_and_not_an_empty_bucket(opened, tmp_path):
    bucket = opened(tmp_path / "not-mounted")
    for call in (bucket.list(""), bucket.get("a"), bucket.put("a", b""), bucket.delete("a")):
        with pytest.raises(Unavailable, match="create or mount it"):
            await call


@simulated
async def test_a_folder_that_hangs_is_a_failure():
    hung = SimpleNamespace(run=lambda function: asyncio.Future())
    with pytest.raises(Unavailable, match="no answer in 120 s"):
        await open_bucket("bucket", "/mount", SystemDisk(), hung).put("a", b"")


@simulated
async def test_a_slow_folder_gets_more_time_for_a_large_object(tmp_path):
    async def slowly(function):
        result = function()
        await asyncio.sleep(200 if isinstance(result, bytes | None) else 0)
        return result

    bucket = open_bucket("bucket", str(tmp_path), SystemDisk(), SimpleNamespace(run=slowly))
    await bucket.put("a", data := bytes(1 << 20))
    assert await bucket.get("a") == await bucket.get("a", 0, len(data)) == data
    with pytest.raises(Unavailable, match="no answer in 120 s"):
        await bucket.get("a", 0, 1)


@pytest.mark.parametrize(
    "location", ["https://host/b", "s3://", "s3://key:secret@b", "s3://b?secret=1", "s3://[secret"]
)
def test_a_wrong_url_is_refused_without_quoting_it(location):
    with pytest.raises(ConfigError) as raised:
        resolved_location("bucket", location)
    assert "secret" not in str(raised.value)


def test_spellings_of_a_location_are_resolved():
    assert resolved_location("bucket", "S3://b/folder/") == "s3://b/folder"
    assert resolved_location("bucket", "file:///mnt/a%20b/") == "/mnt/a b"


def test_a_missing_library_is_named(opened, monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore", None)
    monkeypatch.delitem(sys.modules, "quorumlog._shared.net.buckets.cloud", raising=False)
    with pytest.raises(ConfigError, match=r"quorumlog\[object-storage\]"):
        opened("s3://b")
