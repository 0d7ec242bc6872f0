"""Clients that the program drops without ``close``."""

import asyncio
import gc
import os
import threading
import weakref
from contextlib import contextmanager

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.eventstore import NewEvent
from support.shared_directories import released_afterwards
from support.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    """A directory that is served during all tests."""
    path = tmp_path_factory.mktemp("dropped")
    with released_afterwards(path), quorumlog.connect(path) as client:
        client.create_topic("t")
        yield path


def descriptors():
    return set(os.listdir("/proc/self/fd"))


def client_threads():
    return {thread for thread in threading.enumerate() if thread.name == "quorumlog-client"}


@contextmanager
def freed_afterwards():
    threads, count = client_threads(), len(descriptors())
    yield

    def is_freed():
        gc.collect()
        return client_threads() <= threads and len(descriptors()) <= count

    wait_for("the end of the client's thread and descriptors", is_freed)


def use_every_handle(client):
    client.event_store("e").append("s", NewEvent({}, "Used"))
    for _ in range(3):
        client.table("s").put("k", b"")
    client.producer("t").send(b"")
    client.consumer("t").next_batch()
    client.queue("t", "workers").get().accept()
    client.consumer("t", group="readers", auto_commit_s=5).next_batch()
    with client.lock("l"):
        pass


def test_a_client_is_freed_with_its_handles(path):
    with freed_afterwards():
        use_every_handle(quorumlog.connect(path))


def test_a_handle_keeps_its_client(path):
    with freed_afterwards():
        table = quorumlog.connect(path).table("s")
        table.put("kept", b"1")
        gc.collect()
        assert table.get("kept").value == b"1"
        del table


def test_records_of_a_dropped_producer_are_delivered(path):
    delivered = []
    with freed_afterwards():
        producer = quorumlog.connect(path).producer("t")
        for _ in range(100):
            producer.produce(b"", delivered.append)
        acknowledged = producer.submit(b"")
        del producer
    assert [each.offset for each in delivered][-1] == acknowledged.result(0).offset - 1
    assert len(delivered) == 100


def test_a_lock_that_is_not_released_keeps_its_client(path):
    with freed_afterwards(), quorumlog.connect(path) as other:
        held = quorumlog.connect(path).table("s").lock("held", ttl_s=3).acquire()
        token, lost, background = held.token, held.lost, weakref.ref(held._background)
        del held
        gc.collect()
        assert background() is not None
        assert other.table("s").revoke(token)
        assert lost.wait(60)


def test_memory_is_freed():
    with freed_afterwards():
        quorumlog.connect("memory:").table("s").put("k", b"")


def test_embedded_tables_release_their_directory(tmp_path):
    with freed_afterwards():
        quorumlog.open_tables(tmp_path).table("s").put("k", b"1")
    with quorumlog.open_tables(tmp_path) as tables:
        assert tables.table("s").get("k").value == b"1"


def test_the_serving_process_ends_with_the_last_dropped_client(tmp_path):
    with released_afterwards(tmp_path):
        quorumlog.connect(tmp_path).table("s").put("k", b"")


@pytest.mark.parametrize("address", ["file:{}", "file:{}?exclusive=1", "memory:", "memory:dropped"])
async def test_a_client_for_asyncio_ends_its_tasks(tmp_path, address):
    with released_afterwards(tmp_path):
        table = quorumlog.connect_async(address.format(tmp_path)).table("s")
        await table.put("k", b"1")
        gc.collect()
        assert (await table.get("k")).value == b"1"
        others = asyncio.all_tasks() - {asyncio.current_task()}
        del table
        gc.collect()
        _, pending = await asyncio.wait(others, timeout=60)
        assert not pending


def test_an_exclusive_directory_is_released(tmp_path):
    quorumlog.connect(tmp_path, exclusive=True).table("s").put("k", b"")
    gc.collect()
    wait_for("the end of the node", lambda: not SystemDisk().is_locked(f"{tmp_path}/node.lock"))
