"""Consumers, groups and subscriptions, when a signal handler raises, stops or closes them, or their
task is cancelled."""

import asyncio
import itertools
from contextlib import suppress

import pytest

import quorumlog
from quorumlog import JSON, UndecodableValue
from quorumlog.client.consuming.record_pages import RecordPage
from quorumlog.eventstore import Event, NewEvent
from sim.mutant import Mutant
from support.interruptions import ERRORS, Alarm, Ledger, await_points, signal_points
from support.swept_calls import check_read

pytestmark = pytest.mark.long

BATCHES = [[b"0"], [b"1", b"{oops", b"3"], [b"4"], [b"5"]]
COUNT = 6
SAMPLE = 20


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr("quorumlog.log.format.page.PAGE_RECORDS", 3)


@pytest.fixture
def client():
    with quorumlog.connect("memory:readers") as client:
        client.create_topic("in")
        with client.producer("in") as producer:
            for values in BATCHES:
                producer.send_many(values)
        yield client


@pytest.fixture
async def async_client(client):
    async with quorumlog.connect_async("memory:readers") as connected:
        yield connected


def checkpoint(client, auto_commit_s=5, **options):
    return client.consumer(
        "in", checkpoint="c", follow=False, auto_commit_s=auto_commit_s, **options
    )


def several(client, auto_commit_s=5, **options):
    return client.consumer(
        ["in"], checkpoint="c", follow=False, auto_commit_s=auto_commit_s, **options
    )


def group(client, auto_commit_s=5, **options):
    return client.consumer("in", group="g", follow=False, auto_commit_s=auto_commit_s, **options)


def begin_again(client, kind):
    if kind is not group:
        client.forget_checkpoint("in", "c")
    elif client.list_groups():
        client.group("g").reset("in", "earliest")


def rewind(consumer, kind):
    return consumer.seek(0, 0) if kind is checkpoint else consumer.seek("in", 0, 0)


def iterate(consumer, ledger):
    for record in consumer:
        ledger.add(record.offset)


def poll(consumer, ledger):
    while records := consumer.getmany(10)[:]:
        ledger.add(*(record.offset for record in records))


def by_batches(consumer, ledger):
    for batch in consumer.batches():
        # Only attributes: a call of the product would be interrupted after the batch has arrived.
        header = batch.batch.header
        ledger.add(*range(batch.start, header.base_offset + header.record_count))


def read_past_errors(read, consumer, ledger):
    while True:
        try:
            return read(consumer, ledger)
        except UndecodableValue as error:
            ledger.add(error.record.offset)


KINDS = pytest.mark.parametrize("kind", [checkpoint, several, group])


@KINDS
@pytest.mark.parametrize("read", [iterate, poll, by_batches])
def test_a_consumer_continues_after_an_exception(client, kind, read):
    with kind(client, codec=JSON) as consumer:
        for point in signal_points(*(ERRORS if read is poll else [Alarm]), sample=2 * SAMPLE):
            ledger = Ledger(range(COUNT))
            with point:
                read_past_errors(read, consumer, ledger)
            read_past_errors(read, consumer, ledger)
            ledger.check()
            rewind(consumer, kind)


@pytest.mark.parametrize("kind", [checkpoint, group])
def test_a_successor_misses_nothing_after_an_exception(client, kind):
    for point in signal_points(KeyboardInterrupt, sample=SAMPLE):
        ledger, consumer = Ledger(range(COUNT)), kind(client)
        with point:
            try:
                consumer.open()
                for record in consumer.getmany(10):
                    ledger.add(record.offset)
                consumer.commit()
                consumer.pause()
                consumer.resume()
                iterate(consumer, ledger)
            finally:
                consumer.close()
        consumer.__exit__(KeyboardInterrupt, None, None)  # `close` itself may have been interrupted
        with kind(client) as successor:
            iterate(successor, ledger)
        ledger.check(may_repeat=True)
        begin_again(client, kind)


@KINDS
def test_a_stop_neither_loses_nor_repeats_a_record(client, kind):
    for point in signal_points(KeyboardInterrupt, sample=SAMPLE):
        ledger = Ledger(range(COUNT))
        with kind(client) as consumer:
            with point.calling(consumer.stop):
                iterate(consumer, ledger)
            consumer.stop()
        with kind(client) as successor:
            iterate(successor, ledger)
        ledger.check()
        begin_again(client, kind)


def copy_single_records(consumer):
    while True:
        with consumer.transaction() as outputs:
            records = consumer.getmany(10, 1)
            for record in records:
                outputs.append("out", b"%d" % record.offset)
        if outputs.is_committed and not records:
            return


def copy_lists(consumer):
    """An interruption may have dropped a list. Then the next commit is refused, and rewinds."""
    while True:
        records = consumer.getmany(10, 3)
        with suppress(quorumlog.InvalidArgument), consumer.transaction(records) as outputs:
            for record in records:
                outputs.append("out", b"%d" % record.offset)
        if outputs.is_committed and not records:
            consumer.transaction().abort()  # the dropped list may have been the last
            if consumer.position("in", 0) == COUNT:
                return


@pytest.mark.parametrize("copy", [copy_single_records, copy_lists])
def test_an_interrupted_transaction_writes_each_output_once(client, copy):
    client.create_topic("out")
    with group(client, auto_commit_s=None) as consumer, client.consumer("out") as copies:
        for point in signal_points(Alarm, sample=SAMPLE):
            with point:
                copy(consumer)
            copy(consumer)
            assert [int(next(copies).value) for _ in range(COUNT)] == list(range(COUNT))
            rewind(consumer, group)
            consumer.commit()


@KINDS
@pytest.mark.parametrize("stops", [False, True])
async def test_a_cancelled_or_stopped_service_misses_nothing(client, async_client, kind, stops):
    async def serve(consumer, ledger):
        async with consumer:
            for record in await consumer.getmany(10):
                await asyncio.sleep(0)
                ledger.add(record.offset)
            await consumer.commit()
            async for record in consumer:
                await asyncio.sleep(0)
                ledger.add(record.offset)
            consumer.stop()

    for point in await_points(sample=SAMPLE // 2):
        ledger, consumer = Ledger(range(COUNT)), kind(async_client)
        await (point.calling(consumer.stop) if stops else point).run(serve(consumer, ledger))
        await consumer.close()
        await serve(kind(async_client), ledger)
        ledger.check(may_repeat=not stops)
        begin_again(client, kind)


@KINDS
async def test_a_consumer_continues_after_a_cancellation(async_client, kind):
    async def read(batches, ledger):
        async for batch in batches:
            ledger.add(*(record.offset for record in batch))

    async with kind(async_client) as consumer:
        for point in await_points():
            ledger, batches = Ledger(range(COUNT)), consumer.batches()
            await point.run(read(batches, ledger))
            await read(batches, ledger)
            ledger.check()
            await rewind(consumer, kind)


async def test_a_cancelled_arrow_stream_does_not_look_complete(async_client):
    async with checkpoint(async_client) as consumer:
        for point in await_points(sample=6):
            await check_read(point, consumer.to_arrow, len, [COUNT])


EVENT = {"data": {}, "type": "noted"}


def labels(items):
    return [item.version if isinstance(item, Event) else "caught up" for item in items]


@pytest.fixture(params=["client", "embedded"])
def store(request, tmp_path):
    if request.param == "client":
        yield request.getfixturevalue("client").event_store("events")
    else:
        with quorumlog.open_event_store(tmp_path) as opened:
            yield opened


@pytest.mark.parametrize("in_batches", [False, True])
@pytest.mark.parametrize("of_one_stream", [False, True])
def test_a_subscription_continues_after_an_exception(store, in_batches, of_one_stream):
    def read(subscription, items):
        while len(items) < 4:
            items += subscription.next_batch(10) if in_batches else [next(subscription)]

    for number, point in enumerate(signal_points(Alarm, sample=SAMPLE)):
        stream, items = f"s{number}", []
        store.append(stream, NewEvent(**EVENT), NewEvent(**EVENT))
        with store.subscribe(3 * number, stream=stream if of_one_stream else None) as subscription:
            store.append(stream, NewEvent(**EVENT))
            with point:
                read(subscription, items)
            assert subscription.position == 3 * number + min(len(items), 3)
            read(subscription, items)
        assert labels(items) == [0, 1, 2, "caught up"]


@pytest.mark.parametrize("stream", [None, "s"])
@pytest.mark.parametrize("stops", [False, True])
def test_a_waiting_subscription_is_interrupted_or_stopped(store, stream, stops):
    for version, point in enumerate(signal_points(KeyboardInterrupt, sample=SAMPLE)):
        with store.subscribe("latest", stream=stream) as subscription:
            next(subscription)
            with point.calling(subscription.stop) if stops else point, suppress(quorumlog.TimedOut):
                subscription.next_batch(0.002)
            store.append("s", NewEvent(**EVENT))
            expected = [] if subscription.is_stopped else [version]
            assert labels(itertools.islice(subscription, 1)) == expected


def test_the_wait_for_one_stream_of_an_embedded_store_is_interrupted_at_every_point(tmp_path):
    with quorumlog.open_event_store(tmp_path) as store:
        for version, point in enumerate(signal_points(KeyboardInterrupt, sample=1000)):
            with store.subscribe("latest", stream="s") as subscription:
                next(subscription)
                with point, suppress(quorumlog.TimedOut):
                    subscription.next_batch(0.02)
                store.append("s", NewEvent(**EVENT))
                assert labels(itertools.islice(subscription, 1)) == [version]


@pytest.mark.parametrize("stops", [False, True])
async def test_a_cancelled_or_stopped_subscription_has_no_gap(async_client, stops):
    async def read(subscription, ledger):
        async for item in subscription:
            ledger.add(*labels([item]))
            if ledger.is_complete:
                break

    store = async_client.event_store("events")
    await store.append("s", NewEvent(**EVENT), NewEvent(**EVENT))
    for point in await_points():
        ledger = Ledger([0, 1, "caught up"])
        async with store.subscribe() as first:
            await (point.calling(first.stop) if stops else point).run(read(first, ledger))
            if not ledger.is_complete:
                await read(store.subscribe(first.position) if stops else first, ledger)
        ledger.check()


def _moving_early(decode):
    def mutant(self, start):
        self.position.returned = self.end
        items = decode(self, start)
        self.position.returned = start
        return items

    return mutant


@pytest.mark.mutants
def test_a_position_that_moves_before_the_program_has_the_records_is_found(client):
    mutant = Mutant("position moves before decoding", RecordPage, "decode", _moving_early, 1)
    failure = mutant.failure_of(
        lambda: test_a_consumer_continues_after_an_exception(client, checkpoint, poll)
    )
    assert "instead of" in str(failure)
