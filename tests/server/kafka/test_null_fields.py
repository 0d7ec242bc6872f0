"""Null and empty keys, values and headers of Kafka's producers, in a queue."""

import pytest

from quorumlog import AsyncClient, Node, NodeConfig
from support.kafka_batches import Sent, built
from support.kafka_wire import connected

HEADERS = (("a", None), ("b", b"old"), ("b", None), ("c", None), ("c", b"new"), ("", None))
READ = {"a": b"", "b": b"", "c": b"new", "": b"", "b#1": b"old", "c#1": b""}
FIELDS = [(None, None), (b"", b""), (b"k", None), (None, b"\x18\x01")]


def fields_of(records):
    return [(each.key, each.value, dict(each.headers)) for each in records]


@pytest.mark.long
@pytest.mark.parametrize("key_index", [False, True])
async def test_jobs_retries_dead_letters_and_redrives_have_what_a_consumer_reads(
    tmp_path, key_index
):
    ports = dict.fromkeys(("listen", "gossip", "kafka"), "127.0.0.1:0")
    config = NodeConfig(data_dir=tmp_path, disk_reserve_bytes=0, **ports)
    expected = [(key, value, READ) for key, value in FIELDS]

    async def read(topic):
        async with client.consumer(topic) as consumer:
            return [await anext(consumer) for _ in FIELDS]

    async def take():
        jobs = [await queue.get(timeout_s=30) for _ in FIELDS]
        jobs.sort(key=lambda job: job.record.offset)
        assert fields_of(job.record for job in jobs) == expected
        return jobs

    async with Node(config) as node, AsyncClient(node.address) as client:
        await client.create_topic("mails", config={"key_index": key_index})
        await client.offsets("mails")
        async with connected(node.kafka_address) as wire:
            await wire.produce("mails", built([Sent(value, key, HEADERS) for key, value in FIELDS]))
        assert fields_of(await read("mails")) == expected

        async with client.queue("mails", "sender") as queue:
            for job in await take():
                await job.release()
            for job in await take():
                await job.reject("no")
            await read("mails.sender.dead-letters")
            group = client.group("sender")
            letters = [letter.record async for letter in group.dead_letters("mails")]
            assert fields_of(letters) == expected
            await group.redrive("mails")
            await take()
