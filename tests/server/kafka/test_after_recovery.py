"""Kafka producers and consumers continue after a recovery that has lost records."""

import asyncio
from dataclasses import replace

import pytest

from quorumlog.errors import OffsetOutOfRange
from quorumlog.protocol.names import GROUP_TABLE, KAFKA_TRANSACTIONS, QUEUE_TABLE
from quorumlog.server.kafka.wire.codes import Code
from support.kafka_groups import wire_to
from support.kafka_transactions import WireProducer
from support.kafka_wire import batch_of, records_in
from support.lost_majority import FIRST, LostMajority
from support.moving_cluster import RECORDS, SETTINGS, TOPIC

pytestmark = pytest.mark.long

OLD = ["n4", "n5"]
OK = Code.NONE
TRY_AGAIN = Code.NOT_ENOUGH_REPLICAS
GAP = Code.OUT_OF_ORDER_SEQUENCE_NUMBER
EARLIEST = -2


async def begin_lost_time(cluster):
    await cluster.hand_metadata_to(cluster["n2"])
    await asyncio.sleep(0.5)
    cluster.cut(["n1"], OLD)
    await asyncio.sleep(2.0)


async def recover(cluster):
    await cluster.lose(*OLD)
    cluster.network.heal()
    await cluster.recover()
    await cluster.until_regrown()


async def keep_safe(cluster, table):
    async with cluster.client() as client:
        await client.assign_replicas(table, 0, ["n2"])
    await cluster.until(lambda: list(cluster.metadata.partition(table, 0).replicas) == ["n2"])


def to_leader(cluster):
    return wire_to(cluster, cluster.leader(cluster.group))


async def codes_of(cluster, *sequences, epoch=1):
    """Send batches of one producer on a new connection."""
    batches = [batch_of(b"#%d" % each, producer=(7, epoch, each)) for each in sequences]
    async with to_leader(cluster) as wire:
        return [(await wire.produce(TOPIC, each)).error_code for each in batches]


@pytest.mark.parametrize("epoch", [1, 2], ids=["same epoch", "epoch of the lost time"])
def test_an_idempotent_producer_continues_behind_its_lost_batches(epoch):
    async def scenario(cluster):
        await cluster.start(*OLD, "n1")
        assert await codes_of(cluster, 0) == [OK]
        await begin_lost_time(cluster)
        assert await codes_of(cluster, 0, 1, epoch=epoch) == [OK, OK]
        await recover(cluster)
        assert await codes_of(cluster, 0) == [OK], "a retry of the surviving batch"
        assert await codes_of(cluster, 5, epoch=0) == [Code.INVALID_PRODUCER_EPOCH]
        # Batch 3 overtakes batch 2, which is on its way back from the lost leader.
        codes = await codes_of(cluster, 3, 2, 3, 2, 3, epoch=epoch)
        assert codes == [TRY_AGAIN, TRY_AGAIN, TRY_AGAIN, OK, OK]
        # A retry, a lost batch, and a gap that no loss explains.
        assert await codes_of(cluster, 2, 1, 5, 5, epoch=epoch) == [OK, GAP, GAP, GAP]
        assert await cluster.values() == [*FIRST, b"#0", b"#2", b"#3"]

    LostMajority().run(scenario)


def test_a_transaction_does_not_continue_behind_its_lost_batch():
    async def scenario(cluster):
        await cluster.start(*OLD, "n1")
        producer = WireProducer(cluster, 1)
        assert await producer.init() == OK
        await keep_safe(cluster, KAFKA_TRANSACTIONS)
        assert await producer.send(TOPIC, 0, b"kept") == OK
        await begin_lost_time(cluster)
        assert await producer.send(TOPIC, 0, b"lost") == OK
        await recover(cluster)
        async with cluster.client() as client:
            await client.alter_topic(TOPIC, config={"loss_guard": False})
        await asyncio.sleep(0.5)
        request = producer.produce_request(TOPIC, [0], b"next")
        async with to_leader(cluster) as wire:
            results = [(await wire.call(request)).responses[0] for _ in range(2)]
        assert [each.partition_responses[0].error_code for each in results] == [TRY_AGAIN, GAP]

    LostMajority().run(scenario)


async def expire_all(cluster):
    """Let retention delete all records, and the skipped offsets between them."""
    log = cluster.open_replica("n1").log
    async with cluster.client() as client:
        await client.alter_topic(TOPIC, config={"retention_ms": 1000}, force=True)
        await cluster.until(lambda: log.start_offset == log.end_offset)
        await client.alter_topic(TOPIC, config={"retention_ms": 3_600_000})
    await asyncio.sleep(0.5)


def test_a_forgotten_producer_whose_sequence_wraps_at_a_new_leader_repeats_its_oldest_batch():
    """The recovery gives the partition more offsets than there are sequence numbers."""

    async def scenario(cluster):
        last = 2**31 - 1
        await cluster.start(*OLD, "n1")
        assert (await codes_of(cluster, last - 1, last - 1))[-1] == OK
        await begin_lost_time(cluster)
        await recover(cluster)
        await expire_all(cluster)
        assert await codes_of(cluster, 0, last, last, 0) == [TRY_AGAIN, TRY_AGAIN, OK, OK]
        async with to_leader(cluster) as wire:
            first = batch_of(b"new producer", producer=(8, 0, 0))
            assert (await wire.produce(TOPIC, first)).error_code == OK

    retention = replace(SETTINGS.retention, producer_memory_s=1.0)
    LostMajority(settings=replace(SETTINGS, retention=retention)).run(scenario)


def test_a_kafka_consumer_keeps_its_offset_until_retention_deletes_a_record_after_it():
    async def scenario(cluster):
        await cluster.start(*OLD, "n1")
        await begin_lost_time(cluster)
        await cluster.produce(b"lost")
        term = cluster.open_replica("n4").core.term
        await recover(cluster)
        await expire_all(cluster)
        async with to_leader(cluster) as wire:
            for version in (4, 12):
                assert (await wire.fetch(TOPIC, RECORDS, version=version))[0].error_code == OK
            await cluster.produce(b"new")
            validated = (await wire.end_of_epoch(TOPIC, term)).end_offset
            for offset in (RECORDS, RECORDS + 1, validated):
                (result,) = await wire.fetch(TOPIC, offset)
                assert [value for _, value in records_in(result)] == [b"new"]
            assert (await wire.offset_at(TOPIC, EARLIEST)).offset == RECORDS
            assert (await wire.fetch(TOPIC, RECORDS - 1))[0].error_code == Code.OFFSET_OUT_OF_RANGE
            await expire_all(cluster)
            assert (await wire.fetch(TOPIC, RECORDS))[0].error_code == Code.OFFSET_OUT_OF_RANGE
            assert (await wire.offset_at(TOPIC, EARLIEST)).offset == result.high_watermark

    LostMajority().run(scenario)


def test_native_readers_also_continue_after_retention_has_deleted_the_skipped_offsets():
    async def scenario(cluster):
        await cluster.start(*OLD, "n1")
        assert await cluster.values(group="g", start="earliest", auto_commit_s=5) == FIRST
        async with cluster.client() as client, client.queue(TOPIC, "q") as queue:
            for _ in FIRST:
                await (await queue.get(10.0)).accept()
        await keep_safe(cluster, GROUP_TABLE + "g")
        await keep_safe(cluster, QUEUE_TABLE + "q")
        await begin_lost_time(cluster)
        await cluster.produce(b"lost")
        async with cluster.client() as client, client.queue(TOPIC, "q") as queue:
            await (await queue.get(10.0)).release()
        await recover(cluster)
        await expire_all(cluster)
        assert await cluster.values(start=RECORDS) == []
        async with cluster.client() as client:
            # Another leader of the queue has to read the released record again.
            await client.assign_replicas(QUEUE_TABLE + "q", 0, ["n3"])
            async with (
                client.consumer(TOPIC, start=RECORDS + 1) as waiting,
                client.queue(TOPIC, "q") as queue,
            ):
                await asyncio.sleep(3.0)
                await cluster.produce(b"new")
                assert (await anext(aiter(waiting))).value == b"new"
                assert (await queue.get(10.0)).value == b"new"
        assert await cluster.values(group="g", start="latest", auto_commit_s=5) == [b"new"]
        with pytest.raises(OffsetOutOfRange):
            await cluster.values(start=RECORDS - 1)

    LostMajority().run(scenario)
