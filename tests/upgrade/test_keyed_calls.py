"""Keyed calls use streams, shared batches and spans only where that is safe with older nodes."""

import asyncio
from contextlib import contextmanager
from functools import partial
from uuid import uuid4

import grpc
import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import ABSENT, AsyncClient, WrongExpectedVersion
from quorumlog._shared.net.channels import open_channel
from quorumlog.eventstore import NewEvent
from quorumlog.protocol._pb.plain_pb2 import ReadEventsRequest
from support.grpc_stubs import plain_pb2_grpc
from support.overtaken_reads import check_all_reads
from support.plain_calls import PlainCalls, reason_of
from upgrade.release import (
    RELEASE_0_2,
    RELEASE_0_3,
    RELEASE_0_4,
    RELEASE_0_6,
    RELEASE_0_7,
    source_of,
)


@contextmanager
def _running(directory, listen, gossip, release):
    """A node of ``release``, or for None of this tree."""
    environment = {} if release is None else {"PYTHONPATH": str(source_of(release))}
    node = NodeProcess(
        "node", directory / "node", listen=listen, gossip=gossip, environment=environment
    )
    node.start()
    try:
        node.wait_serving()
        yield
        assert node.terminate() == 0
    finally:
        if node.running:
            node.kill()


@pytest.mark.slow
async def test_one_client_follows_its_node_to_this_release_and_back(tmp_path):
    listen = free_address()
    running = partial(_running, tmp_path, listen, free_address())

    def append_all(events):
        return asyncio.gather(*(store.append(*each, expected=ABSENT) for each in events.items()))

    stored = {}
    async with AsyncClient(listen) as client:
        store = client.event_store("events")
        for step, release in enumerate((RELEASE_0_2, None, RELEASE_0_2)):
            with running(release):
                # The event loop was blocked, so the client has not seen the end of its streams.
                assert all(each.is_duplicate for each in await append_all(stored))
                for turn in range(3):
                    names = [f"{step}-{turn}-{number}" for number in range(5)]
                    events = {name: NewEvent(name, "named") for name in names}
                    assert not any(each.is_duplicate for each in await append_all(events))
                    stored |= events
                for name in stored:
                    assert [event.data for event in await store.load(name)] == [name]
                with pytest.raises(WrongExpectedVersion):
                    await store.append(name, NewEvent(0, "named"), expected=ABSENT)


@pytest.mark.slow
async def test_a_cached_state_is_checked_at_a_node_of_release_0_3(tmp_path):
    def count(total):
        return NewEvent(total, "counted")

    listen = free_address()
    running = partial(_running, tmp_path, listen, free_address())
    async with AsyncClient(listen) as client:
        totals = client.event_store("events").aggregates(
            int, lambda total, _: total + 1, allow_truncated=True
        )
        other = client.event_store("events")
        with running(RELEASE_0_3):
            for _ in range(3):
                await totals.execute("a", count)
        with running(None):
            await other.load("a")
            assert (await totals.execute("a", count)).state == 4
        with running(RELEASE_0_3):
            await other.truncate("a", 2)
            assert (await totals.execute("a", count)).state == 3


@pytest.mark.slow
async def test_a_node_of_release_0_4_serves_backward_reads_and_versions_of_aggregates(tmp_path):
    def count(total):
        return NewEvent(total, "counted")

    listen = free_address()
    with _running(tmp_path, listen, free_address(), RELEASE_0_4):
        async with AsyncClient(listen) as client:
            store = client.event_store("events")
            await store.append("a", *map(count, range(100)))
            totals = store.aggregates(int, lambda total, _: total + 1)
            for version in (99, 100):
                await totals.execute("a", count, expected=version)
            with pytest.raises(WrongExpectedVersion):
                await totals.execute("a", count, expected=100)
            assert (await totals.load("a", as_of=49)).state == 50
            events = [event async for event in store.read_all(reverse=True)]
            assert [event.data for event in events] == list(range(101, -1, -1))
            assert (await totals.load("a", as_of=events[0].time)).state == 102


@pytest.mark.slow
@pytest.mark.parametrize("older", [RELEASE_0_2, RELEASE_0_3, RELEASE_0_6])
async def test_concurrent_loads_share_calls_only_while_the_node_can(tmp_path, older):
    listen = free_address()
    running = partial(_running, tmp_path, listen, free_address())
    events = [(f"stream-{number}", NewEvent(number, "numbered")) for number in range(40)]
    async with AsyncClient(listen) as client:
        store = client.event_store("events")
        for release in (older, None, older):
            with running(release):
                await store.append_batch(events)
                loaded = await asyncio.gather(*(store.load(name) for name, _ in events))
                assert [event.data for each in loaded for event in each] == [*range(40)]
                assert bool(client._keyed_calls.reads._older_leaders) == (release is not None)


@pytest.mark.slow
async def test_a_filter_by_correlation_id_is_never_ignored_with_a_node_of_release_0_6(tmp_path):
    listen = free_address()
    with _running(tmp_path, listen, free_address(), RELEASE_0_6):
        async with AsyncClient(listen) as client, open_channel(listen) as channel:
            store = client.event_store("events")
            await store.append("a", *(NewEvent(n, "t", correlation_id=str(n)) for n in range(500)))
            assert [each.data async for each in store.read_all(correlation_id="7")] == [7]
            request = ReadEventsRequest(topic="events", correlation_id="7")
            with pytest.raises(grpc.aio.AioRpcError, match="field"):
                await plain_pb2_grpc.EventServiceStub(channel).ReadEvents(request).read()


@pytest.mark.slow
async def test_the_event_service_of_release_0_7_refuses_tags_and_queries(tmp_path):
    listen = free_address()
    event, query = {"id": str(uuid4()), "type": "t", "data": b"1"}, {"items": [{"tags": ["a"]}]}
    with _running(tmp_path, listen, free_address(), RELEASE_0_7):
        async with AsyncClient(listen) as client, open_channel(listen) as channel:
            assert await client.event_store("events").version("a") is ABSENT
            calls = partial(PlainCalls(channel), topic="events")
            for fields in (
                {"events": [event | {"tags": ["a"]}]},
                {"unless": query},
                {"use_event_streams": True},
                {"expected_versions": {"b": 0}},
            ):
                append = calls("AppendEvents", **{"stream": "a", "events": [event], **fields})
                assert await reason_of(append) == "NODE_TOO_OLD"
            assert await reason_of(calls("ReadEvents", query=query).read()) == "NODE_TOO_OLD"
            assert (await calls("ReadStream", stream="a")).version == -1


@pytest.mark.slow
async def test_no_read_is_torn_with_a_node_that_does_not_name_the_end_of_a_stream(tmp_path):
    listen = free_address()
    with _running(tmp_path, listen, free_address(), RELEASE_0_7):
        async with AsyncClient(listen) as client:
            await check_all_reads(client.event_store("events"))


@pytest.mark.slow
@pytest.mark.parametrize("older", [RELEASE_0_6, RELEASE_0_7])
async def test_a_subscription_gets_exactly_its_stream_from_an_older_node(tmp_path, older):
    listen = free_address()
    with _running(tmp_path, listen, free_address(), older):
        async with AsyncClient(listen) as client:
            store = client.event_store("events")
            await store.append_batch([(f"a-{n}", NewEvent(n, "t")) for n in range(500)])
            await store.delete("a-1")
            async with store.subscribe(stream="a-1") as subscription:
                assert [(await anext(subscription)).position for _ in range(3)] == [1, 500, 501]
