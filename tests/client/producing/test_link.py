"""The requests of several producers share messages, if the node supports it."""

import asyncio

from quorumlog.api.writing.produce_request import UNCOUNTED_BYTES
from quorumlog.client.client import AsyncClient
from quorumlog.client.producing.link import WINDOW_MESSAGE_BYTES
from quorumlog.client.producing.producer import AsyncProducer
from quorumlog.errors import Overloaded
from quorumlog.types import MAX_PACKED_BYTES, MAX_PACKED_REQUESTS
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


async def producers_of(client: AsyncClient, count: int) -> list[AsyncProducer]:
    """Producers that have found their leader, with a link that knows what the node supports."""
    producers = [client.producer("t") for _ in range(count)]
    await send_together(producers, b"first")
    return producers


async def send_together(producers: list[AsyncProducer], value: bytes) -> list[int]:
    """Send one record with each producer in the same turn of the event loop. Returns their
    offsets."""
    sent = await asyncio.gather(*(producer.send(value) for producer in producers))
    return [metadata.offset or 0 for metadata in sent]


@simulated
async def test_requests_of_one_turn_share_a_message() -> None:
    cluster = HookedCluster(nodes=1)
    [partition] = cluster.add_topic("t")
    async with client_of(cluster) as client:
        producers = await producers_of(client, 40)
        cluster.packed.clear()
        offsets = await send_together(producers, b"v")
    assert cluster.packed == [40]
    assert sorted(offsets) == list(range(40, 80))
    assert partition.values() == [b"first"] * 40 + [b"v"] * 40


@simulated
async def test_a_message_has_at_most_the_allowed_number_of_requests() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        producers = await producers_of(client, MAX_PACKED_REQUESTS + 3)
        cluster.packed.clear()
        await send_together(producers, b"v")
    assert cluster.packed == [MAX_PACKED_REQUESTS, 3]


@simulated
async def test_a_large_batch_is_sent_alone_and_in_order() -> None:
    cluster = HookedCluster(nodes=1)
    [partition] = cluster.add_topic("t")
    async with client_of(cluster) as client:
        producers = await producers_of(client, 5)
        cluster.packed.clear()
        values = [b"a", b"b", bytes(WINDOW_MESSAGE_BYTES), b"c", b"d"]
        sends = [each.send(value) for each, value in zip(producers, values, strict=True)]
        await asyncio.gather(*sends)
    assert cluster.packed == [2, 1, 2]
    assert partition.values()[5:] == values


@simulated
async def test_full_batches_share_only_small_messages() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t", batch_bytes=1) as producer:
        await producer.send(b"first")
        cluster.packed.clear()
        for _ in range(5):
            await producer.submit(bytes(MAX_PACKED_BYTES // 3))
    assert cluster.packed == [2, 2, 1]


@simulated
async def test_a_node_need_not_count_the_requests_of_the_largest_window_message() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic(topic := "t" * 200)
    messages = cluster.record("ProduceStream")
    async with client_of(cluster) as client:
        producers = [client.producer(topic) for _ in range(MAX_PACKED_REQUESTS)]
        await send_together(producers, b"first")
        await send_together(producers, bytes(WINDOW_MESSAGE_BYTES // MAX_PACKED_REQUESTS - 10))
    assert WINDOW_MESSAGE_BYTES < messages[-1].ByteSize() < UNCOUNTED_BYTES


@simulated
async def test_a_batch_that_fails_while_it_is_held_is_not_sent() -> None:
    cluster = HookedCluster(nodes=1)
    [partition] = cluster.add_topic("t")
    async with client_of(cluster) as client:
        kept, aborted = await producers_of(client, 2)
        await kept.produce(b"sent")
        await asyncio.sleep(cluster.delay_s / 100)
        await aborted.produce(b"held")
        aborted.abort()
        await kept.send(b"last")
    assert partition.values()[2:] == [b"sent", b"last"]


@simulated
async def test_a_node_that_does_not_support_packed_requests_gets_none() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.takes_packed = False
    [partition] = cluster.add_topic("t")
    async with client_of(cluster) as client:
        producers = await producers_of(client, 9)
        await send_together(producers, b"v")
    assert cluster.packed == [1] * 18
    assert partition.values() == [b"first"] * 9 + [b"v"] * 9


@simulated
async def test_a_new_link_checks_again_whether_the_node_supports_packed_requests() -> None:
    cluster = HookedCluster(nodes=1)
    [partition] = cluster.add_topic("t")
    async with client_of(cluster) as client:
        producers = await producers_of(client, 9)
        cluster.packed.clear()
        cluster.takes_packed = False
        cluster.break_streams()
        await send_together(producers, b"v")
    assert cluster.packed == [1] * 9
    assert partition.values() == [b"first"] * 9 + [b"v"] * 9


@simulated
async def test_a_half_received_request_is_sent_again_without_duplicates() -> None:
    cluster = HookedCluster(nodes=1)
    [partition] = cluster.add_topic("t")
    async with client_of(cluster) as client:
        producers = await producers_of(client, 40)
        cluster.lose_request = 0.05
        await send_together(producers, b"v")
    assert max(cluster.packed) == 40
    assert sum(cluster.packed) > 80, "nothing broke: this would show nothing"
    assert partition.values() == [b"first"] * 40 + [b"v"] * 40


@simulated
async def test_each_packed_request_gets_its_own_response() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        producers = await producers_of(client, 3)
        cluster.packed.clear()
        cluster.produce_script.append(Overloaded("full"))
        offsets = await send_together(producers, b"v")
    assert cluster.packed == [3, 1], "only the one that was refused is sent again"
    assert sorted(offsets) == [3, 4, 5]
