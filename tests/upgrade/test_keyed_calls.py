"""Keyed calls use streams and share batches only where that is safe with release 0.2."""

import asyncio
from contextlib import contextmanager

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import ABSENT, AsyncClient, WrongExpectedVersion
from quorumlog.eventstore import NewEvent
from upgrade.release import RELEASE_0_2, source_of


@pytest.mark.slow
async def test_one_client_follows_its_node_to_this_release_and_back(tmp_path):
    listen, gossip = free_address(), free_address()
    old = {"PYTHONPATH": str(source_of(RELEASE_0_2))}

    @contextmanager
    def running(environment):
        node = NodeProcess(
            "node", tmp_path / "node", listen=listen, gossip=gossip, environment=environment
        )
        node.start()
        try:
            node.wait_serving()
            yield
            assert node.terminate() == 0
        finally:
            if node.running:
                node.kill()

    def append_all(events):
        return asyncio.gather(*(store.append(*each, expected=ABSENT) for each in events.items()))

    stored = {}
    async with AsyncClient(listen) as client:
        store = client.event_store("events")
        for step, environment in enumerate((old, {}, old)):
            with running(environment):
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
