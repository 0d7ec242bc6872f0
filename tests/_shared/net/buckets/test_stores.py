"""What real stores do beyond the contract: copies, locks, refusals, archives and slow links.

SeaweedFS and Azurite show what they can. A proxy adds the answers of other providers.
"""

import asyncio
import os
import re
from unittest.mock import AsyncMock

import pytest

from examples.local_cluster import LocalCluster
from quorumlog import Client
from quorumlog._base.ports import BucketRefused
from quorumlog._shared.net.buckets import cloud
from quorumlog.errors import StorageError, Unavailable
from support.command_line import run, succeed
from support.waiting import wait_for

pytestmark = pytest.mark.slow

CHECKSUM = "x-amz-checksum-sha256"
RETENTION = (
    "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>"
    "<DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention>"
    "</Rule></ObjectLockConfiguration>"
)


@pytest.fixture
def proxy(s3):
    with s3.proxy() as running:
        yield running


@pytest.fixture
def open_proxied(s3, proxy, opened):
    return lambda url=None: opened(url or s3.new_url(), s3.environment(proxy.port))


async def expect_in_all_calls(bucket, kind, text):
    for call in (bucket.get("a"), bucket.list(""), bucket.put("a", b"1"), bucket.delete("a")):
        with pytest.raises(Unavailable, match=text) as raised:
            await call
        assert type(raised.value) is kind


# -- copies ------------------------------------------------------------------------------------


@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL", "AWS_ENDPOINT"])
async def test_s3_copies_between_buckets_without_a_download(s3, opened, variable):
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
        assert proxy.requests == [(verb, f"/second/{variable}/b") for verb in ("PUT", "GET")]
        assert await target.get("b") == data


async def test_s3_copies_only_within_a_bucket_if_the_endpoint_is_fixed(s3, opened):
    environment = s3.environment()
    environment["AWS_ENDPOINT_URL_S3"] = environment["AWS_ENDPOINT_URL"]
    source = opened(s3.new_url(), environment)
    await source.put("a", b"1")
    assert await opened(s3.new_url()).copy_from(source, "a", "b")
    assert not await opened("s3://second").copy_from(source, "a", "b")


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


async def test_an_error_with_the_status_200_is_no_success(proxy, open_proxied, monkeypatch):
    bucket = open_proxied()
    await bucket.put("a", b"1")
    proxy.fault = lambda method, _: (200, "AccessDenied") if method == "PUT" else None
    with pytest.raises(Unavailable, match="reported success, but the object is missing"):
        await bucket.copy_from(bucket, "a", "b")
    with pytest.raises(Unavailable, match="cannot write"):
        await bucket.put("b", b"1")
    # As if that response also had the headers of a success.
    monkeypatch.setattr(cloud, "_upload", AsyncMock())
    for name, found in (("b", "is missing"), ("a", "has 1 bytes, not 2")):
        with pytest.raises(Unavailable, match=found):
            await bucket.put(name, b"22")


async def test_a_policy_that_forbids_reads_allows_writes(proxy, open_proxied):
    bucket = open_proxied()
    await bucket.put("a", b"1")
    proxy.fault = lambda method, _: (403, "AccessDenied") if method == "GET" else None
    await bucket.put("b", b"2")
    proxy.fault = lambda method, _: None
    assert await bucket.get("b") == b"2"


# -- what providers require or lack ------------------------------------------------------------


async def test_object_lock_accepts_writes_and_keeps_a_deleted_object(s3, proxy, open_proxied):
    assert s3.request("PUT", "locked", header="x-amz-bucket-object-lock-enabled: true")[0] == 200
    assert s3.request("PUT", "locked?object-lock=", RETENTION)[0] == 200
    # Amazon requires the checksum, and SeaweedFS does not.
    proxy.header_fault = lambda method, headers: (
        (400, "InvalidRequest") if method == "PUT" and CHECKSUM not in headers else None
    )
    bucket = open_proxied("s3://locked")
    await bucket.put("a", b"first")
    await bucket.put("a", b"second")
    await bucket.delete("a")
    assert await bucket.list("") == []
    with pytest.raises(FileNotFoundError):
        await bucket.get("a")

    versions = s3.request("GET", "locked?versions=")[1]
    (marker,) = re.findall("<DeleteMarker>.*?<VersionId>(.*?)<", versions)
    for version in re.findall("<Version>.*?<VersionId>(.*?)<", versions):
        assert s3.request("DELETE", f"locked/a?versionId={version}")[0] == 403
    assert s3.request("DELETE", f"locked/a?versionId={marker}")[0] == 204
    assert await bucket.get("a") == b"second"


@pytest.mark.parametrize(
    "refusal", [(409, "BlobImmutableDueToPolicy"), (403, "RetentionPolicyNotMet")]
)
async def test_a_lock_that_refuses_a_deletion_is_named(proxy, open_proxied, refusal):
    proxy.fault = lambda *_: refusal
    with pytest.raises(BucketRefused, match="locks the object until its retention ends"):
        await open_proxied().delete("a")


@pytest.mark.parametrize("refusal", [(501, "NotImplemented"), (400, "UnsupportedChecksum")])
async def test_a_store_without_checksums_is_asked_only_once(proxy, open_proxied, refusal):
    proxy.header_fault = lambda _, headers: refusal if CHECKSUM in headers else None
    bucket = open_proxied()
    await bucket.put("a", b"1")
    proxy.requests.clear()
    await bucket.put("b", b"2")
    assert [method for method, _ in proxy.requests] == ["PUT", "GET"]
    assert await bucket.list("") == [("a", 1), ("b", 1)]


async def test_a_store_without_bulk_deletion_deletes(proxy, open_proxied):
    proxy.fault = lambda method, _: (501, "NotImplemented") if method == "POST" else None
    bucket = open_proxied()
    await bucket.put("a", b"1")
    await bucket.delete("a")
    assert await bucket.list("") == []


# -- refusals ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("store", "variable", "value", "text"),
    [
        ("s3", "AWS_SECRET_ACCESS_KEY", "wrong", "403 SignatureDoesNotMatch.*credentials"),
        ("s3", "AWS_ACCESS_KEY_ID", "unknown", "403 InvalidAccessKeyId.*credentials"),
        ("s3", "AWS_ACCESS_KEY_ID", "test-key\n", "line breaks"),
        ("azure", "AZURE_STORAGE_ACCOUNT_KEY", "d3Jvbmc=", "403 AuthorizationFailure.*credentials"),
    ],
)
async def test_wrong_credentials_are_refusals(request, opened, store, variable, value, text):
    server = request.getfixturevalue(store)
    bucket = opened(server.new_url(), server.environment() | {variable: value})
    await expect_in_all_calls(bucket, BucketRefused, text)


async def test_a_missing_bucket_is_no_missing_object(s3, azure, opened):
    for bucket in opened("s3://other", s3.environment()), opened("az://other", azure.environment()):
        with pytest.raises(BucketRefused, match="Create the bucket"):
            await bucket.get("a")
        with pytest.raises(Unavailable, match="does not exist"):
            await bucket.delete("a")


@pytest.mark.parametrize(
    ("fault", "kind"),
    [
        (404, Unavailable),
        ((404, "ResourceNotFound"), Unavailable),
        ((403, "RequestTimeTooSkewed"), Unavailable),
        (503, Unavailable),
        ("close", Unavailable),
        ((400, "ExpiredToken"), BucketRefused),
    ],
    ids=str,
)
async def test_other_failures_are_no_missing_objects(proxy, open_proxied, fault, kind):
    proxy.fault = lambda *_: fault
    await expect_in_all_calls(open_proxied(), kind, "cannot .* s3://")


async def test_an_object_in_glacier_is_named_with_the_cure(proxy, open_proxied):
    bucket = open_proxied()
    proxy.fault = lambda *_: (403, "InvalidObjectState")
    assert not await bucket.copy_from(bucket, "a", "b")
    with pytest.raises(StorageError, match="is archived: restore it"):
        await bucket.get("a")


# -- slow and silent links ---------------------------------------------------------------------


async def test_slow_transfers_outlast_the_limit_for_silence(proxy, open_proxied, monkeypatch):
    monkeypatch.setattr(cloud, "SILENCE_S", 5.0)
    monkeypatch.setattr(cloud, "PROBE_INTERVAL_S", 0.5)
    bucket, data = open_proxied(), os.urandom(70 * 16 * 1024)
    await bucket.put("down", data)
    proxy.piece_s = 0.1
    proxy.requests.clear()
    _, read = await asyncio.gather(bucket.put("up", data), bucket.get("down"))
    assert sorted(method for method, _ in proxy.requests if method != "HEAD") == [
        "GET",
        "GET",
        "PUT",
    ]
    proxy.piece_s = 0.0
    assert read == await bucket.get("up") == data


async def test_silent_transfers_are_given_up(proxy, open_proxied, monkeypatch):
    await open_proxied("s3://quorumlog/silent").put("a", bytes(100_000))
    monkeypatch.setattr(cloud, "SILENCE_S", 0.2)
    monkeypatch.setattr(cloud, "PROBE_INTERVAL_S", 0.1)
    bucket = open_proxied("s3://quorumlog/silent")
    proxy.fault = lambda *_: "stall"
    with pytest.raises(Unavailable, match="cannot read"):
        await bucket.get("a")
    proxy.fault = lambda *_: "hang"
    await expect_in_all_calls(bucket, Unavailable, "cannot")


async def test_an_upload_that_alone_gets_no_answer_is_given_up(proxy, open_proxied, monkeypatch):
    monkeypatch.setattr(cloud, "transfer_limit_s", lambda _: 1.0)
    monkeypatch.setattr(cloud, "PROBE_INTERVAL_S", 0.1)
    proxy.fault = lambda method, _: "hang" if method == "PUT" else None
    with pytest.raises(Unavailable, match="did not answer in time"):
        await open_proxied().put("a", b"1")


# -- with nodes --------------------------------------------------------------------------------


def tiering(url, environment):
    return environment | {"QUORUMLOG_OBJECT_STORAGE": url, "QUORUMLOG_RETENTION_INTERVAL_MS": "100"}


def upload_a_record(client):
    client.create_topic("t", 1, config={"local_retention_ms": 200})
    with client.producer("t") as producer:
        producer.send(b"old")
    wait_for("the upload", lambda: client.list_topics(usage=True)[0].object_bytes, 60)


@pytest.mark.cluster
async def test_azure_has_the_history_and_the_backups_of_a_cluster(azure, opened, tmp_path):
    history, backups = azure.new_url(), azure.new_url()
    bucket = opened(history, azure.environment())
    with (
        LocalCluster(tmp_path, 1, tiering(history, azure.environment())) as cluster,
        Client(*cluster.servers) as client,
    ):
        upload_a_record(client)
        (name,) = [each.name for each in await bucket.list("") if "-0-1-" in each.name]
        succeed(cluster.servers, "cluster", "backup", backups)
        assert "verified" in succeed([], "cluster", "backups", backups, "--verify")
        succeed(cluster.servers, "topic", "restore", "t", backups, "--as", "copy")
        assert succeed(cluster.servers, "consume", "copy") == "old\n"

        azure.set_tier(f"{history}/{name}", "Archive")
        # The restart empties the cache.
        cluster.nodes[0].terminate()
        cluster.start()
        read = run(cluster.servers, "consume", "t", "--timeout", "3")
        assert "is archived: restore it" in read.stderr
        checked = run(cluster.servers, "cluster", "check-objects")
        assert (checked.returncode, f"{name} is archived\n" in checked.stdout) == (1, True)
        azure.set_tier(f"{history}/{name}", "Hot")
        assert succeed(cluster.servers, "consume", "t") == "old\n"

    (*_, last) = await opened(backups).list("logs")
    azure.set_tier(f"{backups}/{last.name}", "Archive")
    verified = run([], "cluster", "backups", backups, "--verify")
    assert verified.returncode == 1
    assert "is archived: restore it" in verified.stdout + verified.stderr


@pytest.mark.cluster
def test_wrong_credentials_end_a_schedule_of_backups_and_no_node(s3, proxy, tmp_path, monkeypatch):
    settings = tiering(s3.new_url(), s3.environment(proxy.port))
    with LocalCluster(tmp_path, 1, settings) as cluster, Client(*cluster.servers) as client:
        upload_a_record(client)
        proxy.fault = lambda *_: (403, "InvalidAccessKeyId")
        cluster.nodes[0].terminate()
        cluster.start()
        read = run(cluster.servers, "consume", "t", "--timeout", "3")
        assert "403 InvalidAccessKeyId" in read.stderr
        wait_for(
            "the problem", lambda: "object storage" in str(client.cluster_status().problems), 60
        )
        proxy.fault = lambda *_: None
        assert succeed(cluster.servers, "consume", "t") == "old\n"

        for name, value in (s3.environment() | {"AWS_SECRET_ACCESS_KEY": "wrong"}).items():
            monkeypatch.setenv(name, value)
        schedule = ["--every", "1s", "--timeout", "3"]
        ended = run(cluster.servers, "cluster", "backup", s3.new_url(), *schedule)
        assert ended.returncode != 0
        assert "403 SignatureDoesNotMatch" in ended.stderr
