"""What a member commits when its program fails, is stopped, or reads to the end."""

import asyncio
import signal
import sys
import threading
from contextlib import closing, suppress
from itertools import islice

import pytest

import quorumlog
from quorumlog import QuorumlogError
from quorumlog.client.groups.member import Member
from sim.mutant import Mutant
from support.waiting import wait_for


@pytest.fixture
def client():
    with quorumlog.connect("memory:ending") as client:
        client.create_topic("in")
        with client.producer("in") as producer:
            producer.send_many([b"order"] * 10)
        yield client


def committed(client):
    return sum(each.position for each in client.group("g").describe().partitions)


def handle(record):
    if record.offset == 3:
        raise ConnectionError


def fails(consumer):
    with closing(consumer):
        while True:
            handle(next(consumer))


def catches(consumer):
    with closing(consumer), suppress(ConnectionError):
        for _, record in enumerate(consumer):
            handle(record)


def catches_while_polling(consumer):
    with consumer, suppress(ConnectionError):
        for record in consumer.getmany(10):
            handle(record)


def catches_in_a_batch(consumer):
    with consumer, suppress(ConnectionError):
        for record in consumer.next_batch():
            handle(record)


def stops_within_a_list(consumer):
    with consumer:
        for _ in consumer.getmany(10):
            consumer.stop()
            break


def closes_in_a_signal_handler(consumer):
    previous = signal.signal(signal.SIGUSR2, lambda *_: (consumer.close(), sys.exit(0)))
    try:
        list(islice(consumer, 4))
        signal.raise_signal(signal.SIGUSR2)
    finally:
        signal.signal(signal.SIGUSR2, previous)


def breaks(consumer):
    for record in consumer:
        if record.offset == 3:
            break
    consumer.close()


def slices(consumer):
    with closing(consumer):
        for record in islice(consumer, 3):
            handle(record)
        next(record for record in consumer)


def polls(consumer):
    with closing(consumer):
        records = consumer.getmany(10, 4)
        assert [record.offset for record in records] == [0, 1, 2, 3]


def sorts_a_poll(consumer):
    with consumer, suppress(ConnectionError):
        for record in sorted(consumer.getmany(10), key=lambda each: each.offset):
            handle(record)


def stops(consumer):
    with consumer:
        for record in consumer:
            if record.offset == 3:
                consumer.stop()


FINISHED = {
    **dict.fromkeys([fails, catches, closes_in_a_signal_handler, breaks, slices], 3),
    **dict.fromkeys([catches_while_polling, catches_in_a_batch, stops_within_a_list], 0),
    **dict.fromkeys([polls, sorts_a_poll], 0),
    stops: 4,  # which asks for more after its last record
}


@pytest.mark.parametrize("program", FINISHED)
def test_a_close_never_commits_the_last_records(client, program):
    with suppress(ConnectionError, SystemExit):
        program(client.consumer("in", group="g", auto_commit_s=5))
    assert committed(client) == FINISHED[program]
    assert not client.group("g").describe().members


@pytest.mark.parametrize("program", FINISHED)
def test_the_close_of_a_checkpoint_never_commits_the_last_records(client, program):
    with suppress(ConnectionError, SystemExit):
        program(client.consumer("in", checkpoint="c", auto_commit_s=5))
    assert client.checkpoints("in")["c"] == {0: FINISHED[program]}


@pytest.mark.mutants
def test_a_close_that_commits_the_unfinished_record_is_found(client):
    def count_all(positions_at_close):
        return lambda member, *rest: member.mark_processed() or positions_at_close(member, *rest)

    mutant = Mutant("close counts all records", Member, "_positions_at_close", count_all, 1)
    failure = mutant.failure_of(lambda: test_a_close_never_commits_the_last_records(client, fails))
    assert "4 == 3" in str(failure)


@pytest.mark.parametrize("error", [None, ConnectionError, LookupError])
async def test_an_async_close_never_commits_the_last_record(client, error):
    async with quorumlog.connect_async("memory:ending") as async_client:
        consumer = async_client.consumer("in", group="g", auto_commit_s=5)
        with suppress(LookupError):
            try:
                async for record in consumer:
                    await asyncio.sleep(0)
                    if record.offset == 3:
                        if error:
                            raise error
                        break
            except ConnectionError:
                pass
            finally:
                await consumer.close()
    assert committed(client) == 3


def test_a_callback_does_not_commit_the_unfinished_record(client):
    consumer = client.consumer(
        "in", group="g", auto_commit_s=None, on_revoked=lambda _: consumer.commit()
    )
    catches(consumer)
    assert committed(client) == 3


def test_a_callback_does_not_undo_the_commit_of_the_last_record(client):
    consumer = client.consumer(
        "in", group="g", auto_commit_s=None, on_revoked=lambda _: consumer.commit()
    )
    with consumer:
        consumer.commit(next(consumer))
    assert committed(client) == 1


@pytest.mark.parametrize("options", [{"group": "g"}, {"checkpoint": "c"}])
def test_another_thread_stops_a_consumer_that_waits(client, options):
    def serve():
        with consumer:
            seen.extend(consumer)

    seen, consumer = [], client.consumer("in", auto_commit_s=5, **options)
    thread = threading.Thread(target=serve)
    thread.start()
    wait_for("all records", lambda: len(seen) == 10)
    consumer.stop()
    thread.join()
    consumer.stop()
    with client.consumer("in", follow=False, auto_commit_s=5, **options) as successor:
        assert list(successor) == []


@pytest.mark.parametrize("options", [{"group": "g"}, {"checkpoint": "c"}])
def test_the_input_of_a_lost_output_is_not_committed(client, options):
    client.create_topic("out")
    producer = client.producer("out")
    producer.send(b"first")
    client.delete_topic("out")
    consumer = client.consumer("in", auto_commit_s=5, **options)
    producer.produce(next(consumer).value)
    next(consumer)
    with pytest.raises(QuorumlogError, match="out"):
        consumer.close()
    producer.abort()
    with client.consumer("in", auto_commit_s=5, **options) as successor:
        assert next(successor).offset == 0


def test_a_commit_sends_what_send_many_has_read_from_the_consumer(client):
    def copies():
        for record in consumer:
            yield record.value
            if record.offset == 4:
                consumer.commit()
                assert client.offset("out", 0, "latest") == 5

    client.create_topic("out")
    with (
        client.consumer("in", group="g", follow=False, auto_commit_s=5) as consumer,
        client.producer("out") as out,
    ):
        assert out.send_many(copies()).record_count == 10
    assert committed(client) == client.offset("out", 0, "latest") == 10


def test_the_inputs_of_a_failed_send_many_are_not_committed(client):
    client.create_topic("out")
    consumer, producer = client.consumer("in", group="g", auto_commit_s=5), client.producer("out")
    with pytest.raises(ConnectionError), consumer, producer:
        producer.send_many(handle(record) or record.value for record in consumer)
    assert committed(client) == client.offset("out", 0, "latest") == 0


def test_a_group_reads_to_the_end_that_it_had_when_it_was_opened(client):
    with client.producer("in") as producer:
        for first, options in ((0, {"follow": False}), (10, {"end": "latest"})):
            with client.consumer("in", group="g", auto_commit_s=5, **options) as consumer:
                copies = [producer.send(record.value).offset for record in consumer]
                assert consumer.is_stopped
            assert copies == list(range(first + 10, first + 20))


@pytest.mark.long
@pytest.mark.parametrize("auto_commit_s", [3600, None])
async def test_members_without_follow_share_the_records_and_all_end(client, auto_commit_s):
    async def read():
        consumer = async_client.consumer(
            "many", group="g", follow=False, auto_commit_s=auto_commit_s
        )
        async with consumer:
            await joined.wait()
            seen.update([record.value async for record in consumer])
            await consumer.commit()

    client.create_topic("many", partitions=2)
    with client.producer("many") as producer:
        producer.send_many((b"%d" % number, b"%d" % number) for number in range(20))
    seen, joined = set(), asyncio.Barrier(3)
    async with quorumlog.connect_async("memory:ending") as async_client:
        await asyncio.gather(read(), read(), read())
    assert len(seen) == committed(client) == 20


@pytest.mark.long
def test_an_idle_member_without_follow_ends_when_its_topic_is_deleted(client):
    with client.consumer("in", group="g", auto_commit_s=5) as owner:
        next(owner)
        with client.consumer("in", group="g", follow=False, auto_commit_s=5) as idle:
            client.delete_topic("in")
            assert list(idle) == []
