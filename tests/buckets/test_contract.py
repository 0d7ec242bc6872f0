"""A folder, a real S3 server and the buckets of the simulator behave alike."""

import asyncio
import os
import random
import sys
from types import SimpleNamespace

import pytest

from quorumlog.errors import ConfigError, Unavailable
from quorumlog.net.buckets.locations import open_bucket, resolved_location
from quorumlog.runtime.system import SystemDisk, ThreadWorker
from sim import tiering
from sim.restore import over_the_network
from support.s3_server import running_s3
from support.virtual_time import simulated


@pytest.fixture(scope="module")
def s3():
    with running_s3() as server:
        yield server


@pytest.fixture
def opened(monkeypatch):
    worker = ThreadWorker(2)

    def open_at(location, environment=()):
        for name, value in dict(environment).items():
            monkeypatch.setenv(name, value)
        return open_bucket("bucket", str(location), SystemDisk(), worker)

    yield open_at
    worker.close()


@pytest.fixture(
    params=["folder", "of nodes", "of backups", pytest.param("s3", marks=pytest.mark.slow)]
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


async def test_a_copy_replaces_an_object_and_outlives_its_original(new_bucket):
    source, target = new_bucket(), new_bucket()
    await source.put("a/1", b"original")
    await target.put("b/2", b"older")
    assert await target.copy_from(source, "a/1", "b/2")
    await source.put("a/1", b"changed")
    await source.delete("a/1")
    assert await target.list("") == [("b/2", 8)]
    assert await target.get("b/2") == b"original"


async def test_a_missing_original_is_not_copied(new_bucket):
    target = new_bucket()
    assert not await target.copy_from(new_bucket(), "a", "b")
    assert await target.list("") == []


async def test_an_object_of_another_store_is_not_copied(bucket):
    assert not await bucket.copy_from(SimpleNamespace(), "a", "b")


async def test_damage_to_a_file_does_not_reach_its_copy(opened, tmp_path):
    bucket = opened(tmp_path)
    await bucket.put("a", b"original")
    assert await bucket.copy_from(bucket, "a", "b")
    (tmp_path / "a").write_bytes(b"damaged")
    assert await bucket.get("b") == b"original"


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL", "AWS_ENDPOINT"])
async def test_s3_copies_between_buckets_with_one_request(s3, opened, variable):
    data = os.urandom(100_000)
    with s3.proxy() as proxy:
        environment = s3.environment(proxy.port)
        environment[variable] = environment.pop("AWS_ENDPOINT_URL")
        source = opened(f"{s3.new_url()}/with%20space", environment)
        target = opened("s3://second/" + variable, environment)
        await source.put("a", data)
        await target.put("first", b"")  # which creates the bucket
        proxy.requests.clear()
        assert await target.copy_from(source, "a", "b")
        assert proxy.requests == [("PUT", f"/second/{variable}/b")]
        assert await target.get("b") == data


@pytest.mark.slow
async def test_s3_copies_only_within_a_bucket_if_the_endpoint_is_fixed(s3, opened):
    environment = s3.environment()
    environment["AWS_ENDPOINT_URL_S3"] = environment["AWS_ENDPOINT_URL"]
    source = opened(s3.new_url(), environment)
    await source.put("a", b"1")
    assert await opened(s3.new_url()).copy_from(source, "a", "b")
    assert not await opened("s3://second").copy_from(source, "a", "b")


@pytest.mark.slow
async def test_a_refused_copy_is_an_answer_and_a_failed_one_is_an_error(s3, opened):
    with s3.proxy() as proxy:
        bucket = opened(s3.new_url(), s3.environment(proxy.port))
        await bucket.put("a", b"1")
        for status in (400, 403, 501):
            proxy.fault = lambda *_, status=status: status
            assert not await bucket.copy_from(bucket, "a", "b")
        proxy.fault = lambda *_: 503
        with pytest.raises(Unavailable, match="cannot copy to s3://"):
            await bucket.copy_from(bucket, "a", "b")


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


@pytest.mark.slow
async def test_failures_of_s3_are_no_missing_objects(s3, opened):
    with pytest.raises(Unavailable, match="NoSuchBucket"):
        await opened("s3://other/folder", s3.environment()).get("a")
    wrong = s3.environment() | {"AWS_SECRET_ACCESS_KEY": "wrong"}
    with pytest.raises(Unavailable, match="403"):
        await opened(s3.new_url(), wrong).get("a")
    with s3.proxy() as proxy:
        bucket = opened(s3.new_url(), s3.environment(proxy.port))
        await bucket.put("a", b"1")
        assert await bucket.get("a") == b"1"
        for fault in (503, "close"):
            proxy.fault = lambda *_, fault=fault: fault
            with pytest.raises(Unavailable, match="cannot read s3://"):
                await bucket.get("a")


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
    monkeypatch.delitem(sys.modules, "quorumlog.net.buckets.cloud", raising=False)
    with pytest.raises(ConfigError, match=r"quorumlog\[object-storage\]"):
        opened("s3://b")
