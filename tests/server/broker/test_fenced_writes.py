"""Fencing tokens of commits, truncations and event stores, from the client to the replicas."""

import random
from collections.abc import Awaitable, Callable

import pytest

from quorumlog.client.client import AsyncClient
from quorumlog.errors import OffsetOutOfRange, StaleFencingToken
from quorumlog.eventstore import NewEvent
from sim.process import Process
from support.moving_cluster import RECORDS, TOPIC, MovingCluster

NEWEST = (1 << 63) - 1


def run(test: Callable[[AsyncClient], Awaitable[None]]) -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        addresses, process = cluster.machines.servers, Process("client")
        async with cluster.fabric.new_client(addresses, process, random.Random(0), 10.0) as client:
            await test(client)

    MovingCluster(3).run(scenario)


def test_a_commit_raises_the_token_and_a_stale_one_changes_nothing() -> None:
    async def test(client: AsyncClient) -> None:
        assert await client.commit_checkpoint(TOPIC, "c", {0: 1}, fencing_token=5) == {0: 1}
        with pytest.raises(StaleFencingToken):
            await client.commit_checkpoint(TOPIC, "c", {0: 2}, fencing_token=4)
        with pytest.raises(OffsetOutOfRange):
            await client.commit_checkpoint(TOPIC, "c", {0: RECORDS + 1}, fencing_token=6)
        assert await client.fencing_token(TOPIC, 0) == 5
        async with (
            client.consumer(TOPIC, checkpoint="c", fencing_token=5, auto_commit_s=None) as old,
            client.consumer(
                [TOPIC], checkpoint="c", fencing_token=NEWEST, auto_commit_s=None
            ) as new,
        ):
            for consumer in (old, old, new):
                await anext(consumer)
            assert await new.commit() == {(TOPIC, 0): 2}
            with pytest.raises(StaleFencingToken) as caught:
                await old.commit()
        assert (caught.value.token, caught.value.newest) == (5, NEWEST)
        assert await client.checkpoints(TOPIC) == {"c": {0: 2}}
        assert await client.commit_checkpoint(TOPIC, "c", {0: 3}) == {0: 3}

    run(test)


def test_an_event_store_with_a_stale_token_reads_but_does_not_write() -> None:
    async def test(client: AsyncClient) -> None:
        old, new = (client.event_store("events", fencing_token=token) for token in (1, 2))
        for number in range(3):
            await old.append("a", NewEvent(number, "noted"))
        await new.truncate("a", 1)
        for write in (
            lambda: old.append("a", NewEvent(3, "noted")),
            lambda: old.truncate("a", 2),
            lambda: old.delete("a"),
        ):
            with pytest.raises(StaleFencingToken):
                await write()
        assert [event.data async for event in old.read("a")] == [1, 2]
        assert await new.delete("a")
        # A truncation that deletes nothing checks and raises the token too.
        await client.truncate_key("events", b"absent", 1, fencing_token=3)
        with pytest.raises(StaleFencingToken):
            await client.truncate_key("events", b"absent", 1, fencing_token=2)

    run(test)
