"""``produce``: each record has one callback, with the outcome that its future would have."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from quorumlog import (
    JSON,
    Client,
    Closed,
    InvalidArgument,
    OutcomeUnknown,
    PartitionOutOfRange,
    RecordMetadata,
    RecordTooLarge,
    UnknownTopic,
    WrongContext,
    partition_of_key,
)
from quorumlog.client.blocking import record_inbox
from quorumlog.client.producing.engine import ProducerEngine
from quorumlog.client.producing.producer import TURN_BYTES
from quorumlog.errors import DuplicateSequence, InvalidBatch
from quorumlog.types import MAX_RECORD_BYTES
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import run, simulated


async def _nothing(cluster, partition):
    pass


async def _change_leader(cluster, partition):
    await asyncio.sleep(0.0015)
    cluster.kill("node1:7400")
    await asyncio.sleep(2)
    cluster.elect(partition, "node2:7400")


async def _hang(cluster, partition):
    cluster.nodes["node1:7400"].hung = True


async def _limit(cluster, partition):
    cluster.limit_records(300)


async def _refuse(cluster, partition):
    cluster.produce_script.append(InvalidBatch("refused"))


async def _forget_offset(cluster, partition):
    cluster.produce_script.append(DuplicateSequence("long ago"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (_nothing, 100),
        (_change_leader, 100),
        (_hang, OutcomeUnknown),
        (_limit, RecordTooLarge),
        (_refuse, InvalidBatch),
        (_forget_offset, None),
    ],
)
def test_callbacks_get_the_outcomes_of_futures_in_order(fault, expected):
    values = [bytes([number]) * (400 if number == 45 else 50) for number in range(100)]

    async def outcomes_of(has_callback):
        cluster = HookedCluster()
        partition, outcomes = cluster.add_topic("t")[0], []
        async with client_of(cluster) as client:
            producer = client.producer("t", batch_bytes=1000, delivery_timeout_s=40)
            await producer.send(b"first")
            futures = []
            for number, value in enumerate(values):
                if has_callback(number):
                    await producer.produce(value, lambda it, at=number: outcomes.append((at, it)))
                else:
                    futures.append((number, await producer.submit(value)))
            await fault(cluster, partition)
            (raised,) = await asyncio.gather(producer.close(), return_exceptions=True)
            assert [at for at, _ in outcomes] == list(filter(has_callback, range(100)))
        outcomes += [(at, each.exception() or each.result()) for at, each in futures]
        found = [
            it.offset if type(it) is RecordMetadata else type(it) for _, it in sorted(outcomes)
        ]
        return found, type(raised), partition.values()

    with_futures = run(outcomes_of(lambda number: False))
    assert expected in with_futures[0]
    assert run(outcomes_of(lambda number: True)) == with_futures
    assert run(outcomes_of(lambda number: number % 3 == 0)) == with_futures


@simulated
async def test_a_program_that_only_produces_sends_before_the_buffer_is_full():
    cluster = HookedCluster(nodes=1)
    cluster.delay_s = 0.0
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"first")
        for _ in range(100):
            await producer.produce(bytes(TURN_BYTES // 4), print)
        assert len(cluster.produced) > 1


@simulated
async def test_a_full_buffer_makes_the_call_wait():
    cluster = HookedCluster(nodes=1)
    cluster.delay_s = 1.0
    cluster.add_topic("t")
    outcomes = []
    async with (
        client_of(cluster) as client,
        client.producer("t", batch_bytes=1000, buffer_bytes=2000) as producer,
    ):
        for _ in range(20):
            await producer.produce(bytes(500), outcomes.append)
            assert producer.buffered_bytes <= 2000
    assert [each.offset for each in outcomes] == list(range(20))


@pytest.mark.parametrize("partition_count", [1, 3])
@pytest.mark.parametrize("seed", range(3))
def test_a_loop_stores_the_same_with_and_without_its_shortcut(seed, partition_count, monkeypatch):
    async def stored():
        rng, cluster, outcomes = Random(seed), HookedCluster(nodes=1), []
        partitions = cluster.add_topic("t", partition_count)
        async with client_of(cluster) as client:
            client.producer("t")._engine.services.rng.seed(seed)
            async with client.producer("t", batch_bytes=300, buffer_bytes=1000) as producer:
                for number in range(500):
                    rare = {"key": f"k{number}", "partition": 0, "timestamp": 7}
                    arguments = {name: rare[name] for name in rare if rng.random() < 0.1}
                    await producer.produce(b"%d" % number, outcomes.append, **arguments)
                    assert producer.buffered_bytes <= 1000
                    if rng.random() < 0.03:
                        producer._engine.send_now()  # as a commit does, which seals the batches
            assert producer.buffered_bytes == 0
        return outcomes, [partitions[number].values() for number in range(partition_count)]

    with_shortcut = run(stored())
    monkeypatch.setattr(ProducerEngine, "add_to_usual_batch", lambda *_: False)
    assert run(stored()) == with_shortcut


@simulated
async def test_a_loop_meets_the_checks_of_its_first_record():
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        producer = client.producer("t", batch_bytes=1000, buffer_bytes=1000)
        for _ in range(3):
            await producer.produce(b"a")
        with pytest.raises(InvalidArgument):
            await producer.produce("text")
        with ThreadPoolExecutor(1) as pool:
            assert (
                type(pool.submit(asyncio.run, producer.produce(b"x")).exception()) is WrongContext
            )
        await producer.flush()
        for _ in range(2):
            await producer.produce(b"c")
        producer._engine.refuse()
        with pytest.raises(Closed):
            await producer.produce(b"x")
    assert partition.values() == [b"a", b"a", b"a", b"c", b"c"]


@simulated
async def test_a_loop_does_not_overtake_a_record_that_waits_for_space():
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with (
        client_of(cluster) as client,
        client.producer("t", batch_bytes=1000, buffer_bytes=1000) as producer,
    ):
        await producer.send(b"first")
        values = [b"a", b"b", bytes(990), b"c"]
        await asyncio.gather(*map(producer.produce, values))
    assert partition.values() == [b"first", *values]


async def test_a_callback_may_raise_or_abort_the_producer():
    cluster = HookedCluster(nodes=1)
    cluster.delay_s = 0.0
    cluster.add_topic("t")
    outcomes, logged = [], []
    asyncio.get_running_loop().set_exception_handler(lambda _, it: logged.append(it["exception"]))
    async with client_of(cluster) as client:
        producer = client.producer("t", batch_bytes=100)
        await producer.produce(b"a", lambda _: 1 / 0)
        await producer.produce(b"b", lambda _: producer.abort())
        for _ in range(50):
            await producer.produce(bytes(70), outcomes.append)
        with pytest.raises((Closed, OutcomeUnknown)):
            await producer.flush()
    assert [type(each) for each in logged] == [ZeroDivisionError]
    assert (len(outcomes), outcomes[0].offset, type(outcomes[-1])) == (50, 2, Closed)


def test_a_producer_can_be_aborted_while_its_event_loop_does_not_run():
    cluster = HookedCluster(nodes=1)
    cluster.delay_s = 0.0
    cluster.add_topic("t")
    outcomes = []

    async def begin():
        client = client_of(cluster)
        producer = client.producer("t")
        await producer.send(b"a")
        cluster.nodes["node1:7400"].hung = True
        await producer.produce(b"b", outcomes.append)
        return client, producer

    with asyncio.Runner() as runner:
        client, producer = runner.run(begin())
        producer.abort()
        runner.run(client.close())
    assert [type(each) in (Closed, OutcomeUnknown) for each in outcomes] == [True]


def test_a_producer_in_use_is_refused_in_another_event_loop():
    cluster = HookedCluster(nodes=1)
    cluster.delay_s = 0.0
    partition = cluster.add_topic("t")[0]

    async def main():
        async with client_of(cluster) as client, client.producer("t") as producer:
            await producer.send(b"a")
            await producer.produce(b"b", print)
            with ThreadPoolExecutor(1) as pool:
                for call in (producer.produce(b"c", print), producer.submit(b"c")):
                    assert type(pool.submit(asyncio.run, call).exception()) is WrongContext
        return producer

    closed = asyncio.run(main())
    with pytest.raises(WrongContext):
        asyncio.run(closed.produce(b"d", print))
    assert partition.values() == [b"a", b"b"]


@pytest.fixture
def cluster():
    cluster = HookedCluster()
    cluster.delay_s = 0.0
    return cluster


@pytest.fixture
def client(cluster):
    with Client(*cluster.addresses, connector=cluster) as client:
        yield client


@pytest.fixture
def frequent_switches():
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(before)


@pytest.mark.parametrize("earlier", [0, 2])
def test_a_refused_record_raises_and_has_no_callback(cluster, client, earlier):
    cluster.add_topic("t")
    outcomes = []
    with client.producer("t") as producer:
        for _ in range(earlier):
            producer.produce(b"v", outcomes.append)
        for kind, value, arguments in (
            (RecordTooLarge, bytes(MAX_RECORD_BYTES + 1), {}),
            (InvalidArgument, "text", {}),
            (InvalidArgument, b"v", {"key": 5}),
            (InvalidArgument, b"v", {"partition": "0"}),
            (PartitionOutOfRange, b"v", {"partition": 1}),
        ):
            with pytest.raises(kind):
                producer.produce(value, outcomes.append, **arguments)
        with pytest.raises(InvalidArgument, match="on_delivery must be a function, not bytes"):
            producer.produce(b"v", b"key")
    with pytest.raises(Closed):
        producer.produce(b"v", outcomes.append)
    with pytest.raises(UnknownTopic):
        client.producer("missing").produce(b"v", outcomes.append)
    assert len(outcomes) == earlier


def test_a_thread_passes_all_fields_and_can_reuse_its_buffers(cluster, client):
    partitions, key, outcomes = cluster.add_topic("t", 5), bytearray(1), []
    with client.producer("t", codec=JSON) as producer:
        for key[0] in range(50):
            producer.produce(key[0], outcomes.append, key=key, headers={"h": "1"}, timestamp=7)
    assert len(outcomes) == 50
    for outcome in outcomes:
        record = partitions[outcome.partition].records()[outcome.offset]
        assert outcome.partition == partition_of_key(record.key, 5)
        assert record.key == bytes([int(record.value)])
        assert (dict(record.headers), record.event_time_ms) == ({"h": b"1"}, 7)


@pytest.mark.parametrize("buffer_bytes", [500, 1 << 20])
def test_each_thread_keeps_its_order_across_calls(cluster, client, frequent_switches, buffer_bytes):
    partition, outcomes = cluster.add_topic("t")[0], []

    def work(name):
        for number in range(300):
            if number % 50 == 49:
                producer.submit(b"%d" % number, key=name)
            else:
                producer.produce(b"%d" % number, outcomes.append, key=name)

    producer = client.producer("t", batch_bytes=500, buffer_bytes=buffer_bytes)
    with producer, ThreadPoolExecutor(4) as pool:
        list(pool.map(work, "abcd"))
    assert len({each.offset for each in outcomes}) == len(outcomes) == 4 * 294
    for name in (b"a", b"b", b"c", b"d"):
        assert [int(it.value) for it in partition.records() if it.key == name] == list(range(300))


@pytest.mark.parametrize(("limit", "size"), [("MAX_WAITING_RECORDS", 3), ("MAX_WAITING_BYTES", 15)])
def test_a_thread_waits_while_the_inbox_is_full(cluster, client, monkeypatch, limit, size):
    monkeypatch.setattr(record_inbox, limit, size)
    partition = cluster.add_topic("t")[0]
    with client.producer("t") as producer:
        for _ in range(100):
            producer.produce(b"v")
            assert producer._inbox.record_count <= 3
    assert len(partition.values()) == 100


def test_a_thread_waits_while_the_buffer_is_full(cluster, client):
    cluster.add_topic("t")
    outcomes = []
    with client.producer("t", batch_bytes=1000, buffer_bytes=2000) as producer:
        for count in range(1, 31):
            producer.produce(bytes(500), outcomes.append)
            # The callbacks of the batches that have just left the buffer may not have run yet.
            assert count - len(outcomes) <= 2 * 4


@pytest.mark.parametrize("ends_client", [False, True])
def test_a_record_that_meets_the_close_is_refused_or_has_its_callback(cluster, client, ends_client):
    partition, outcomes = cluster.add_topic("t")[0], []
    producer = client.producer("t")
    producer.produce(b"a", outcomes.append)
    producer.flush()
    ready = producer._engine.ready_record

    def ready_then_closed(*arguments):
        record = ready(*arguments)
        (client if ends_client else producer).close()
        return record

    producer._engine.ready_record = ready_then_closed
    with pytest.raises(Closed):
        producer.produce(b"b", outcomes.append)
    assert (len(outcomes), partition.values()) == (1, [b"a"])


def test_a_callback_cannot_use_or_end_the_thread_of_the_client(cluster, client):
    cluster.add_topic("t")
    logged = []

    async def listen():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, it: logged.append(type(it["exception"])))

    client._background.run(listen())
    with client.producer("t") as producer:
        producer.produce(b"a", lambda _: producer.produce(b"again", print))
        producer.produce(b"b", lambda _: sys.exit(1))
    assert logged == [WrongContext, SystemExit]
    assert client.offset("t", 0, "latest") == 2


def test_records_that_wait_for_the_event_loop_count_as_unacknowledged(cluster, client):
    cluster.add_topic("t")
    began, may_end, outcomes = threading.Event(), threading.Event(), []
    with client.producer("t") as producer:
        producer.produce(b"a", lambda _: (began.set(), may_end.wait(30)))
        assert began.wait(30)
        for _ in range(3):
            producer.produce(b"b", outcomes.append)
        count = producer._engine.unacknowledged_records()
        may_end.set()
    assert (count, len(outcomes)) == (3, 3)
