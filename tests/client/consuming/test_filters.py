"""Consumers with ``since``, ``before``, ``key`` and ``contains``."""

import asyncio
from random import Random

import pytest

from quorumlog import InvalidArgument
from support.filters import expected, some_filter, some_records
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


@simulated
async def test_consumers_agree_with_the_model():
    cluster, rng, count = HookedCluster(), Random(0), 0
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        for _ in range(15):
            await client.append_at("t", 0, count, batch := some_records(rng))
            count += len(batch)
        records = [each async for each in client.consumer("t", follow=False)]
        for _ in range(30):
            wanted = some_filter(rng)
            start, end = sorted(rng.randrange(count) for _ in "ab")
            options = rng.choice([{"end": end}, {"follow": False}])
            end, size = options.get("end", count), rng.choice([1, 1 << 20])
            async with client.consumer("t", start=start, max_bytes=size, **options, **wanted) as it:
                found = [each async for each in it]
                assert expected(found) == expected(records[start:end], **wanted)
                assert it.position(0) == end


@simulated
async def test_followers_get_only_their_records_and_commit_after_the_others():
    cluster, sent = HookedCluster(), []
    cluster.add_topic("t")
    for method in "Consume", "Tail":
        cluster.intercept(method, after=lambda _, each: sent.append(each.SerializeToString()))
    async with client_of(cluster) as client:
        a, b = (
            client.consumer("t", contains=each, checkpoint=each, auto_commit_s=None)
            for each in "ab"
        )
        async with a, b:
            for offset, value in enumerate([b"other", b"other", b"a", b"b", b"other"]):
                if offset == 3:
                    cluster.elect(cluster.topics["t"][0], "node2:7400")
                await client.append_at("t", 0, offset, [value])
                await asyncio.sleep(1)
            for consumer, value in (a, b"a"), (b, b"b"):
                assert [each.value for each in await consumer.getmany(1)] == [value]
                await asyncio.sleep(10)
                assert await consumer.commit() == {("t", 0): 5}
        async with client.consumer(["t"], follow=False, contains="b") as consumer:
            assert [each.offset async for each in consumer] == [3]
        assert sent
        assert b"other" not in b"".join(sent)
        with pytest.raises(InvalidArgument, match="omit since"):
            client.consumer("t", group="g", key="k")
