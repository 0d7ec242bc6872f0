"""``client.backup`` gives a directory that ``file:`` opens."""

import asyncio
import os
import subprocess
import sys
from datetime import date
from itertools import count

import pytest

import quorumlog
from quorumlog.backups.cluster.calls import ClusterCalls
from quorumlog.eventstore import NewEvent
from quorumlog.log.segments.key_ring import write_new_key
from support.local_nodes import client_of
from support.waiting import until

pytestmark = pytest.mark.cluster

SLOW = pytest.mark.slow


def opened(path):
    return quorumlog.connect_async(f"file:{path}?mode=rw&exclusive=1")


def with_setting(path, name, value):
    path.mkdir()
    (path / "quorumlog.toml").write_text(f"{name} = '{value}'")
    return quorumlog.connect_async(path, exclusive=True)


async def check_backup_during_transactions(client, path):
    await client.create_topic("orders")
    await client.event_store("events").append("s", NewEvent({"n": 1}, "A"))
    done = []

    async def write():
        for number in count():
            transaction = client.table("a").transaction()
            transaction.put("n", b"%d" % number)
            transaction.append("orders", b"%d" % number)
            await transaction.commit()
            done.append(number)

    writing = asyncio.create_task(write())
    await until(lambda: done or writing.done())
    acknowledged = done[-1]
    await client.backup(path)
    assert not writing.done()
    writing.cancel()
    await asyncio.wait([writing])

    restored = path.with_name("restored")
    assert (await asyncio.to_thread(quorumlog.restore_node, [path], restored)).is_consistent
    async with opened(restored) as copy:
        last = int((await copy.table("a").get("n")).value)
        assert last >= acknowledged
        async with copy.consumer("orders") as consumer:
            assert [int((await anext(consumer)).value) for _ in range(last + 1)] == [
                *range(last + 1)
            ]
        assert (await copy.describe_topic("orders")).partitions[0].high_watermark == last + 1
        await copy.event_store("events").append("s", NewEvent({"n": 2}, "A"), expected=0)
        assert (await copy.cluster_status()).cluster_id != (
            await client.cluster_status()
        ).cluster_id


@pytest.mark.long
@pytest.mark.parametrize(
    "address",
    [
        "memory:",
        pytest.param("file:{}?exclusive=1", marks=SLOW),
        pytest.param("file:{}", marks=SLOW),
    ],
)
async def test_a_backup_is_consistent_while_others_write(tmp_path, address):
    async with quorumlog.connect_async(address.format(tmp_path / "data")) as client:
        await check_backup_during_transactions(client, tmp_path / "copy")
    assert {*os.listdir(tmp_path)} - {"data"} == {"copy", "restored"}
    assert "archive" not in os.listdir(tmp_path / "copy")


async def test_the_client_of_a_cluster_names_the_command(tmp_path):
    async with quorumlog.connect_async("quorumlog://127.0.0.1:1") as client:
        with pytest.raises(quorumlog.ConfigError, match="quorumlog cluster backup"):
            await client.backup(tmp_path / "copy")
    assert not os.listdir(tmp_path)


@SLOW
def test_the_child_of_a_fork_makes_a_backup(tmp_path):
    program = """
import os, quorumlog
with quorumlog.connect("file:data") as client:
    client.table("t").put("k", b"v")
    if not os.fork():
        client.backup("copy")
        os._exit(0)
    os.wait()
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=120)
    with quorumlog.connect(tmp_path / "copy", mode="rw", exclusive=True) as copy:
        assert copy.table("t").get("k").value == b"v"


@SLOW
def test_a_client_that_only_reads_makes_a_backup(tmp_path):
    with quorumlog.connect(f"file:{tmp_path}/data?exclusive=1") as client:
        client.table("t").put("k", b"v")
    with quorumlog.connect(f"file:{tmp_path}/data?mode=ro") as client:
        client.backup(tmp_path / "copy")
    with quorumlog.connect(tmp_path / "copy") as copy:
        assert copy.table("t").get("k").value == b"v"


async def test_a_backup_that_fails_leaves_nothing_and_replaces_nothing(tmp_path, monkeypatch):
    (tmp_path / "used").mkdir()
    (tmp_path / "used/file").write_text("mine")
    async with quorumlog.connect_async("memory:") as client:
        await client.table("t").put("k", b"v")
        for target in ("used", "used/file", "used/file/copy"):
            with pytest.raises(quorumlog.UnusableDirectory):
                await client.backup(tmp_path / target)

        reading = asyncio.Event()

        async def hang(*arguments):
            reading.set()
            await asyncio.Future()

        monkeypatch.setattr(ClusterCalls, "read", hang)
        backup = asyncio.create_task(client.backup(tmp_path / "copy"))
        await reading.wait()
        backup.cancel()
        await asyncio.wait([backup])
    assert [path.name for path in tmp_path.rglob("*")] == ["used", "file"]


async def test_an_earlier_backup_and_an_address_are_refused_as_the_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with quorumlog.connect_async("memory:") as client:
        await client.backup("copy")
        with pytest.raises(quorumlog.UnusableDirectory, match="choose a new directory"):
            await client.backup("copy")
        with pytest.raises(quorumlog.ConfigError, match="not the address"):
            await client.backup("file:other")
    assert os.listdir() == ["copy"]


@SLOW
async def test_encrypted_data_is_copied_only_with_a_key(tmp_path):
    keys = tmp_path / 'my "keys"'
    write_new_key(keys, None, date(2026, 1, 1))
    async with with_setting(tmp_path / "data", "keys", keys) as client:
        await client.table("t").put("k", b"confidential")
        with pytest.raises(quorumlog.ConfigError, match="as `keys`"):
            await client.backup(tmp_path / "copy")
        await client.backup(tmp_path / "copy", keys=keys)
    files = [path for path in (tmp_path / "copy").rglob("*") if path.is_file()]
    assert not any(b"confidential" in path.read_bytes() for path in files)
    await asyncio.to_thread(
        quorumlog.restore_node, [tmp_path / "copy"], tmp_path / "new", keys=keys
    )
    for name in ("copy", "new"):
        async with opened(tmp_path / name) as copy:
            assert (await copy.table("t").get("k")).value == b"confidential"


@SLOW
async def test_records_in_object_storage_need_the_backup_of_a_cluster(tmp_path):
    (tmp_path / "bucket").mkdir()
    async with with_setting(tmp_path / "data", "object_storage", tmp_path / "bucket") as client:
        await client.create_topic("t", config={"local_retention_ms": 1000})
        with pytest.raises(quorumlog.ConfigError, match="quorumlog cluster backup"):
            await client.backup(tmp_path / "copy")
    assert not (tmp_path / "copy").exists()


@SLOW
async def test_the_backup_of_a_directory_keeps_deleted_topics_only_as_a_cluster(tmp_path):
    async with quorumlog.connect_async("memory:") as client:
        await client.backup(tmp_path / "copy")
    for name in ("first", "second"):
        await asyncio.to_thread(quorumlog.restore_node, [tmp_path / "copy"], tmp_path / name)
    async with opened(tmp_path / "first") as client:
        assert (await client.cluster_status()).settings.keep_deleted_s == 0
    async with client_of(tmp_path / "second") as client:
        assert (await client.cluster_status()).settings.keep_deleted_s == 86_400
