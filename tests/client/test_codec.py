"""Codecs encode and decode values."""

import math
from dataclasses import dataclass

import pytest

from quorumlog import (
    JSON,
    Client,
    Codec,
    InvalidArgument,
    RecordData,
    UndecodableValue,
    partition_of_key,
)
from support.hooked_cluster import HookedCluster, client_of, fill
from support.virtual_time import run, simulated


@dataclass
class Order:
    number: int


ORDERS = Codec[Order](lambda order: b"%d" % order.number, lambda data: Order(int(data)))


@pytest.mark.parametrize(
    "value",
    [{"id": 7, "items": ["ä", None, 1.5, True]}, [], "", 0, False, "\ud83d", "\u2028", {"a": {}}],
)
def test_json_values_are_decoded_unchanged(value: object) -> None:
    assert JSON.decode(JSON.encode(value)) == value
    JSON.encode(value).decode()


@simulated
async def test_a_codec_encodes_values_and_keeps_keys_headers_and_tombstones() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        async with client.producer("t", codec=ORDERS) as producer:
            await producer.send(Order(1), key=b"k", headers={"h": b"v"})
            await producer.send(None, key=b"gone")
            await producer.send_many(
                [Order(2), (b"k", Order(3)), RecordData[Order](Order(4), headers={"h": b"w"})]
            )
            with pytest.raises(InvalidArgument):
                await producer.send("text")
            for wrong in (None, (b"k", "text")):
                with pytest.raises(InvalidArgument):
                    await producer.send_many([wrong])
        async with client.consumer("t", codec=ORDERS, follow=False) as consumer:
            records = [record async for record in consumer]
        async with client.consumer("t", codec=ORDERS, follow=False) as consumer:
            values = [value async for batch in consumer.batches() for value in batch.values()]
    assert partition.values() == [b"1", None, b"2", b"3", b"4"]
    assert [record.value for record in records] == values
    assert values == [Order(1), None, Order(2), Order(3), Order(4)]
    assert [record.key for record in records] == [b"k", b"gone", None, b"k", None]
    assert [dict(record.headers) for record in records] == [
        {"h": b"v"},
        {},
        {},
        {},
        {"h": b"w"},
    ]


@simulated
async def test_a_codec_that_does_not_return_bytes_is_an_error_and_nothing_is_sent() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t", codec=JSON) as producer:
        for value in (object(), math.nan, {"a": {1, 2}}):
            with pytest.raises(InvalidArgument):
                await producer.send(value)
        text = client.producer("t", codec=Codec(str, str))
        with pytest.raises(InvalidArgument, match="must return bytes, not str"):
            await text.send("x")
    assert partition.values() == []


@simulated
async def test_iterating_continues_after_a_value_that_cannot_be_decoded() -> None:
    cluster = HookedCluster(nodes=1)
    fill(cluster.add_topic("t")[0], [b"0", b"{", b"2", b"", b"4"])
    async with client_of(cluster) as client:
        async with client.consumer(
            "t", codec=JSON, follow=False, checkpoint="c", auto_commit_s=None
        ) as consumer:
            values: list[object] = []
            while True:
                try:
                    async for record in consumer:
                        values.append(record.value)
                    break
                except UndecodableValue as error:
                    values += [error.record.value, consumer.position(0)]
            assert values == [0, b"{", 2, 2, b"", 4, 4]
            assert await consumer.commit() == {("t", 0): 5}
        async with client.consumer("t", codec=JSON, follow=False) as consumer:
            batch = await consumer.next_batch()
            assert batch is not None
            with pytest.raises(UndecodableValue, match="offset 1 in partition 0 of topic 't'"):
                batch.values()


def test_an_exception_of_a_signal_handler_in_a_codec_loses_no_record() -> None:
    cluster = HookedCluster(nodes=1)
    fill(cluster.add_topic("t")[0], [b"0", b"1", b"2"])
    interruptions = [TimeoutError("from a signal handler")]

    def decode(data: bytes) -> int:
        if data == b"1" and interruptions:
            raise interruptions.pop()
        return int(data)

    codec = Codec[int](lambda number: b"%d" % number, decode)
    with (
        Client(*cluster.addresses, connector=cluster) as client,
        client.consumer("t", codec=codec, follow=False) as consumer,
    ):
        values = []
        with pytest.raises(TimeoutError):
            values.extend(record.value for record in consumer)
        assert consumer.position(0) == 1
        assert [record.value for record in consumer] == [1, 2]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_json_of_other_programs_is_decoded(encoding: str) -> None:
    assert JSON.decode('{"name":"Zoë"}'.encode(encoding)) == {"name": "Zoë"}


def test_the_partition_of_a_key_is_public() -> None:
    async def scenario() -> None:
        cluster = HookedCluster(nodes=1)
        cluster.add_topic("t", 7)
        async with client_of(cluster) as client, client.producer("t") as producer:
            for number in range(20):
                key = b"key-%d" % number
                assert (await producer.send(b"v", key=key)).partition == partition_of_key(key, 7)

    run(scenario())
    for wrong in ((7, 3), (b"key", 0), (None, 3)):
        with pytest.raises(InvalidArgument):
            partition_of_key(*wrong)
