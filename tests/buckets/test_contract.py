"""A folder and a real S3 server behave alike."""

import asyncio
import sys
from types import SimpleNamespace

import pytest

from quorumlog.errors import ConfigError, Unavailable
from quorumlog.net.buckets.locations import open_bucket, resolved_location
from quorumlog.runtime.system import SystemDisk, ThreadWorker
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


@pytest.fixture(params=["folder", pytest.param("s3", marks=pytest.mark.slow)])
def bucket(request, opened, tmp_path):
    if request.param == "folder":
        return opened(tmp_path)
    s3 = request.getfixturevalue("s3")
    return opened(s3.new_url(), s3.environment())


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
