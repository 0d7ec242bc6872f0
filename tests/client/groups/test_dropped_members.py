"""Members that the program drops without closing them."""

import asyncio
import gc

import pytest

import quorumlog
from support.coordinators import on_nodes
from support.group_members import fill, positions
from support.waiting import wait_for


@pytest.mark.parametrize(("auto_commit_s", "position"), [(1, 2), (None, 0)])
@on_nodes(1)
async def test_a_member_leaves_after_its_regular_commit(cluster, client, auto_commit_s, position):
    await fill(client, "in", 1, 5)
    consumer = client.consumer("in", group="g", auto_commit_s=auto_commit_s)
    for _ in range(3):
        await anext(consumer)
    del consumer
    await asyncio.sleep(3)
    assert not (await client.group("g").describe()).members
    assert await positions(client) == [position]


def test_a_queue_leaves_when_its_jobs_are_dropped_too():
    with quorumlog.connect("memory:") as client:
        client.create_topic("in")
        client.append_at("in", 0, 0, [b"job"])
        job = client.queue("in", "q").get()
        gc.collect()
        job.accept()
        del job

        def has_left():
            gc.collect()
            return not client.group("q").describe().members

        wait_for("the end of the membership", has_left)
