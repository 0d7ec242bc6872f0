"""Edge cases of Produce and InitProducerId, on the wire."""

import time

from kafka_comparison.differences import Difference
from support.comparison.clients import with_each_client
from support.comparison.markers import SCENARIOS
from support.comparison.requests import (
    OK,
    WireProducer,
    appended,
    code,
    delete_records,
    init_producer_id,
)
from support.kafka_batches import Sent, built, repaired
from support.kafka_clients import CLIENTS
from support.kafka_odd_batches import ODD_FORMS, odd_batch
from support.kafka_wire import batch_of, frame_of, produce_request

pytestmark = SCENARIOS

GAP = "OUT_OF_ORDER_SEQUENCE_NUMBER"
TOO_LARGE = "MESSAGE_TOO_LARGE"
LARGEST_SEQUENCE = 2**31 - 1


async def test_sequences_of_a_known_producer(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        async with system.wire() as wire:
            producer = await WireProducer.new(wire, topic)
            seen("the first batch", await producer.send(0, count=2), 0)
            seen("its repetition", await producer.send(0, count=2), 0)
            seen("a part of it", await producer.send(1), GAP)
            seen("a batch that overlaps it", await producer.send(1, count=2), GAP)
            seen("a gap", await producer.send(3), GAP)
            offsets = [await producer.send(sequence) for sequence in range(2, 8)]
            seen("six more batches", offsets, [2, 3, 4, 5, 6, 7])
            seen("the fifth batch from the end again", await producer.send(3), 3)
            seen("the sixth batch from the end again", await producer.send(2), GAP)
            seen("the first batch again", await producer.send(0, count=2), GAP)
        seen("the records", len(await system.stored(topic)), 8)

    await single.compare(scenario)


async def test_epochs_of_a_known_producer(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        async with system.wire() as wire:
            producer = await WireProducer.new(wire, topic)
            await producer.send(0)
            seen("a new epoch that continues the sequence", await producer.send(1, epoch=1), GAP)
            seen("the old epoch after that", await producer.send(1), 1)
            seen("a new epoch from 0", await producer.send(0, epoch=1), 2)
            seen("the old epoch", await producer.send(2), "INVALID_PRODUCER_EPOCH")
            seen("a repetition in the old epoch", await producer.send(1), "INVALID_PRODUCER_EPOCH")
            seen("a skipped epoch", await producer.send(0, epoch=5), 3)

            renewed = await init_producer_id(wire, producer.producer_id, 5)
            is_new = renewed.producer_id != producer.producer_id
            seen("a renewed id", (code(renewed), is_new, renewed.producer_epoch), (OK, True, 0))
            half = await init_producer_id(wire, producer.producer_id, -1)
            seen("an id without an epoch", code(half), "INVALID_REQUEST")

    await single.compare(scenario)


async def test_an_unknown_producer(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        async with system.wire() as wire:
            first, second, third, fourth = [await WireProducer.new(wire, topic) for _ in range(4)]
            seen("sequence 5 in a partition that was never written", await first.send(5), 0)
            seen("then sequence 0", await first.send(0), GAP)
            seen("sequence 5 after records of others", await second.send(5), 1)
            seen("then an earlier sequence", await second.send(4), GAP)
            seen("then the next sequence", await second.send(6), 2)
            seen("sequence 5 in epoch 3", await third.send(5, epoch=3), 3)
            seen("the largest sequence", await fourth.send(LARGEST_SEQUENCE), 4)
            seen("sequence 0 after the largest", await fourth.send(0), 5)

    await single.compare(scenario)


async def test_producers_whose_records_have_expired(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic, settings={"retention.ms": "500"})
        async with system.wire() as wire:
            quiet, repeating, skipping, new = [
                await WireProducer.new(wire, topic) for _ in range(4)
            ]
            for producer in (quiet, repeating, skipping):
                await producer.send(0)
            await system.wait_until_expired(topic, 3)
            seen("sequence 5 of an unknown producer", await new.send(5), 3)
            seen("the next sequence", await quiet.send(1), 4)
            seen("a gap", await skipping.send(5), GAP)
            seen("a repetition", await repeating.send(0), 1)

    await single.compare(scenario)


async def test_producers_whose_records_were_deleted(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        async with system.wire() as wire:
            quiet, repeating = [await WireProducer.new(wire, topic) for _ in range(2)]
            await quiet.send(0)
            await repeating.send(0)
            await delete_records(wire, topic, 2)
            result = await wire.produce(topic, quiet.batch(1))
            seen("the next sequence", (appended(result), result.log_start_offset), (2, 2))
            seen("a repetition", await repeating.send(0), 1)

    await single.compare(scenario)


async def test_a_producer_whose_topic_was_created_again(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        async with system.wire() as wire:
            producer = await WireProducer.new(wire, topic)
            await producer.send(0)
            await system.delete_topic(topic)
            seen("without the topic", await producer.send(1), "UNKNOWN_TOPIC_OR_PARTITION")
            await system.create_topic(topic)
            seen("the next sequence in the new topic", await producer.send(1), 0)

    await single.compare(scenario)


async def test_requests_that_are_refused(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        valid = batch_of(b"x")
        async with system.wire() as wire:

            async def send(records, to=topic, **options):
                return appended(await wire.produce(to, records, **options))

            unknown = "UNKNOWN_TOPIC_OR_PARTITION"
            seen("an unknown topic", await send(valid, f"{topic}-missing"), unknown)
            seen("an invalid name", await send(valid, "a b"), unknown)
            seen("an unknown partition", await send(valid, partition=1), unknown)
            seen("a negative partition", await send(valid, partition=-1), unknown)
            seen("acks=2", await send(valid, acks=2), "INVALID_REQUIRED_ACKS")
            seen("no batch", await send(b""), "INVALID_RECORD")
            seen("two batches", await send(valid + valid), "INVALID_RECORD")
            seen("a wrong checksum", await send(valid[:-1] + b"\1"), "CORRUPT_MESSAGE")
            wrong_count = repaired(valid[:57] + (2).to_bytes(4) + valid[61:])
            seen("a wrong number of records", await send(wrong_count), "INVALID_RECORD")
            control = repaired(valid[:22] + b"\x20" + valid[23:])
            seen("a control batch", await send(control), "INVALID_RECORD")
            no_sequence = built([Sent()], producer=(7, 0, -1))
            seen("a producer id without a sequence", await send(no_sequence), "INVALID_RECORD")
            seen("a record of 2 MiB", await send(batch_of(bytes(2 << 20))), TOO_LARGE)
        seen("the records", await system.stored(topic), [])

    await single.compare(scenario)


async def test_batches_at_the_limits(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic, settings={"cleanup.policy": "compact"})
        async with system.wire() as wire:

            async def send(*records, compression="none"):
                return code(await wire.produce(topic, built(records, compression)))

            kept = Difference.KEYLESS_RECORDS_ARE_KEPT.here(OK)
            seen("no key in a compacted topic", await send(Sent()), "INVALID_RECORD", kept)
            seen("no time", await send(Sent(key=b"k", time_ms=-1)), OK)
            tomorrow = Sent(key=b"k", time_ms=int(time.time() + 86_400) * 1000)
            accepted = Difference.FUTURE_TIMES_ARE_ACCEPTED.here(OK)
            seen("a time of tomorrow", await send(tomorrow), "INVALID_TIMESTAMP", accepted)

            limit, half = Difference.SIZE_LIMIT_IS_PER_RECORD, Sent(bytes(600_000), b"k")
            seen("two records of 600 kB", await send(half, half), TOO_LARGE, limit.here(OK))
            compressed = await send(Sent(bytes(2 << 20), b"k"), compression="zstd")
            seen("2 MiB that compress well", compressed, OK, limit.here(TOO_LARGE))

    await single.compare(scenario)


async def test_each_setting_of_acks(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        async with system.wire() as wire:
            wire.write(frame_of(produce_request(topic, batch_of(b"0"), acks=0)))
            result = await wire.produce(topic, batch_of(b"1"), acks=1)
            fields = appended(result), result.log_append_time, result.log_start_offset
            seen("acks=1 after acks=0", fields, (1, None, 0))

            wire.write(frame_of(produce_request(topic, batch_of(b"2"), partition=1, acks=0)))
            seen("the answer to a failure with acks=0", await wire.reader.read(), b"")

    await single.compare(scenario)


async def test_no_unusual_compression_stops_a_consumer(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        async with system.wire() as wire:
            # Kafka refuses what Java cannot read, but stores what only other clients cannot.
            forms = [it for it in ODD_FORMS if system is single.ours or it.startswith("lz4")]
            for form in forms:
                await wire.produce(topic, odd_batch([Sent(b"odd")], form))
            count = appended(await wire.produce(topic, batch_of(b"last"))) + 1

        async def last_value(client):
            return (await client.consume(system.servers, topic, count))[-1].value

        clients = [CLIENTS[name] for name in ("java", "sarama", "kafka-go", "confluent-kafka")]
        await with_each_client(seen, "reads up to", last_value, "last", clients)

    await single.compare(scenario)
