"""``commit(record)``, and what a consumer commits without being told."""

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import islice

import pytest

import quorumlog
from quorumlog import AssignmentLost, InvalidArgument, StaleFencingToken
from quorumlog.eventstore import NewEvent
from support.coordinators import on_nodes
from support.group_members import Reader, fill, positions, send
from support.virtual_time import block


def group(client, **options):
    return client.consumer("in", group="g", **options)


def checkpoint(client, **options):
    return client.consumer("in", checkpoint="c", **options)


def topics(client, **options):
    return client.consumer(["in*"], checkpoint="c", **options)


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
    with kind(client, auto_commit_s=3600) as consumer:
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
        with store.group_consumer("g", auto_commit_s=None) as consumer:
            first, _ = islice(consumer, 2)
            consumer.commit(first)
    assert committed(client) == first.offset + 1


@on_nodes(1)
async def test_the_other_partitions_of_a_new_checkpoint_keep_their_start(cluster, client):
    await fill(client, "in", 2, 3)
    async with checkpoint(client, start="latest", auto_commit_s=None) as consumer:
        await send(client, "in", [b"new"])
        assert await consumer.commit(await anext(consumer)) == {("in", 0): 4, ("in", 1): 3}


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
    async with client.consumer("in", group="g", auto_commit_s=None, ttl_s=1) as consumer:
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
@pytest.mark.parametrize(
    ("options", "offset"), [({"auto_commit_s": 5}, 4), ({"auto_commit_s": None}, 0)]
)
def test_other_threads_stop_and_close_a_consumer(client, kind, options, offset):
    consumer = kind(client, **options)
    for record in consumer:
        if record.offset == 3:
            in_thread(consumer.stop)
    in_thread(consumer.close)
    assert committed(client) == offset


@pytest.mark.parametrize("view", [lambda it: it, lambda it: it.records(), lambda it: it.values()])
def test_a_batch_that_was_left_early_is_delivered_again(client, view):
    with group(client, auto_commit_s=5) as consumer:
        consumer.next_batch()
        for _ in view(consumer.next_batch()):
            break
    assert committed(client) == 5


def test_a_poll_that_was_left_early_is_delivered_again(client):
    with client.consumer(
        "in", group="g", auto_commit_s=5, on_revoked=lambda _: consumer.commit()
    ) as consumer:
        consumer.getmany(10, 2)
        for _ in consumer.getmany(10):
            break
    assert committed(client) == 2


def test_a_close_after_an_exception_calls_on_revoked_before_it_commits(client):
    seen = []
    consumer = client.consumer(
        "in", group="g", auto_commit_s=5, on_revoked=lambda _: seen.append(committed(client))
    )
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
        consumer = own.consumer("in", group="g", auto_commit_s=3600, on_revoked=flush)
        list(islice(consumer, 4))
        end(own, consumer)
    assert committed(client) == 0


@KINDS
@pytest.mark.parametrize("is_named", [False, True])
def test_no_record_is_committed_if_only_a_callback_got_a_failure(client, kind, is_named):
    client.create_topic("out")
    client.fence("out", 0, 2)
    producer = client.producer("out", fencing_token=1)
    with kind(client, auto_commit_s=None) as consumer:
        next(consumer)
        producer.produce(b"", on_delivery=id)
        with pytest.raises(StaleFencingToken):
            producer.flush()
        consumer.commit()
        record = next(consumer)
        producer.produce(b"", on_delivery=id)
        with pytest.raises(StaleFencingToken):
            consumer.commit(record if is_named else None)
    producer.abort()
    assert committed(client) == 1


@KINDS
def test_getmany_returns_at_most_max_records(client, kind):
    with kind(client, auto_commit_s=None) as consumer:
        for offsets in ([0, 1], [2, 3]):
            assert [each.offset for each in consumer.getmany(10, max_records=2)] == offsets
        with pytest.raises(InvalidArgument, match="max_records"):
            consumer.getmany(max_records=0)


def test_a_commit_interval_needs_a_group_or_a_checkpoint(client):
    with pytest.raises(InvalidArgument, match="nothing to commit to"):
        client.consumer("in", auto_commit_s=1)


@KINDS
@pytest.mark.parametrize("wrong", [0, 3601, "1", float("nan")])
def test_an_invalid_commit_interval_is_refused(client, kind, wrong):
    with pytest.raises(InvalidArgument, match="auto_commit_s"):
        kind(client, auto_commit_s=wrong)


# -- a loop has to choose ----------------------------------------------------------------------

BOTH_WAYS = r"consumer.work\(handler\).*auto_commit_s=None.*consumer.commit\(record\)"


def member(client, **options):
    return client.consumer(["in"], group="g", **options)


def member_of_topics(client, **options):
    return client.consumer(["in*"], group="g", **options)


ALL_KINDS = pytest.mark.parametrize("kind", [group, checkpoint, topics, member, member_of_topics])


@ALL_KINDS
def test_every_read_is_refused_until_the_program_has_chosen(client, kind):
    reads = (
        list,
        next,
        lambda it: it.getmany(),
        lambda it: it.next_batch(),
        lambda it: next(it.batches()),
        lambda it: it.to_arrow(),
    )
    handled = []
    with kind(client, follow=False) as consumer:
        for read in reads:
            with pytest.raises(InvalidArgument, match=BOTH_WAYS):
                read(consumer)
        assert committed(client) == 0
        consumer.work(lambda record: handled.append(record.offset))
    assert (handled, committed(client)) == (list(range(10)), 10)


@ALL_KINDS
async def test_every_read_of_asyncio_is_refused_too(client, kind):
    reads = (
        lambda it: anext(aiter(it)),
        lambda it: it.getmany(),
        lambda it: it.next_batch(),
        lambda it: anext(it.batches()),
        lambda it: anext(it.to_arrow()),
    )
    async with (
        quorumlog.connect_async("memory:finished") as own,
        kind(own, follow=False) as consumer,
    ):
        for read in reads:
            with pytest.raises(InvalidArgument, match=BOTH_WAYS):
                await read(consumer)
    assert committed(client) == 0


def test_a_loop_over_a_group_of_an_event_store_is_refused(client):
    with client.event_store("events") as store, store.group_consumer("g") as consumer:
        store.append("order-1", NewEvent({}, "placed"))
        with pytest.raises(InvalidArgument, match=BOTH_WAYS):
            next(consumer)


@KINDS
def test_a_loop_is_refused_after_work_has_fetched_records(client, kind):
    with kind(client) as consumer:
        with pytest.raises(ConnectionError):
            consumer.work(handle)
        with pytest.raises(InvalidArgument, match=BOTH_WAYS):
            next(consumer)
    assert committed(client) == FINISHED


def test_a_seek_alone_commits_nothing(client):
    with group(client) as consumer:
        consumer.seek(0, "latest")
    assert committed(client) == 0


FINISHED = 4
"""The number of records before the first one that fails."""


def handle(record):
    if record.offset >= FINISHED:
        raise ConnectionError


def work_fails(consumer):
    consumer.work(handle)


def work_fails_in_a_batch(consumer):
    consumer.work(lambda records: [*map(handle, records)], batch_size=1)


def work_gets_a_signal(consumer):
    def handler(record):
        if record.offset == FINISHED - 1:
            signal.raise_signal(signal.SIGINT)

    previous = signal.signal(signal.SIGINT, lambda *_: consumer.stop())
    try:
        consumer.work(handler)
    finally:
        signal.signal(signal.SIGINT, previous)


@KINDS
@pytest.mark.parametrize("program", [work_fails, work_fails_in_a_batch, work_gets_a_signal])
def test_work_commits_exactly_the_finished_records(client, kind, program):
    with kind(client) as consumer, suppress(ConnectionError):
        program(consumer)
    assert committed(client) == FINISHED


def loop_over_a_list(consumer):
    for record in list(consumer):
        handle(record)
        consumer.commit(record)


def loop_stops_with_a_buffered_record(consumer):
    for record in consumer:
        if record.offset >= FINISHED:
            consumer.stop()
        else:
            consumer.commit(record)


def loop_polls(consumer):
    while True:
        records = consumer.getmany(10, 2)
        for record in records:
            handle(record)
        consumer.commit(records)


@KINDS
@pytest.mark.parametrize("loop", [loop_over_a_list, loop_stops_with_a_buffered_record, loop_polls])
def test_a_loop_commits_exactly_what_it_names(client, kind, loop):
    with kind(client, auto_commit_s=None, follow=False) as consumer, suppress(ConnectionError):
        loop(consumer)
    assert committed(client) == FINISHED


def test_a_loop_commits_its_buffer_when_its_partitions_are_revoked(client):
    buffer = []
    consumer = member(client, auto_commit_s=None, on_revoked=lambda _: consumer.commit(buffer))
    with consumer:
        for record in consumer:
            if record.offset >= FINISHED:
                break
            buffer.append(record)
    assert committed(client) == FINISHED


# -- automatic commits of a checkpoint ---------------------------------------------------------


@pytest.mark.parametrize("kind", [checkpoint, topics])
@on_nodes(1)
async def test_a_checkpoint_commits_what_the_program_has_read_past(cluster, client, kind):
    await fill(client, "in", 1, 5)
    async with kind(client, auto_commit_s=0.1) as consumer:
        for position in range(3):
            record = await anext(consumer)
            await asyncio.sleep(0.3)
            assert await client.checkpoints("in") == {"c": {0: position}}
        await consumer.commit(record)
        await consumer.getmany(1)
        await consumer.getmany(1)
    assert await client.checkpoints("in") == {"c": {0: 3}}


@pytest.mark.parametrize("kind", [checkpoint, topics])
@on_nodes(1)
async def test_no_automatic_commit_of_a_checkpoint_passes_a_lost_output(cluster, client, kind):
    await fill(client, "in", 1, 3)
    await client.create_topic("out")
    await client.fence("out", 0, 2)
    producer = client.producer("out", fencing_token=1)
    consumer = kind(client, auto_commit_s=0.1)
    await producer.produce((await anext(consumer)).value)
    await consumer.getmany(1)
    with pytest.raises(StaleFencingToken):
        await consumer.getmany(5)
    with pytest.raises(StaleFencingToken):
        await consumer.close()
    producer.abort()
    assert (await client.checkpoints("in")).get("c", {0: 0}) == {0: 0}


@KINDS
def test_an_arrow_stream_ends_automatic_commits(client, kind):
    with kind(client, auto_commit_s=0.01, follow=False) as consumer:
        assert consumer.to_arrow().read_all().num_rows == 10
    assert committed(client) == 0


@KINDS
def test_the_refusal_of_a_loop_says_what_a_commit_covers(client, kind):
    advice = "earlier records of its partition, so let an error end the loop"
    with kind(client) as consumer, pytest.raises(InvalidArgument, match=advice):
        next(consumer)
