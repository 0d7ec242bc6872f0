"""``Client``, the synchronous client."""

import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from quorumlog.client.blocking.client import Client
from quorumlog.errors import Closed, InvalidArgument, OutcomeUnknown, RecordTooLarge, UnknownTopic
from quorumlog.types import RecordData
from support.hooked_cluster import HookedCluster


@pytest.fixture
def cluster() -> HookedCluster:
    cluster = HookedCluster()
    cluster.delay_s = 0.0
    return cluster


@pytest.fixture
def client(cluster: HookedCluster) -> Iterator[Client]:
    with Client(*cluster.addresses, connector=cluster) as client:
        yield client


def test_topics_and_status(client: Client, cluster: HookedCluster) -> None:
    assert len(client.create_topic("t", partitions=2).partitions) == 2
    assert len(client.alter_topic("t", partitions=3).partitions) == 3
    assert client.describe_topic("t").name == "t"
    assert [topic.name for topic in client.list_topics()] == ["t"]
    assert client.cluster_status().cluster_id == "cluster-1"
    assert client.can_stop("node1").can_stop
    assert client.transfer_leadership("t", 0, "node2") == "node2"
    assert client.offset("t", 0, "latest") == 0
    assert client.delete_before("t", 0, 0) == 0
    assert client.offsets("t")[2].end == 0
    client.delete_topic("t")
    with pytest.raises(UnknownTopic):
        client.describe_topic("t")


def test_submit_many_returns_futures_for_threads(client: Client) -> None:
    client.create_topic("t")
    with client.producer("t") as producer:
        (run,) = producer.submit_many([b"a", b"b"])
        assert list(run.positions) == [0, 1]
        assert run.acknowledged.result(10).last_offset == 1


def test_produced_records_are_consumed(client: Client, cluster: HookedCluster) -> None:
    cluster.add_topic("t", 3)
    with client.producer("t") as producer:
        assert producer.send(b"a", partition=0).offset == 0
        assert producer.submit(b"b", partition=0).result(10).offset == 1
        summary = producer.send_many(RecordData(str(n).encode()) for n in range(25_000))
        producer.flush()
    assert summary.record_count == 25_000
    with client.consumer("t", follow=False) as consumer:
        values = {record.value for record in consumer}
        assert consumer.partitions == (0, 1, 2)
    assert values == {b"a", b"b", *(str(number).encode() for number in range(25_000))}
    assert client.fetch("t", 0, 0)[0].values()[0] == b"a"


def test_positions_and_seeks_are_exact_if_records_and_batches_are_mixed(
    client: Client, cluster: HookedCluster
) -> None:
    cluster.add_topic("t")
    with client.producer("t") as producer:
        producer.send_many([str(number).encode() for number in range(10)])
    with client.consumer("t", follow=False) as consumer:
        assert [next(consumer).offset for _ in range(3)] == [0, 1, 2]
        assert consumer.position(0) == 3
        batch = consumer.next_batch()
        assert batch is not None
        assert (batch.start, batch.next_offset) == (3, 10)
        assert consumer.position(0) == 10
        consumer.seek(0, 8)
        assert [record.offset for record in consumer] == [8, 9]
        consumer.seek(0, 5)
        assert [batch.start for batch in consumer.batches()] == [5]


class _Late(Exception):
    """The exception of a signal handler."""


@pytest.mark.long
def test_an_interrupted_call_loses_no_batch_and_commit_skips_none(
    client: Client, cluster: HookedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.add_topic("t", 2)
    with client.producer("t") as producer:
        for number in range(40):
            producer.send_many([b"a", b"b", b"c"], partition=number % 2)
    consumer = client.consumer("t", checkpoint="c", follow=False, auto_commit_s=None)
    consumer.open()
    run, calls = client._background.run, 0

    def run_and_interrupt(coroutine: Coroutine[Any, Any, Any]) -> Any:
        nonlocal calls
        calls += 1
        result = run(coroutine)
        if calls % 3:
            raise _Late
        return result

    read: dict[int, list[int]] = {0: [], 1: []}
    while True:
        committed = consumer.commit()
        assert all(offset == len(read[at.partition]) for at, offset in committed.items())
        assert all(consumer.position(partition) == len(read[partition]) for partition in read)
        with monkeypatch.context() as interrupted:
            interrupted.setattr(client._background, "run", run_and_interrupt)
            try:
                if calls % 2:
                    record = next(consumer)
                    read[record.partition].append(record.offset)
                else:
                    batch = consumer.next_batch()
                    read[batch.partition] += range(batch.start, batch.next_offset)
            except _Late:
                pass
            except (StopIteration, Closed):
                break
    assert read == {0: list(range(60)), 1: list(range(60))}


def test_a_seek_also_drops_the_batch_of_an_interrupted_call(
    client: Client, cluster: HookedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.add_topic("t")
    with client.producer("t") as producer:
        for _ in range(5):
            producer.send_many([b"a", b"b"])
    consumer = client.consumer("t", follow=False)
    assert next(consumer).offset == 0
    run = client._background.run

    def run_and_interrupt(coroutine: Coroutine[Any, Any, Any]) -> Any:
        run(coroutine)
        raise _Late

    for target in (7, 3):
        with monkeypatch.context() as interrupted:
            interrupted.setattr(client._background, "run", run_and_interrupt)
            with pytest.raises(_Late):
                for _ in consumer:
                    pass
            with pytest.raises(_Late):
                consumer.seek(0, target)
        assert consumer.position(0) == target
        assert next(consumer).offset == target


def test_a_time_of_a_wrong_type_is_a_typed_error(client: Client, cluster: HookedCluster) -> None:
    cluster.add_topic("t")
    with client.consumer("t") as consumer:
        with pytest.raises(InvalidArgument, match="timeout_s must be a number of seconds, not str"):
            consumer.next_batch("soon")
        with pytest.raises(InvalidArgument, match="timeout_s must be a number of seconds, not str"):
            consumer.getmany("soon")
        with pytest.raises(TimeoutError):
            consumer.next_batch(-1.0)


def test_records_that_cannot_be_iterated_are_a_typed_error(
    client: Client, cluster: HookedCluster
) -> None:
    cluster.add_topic("t")
    with (
        client.producer("t") as producer,
        pytest.raises(InvalidArgument, match="records must be iterable, not int"),
    ):
        producer.send_many(5)


def test_errors_of_the_synchronous_client_have_their_types(
    client: Client, cluster: HookedCluster
) -> None:
    cluster.add_topic("t")
    with client.producer("t") as producer:
        with pytest.raises(RecordTooLarge):
            producer.send(bytes(2_000_000))
        with pytest.raises(InvalidArgument):
            producer.submit("text")


def test_many_threads_share_one_producer(client: Client, cluster: HookedCluster) -> None:
    partition = cluster.add_topic("t")[0]
    with client.producer("t") as producer, ThreadPoolExecutor(8) as pool:

        def work(thread: int) -> None:
            for number in range(50):
                producer.send(f"{thread}:{number}".encode())

        for done in [pool.submit(work, thread) for thread in range(8)]:
            done.result()
    stored = [value.decode().split(":") for value in partition.values() if value is not None]
    assert len(stored) == 400
    for thread in range(8):
        numbers = [int(number) for name, number in stored if name == str(thread)]
        assert numbers == list(range(50))


def test_close_ends_the_calls_of_other_threads(cluster: HookedCluster) -> None:
    cluster.add_topic("t")
    client = Client(*cluster.addresses, connector=cluster)
    consumer = client.consumer("t")
    consumer.open()
    entered = threading.Event()

    def wait_for_a_record() -> None:
        entered.set()
        next(consumer)

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(wait_for_a_record)
        assert entered.wait(10)
        client.close()
        with pytest.raises(Closed):
            waiting.result(10)


def test_close_can_be_repeated_and_ends_the_thread(cluster: HookedCluster) -> None:
    before = threading.active_count()
    cluster.add_topic("t")
    client = Client(*cluster.addresses, connector=cluster)
    producer = client.producer("t")
    consumer = client.consumer("t")
    client.close()
    client.close()
    producer.abort()
    consumer.close()
    assert threading.active_count() == before
    with pytest.raises(Closed):
        producer.send(b"v")
    with pytest.raises(Closed):
        client.list_topics()


def test_an_exception_in_a_with_block_fails_what_cannot_be_delivered(
    client: Client, cluster: HookedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.client.producing.engine.LAST_DELIVERY_S", 0.01)
    partition = cluster.add_topic("t")[0]
    cluster.elect(partition, None)
    pending = []

    def fail() -> None:
        with client.producer("t") as producer:
            pending.append(producer.submit(b"v"))
            raise ZeroDivisionError

    with pytest.warns(RuntimeWarning, match="1 record"), pytest.raises(ZeroDivisionError):
        fail()
    # The outcome depends on the timing of the threads.
    with pytest.raises((Closed, OutcomeUnknown)):
        pending[0].result(10)
