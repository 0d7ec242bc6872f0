"""What operators look at does not need the bucket, and quotas count what is in it."""

import random
import time

import pytest

from quorumlog import AsyncClient, QuotaExceeded
from support.group_members import send, take
from support.http_calls import Api
from support.kafka_wire import connected
from support.scrapes import Scrape, get, node_in
from support.waiting import until

RECORDS = 40
VALUE = random.Random(0).randbytes(16 * 1024)
LOCAL = {"segment_bytes": 65536, "local_retention_bytes": 65536}


def node_with_bucket(directory, **settings):
    (bucket := directory / "bucket").mkdir()
    return node_in(
        directory / "node", object_storage=str(bucket), retention_interval_ms=100, **settings
    )


async def fill(client, partitions=1):
    await client.create_topic("orders", partitions, config={"segment_bytes": 65536})
    for partition in range(partitions):
        for _ in range(RECORDS):
            await send(client, "orders", [VALUE], partition)


async def upload(node, client):
    """Return when the first half of each partition of ``orders`` is only in the bucket."""
    topic = await client.alter_topic("orders", config=LOCAL)
    partitions = range(len(topic.partitions))
    await until(lambda: all(node._broker.local_start("orders", at) > 20 for at in partitions))


@pytest.mark.long
async def test_nothing_that_describes_or_monitors_needs_the_bucket(tmp_path):
    async with (
        node_with_bucket(tmp_path, kafka="127.0.0.1:0") as node,
        AsyncClient(node.address) as client,
    ):
        await fill(client, partitions=2)
        async with client.consumer("orders", group="billing", auto_commit_s=None) as consumer:
            await consumer.commit(await anext(consumer))
        async with client.queue("orders", group="mails") as queue:
            await take(queue, 1)
        await client.commit_checkpoint("orders", "copy", {0: 1, 1: 1})
        groups = {name: await client.group(name).describe() for name in ("billing", "mails")}
        await upload(node, client)
        (tmp_path / "bucket").rename(tmp_path / "away")

        api, scrape = Api(node.http_address), Scrape((await get(node.http_address, "/metrics"))[1])
        for name, before in groups.items():
            found = await client.group(name).describe()
            assert found.lag == before.lag >= 2 * RECORDS - 1
            assert all(each.lag_s > 0 for each in found.partitions)
            assert (await api(f"GET /groups/{name}"))["lag"] == before.lag
            assert scrape("group_lag_records", group=name, topic="orders") == before.lag
        assert await client.checkpoints("orders") == {"copy": {0: 1, 1: 1}}
        assert (await client.offsets("orders"))[0].end == RECORDS
        consumers = (await api("GET /topics/orders/consumers"))["consumers"]
        assert [each["name"] for each in consumers if each["lag"]] == ["billing", "copy", "mails"]
        assert (await api("GET /topics/orders/offsets?at=1"))["partitions"][0]["start"] == 0
        for path in ("cluster", "topic-summaries?usage", "groups"):
            assert await api(f"GET /{path}")
        async with connected(node.kafka_address) as wire:
            ends = [await wire.offset_at("orders", time_ms) for time_ms in (-2, -1)]
            assert [each.offset for each in ends] == [0, RECORDS]


@pytest.mark.long
async def test_the_age_of_a_backlog_is_exact_while_the_bucket_responds(tmp_path):
    async with node_with_bucket(tmp_path) as node, AsyncClient(node.address) as client:
        await fill(client)
        async with client.consumer("orders", group="billing", auto_commit_s=None) as consumer:
            await consumer.commit(await anext(consumer))
        (oldest,) = await client.fetch("orders", 0, 1, max_bytes=1)
        await upload(node, client)
        now_ms = time.time_ns() // 1_000_000
        (found,) = (await client.group("billing").describe()).partitions
        assert found.lag_s >= (now_ms - oldest.timestamp_ms) / 1000


@pytest.mark.long
async def test_stored_bytes_count_the_bucket(tmp_path):
    size_bytes = RECORDS * len(VALUE)
    async with (
        node_with_bucket(tmp_path) as node,
        AsyncClient(node.address) as client,
    ):
        await fill(client)
        await upload(node, client)
        await client.set_quota("prefix:orders", stored_bytes=size_bytes)

        async def used():
            (quota,) = await client.list_quotas()
            return quota.used["stored_bytes"]

        async def is_full():
            return await used() >= size_bytes

        async def has_room():
            return 0 < await used() < size_bytes

        await until(is_full)
        with pytest.raises(QuotaExceeded, match="in object storage"):
            await send(client, "orders", [b"more"])
        await client.delete_before("orders", 0, RECORDS)
        await until(has_room)
        await send(client, "orders", [b"more"])
