"""Buffered records at a close and at the end of the program: their delivery, or an error."""

import asyncio
import gc
import subprocess
import sys
import warnings
from contextlib import nullcontext, suppress

import pytest

import quorumlog
from quorumlog import Client, Closed, OutcomeUnknown, TimedOut
from quorumlog.client.defaults import LAST_DELIVERY_S
from quorumlog.errors import InvalidBatch
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import run, simulated


@simulated
async def test_closing_a_client_with_undeliverable_records_raises() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    client = client_of(cluster)
    producer = client.producer("t")
    cluster.elect(cluster.topics["t"][0], None)
    for _ in range(3):
        await producer.submit(b"x")
    with pytest.raises(OutcomeUnknown, match="3 records for topic 't' may be lost"):
        await client.close()


@pytest.mark.long
@pytest.mark.parametrize("way", ["flush", "close", "abort", "await", "send"])
def test_there_is_no_warning_after_waiting_or_aborting(way: str) -> None:
    async def scenario() -> None:
        cluster = HookedCluster(nodes=1)
        cluster.add_topic("t")
        async with client_of(cluster) as client:
            producer = client.producer("t")
            if way == "send":
                sending = asyncio.ensure_future(producer.send(b"x"))
                await asyncio.sleep(0.0001)
            else:
                acknowledged = await producer.submit(b"x")
                if way == "abort":
                    producer.abort()
                else:
                    await {"flush": producer.flush, "close": producer.close}.get(
                        way, lambda: acknowledged
                    )()
        if way == "send":
            with pytest.raises(Closed):
                await sending

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        run(scenario())
        gc.collect()


@pytest.mark.parametrize("ending", [None, SystemExit(0)])
@pytest.mark.parametrize("closes_producer", [False, True])
@simulated
async def test_a_normal_close_outlasts_an_outage(ending, closes_producer) -> None:
    cluster = HookedCluster()
    (partition,) = cluster.add_topic("t")
    cluster.elect(partition, None)
    asyncio.get_running_loop().call_later(60, cluster.elect, partition, "node1:7400")
    with suppress(SystemExit):
        async with client_of(cluster) as client:
            producer = client.producer("t")
            async with producer if closes_producer else nullcontext():
                await producer.produce(b"x")
                if ending:
                    raise ending
    assert partition.values() == [b"x"]


@simulated
async def test_a_cancellation_ends_the_wait_of_a_close_and_is_not_replaced() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.elect(cluster.add_topic("t")[0], None)
    client = client_of(cluster)
    await client.producer("t").produce(b"x")
    with pytest.warns(RuntimeWarning, match="1 record"), pytest.raises(TimeoutError):
        await asyncio.wait_for(client.close(), 30)


@simulated
async def test_a_close_does_not_wait_long_for_a_record_whose_send_has_raised() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.elect(cluster.add_topic("t")[0], None)
    async with asyncio.timeout(LAST_DELIVERY_S + 2), client_of(cluster) as client:
        with pytest.raises(OutcomeUnknown):
            await client.producer("t").send(b"x", timeout_s=1)


def stuck_client(monkeypatch, **options):
    monkeypatch.setattr("quorumlog.client.output_barrier.LAST_DELIVERY_S", 0.01)
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    client = Client(*cluster.addresses, connector=cluster)
    client.offsets("t")  # a short delivery timeout would also limit the lookup of the topic
    cluster.elect(cluster.topics["t"][0], None)
    client.producer("t", **options).produce(b"x")
    return client


def test_the_synchronous_client_waits_for_the_delivery_timeout_and_raises(monkeypatch) -> None:
    client = stuck_client(monkeypatch, delivery_timeout_s=0.3)
    with pytest.raises(OutcomeUnknown, match="1 record for topic 't' may be lost: 1 failed"):
        client.close()
    client.close()


def test_the_synchronous_client_keeps_an_exception_and_warns(monkeypatch) -> None:
    client = stuck_client(monkeypatch)
    with (
        pytest.warns(RuntimeWarning, match="1 record for topic 't'") as caught,
        pytest.raises(KeyboardInterrupt),
        client,
    ):
        raise KeyboardInterrupt
    assert [each.filename for each in caught] == [__file__]


LOSING = """
import asyncio, multiprocessing, sys, quorumlog

def produce():
    client = quorumlog.connect("memory:")
    client.create_topic("t")
    client.fence("t", 0, 2)
    client.producer("t", fencing_token=1).produce(b"x")
    return client

async def produce_async():
    client = quorumlog.connect_async("memory:")
    await client.create_topic("t")
    await client.producer("t").produce(b"x")

def in_child():
    child = multiprocessing.get_context("fork").Process(target=lambda: kept.append(produce()))
    child.start()
    child.join()
    return child.exitcode

kept = []
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("ending", "status"),
    [
        ("client = produce()", 0),
        ("produce(); sys.exit(0)", 0),
        ("client = produce(); raise KeyError", 1),
        ("asyncio.run(produce_async())", 0),
        ("sys.exit(in_child())", 0),
    ],
)
def test_a_program_that_never_closes_is_told_of_its_missing_records(ending, status) -> None:
    done = subprocess.run(
        [sys.executable, "-c", LOSING + ending],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == status
    assert done.stderr.count("1 record for topic 't' may be lost") == 1


UNCLOSED = """
import multiprocessing, sys, quorumlog
def work():
    client = quorumlog.connect(sys.argv[1])
    client.create_topic("t")
    producer = client.producer("t")
    for _ in range(3000):
        producer.produce(b"x")
    sys.exit(0)
if sys.argv[2] == "main":
    work()
multiprocessing.get_context("fork").Process(target=work).start()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("query", "where"), [("", "main"), ("?exclusive=1", "main"), ("", "child")]
)
def test_the_end_of_the_program_delivers_the_buffer(tmp_path, query, where):
    address = f"file:{tmp_path}{query}"
    command = [sys.executable, "-c", UNCLOSED, address, where]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert done.stderr == ""
    with quorumlog.connect(address) as client:
        assert client.offset("t", 0, "latest") == 3000


@simulated
async def test_an_exception_waits_briefly_and_outlives_a_warning_that_is_an_error(recwarn):
    warnings.simplefilter("error")
    cluster = HookedCluster(nodes=1)
    (partition,) = cluster.add_topic("t")
    cluster.elect(partition, None)
    async with client_of(cluster) as client:
        producer = client.producer("t")
        await producer.produce(b"x")
        with pytest.raises(KeyError):
            async with asyncio.timeout(LAST_DELIVERY_S + 0.1), producer:
                raise KeyError
        assert client._outputs.lost_count == 1
    (warning,) = recwarn
    assert "1 record for topic 't' may be lost" in str(warning.message)


@simulated
async def test_a_failure_without_a_callback_is_raised_by_flush_or_named_at_the_close():
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    cluster.produce_script.extend([InvalidBatch("first"), InvalidBatch("second")])
    client = client_of(cluster)
    producer = client.producer("t")
    await producer.produce(b"x")
    with pytest.raises(InvalidBatch, match="first"):
        await producer.flush()
    await producer.produce(b"y")
    with pytest.raises(OutcomeUnknown, match="1 failed with InvalidBatch: second"):
        await client.close()


@simulated
async def test_records_are_still_sent_after_the_timeout_of_a_flush():
    cluster = HookedCluster()
    (partition,) = cluster.add_topic("t")
    cluster.elect(partition, None)
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.flush(timeout_s=0)
        await producer.produce(b"x")
        with pytest.raises(TimedOut):
            await producer.flush(timeout_s=1)
        cluster.elect(partition, "node1:7400")
    assert partition.values() == [b"x"]


@pytest.mark.long
def test_a_producer_that_is_dropped_with_its_event_loop_warns():
    async def forget():
        client = quorumlog.connect_async("memory:")
        await client.create_topic("t")
        await client.producer("t").produce(b"x")

    def run_and_collect():
        asyncio.run(forget())
        gc.collect()

    with pytest.warns(RuntimeWarning, match="1 record .* the event loop ended"):
        run_and_collect()
