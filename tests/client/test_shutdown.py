"""The closes after a stop share one deadline. In virtual time."""

import asyncio
from contextlib import suppress

import pytest

from quorumlog import OutcomeUnknown, QuorumlogError
from support.coordinators import new_client, on_nodes
from support.group_members import fill

READERS = {
    "group": lambda client: client.consumer("in", group="g", ttl_s=100, auto_commit_s=5),
    "checkpoint": lambda client: client.consumer("in", checkpoint="c", auto_commit_s=5),
    "queue": lambda client: client.queue("in", "q", ttl_s=100),
}


@pytest.mark.parametrize("kind", READERS)
@pytest.mark.parametrize("form", ["loop", "work"])
@pytest.mark.parametrize("order", [1, -1])
@on_nodes(1)
async def test_a_service_without_a_cluster_ends_in_time(cluster, client, kind, form, order):
    await fill(client, "in", 1, 1)
    await client.create_topic("out")
    own, stop, stopped_s = new_client(cluster, "service", 30), asyncio.Event(), []
    reader, producers = READERS[kind](own), [own.producer("out") for _ in range(3)]

    async def handle(_):
        for producer in producers:
            await producer.send(b"stored")
        cluster.crash(cluster.leader())
        for producer in producers:
            await producer.produce(b"lost")
        stopped_s.append(cluster.loop.time())
        if form == "work":
            stop.set()
            await asyncio.sleep(100)
        reader.stop()

    if form == "work":
        with suppress(OutcomeUnknown):
            await reader.work(handle, stop=stop)
    else:
        async for each in reader:
            await handle(each)
    for each in [reader, *producers][::order]:
        report = pytest.raises(OutcomeUnknown, match="1 record for topic 'out'")
        with suppress(QuorumlogError) if each is reader else report:
            await each.close()
    with pytest.raises(OutcomeUnknown, match="1 record for topic 'out' may be lost"):
        await own.close()
    assert cluster.loop.time() - stopped_s[0] < 29


@pytest.mark.parametrize("delay_s", [0, 26, 31])
@on_nodes(1)
async def test_a_client_that_lives_on_after_a_stop_loses_no_record(cluster, client, delay_s):
    await client.create_topic("in")
    producer, node = client.producer("in"), cluster.leader()
    await producer.send(b"first")
    client.consumer("in").stop()
    await asyncio.sleep(delay_s)
    cluster.crash(node)
    stored = await producer.submit(b"second")
    closing = asyncio.create_task(producer.close())
    await asyncio.sleep(40)
    cluster.restart(node)
    assert (await stored).offset == 1
    await asyncio.wait([closing])
    assert (closing.exception() is None) == (delay_s > 30)
