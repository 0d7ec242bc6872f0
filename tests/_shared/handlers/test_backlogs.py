"""A slow or failing key holds up only itself, in virtual time."""

import asyncio
import random
import threading
from collections import Counter, defaultdict
from datetime import timedelta

import pytest

from quorumlog import JSON, InvalidArgument, RetryLater, StaleFencingToken, connect
from quorumlog._shared.handlers import read_ahead
from quorumlog.client.consuming import budget
from quorumlog.eventstore import NewEvent
from quorumlog.protocol.finished_ranges import FinishedRanges, decode_ranges, encode_ranges
from support.coordinators import on_nodes
from support.thorough import IS_THOROUGH
from support.waiting import until

both_kinds = pytest.mark.parametrize("kind", ["group", "checkpoint"])
all_modes = pytest.mark.parametrize(
    ("concurrency", "batch_size"), [(1, None), (1, 7), (4, None), (3, 7)]
)


async def fill(client, count, partitions=1, keys=10, topic="in"):
    """Each partition gets ``count`` records, whose key is their offset modulo ``keys``."""
    await client.create_topic(topic, partitions=partitions)
    async with client.producer(topic) as producer:
        for partition in range(partitions):
            for n in range(count):
                key = str(n % keys) if keys else None
                await producer.produce(b"[%d]" % n, key=key, partition=partition)


def reader(client, kind="group", topics=("in",), **options):
    options = {"follow": False, "codec": JSON, **options}
    if kind == "group":
        return client.consumer(list(topics), group="g", **options)
    return client.consumer(list(topics), checkpoint="c", **options)


def listed(given):
    return given if isinstance(given, list) else [given]


async def work_for(duration_s, opened, handler, **options):
    async with opened as consumer:
        asyncio.get_running_loop().call_later(duration_s, consumer.stop)
        await consumer.work(handler, **options)


async def remaining(client):
    offsets = []

    async def note(record):
        offsets.append(record.offset)

    await work_for(60, reader(client), note)
    return offsets


@both_kinds
@all_modes
@on_nodes(1)
async def test_a_failing_key_stops_only_its_partition_at_the_window(
    cluster, client, kind, concurrency, batch_size, monkeypatch
):
    monkeypatch.setattr(read_ahead, "WINDOW_RECORDS", 400)
    monkeypatch.setattr(read_ahead, "READ_RECORDS", 20)
    await fill(client, 600, partitions=3)
    done = Counter()

    async def handle(given):
        if any((each.partition, each.key) == (0, b"3") for each in listed(given)):
            raise ConnectionError
        done.update(each.partition for each in listed(given))

    options = {"concurrency": concurrency, "batch_size": batch_size, "retry_delay_s": 100}
    await work_for(
        5, reader(client, kind), handle, max_attempts=9, dead_letter_topic="d", **options
    )
    assert (done[1], done[2]) == (600, 600)
    assert done[0] == 3 if concurrency == 1 else 360 <= done[0] <= 420


@pytest.mark.parametrize("error", [RetryLater, ConnectionError])
@on_nodes(1)
async def test_a_batch_that_keeps_failing_lets_its_other_keys_go(cluster, client, error):
    await fill(client, 100, partitions=4, keys=50)
    done = []

    async def handle(records):
        if any((each.partition, each.key) == (0, b"3") for each in records):
            raise error
        done.extend(records)

    await work_for(25, reader(client), handle, concurrency=2, batch_size=500, max_attempts=9)
    assert len(done) == 398


@on_nodes(1)
async def test_an_outage_does_not_grind_batches_into_single_records(cluster, client):
    await fill(client, 1000, keys=0)
    ends_at_s, sizes = cluster.loop.time() + 8, []

    async def handle(records):
        if cluster.loop.time() < ends_at_s:
            raise RetryLater(delay_s=0.5)
        sizes.append(len(records))

    await work_for(60, reader(client), handle, concurrency=2, batch_size=500)
    assert sum(sizes) == 1000
    assert len(sizes) <= 40 + 8  # a streak, and a probe for each second


@both_kinds
@on_nodes(1)
async def test_stalled_partitions_give_up_their_pages(cluster, client, kind, monkeypatch):
    monkeypatch.setattr(budget, "LIMIT_BYTES", 100_000)
    monkeypatch.setattr(budget, "RESERVE_BYTES", 10_000)
    monkeypatch.setattr(read_ahead, "READ_RECORDS", 8)
    await client.create_topic("in", partitions=8)
    for partition in range(8):
        for first in range(0, 100, 5):
            values = [random.Random(first + n).randbytes(1000) for n in range(5)]
            await client.append_at("in", partition, first, values)
    done = defaultdict(list)

    async def handle(record):
        assert not consumer.paused
        if record.partition != 7 and len(done[7]) < 100:
            raise RetryLater
        done[record.partition].append(record.offset)

    consumer = reader(client, kind, codec=None, max_bytes=10_000, prefetch_bytes=100_000)
    await work_for(60, consumer, handle)
    assert list(done.values()) == [list(range(100))] * 8


@both_kinds
@pytest.mark.parametrize("concurrency", [1, 3])
@on_nodes(1)
async def test_a_new_record_does_not_wait_for_another_backlog(cluster, client, kind, concurrency):
    await fill(client, 3000, partitions=2)
    await client.create_topic("urgent")
    topics = []

    async def handle(record):
        topics.append(record.topic)
        if len(topics) == 5:
            await client.append_at("urgent", 0, 0, [b"1"])
        await asyncio.sleep(0.2)

    opened = reader(client, kind, ["in", "urgent"], follow=True)
    await work_for(5, opened, handle, concurrency=concurrency)
    assert topics.index("urgent") < 13


@pytest.mark.parametrize("slow", ["handler", "callback"])
@on_nodes(1)
async def test_partitions_that_stay_are_read_during_a_rebalance(cluster, client, slow):
    await fill(client, 1, partitions=2)
    may_end, seen = asyncio.Event(), []

    async def handle(record):
        seen.append(record.offset)
        if record.offset == 0 and slow == "handler":
            await may_end.wait()

    first = reader(client, follow=True, on_revoked=lambda _: may_end.wait())
    working = asyncio.create_task(work_for(8, first, handle, concurrency=4))
    await until(lambda: len(seen) == 2)
    async with reader(client, follow=True):
        await asyncio.sleep(2)
        for partition in 0, 1:
            await client.append_at("in", partition, 1, [b"1"])
        await asyncio.sleep(2)
        assert seen == [0, 0, 1]
        may_end.set()
        await working


@both_kinds
@on_nodes(1)
async def test_pause_and_seek_apply_to_the_next_record(cluster, client, kind):
    await fill(client, 100)
    seen, seeks = [], {20: 90, 92: 91}

    def resume():
        seen.append("resume")
        consumer.resume()

    async def handle(record):
        seen.append(record.offset)
        if record.offset == 10:
            consumer.pause()
            cluster.loop.call_later(2, resume)
        if record.offset in seeks:
            await consumer.seek("in", 0, seeks.pop(record.offset))

    consumer = reader(client, kind)
    await work_for(60, consumer, handle)
    assert seen == [*range(11), "resume", *range(11, 21), 90, 91, 92, *range(91, 100)]


@on_nodes(1)
async def test_a_seek_keeps_an_earlier_record_that_waits_for_its_retry(cluster, client):
    await fill(client, 100, keys=2)
    calls = []

    async def handle(record):
        calls.append(record.offset)
        if calls == [0]:
            raise RetryLater
        if record.offset == 3:
            await consumer.seek("in", 0, 99)

    consumer = reader(client)
    await work_for(60, consumer, handle, concurrency=2)
    assert calls == [0, 1, 3, 99, 0, 2]


@both_kinds
@pytest.mark.parametrize("second_offset", [6, 7, 9])
@on_nodes(1)
async def test_a_seek_skips_nothing_that_another_handler_has_sought_back_to(
    cluster, client, kind, second_offset
):
    await fill(client, 10)
    seeks, handled = {5: 5, 6: second_offset}, []
    has_second_begun, has_first_sought = asyncio.Event(), asyncio.Event()

    async def handle(record):
        if (offset := seeks.pop(record.offset, None)) is None:
            handled.append(record.offset)
        elif record.offset == 5:
            await has_second_begun.wait()
            await consumer.seek("in", 0, offset)
            has_first_sought.set()
            await asyncio.sleep(1)
        else:
            has_second_begun.set()
            await has_first_sought.wait()
            await consumer.seek("in", 0, offset)

    consumer = reader(client, kind)
    await work_for(60, consumer, handle, concurrency=2)
    assert sorted(handled) == list(range(10))


def test_a_seek_in_a_thread_skips_nothing_that_another_handler_has_sought_back_to():
    unseen, handled = {5, 6}, []
    has_second_begun, has_first_sought, has_second_sought = (threading.Event() for _ in range(3))

    def handle(record):
        if record.offset not in unseen:
            handled.append(record.offset)
            return
        unseen.remove(record.offset)
        if record.offset == 5:
            assert has_second_begun.wait(30)
            consumer.seek(0, 5)
            has_first_sought.set()
            assert has_second_sought.wait(30)
        else:
            has_second_begun.set()
            assert has_first_sought.wait(30)
            consumer.seek(0, 6)
            has_second_sought.set()

    with connect("memory:") as client:
        client.create_topic("in")
        with client.producer("in") as producer:
            producer.send_many([(str(n), b"") for n in range(10)])
        with client.consumer("in", group="g", follow=False) as consumer:
            consumer.work(handle, concurrency=2)
    assert sorted(handled) == list(range(10))


@both_kinds
@on_nodes(1)
async def test_a_late_seek_back_repeats_only_what_it_asks_for(cluster, client, kind):
    await fill(client, 10)
    seeks, calls = {2: 2, 6: 6}, []

    async def handle(record):
        calls.append(record.offset)
        if (offset := seeks.pop(record.offset, None)) is not None:
            await asyncio.sleep(offset)
            await consumer.seek("in", 0, offset)

    consumer = reader(client, kind)
    await work_for(60, consumer, handle, concurrency=3)
    assert [calls.count(offset) for offset in range(10)] == [1, 1, 2, 2, 2, 2, 2, 3, 3, 3]


@both_kinds
@on_nodes(1)
async def test_the_last_seek_of_one_handler_counts(cluster, client, kind):
    await fill(client, 10)
    calls = []

    async def handle(record):
        calls.append(record.offset)
        if record.offset == 2:
            await consumer.seek("in", 0, 0)
            await consumer.seek("in", 0, 8)

    consumer = reader(client, kind)
    await work_for(60, consumer, handle)
    assert calls == [0, 1, 2, 8, 9]


@pytest.mark.parametrize("kind", ["group", "queue"])
@on_nodes(1)
async def test_slow_retries_leave_time_for_other_records(cluster, client, kind):
    await fill(client, 220, keys=0)
    done = []

    async def handle(record):
        await asyncio.sleep(1 if record.offset < 20 else 0.01)
        if record.offset < 20:
            raise RetryLater(delay_s=0.1)
        done.append(record.offset)

    opened = client.queue("in", "q") if kind == "queue" else reader(client)
    await work_for(30, opened, handle, concurrency=3)
    assert len(done) == 200


@on_nodes(1)
async def test_healthy_records_are_found_if_every_batch_is_postponed(cluster, client):
    await fill(client, 3000, keys=0)
    done = []

    async def handle(records):
        if any(each.offset % 20 == 7 for each in records):
            raise RetryLater(delay_s=timedelta(seconds=1))
        done.extend(records)

    await work_for(20, reader(client), handle, concurrency=4, batch_size=500)
    assert len(done) == 2850


@on_nodes(1)
async def test_a_compacted_dead_letter_topic_is_refused(cluster, client):
    await fill(client, 1)
    await client.create_topic("d", config={"cleanup": "compact"})
    with pytest.raises(InvalidArgument, match="only the last dead letter"):
        await work_for(60, reader(client), fail_always, dead_letter_topic="d")


@on_nodes(1)
async def test_the_callbacks_of_a_subscription_can_say_not_now(cluster, client):
    store, saved, ends_at_s = client.event_store("e"), [], cluster.loop.time() + 4
    await store.append("s", NewEvent({}, "good"), NewEvent({}, "bad"))

    def save(what, *_):
        if cluster.loop.time() < ends_at_s:
            raise RetryLater
        saved.append(getattr(what, "type", what))

    async def handle(event):
        assert event.type == "good"

    await work_for(8, store.subscribe(), handle, on_commit=save, on_dead_letter=save)
    assert (saved.count("bad"), saved[-1]) == (1, 2)


async def fail_always(_):
    raise ValueError


@on_nodes(1)
async def test_redriven_records_that_fail_again_hold_up_no_others(cluster, client):
    await fill(client, 80, keys=0)
    await work_for(60, reader(client), fail_always, concurrency=8, dead_letter_topic="d")
    await client.group("g").redrive("in")
    seen = []

    async def handle(record):
        seen.append(record.offset)
        if len(seen) == 30:
            await client.append_at("in", 0, 80, [b"1"])
        raise ValueError

    await work_for(3, reader(client, follow=True), handle, concurrency=2, max_attempts=9)
    assert 80 in seen
    await client.group("g").reset("in", "latest")
    with pytest.raises(ValueError, match=r"record in/0@0 \(redriven\)"):
        await work_for(3, reader(client), fail_always)


@on_nodes(1)
async def test_a_redrive_observes_a_pause_and_passes_a_postponed_record(cluster, client):
    await fill(client, 410, keys=0)
    done = []

    async def handle(record):
        assert not consumer.paused
        if record.offset in (5, 205):
            raise RetryLater
        done.append(record.offset)

    async with reader(client) as consumer:
        await consumer.work(fail_always, concurrency=50, dead_letter_topic="d")
        await client.group("g").redrive("in")
        consumer.pause()
        cluster.loop.call_later(0.5, consumer.resume)
        await work_for(10, consumer, handle, concurrency=4)
    assert len(done) == 408
    assert await remaining(client) == [5, 205]


@on_nodes(1)
async def test_a_deleted_dead_letter_topic_is_created_again(cluster, client):
    async def handle(record):
        if record.offset == 2:
            await client.delete_topic("d")
        raise ValueError

    await fill(client, 5)
    await work_for(60, reader(client), handle, dead_letter_topic="d")
    assert (await client.group("g").describe()).dead_letters == {"in": 3}
    assert [each.record.offset async for each in client.group("g").dead_letters("in")] == [2, 3, 4]


async def stop_with_a_waiting_key(client):
    async def handle(record):
        if record.key == b"3":
            raise RetryLater

    await fill(client, 100)
    await work_for(3, reader(client), handle, concurrency=2)
    await work_for(3, reader(client), handle)


@on_nodes(1)
async def test_a_stop_repeats_no_finished_record(cluster, client):
    await stop_with_a_waiting_key(client)
    assert await remaining(client) == list(range(3, 100, 10))
    assert await reader(client)._member.table.list("finished/") == []


@on_nodes(1)
async def test_a_reset_to_the_same_position_ends_the_finished_ranges(cluster, client):
    await stop_with_a_waiting_key(client)
    await client.group("g").reset("in", 3)
    assert await remaining(client) == list(range(3, 100))


@on_nodes(1)
async def test_a_dropped_topic_leaves_no_finished_ranges(cluster, client):
    await stop_with_a_waiting_key(client)
    await client.group("g").drop_topic("in")
    assert await reader(client)._member.table.list("finished/") == []


@on_nodes(1)
async def test_finished_ranges_skip_no_record_that_is_newer_than_they_are(cluster, client):
    """As after a restore that has the commit, but not all of its records."""
    await stop_with_a_waiting_key(client)
    table = reader(client)._member.table
    [entry] = await table.list("finished/")
    ranges = FinishedRanges((4, 200), decode_ranges(entry.value, 3).time_ms)
    transaction = table.transaction().put(entry.key.replace("finished/", "position/"), b"3")
    await transaction.put(entry.key, encode_ranges(ranges, 3)).commit()
    await client.append_at("in", 0, 100, [b"1"])
    assert 100 in await remaining(client)


@pytest.mark.parametrize("concurrency", [1, 2])
@on_nodes(1)
async def test_the_successors_of_a_lost_output_are_repeated_with_it(cluster, client, concurrency):
    """Otherwise the next run would leave the key in the state of the earlier record."""
    await fill(client, 4, keys=1)
    await client.fence("t", 0, 2)
    producer = client.producer("t", fencing_token=1)

    async def handle(record):
        if record.offset == 0:
            await producer.produce(b"")

    with pytest.raises(StaleFencingToken):
        await work_for(60, reader(client), handle, concurrency=concurrency)
    producer.abort()
    assert await remaining(client) == [0, 1, 2, 3]


def test_the_stored_form_of_finished_ranges():
    stored = b'{"position":3,"lengths":[1,9,2,5],"time_ms":77}'
    ranges = FinishedRanges((4, 13, 15, 20), 77)
    assert (encode_ranges(ranges, 3), decode_ranges(stored, 3)) == (stored, ranges)
    for other in (
        stored.replace(b"3", b"4"),
        stored.replace(b",5", b""),
        stored.replace(b"9", b"-9"),
    ):
        assert not decode_ranges(other, 3).edges


@pytest.mark.parametrize(("concurrency", "keys"), [(1, 10), (4, 0), (4, 1), (4, 30)])
@pytest.mark.parametrize(("bad", "most"), [({0}, 21), ({333}, 23), (set(range(60)), 60 * 8)])
@on_nodes(1)
async def test_a_failed_batch_is_halved(cluster, client, concurrency, keys, bad, most):
    await fill(client, 500, keys=keys)
    calls, done = [], []

    async def handle(records):
        calls.append([each.value.pop() for each in records])
        if bad.intersection(calls[-1]):
            raise ValueError
        done.extend(calls[-1])

    options = {"max_attempts": 3, "retry_delay_s": 0, "dead_letter_topic": "d"}
    await work_for(600, reader(client), handle, concurrency=concurrency, batch_size=500, **options)
    assert sorted(done) == sorted(set(range(500)) - bad)
    assert await client.offset("d", 0, "latest") == len(bad)
    assert len(calls) <= most


@pytest.mark.parametrize("batch_size", [None, 100])
@on_nodes(1)
async def test_an_outage_does_not_use_up_the_attempts_of_the_window(cluster, client, batch_size):
    await fill(client, 2000, keys=0)

    async def handle(_):
        raise ConnectionError

    options = {"concurrency": 4, "batch_size": batch_size, "dead_letter_topic": "d"}
    await work_for(12, reader(client), handle, max_attempts=4, **options)
    assert 0 < await client.offset("d", 0, "latest") < 50


@all_modes
@pytest.mark.parametrize("seed", range(8 if IS_THOROUGH else 2))
@on_nodes(1)
async def test_a_bad_day_handles_each_record_once_and_in_order(
    cluster, client, concurrency, batch_size, seed, monkeypatch
):
    rng = random.Random(seed)
    monkeypatch.setattr(read_ahead, "WINDOW_RECORDS", rng.choice([10, 1000]))
    monkeypatch.setattr(read_ahead, "READ_RECORDS", rng.choice([6, 1000]))
    await fill(client, 120, partitions=3, keys=rng.choice([0, 2, 25]))
    bad, done = set(rng.sample(range(120), 3)), []

    async def member():
        async def handle(given):
            values = [each.value.pop() for each in listed(given)]
            await asyncio.sleep(rng.choice([0, 0, 0.01, 0.3]))
            if rng.random() < 0.05:
                consumer.pause("in", rng.randrange(3))
                cluster.loop.call_later(rng.random(), consumer.resume)
            if rng.random() < 0.1:
                raise RetryLater(delay_s=rng.choice([None, 0, 2]))
            if bad.intersection(values):
                raise ValueError
            done.extend(listed(given))

        options = {"max_attempts": 2, "retry_delay_s": 0.1, "dead_letter_topic": "d"}
        options |= {"concurrency": concurrency, "batch_size": batch_size}
        for duration_s in [*(rng.uniform(0.3, 3) for _ in range(5)), 600]:
            consumer = reader(client)
            await work_for(duration_s, consumer, handle, **options)

    await asyncio.gather(member(), member())
    good = [(at, offset) for at in range(3) for offset in range(120) if offset not in bad]
    assert sorted((each.partition, each.offset) for each in done) == good
    assert await client.offset("d", 0, "latest") == 9
    by_key = defaultdict(list)
    for each in done:
        by_key[each.partition, concurrency > 1 and (each.key or each.offset)].append(each.offset)
    assert all(offsets == sorted(offsets) for offsets in by_key.values())
