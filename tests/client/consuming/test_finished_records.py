"""``commit(record)``, and what a consumer commits without being told."""

import asyncio
import marshal
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import islice

import pytest
import yaml

import quorumlog
from quorumlog import JSON, AssignmentLost, InvalidArgument, StaleFencingToken
from quorumlog.eventstore import NewEvent
from support.coordinators import on_nodes
from support.group_members import Reader, fill, positions, send
from support.virtual_time import block


def group(client, **options):
    return client.consumer("in", group="g", **options)


def checkpoint(client, **options):
    return client.consumer("in", checkpoint="c", **options)


def topics(client, **options):
    return client.multi_topic_consumer(["in*"], checkpoint="c", **options)


KINDS = pytest.mark.parametrize("kind", [group, checkpoint, topics])


@pytest.fixture
def client():
    with quorumlog.connect("memory:finished") as client:
        client.create_topic("in")
        for offset in (0, 5):
            client.append_at("in", 0, offset, [b"1"] * 5)
        yield client


def committed(client):
    if client.list_groups():
        return client.group("g").describe().partitions[0].position
    return client.checkpoints("in").get("c", {0: 0})[0]


def in_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


@KINDS
def test_a_commit_moves_forward_to_the_named_records_and_no_further(client, kind):
    with kind(client) as consumer:
        batch, rest = consumer.next_batch(), list(islice(consumer, 5))
        first = batch.records()[0]
        for finished, offset in (([], 0), (first, 1), (batch, 5), (rest[2::-1], 8), (first, 8)):
            in_thread(consumer.commit, finished)
            assert committed(client) == offset
        consumer.stop()
    assert committed(client) == 8


@KINDS
def test_a_commit_takes_only_records_that_the_consumer_has_reached(client, kind):
    with kind(client, auto_commit_s=None) as consumer:
        record = next(consumer)
        for wrong in (3, b"", {0: 1}, consumer, [record, record._replace(topic="other")]):
            with pytest.raises(InvalidArgument):
                consumer.commit(wrong)
        with suppress(InvalidArgument):  # a group ignores it
            consumer.commit(record._replace(offset=7))
    assert committed(client) == 0


def test_a_group_of_an_event_store_commits_a_record(client):
    with client.event_store("events") as store:
        store.append("order-1", NewEvent({}, "placed"), NewEvent({}, "paid"))
        with store.group_consumer("g") as consumer:
            first, _ = islice(consumer, 2)
            consumer.commit(first)
    assert committed(client) == first.offset + 1


@on_nodes(1)
async def test_the_other_partitions_of_a_new_checkpoint_keep_their_start(cluster, client):
    await fill(client, "in", 2, 3)
    async with checkpoint(client, start="latest") as consumer:
        await send(client, "in", [b"new"])
        assert await consumer.commit(await anext(consumer)) == {0: 4, 1: 3}


@on_nodes(1)
async def test_neither_a_concurrent_nor_an_automatic_commit_overrides_a_record(cluster, client):
    await fill(client, "in", 1, 5)
    async with group(client, auto_commit_s=0.1) as consumer:
        records = await consumer.getmany(5)
        await asyncio.gather(consumer.commit(records[2]), consumer.commit(records[0]))
        await consumer.getmany(1)
    assert await positions(client) == [3]


@on_nodes(1)
async def test_records_of_revoked_or_lost_partitions_are_not_committed(cluster, client):
    await fill(client, "in", 2, 2)
    async with client.group_consumer("in", "g", auto_commit_s=None, ttl_s=1) as consumer:
        records = [await anext(consumer) for _ in range(4)]
        async with Reader(client, auto_commit_s=None):
            await consumer.getmany(2)
            (kept,) = consumer.assignment
            assert await consumer.commit([r for r in records if r.offset == 0]) == {kept: 1}
            block(2)
            await asyncio.sleep(0.01)
            with pytest.raises(AssignmentLost):
                await consumer.commit(records)
    assert sorted(await positions(client)) == [0, 1]


@KINDS
@pytest.mark.parametrize(("options", "offset"), [({}, 4), ({"auto_commit_s": None}, 0)])
def test_other_threads_stop_and_close_a_consumer(client, kind, options, offset):
    consumer = kind(client, **options)
    for record in consumer:
        if record.offset == 3:
            in_thread(consumer.stop)
    in_thread(consumer.close)
    assert committed(client) == offset


@pytest.mark.parametrize("kind", [checkpoint, topics])
@pytest.mark.parametrize("is_closed_by_reader", [True, False])
@pytest.mark.filterwarnings("ignore:the records since")
async def test_a_stop_adds_nothing_to_the_commits_of_a_program(client, kind, is_closed_by_reader):
    async def serve():
        async for record in consumer:
            if record.offset == 4:
                await consumer.commit()
            if record.offset == 9:
                has_all.set()
        if is_closed_by_reader:
            await consumer.close()

    has_all = asyncio.Event()
    async with quorumlog.connect_async("memory:finished") as own, kind(own) as consumer:
        serving = asyncio.create_task(serve())
        await has_all.wait()
        consumer.stop()
        await serving
    assert committed(client) == 5


@pytest.mark.parametrize("view", [lambda it: it, lambda it: it.records(), lambda it: it.values()])
def test_a_batch_that_was_left_early_is_delivered_again(client, view):
    with group(client) as consumer:
        consumer.next_batch()
        for _ in view(consumer.next_batch()):
            break
    assert committed(client) == 5


def test_a_poll_that_was_left_early_is_delivered_again(client):
    with client.group_consumer("in", "g", on_revoked=lambda _: consumer.commit()) as consumer:
        consumer.getmany(10, 2)
        for _ in consumer.getmany(10):
            break
    assert committed(client) == 2


def test_a_close_after_an_exception_calls_on_revoked_before_it_commits(client):
    seen = []
    consumer = client.group_consumer("in", "g", on_revoked=lambda _: seen.append(committed(client)))
    with suppress(SystemExit), closing(consumer):
        list(islice(consumer, 4))
        raise SystemExit
    assert (seen, committed(client)) == ([0], 3)


@pytest.mark.parametrize(
    "end",
    [
        lambda own, consumer: consumer.close(),
        lambda own, consumer: in_thread(consumer.close),
        lambda own, consumer: consumer.__exit__(SystemExit, None, None),
        lambda own, consumer: own.close(),
    ],
)
@pytest.mark.filterwarnings("ignore:the records of group")
def test_no_close_commits_unless_on_revoked_has_returned(client, end):
    def flush(partitions):
        raise LookupError

    with quorumlog.connect("memory:finished") as own, suppress(LookupError):
        consumer = own.group_consumer("in", "g", auto_commit_s=3600, on_revoked=flush)
        list(islice(consumer, 4))
        end(own, consumer)
    assert committed(client) == 0


@KINDS
@pytest.mark.parametrize("action", ["always", "error"])
@pytest.mark.parametrize("ending", ["break", "stop", "commit"])
def test_only_a_guess_warns_and_the_commit_is_made(client, kind, action, ending):
    with warnings.catch_warnings(record=True, action=action) as caught, kind(client) as consumer:
        for record in consumer:
            consumer.stop()
            if ending == "commit":
                consumer.commit(record)
            if ending != "stop":
                break
    expected = [(DeprecationWarning, __file__)] if ending == "break" else []
    assert [(each.category, each.filename) for each in caught] == expected
    assert committed(client) == 1


@KINDS
@pytest.mark.parametrize(("codec", "value"), [(None, b"1"), (JSON, 1)])
def test_serializers_accept_values_and_empty_polls(client, kind, codec, value):
    with kind(client, codec=codec) as consumer:
        values = consumer.next_batch().values()
        assert yaml.safe_load(yaml.safe_dump(values)) == [value] * 5
        assert marshal.dumps(values)
        consumer.next_batch()
        assert yaml.safe_dump(consumer.getmany()) == "[]\n"


@pytest.mark.parametrize(("is_stopped", "position"), [(False, 5), (True, 0)])
def test_the_end_of_a_block_finishes_the_values_of_its_only_batch(client, is_stopped, position):
    with group(client) as consumer:
        consumer.next_batch().values()
        if is_stopped:
            consumer.stop()
    assert committed(client) == position


async def test_an_asyncio_job_that_takes_the_values_of_one_batch_advances(client):
    async with quorumlog.connect_async("memory:finished") as own, group(own) as consumer:
        (await consumer.next_batch()).values()
    assert committed(client) == 5


def test_a_bare_close_after_unseen_values_warns_and_commits_the_batch(client):
    consumer = group(client)
    b"".join(consumer.next_batch().values())
    with pytest.warns(DeprecationWarning, match="has skipped are lost"):
        consumer.close()
    assert committed(client) == 5


def test_a_batch_whose_values_the_loop_has_not_taken_is_delivered_again(client):
    with group(client) as consumer:
        for batch in consumer.batches():
            if batch.start:
                break
            for value in batch.values():
                repr(value)
    assert committed(client) == 5


@KINDS
def test_a_named_record_is_not_committed_if_only_a_callback_got_its_failure(client, kind):
    client.create_topic("out")
    client.fence("out", 0, 2)
    producer = client.producer("out", fencing_token=1)
    with kind(client, auto_commit_s=None) as consumer:
        next(consumer)
        producer.produce(b"", on_delivery=id)
        consumer.commit()
        producer.produce(b"", on_delivery=id)
        with pytest.raises(StaleFencingToken):
            producer.flush()
        consumer.commit(next(consumer))
        producer.produce(b"", on_delivery=id)
        with pytest.raises(StaleFencingToken):
            consumer.commit(next(consumer))
    producer.abort()
    assert committed(client) == 2


def test_a_failed_loop_over_the_first_values_is_not_committed(client):
    with closing(group(client)) as consumer, suppress(KeyError):
        for _ in consumer.next_batch().values():
            raise KeyError
    assert committed(client) == 0


@KINDS
def test_getmany_returns_at_most_max_records(client, kind):
    with kind(client) as consumer:
        for offsets in ([0, 1], [2, 3]):
            assert [each.offset for each in consumer.getmany(10, max_records=2)] == offsets
        with pytest.raises(InvalidArgument, match="max_records"):
            consumer.getmany(max_records=0)


def test_a_commit_interval_needs_a_group(client):
    with pytest.raises(InvalidArgument, match="needs a group"):
        checkpoint(client, auto_commit_s=1)
