"""The barrier at which a commit waits for the records that producers have accepted."""

import asyncio

import pytest

import quorumlog
from quorumlog import Closed, StaleFencingToken
from quorumlog.errors import InvalidBatch
from quorumlog.tracing import hooks
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


@simulated
async def test_settled_waits_for_earlier_records_but_not_for_later_ones():
    cluster = HookedCluster()
    (partition,) = cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:

        async def keep_sending():
            while True:
                await producer.submit(b"later")
                await asyncio.sleep(0.0002)

        await producer.submit(b"earlier")
        sending = asyncio.create_task(keep_sending())
        cancelled = asyncio.create_task(client._outputs.settled())
        await asyncio.sleep(0)
        cancelled.cancel()
        await client._reader_services.outputs.settled()
        assert partition.values()[0] == b"earlier"
        assert producer.buffered_bytes
        sending.cancel()
        await producer.flush()
        with pytest.raises(StopIteration):
            client._outputs.settled().send(None)


@simulated
async def test_only_failures_that_the_program_has_not_got_are_lost():
    cluster = HookedCluster()
    cluster.add_topic("t")
    cluster.produce_script.extend(InvalidBatch("refused") for _ in range(5))
    async with client_of(cluster) as client:
        producer, outputs = client.producer("t"), client._outputs
        for call in (await producer.submit(b"a"), producer.send(b"b"), producer.send_many([b"c"])):
            with pytest.raises(InvalidBatch):
                await call
        assert (outputs.lost_count, outputs.last_error) == (0, None)

        # A callback cannot keep a commit from passing the input of its record.
        await producer.produce(b"d", lambda outcome: None)
        await outputs.settled()
        assert outputs.lost_count == 1

        await producer.submit(b"e")
        await producer.submit_many([b"f", b"g"])
        await outputs.settled()
        assert (outputs.lost_count, type(outputs.last_error)) == (4, InvalidBatch)
        with pytest.raises(InvalidBatch):
            await producer.flush()

        await producer.submit(b"h")
        producer.abort()
        assert (outputs.lost_count, type(outputs.last_error)) == (5, Closed)


@pytest.mark.parametrize("is_traced", [False, True])
@simulated
async def test_each_way_to_take_the_error_of_a_future_counts(monkeypatch, is_traced):
    if is_traced:
        monkeypatch.setattr(hooks, "tracer", hooks.Tracer())
    cluster = HookedCluster()
    cluster.add_topic("t")
    cluster.produce_script.append(InvalidBatch("refused"))
    async with client_of(cluster) as client:
        producer = client.producer("t")
        futures = [await producer.submit(b"v") for _ in range(6)]
        gathered, awaited, read, asked, asked_early, cancelled_late = futures
        with pytest.raises(asyncio.InvalidStateError):
            asked_early.exception()
        await asyncio.gather(gathered, return_exceptions=True)
        with pytest.raises(InvalidBatch):
            await awaited
        with pytest.raises(InvalidBatch):
            read.result()
        assert isinstance(asked.exception(), InvalidBatch)
        cancelled_late.cancel()
        assert client._outputs.lost_count == 2
        producer.abort()


def test_error_that_a_thread_takes_from_its_future_is_not_lost():
    with quorumlog.connect("memory:") as client:
        client.create_topic("t")
        client.fence("t", 0, 2)
        producer, outputs = client.producer("t", fencing_token=1), client._client._outputs
        taken, _ = producer.submit(b"a"), producer.submit(b"b")
        client._background.run(outputs.settled())
        with pytest.raises(StaleFencingToken):
            taken.result()
        assert outputs.lost_count == 1
        producer.abort()


@simulated
async def test_a_send_that_times_out_is_still_delivered():
    cluster = HookedCluster()
    (partition,) = cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"a", timeout_s=5)
        with pytest.raises(quorumlog.OutcomeUnknown, match="may still be appended"):
            await producer.send(b"b", timeout_s=0)
    assert partition.values() == [b"a", b"b"]
