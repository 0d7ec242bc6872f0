"""Keyed calls work with a node of release 0.8, also across its upgrade and its downgrade."""

import asyncio
from contextlib import contextmanager
from functools import partial

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import ABSENT, AsyncClient, WrongExpectedVersion
from quorumlog.eventstore import NewEvent
from support.overtaken_reads import check_all_reads
from upgrade.release import RELEASE_0_8, source_of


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
        for step, release in enumerate((RELEASE_0_8, None, RELEASE_0_8)):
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
async def test_a_cached_state_is_checked_after_a_change_of_the_release(tmp_path):
    def count(total):
        return NewEvent(total, "counted")

    listen = free_address()
    running = partial(_running, tmp_path, listen, free_address())
    async with AsyncClient(listen) as client:
        totals = client.event_store("events").aggregates(
            int, lambda total, _: total + 1, allow_truncated=True
        )
        other = client.event_store("events")
        with running(RELEASE_0_8):
            for _ in range(3):
                await totals.execute("a", count)
        with running(None):
            await other.load("a")
            assert (await totals.execute("a", count)).state == 4
        with running(RELEASE_0_8):
            await other.truncate("a", 2)
            assert (await totals.execute("a", count)).state == 3


@pytest.mark.slow
async def test_concurrent_loads_share_calls_with_both_releases(tmp_path):
    listen = free_address()
    running = partial(_running, tmp_path, listen, free_address())
    events = [(f"stream-{number}", NewEvent(number, "numbered")) for number in range(40)]
    async with AsyncClient(listen) as client:
        store = client.event_store("events")
        for release in (RELEASE_0_8, None, RELEASE_0_8):
            with running(release):
                await store.append_batch(events)
                loaded = await asyncio.gather(*(store.load(name) for name, _ in events))
                assert [event.data for each in loaded for event in each] == [*range(40)]


@pytest.mark.slow
async def test_no_read_is_torn_with_a_node_of_release_0_8(tmp_path):
    listen = free_address()
    with _running(tmp_path, listen, free_address(), RELEASE_0_8):
        async with AsyncClient(listen) as client:
            await check_all_reads(client.event_store("events"))


@pytest.mark.slow
async def test_a_subscription_gets_exactly_its_stream_from_an_older_node(tmp_path):
    listen = free_address()
    with _running(tmp_path, listen, free_address(), RELEASE_0_8):
        async with AsyncClient(listen) as client:
            store = client.event_store("events")
            await store.append_batch([(f"a-{n}", NewEvent(n, "t")) for n in range(500)])
            await store.delete("a-1")
            async with store.subscribe(stream="a-1") as subscription:
                assert [(await anext(subscription)).position for _ in range(3)] == [1, 500, 501]
