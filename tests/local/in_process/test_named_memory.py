"""The clients of ``memory:NAME`` in one process."""

import asyncio
import gc
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorumlog
from quorumlog.local import sessions


@pytest.fixture
def address(request):
    return f"memory:{request.node.name}"


def topics_at(address):
    with quorumlog.connect(address) as client:
        return [topic.name for topic in client.list_topics()]


def test_a_client_that_has_made_no_call_keeps_the_data_of_an_application(address):
    async def application():
        async with quorumlog.connect_async(address) as client:
            await client.table("t").put("key", b"value")

    with quorumlog.connect(address) as test:
        asyncio.run(application())
        assert test.table("t").get("key").value == b"value"


def test_the_data_ends_with_its_last_client_and_other_names_have_their_own(address):
    with quorumlog.connect(address) as client:
        client.create_topic("t")
        assert topics_at(address) == ["t"]
        assert topics_at(f"{address}2") == topics_at("memory:") == []
    assert topics_at(address) == []


@pytest.mark.long
def test_unused_clients_that_are_closed_or_dropped_keep_no_data(address):
    dropped, closed = quorumlog.connect(address), quorumlog.connect(address)
    closed_async = quorumlog.connect_async(address)
    with quorumlog.connect(address) as client:
        client.create_topic("t")
    closed.close()
    asyncio.run(closed_async.close())
    del dropped
    gc.collect()
    assert topics_at(address) == []


def test_clients_in_several_event_loops_wake_each_other(address):
    async def receive():
        async with quorumlog.connect_async(address) as client, client.consumer("t") as consumer:
            return [record.value for record in await consumer.next_batch()]

    with ThreadPoolExecutor() as pool, quorumlog.connect(address) as client:
        client.create_topic("t")
        waiting = [pool.submit(asyncio.run, receive()) for _ in range(3)]
        client.append_at("t", 0, 0, [b"a"])
        assert [each.result(60) for each in waiting] == [[b"a"]] * 3


@pytest.mark.slow
@pytest.mark.cluster
def test_the_child_of_a_fork_begins_without_data():
    program = """
import os, sys, quorumlog
client = quorumlog.connect("memory:a")
client.create_topic("t")
if not (child := os.fork()):
    with quorumlog.connect("memory:a") as own:
        own.create_topic("t")
        own.create_topic("u")
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
assert len(client.list_topics()) == 1
"""
    subprocess.run([sys.executable, "-c", program], timeout=120, check=True)


def test_calls_that_end_at_once_in_an_eager_loop_do_not_count_as_open(monkeypatch):
    monkeypatch.setattr(sessions, "MAX_CALLS", 10)

    async def application():
        # Python 3.11 has no eager tasks.
        asyncio.get_running_loop().set_task_factory(getattr(asyncio, "eager_task_factory", None))
        async with quorumlog.connect_async("memory:", request_timeout_s=5) as client:
            store = client.event_store("events")
            return [len(await store.load("a")) for _ in range(30)]

    assert asyncio.run(application()) == [0] * 30
