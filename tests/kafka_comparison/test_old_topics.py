"""Each client with topics that have expired, were compacted, uploaded, or created again."""

from dataclasses import replace
from datetime import timedelta

from kafka_comparison.differences import Difference
from support.comparison.clients import IDEMPOTENT, with_each_client
from support.comparison.markers import SCENARIOS
from support.comparison.requests import OK, WireProducer, code, delete_records, fetched, found
from support.comparison.system import EARLIEST, LATEST, eventually
from support.kafka_batches import TIME_MS, Sent, built
from support.kafka_clients import CLIENTS
from support.kafka_wire import batch_of, fetch_request, schema

pytestmark = SCENARIOS

COMPACTED = {
    "cleanup.policy": "compact",
    "min.compaction.lag.ms": "0",
    "max.compaction.lag.ms": "500",
    "min.cleanable.dirty.ratio": "0",
    "delete.retention.ms": "1",
    "segment.bytes": str(1 << 20),
}


def offsets_and_values(records):
    return [(each.offset, each.value) for each in records]


async def test_a_quiet_producer_goes_on_after_its_records_have_expired(single, topic):
    async def scenario(system, seen):
        async def use(client):
            name = f"{topic}-{client.name}"
            await system.create_topic(name, settings={"retention.ms": "500"})
            async with client.producer(system.servers, name) as producer:
                errors = await producer.send([("k", "before")])
                await system.wait_until_expired(name, 1)
                errors += await producer.send([("k", "after")])
            async with system.wire() as wire:
                return errors, found(await wire.offset_at(name, LATEST))

        await with_each_client(seen, "has these errors and this end", use, ([], 2))

    await single.compare(scenario)


async def test_a_quiet_producer_goes_on_after_an_upload_and_all_is_read(single, topic):
    async def scenario(system, seen):
        async def use(client):
            name = f"{topic}-{client.name}"
            await system.create_uploading_topic(name)
            async with client.producer(system.servers, name) as producer:
                errors = await producer.send([("k", "a"), ("k", "b")])
                await system.wait_until_uploaded(name, 2)
                errors += await producer.send([("k", "c")])
            return errors or offsets_and_values(await client.consume(system.servers, name, 2, 1))

        await with_each_client(seen, "writes and reads", use, [(1, "b"), (2, "c")])

    await single.compare(scenario)


async def test_an_idempotent_producer_goes_on_in_a_topic_that_was_created_again(single, topic):
    async def scenario(system, seen):
        async def use(client):
            name = f"{topic}-{client.name}"
            await system.create_topic(name)
            async with client.producer(system.servers, name) as producer:
                errors = await producer.send([("k", "old")])
                await system.delete_topic(name)
                await system.create_topic(name)
                errors += await producer.send([("k", "new")])
            return errors, await system.stored(name)

        expected = [], [(0, b"new")]
        await with_each_client(seen, "has these errors and records", use, expected, IDEMPOTENT)

    await single.compare(scenario)


async def test_librdkafka_goes_on_reading_a_topic_that_was_created_again(single, topic):
    async def scenario(system, seen):
        async def epoch():
            async with system.wire() as wire:
                return (await wire.metadata([topic])).topics[0].partitions[0].leader_epoch

        async def produce(*values):
            async with system.wire() as wire:
                assert code(await wire.produce(topic, batch_of(*values))) == OK

        await system.create_topic(topic)
        first_epoch = await epoch()
        # Our node reopens the partition for this setting, which raises its epoch.
        pb = schema("incremental_alter_configs", 1)
        size = pb.AlterableConfig(name="segment.bytes", config_operation=0, value=str(1 << 20))
        resource = pb.AlterConfigsResource(resource_type=2, resource_name=topic, configs=(size,))
        request = pb.IncrementalAlterConfigsRequest(resources=(resource,), validate_only=False)
        await system.call(request)

        async def has_later_epoch():
            return system is single.kafka or await epoch() > first_epoch

        await eventually("a later epoch", has_later_epoch)
        await system.leader(topic)
        await produce(b"old", b"old")
        async with CLIENTS["confluent-kafka"].consumer(system.servers, topic) as consumer:
            await consumer.take(2)
            await system.delete_topic(topic)
            await system.create_topic(topic)
            await produce(b"new")
            seen("the running consumer reads", offsets_and_values(await consumer.take(1)), new)
        seen("the topic has an epoch", await epoch() >= 0, True, without_epochs)

        async def read(client):
            return offsets_and_values(await client.consume(system.servers, topic, 1))

        await with_each_client(seen, "starts and reads", read, new)

    new, without_epochs = [(0, "new")], Difference.RECREATED_TOPICS_HIDE_EPOCHS.here(False)
    await single.compare(scenario)


async def test_a_group_whose_position_was_deleted_continues_at_the_start(single, topic):
    async def scenario(system, seen):
        async def use(client):
            name = f"{topic}-{client.name}"
            await system.create_topic(name)
            async with system.wire() as wire:
                await wire.produce(name, batch_of(b"0"))
                read = await client.consume_in_group(system.servers, name, name, 1)
                await wire.produce(name, batch_of(b"1", b"2", b"3"))
                await delete_records(wire, name, 3)
            read += await client.consume_in_group(system.servers, name, name, 1)
            return offsets_and_values(read)

        await with_each_client(seen, "reads", use, [(0, "0"), (3, "3")])

    await single.compare(scenario)


async def test_a_compacted_topic_gets_more_partitions(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic, settings={"cleanup.policy": "compact"})
        pb = schema("create_partitions", 3)
        wanted = (pb.CreatePartitionsTopic(name=topic, count=2, assignments=None),)
        timeout = timedelta(seconds=30)
        request = pb.CreatePartitionsRequest(topics=wanted, timeout=timeout, validate_only=False)
        seen("the result", code((await system.call(request)).results[0]), OK)

    await single.compare(scenario)


async def write_batches(system, topic, minute, *batches):
    """Write batches of keys and values, with times that are a minute apart from ``minute`` on.
    Kafka starts a new segment by these times, and compacts all segments but the last."""
    async with system.wire() as wire:
        for number, pairs in enumerate(batches, minute):
            records = [Sent(value, key, time_ms=TIME_MS + number * 60_000) for key, value in pairs]
            assert code(await wire.produce(topic, built(records))) == OK


async def wait_until_removed(system, topic, *offsets):
    async def are_gone():
        return not any(offset in offsets for offset, _ in await system.stored(topic))

    await eventually(f"the compaction of {topic}", are_gone)


async def create_with_holes(system, topic):
    """Leaves the offsets 1, 8, 9 and 10. The holes are at the start of a batch, of whole batches,
    and of a tombstone. Kafka removes that in a later pass than the value of its key."""
    # Two of these do not fit into one segment, so a hole also ends a segment.
    large = b"x" * 700_000
    await system.create_topic(topic, settings=COMPACTED)
    await write_batches(
        system,
        topic,
        0,
        [(b"a", b"0"), (b"rare", large)],
        [(b"a", b"2"), (b"a", b"3"), (b"gone", b"4")],
        [(b"a", large)],
        [(b"gone", None)],
        [(b"b", b"7"), (b"a", large), (b"b", b"9")],
    )
    await wait_until_removed(system, topic, 4)
    await write_batches(system, topic, 10, [(b"last", b"10")])
    await wait_until_removed(system, topic, 0, 2, 3, 5, 6, 7)


async def test_consumers_pass_the_holes_of_a_compacted_topic(single, topic):
    left = [1, 8, 9, 10]

    async def scenario(system, seen):
        await create_with_holes(system, topic)
        async with system.wire() as wire:

            async def next_record(offset):
                [partition] = await wire.fetch(topic, offset)
                return min((at for at in fetched(partition) if at >= offset), default=None)

            nexts = [await next_record(offset) for offset in range(11)]
            seen("the first record of a fetch at each offset", nexts, [1, 1, *[8] * 7, 9, 10])
            seen("the start", found(await wire.offset_at(topic, EARLIEST)), 0)
            seen("the first record by time", found(await wire.offset_at(topic, 0)), 1)

        async def read_from(offset, count, client):
            records = await client.consume(system.servers, topic, count, offset)
            return [each.offset for each in records]

        await with_each_client(seen, "reads all", lambda it: read_from(0, 4, it), left)
        await with_each_client(seen, "begins in a hole", lambda it: read_from(3, 3, it), left[1:])

    await single.compare(scenario)


async def test_a_changelog_that_ends_in_an_old_tombstone_is_read_to_its_end(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic, settings=COMPACTED)
        await write_batches(system, topic, 0, [(b"anna", b"0"), (b"ben", b"1")], [(b"ben", None)])
        # This takes until a younger tombstone has been removed.
        await create_with_holes(system, f"{topic}-clock")

        async def restore(client):
            """As a stream processor does, which waits for the last offset."""
            state, offset = {}, None
            async with client.consumer(system.servers, topic) as consumer:
                while offset != 2:
                    [record] = await consumer.take(1)
                    state[record.key], offset = record.value, record.offset
            return state

        await with_each_client(seen, "restores", restore, {"anna": "0", "ben": None})

    await single.compare(scenario)


async def test_uploaded_records_on_the_wire(single, topic):
    async def scenario(system, seen):
        await system.create_uploading_topic(topic)
        async with system.wire() as wire:
            producer = await WireProducer.new(wire, topic)
            await producer.send(0, count=2)
            await wire.produce(topic, batch_of(b"later", time_ms=5000))
            await system.wait_until_uploaded(topic, 3)
            seen("the start", found(await wire.offset_at(topic, EARLIEST)), 0)
            searched = found(await wire.offset_at(topic, 2000))
            if searched == "REQUEST_TIMED_OUT" and system.name == "Kafka":
                # Its search in remote storage sometimes gets no result, and its clients retry.
                searched = found(await wire.offset_at(topic, 2000))
            seen("a search by time", searched, 2)
            seen("a repeated batch", await producer.send(0, count=2), 0)
            seen("the next batch", await producer.send(2), 3)
        seen("the offsets", [offset for offset, _ in await system.stored(topic)], [0, 1, 2, 3])

    await single.compare(scenario)


async def test_a_silent_bucket_does_not_hold_up_the_records_on_the_disk(single, topic):
    old, live = f"{topic}-old", f"{topic}-live"

    async def scenario(system, seen):
        await system.create_uploading_topic(old)
        await system.create_topic(live)
        async with system.wire() as wire:
            for name in (old, live):
                await wire.produce(name, batch_of(b"x"))
            await system.wait_until_uploaded(old, 1)
            # Kafka reserves the limit of a partition for its read from the bucket.
            options = {"wait_s": 0.5, "max_bytes": 50 << 20}
            first, second = (fetch_request(name, 0, **options) for name in (old, live))
            with system.silent_bucket():
                response = await wire.call(replace(first, topics=first.topics + second.topics))
        offsets = {each.topic: fetched(each.partitions[0]) for each in response.responses}
        seen("a fetch of both topics", offsets, {old: [], live: [0]})
        seen("the old topic afterwards", await system.stored(old), [(0, b"x")])

    await single.compare(scenario)
