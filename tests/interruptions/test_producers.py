"""Producers and the close of their client, when a signal handler raises or a task is cancelled.

The record of an interrupted call may be stored or not. All others are stored once and in order.
"""

import asyncio
import itertools
import uuid
from contextlib import suppress

import pytest

import quorumlog
from quorumlog import JSON, Closed
from quorumlog.client.producing.engine import ProducerEngine
from quorumlog.client.producing.producer import AsyncProducer
from quorumlog.client.routing.routes import LAYOUT_AGE_S
from sim.mutant import Mutant
from support.hooked_cluster import HookedCluster, client_of
from support.interruptions import Ledger, await_points, signal_points
from support.virtual_time import simulated

pytestmark = pytest.mark.long

WRITES = {
    "send": lambda producer, value: producer.send(value, key="k"),
    "submit": lambda producer, value: producer.submit(value, key="k"),
    "produce": lambda producer, value: producer.produce(value, key="k"),
    "send_many": lambda producer, value: producer.send_many([("k", value)]),
    "submit_many": lambda producer, value: producer.submit_many([("k", value)]),
}
CALLS = WRITES | {"flush": lambda producer, value: producer.flush(timeout_s=30)}
CLOSES = {
    "close": lambda client, producer: producer.close(),
    "exception": lambda client, producer: leave_block(producer),
    "client": lambda client, producer: client.close(),
}


def leave_block(producer):
    leave = producer.__aexit__ if isinstance(producer, AsyncProducer) else producer.__exit__
    return leave(SystemExit, SystemExit(1), None)


def check(stored, expected, in_doubt=None):
    ledger = Ledger(each for each in expected if each != in_doubt or each in stored)
    ledger.add(*stored)
    ledger.check()


class Topic:
    """A topic in memory that outlasts the clients under test."""

    def __init__(self):
        self.address = f"memory:{uuid.uuid4().hex}"
        self.client = quorumlog.connect(self.address)
        self.client.create_topic("t")
        self._end = 0

    def new_values(self):
        with self.client.consumer("t", start=self._end, follow=False, codec=JSON) as consumer:
            values = [record.value for record in consumer]
        self._end += len(values)
        return values


@pytest.fixture
def topic():
    topic = Topic()
    with topic.client:
        yield topic


@pytest.mark.parametrize("name", [*CALLS, "result"])
def test_an_interrupted_call_loses_and_reorders_nothing(topic, name):
    call = CALLS.get(name, lambda producer, value: producer.submit(value).result())
    for point in signal_points():
        with topic.client.producer("t", codec=JSON) as producer:
            producer.produce(1)
            with point:
                call(producer, 2)
            producer.submit(3)
            producer.produce(4)
        check(topic.new_values(), [1, 2, 3, 4], in_doubt=2)


@pytest.mark.parametrize("name", CLOSES)
def test_an_interrupted_close_loses_nothing(topic, name):
    for point in signal_points():
        with quorumlog.connect(topic.address) as client:
            producer = client.producer("t", codec=JSON)
            producer.produce(1)
            producer.produce(2)
            with point:
                CLOSES[name](client, producer)
        check(topic.new_values(), [1, 2])


def test_an_interrupted_abort_can_be_repeated(topic):
    for point in signal_points():
        producer = topic.client.producer("t")
        future = producer.submit(b"1")
        with point:
            producer.abort()
        producer.abort()
        assert isinstance(future.exception(), Closed | quorumlog.OutcomeUnknown | None)


@pytest.mark.parametrize("name", ["produce", "submit"])
def test_a_signal_handler_can_close_the_client_during_a_call(topic, name):
    for point in signal_points(KeyboardInterrupt):
        with quorumlog.connect(topic.address) as client:
            producer = client.producer("t", codec=JSON)
            producer.produce(1)
            accepted = [1]
            with point.calling(client.close), suppress(Closed):
                WRITES[name](producer, 2)
                accepted.append(2)
        check(topic.new_values(), accepted)


@pytest.mark.parametrize("name", CALLS)
@simulated
async def test_a_cancelled_call_loses_and_reorders_nothing(name):
    cluster = HookedCluster(nodes=1)
    (partition,) = cluster.add_topic("t")
    for point in await_points():
        start = partition.end_offset
        async with client_of(cluster) as client:
            # The calls wait for the metadata, and then for space.
            producer = client.producer("t", batch_bytes=1, buffer_bytes=1)
            first = asyncio.create_task(producer.produce(b"1"))
            second = asyncio.create_task(point.run(CALLS[name](producer, b"2")))
            await asyncio.sleep(0.0001)
            await asyncio.gather(first, second, producer.produce(b"3"))
        check(partition.values()[start:], [b"1", b"2", b"3"], in_doubt=b"2")


@pytest.mark.parametrize("name", CLOSES)
@simulated
async def test_a_cancelled_close_loses_nothing(name):
    cluster = HookedCluster(nodes=1)
    (partition,) = cluster.add_topic("t")
    for point in await_points():
        start = partition.end_offset
        async with client_of(cluster) as client:
            producer = client.producer("t", batch_bytes=1)
            await producer.submit_many([b"1", b"2"])
            await point.run(CLOSES[name](client, producer))
        check(partition.values()[start:], [b"1", b"2"])


async def test_close_delivers_after_a_shutdown_has_cancelled_all_tasks(topic):
    for pause_s in (None, 0, 0.0005, 0.001, 0.002, 0.005, 0.05):
        others = asyncio.all_tasks()
        async with quorumlog.connect_async(topic.address) as client:
            producer = client.producer("t", codec=JSON)
            await producer.produce(1)
            if pause_s is not None:
                await asyncio.sleep(pause_s)
            await producer.produce(2)
            for task in asyncio.all_tasks() - others:
                task.cancel()
        check(topic.new_values(), [1, 2])


@pytest.mark.parametrize("buffer_bytes", [40, 100_000])
@simulated
async def test_concurrent_calls_keep_their_order_through_all_waits(buffer_bytes):
    cluster = HookedCluster(nodes=1)
    (partition,) = cluster.add_topic("t")
    writes, calls = itertools.cycle(WRITES.values()), []
    async with client_of(cluster) as client:
        producer = client.producer("t", batch_bytes=40, buffer_bytes=buffer_bytes)
        for _ in ("new", "after a pause"):
            for pause_s in [0.001, *[0] * 15] * 8:
                calls.append(asyncio.create_task(next(writes)(producer, b"%d" % len(calls))))
                await asyncio.sleep(pause_s)
            await asyncio.gather(*calls)
            await asyncio.sleep(3 * LAYOUT_AGE_S)
    check(partition.values(), [b"%d" % number for number in range(len(calls))])


def _aborting(close):
    async def mutant(self):
        self.abort()

    return mutant


def _overtaking(ready_record):
    def mutant(self, *arguments):
        line, self.buffer.line = self.buffer.line, {}
        record = ready_record(self, *arguments)
        self.buffer.line = line
        return record

    return mutant


@pytest.mark.mutants
def test_a_buffer_that_an_exception_drops_is_found():
    mutant = Mutant("exception drops the buffer", ProducerEngine, "close_after_error", _aborting, 1)
    failure = mutant.failure_of(lambda: test_a_cancelled_close_loses_nothing("exception"))
    assert "instead of" in str(failure)


@pytest.mark.mutants
def test_a_record_that_overtakes_waiting_ones_is_found():
    mutant = Mutant("fast path ignores the line", ProducerEngine, "ready_record", _overtaking, 1)
    failure = mutant.failure_of(
        lambda: test_concurrent_calls_keep_their_order_through_all_waits(100_000)
    )
    assert "instead of" in str(failure)
