"""Kafka's transactions at their limits: nothing new fits, and all that is open can still end."""

import asyncio
from collections import Counter
from copy import copy

import pytest

from quorumlog.errors import DiskFull, OutcomeUnknown, Overloaded
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.protocol.transaction_keys import IDLE
from quorumlog.server.broker.broker import Broker
from quorumlog.server.groups.control import rows_of
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.partition import transaction_state
from quorumlog.server.transactions import led_table, limits
from quorumlog.server.transactions.coordinator import Coordinator
from quorumlog.types import METADATA_GROUP
from server.kafka.test_transactions import OK, UNSTABLE, endings_in, positions, run, visible
from support.kafka_transactions import WireProducer

pytestmark = pytest.mark.long


async def another(cluster, name="y", timeout_s=60):
    producer = WireProducer(cluster, 2, name)
    assert await producer.init(timeout_s) == OK
    return producer


async def fill_disk(cluster, client):
    table, disk = client.table("filler"), cluster.leader().disk
    await table.put("k", b"")
    disk.capacity_bytes = 1 << 40
    disk.capacity_bytes -= disk.space("/").free_bytes - 300_000

    async def write_for_ever():
        while True:
            await table.put("k", bytes(50_000))

    with pytest.raises((DiskFull, OutcomeUnknown)):
        await write_for_ever()


def test_a_full_disk_refuses_no_commit_and_no_timeout():
    async def test(cluster, client, producer):
        without_targets = await another(cluster, "z", timeout_s=14)
        assert await without_targets.add("out") == []
        assert (await without_targets.describe()).transaction_state == "Ongoing"
        silent = await another(cluster, timeout_s=15)
        assert await silent.send("out", 0, b"no") == await silent.send_offset(1, 9) == OK
        assert await producer.send("out", 0, b"a") == await producer.send_offset(0, 5) == OK
        await fill_disk(cluster, client)
        assert await producer.end(commits=True) == OK
        assert (await visible(client), await positions(cluster)) == ([], [5, UNSTABLE])
        await asyncio.sleep(20)
        assert (await visible(client), await positions(cluster)) == ([b"a"], [5, -1])
        assert endings_in(producer) == []
        assert await producer.send("out", 0, b"no room") == Code.NOT_ENOUGH_REPLICAS

    run(test, size=1)


@pytest.mark.parametrize("times_out", [False, True])
def test_a_first_batch_that_waits_for_room_is_confirmed_once(times_out, monkeypatch):
    async def test(cluster, client, _):
        producer = await another(cluster, timeout_s=1 if times_out else 60)
        now = asyncio.get_running_loop().time
        room_at_s = now() + 3
        append, confirm = Broker.produce_in_transaction, Coordinator.confirm
        questions = []

        def append_if_room(*arguments):
            if now() < room_at_s:
                raise Overloaded("no room")
            return append(*arguments)

        def counted(*arguments, **options):
            questions.append(arguments)
            return confirm(*arguments, **options)

        monkeypatch.setattr(Broker, "produce_in_transaction", append_if_room)
        monkeypatch.setattr(Coordinator, "confirm", counted)
        code = await producer.send("out", 0, b"a")
        assert (code, len(questions)) == (Code.INVALID_PRODUCER_EPOCH if times_out else OK, 1)

    run(test, size=1)


def test_a_full_table_takes_no_new_id_and_then_no_target(monkeypatch):
    async def test(cluster, client, producer):
        monkeypatch.setattr(limits, "ROOM_FOR_NEW_IDS_BYTES", 1)
        assert await WireProducer(cluster, 2, "new").init() == Code.POLICY_VIOLATION
        assert await producer.init() == await producer.send("out", 0, b"a") == OK
        monkeypatch.setattr(led_table, "MAX_TABLE_BYTES", 1)
        assert await producer.send("out", 1, b"no") == Code.CONCURRENT_TRANSACTIONS
        assert await producer.end(commits=True) == OK
        assert await visible(client) == [b"a"]

    run(test, size=1)


def test_a_further_transaction_waits_for_one_of_too_many(monkeypatch):
    monkeypatch.setattr(limits, "MAX_UNFINISHED", 1)

    async def test(cluster, client, first):
        second = await another(cluster)
        assert await first.send("out", 0, b"a") == await first.send("out", 1, b"b") == OK
        assert await second.send("out", 2, b"c") == Code.CONCURRENT_TRANSACTIONS
        assert await first.end(commits=True) == OK
        assert await visible(client) == [b"a", b"b"]
        assert await second.send("out", 2, b"c") == OK

    run(test, size=1)


@pytest.mark.parametrize(
    ("limit", "in_another_partition"),
    [
        ("MAX_PENDING_BYTES", Code.INVALID_COMMIT_OFFSET_SIZE),
        ("MAX_PENDING_BYTES_PER_PARTITION", OK),
    ],
)
def test_pending_offsets_have_limits(limit, in_another_partition, monkeypatch):
    monkeypatch.setattr(limits, limit, 800)  # for one offset

    async def test(cluster, client, first):
        second = await another(cluster)
        assert await first.send_offset(0, 1) == await first.send_offset(0, 2) == OK
        assert await second.send_offset(0, 3) == Code.INVALID_COMMIT_OFFSET_SIZE
        assert await second.send_offset(1, 3) == in_another_partition
        assert await second.end(commits=False) == await first.end(commits=True) == OK
        assert await positions(cluster) == [2, -1]
        assert await second.send_offset(0, 3) == OK

    run(test, size=1)


def test_a_new_coordinator_answers_for_packed_ids(monkeypatch):
    monkeypatch.setattr(limits, "PACK_AFTER_MS", 0)

    async def test(cluster, client, _):
        saved = []
        for checkpoint in range(10, 20):
            producer = await another(cluster, f"sink-0-{checkpoint}")
            assert await producer.send("out", 0, b"%d" % checkpoint) == OK
            saved.append(copy(producer))
            assert await producer.end(commits=True) == OK
        await asyncio.sleep(1)  # a commit is answered before its markers are written
        described = await producer.describe()
        assert described.transaction_state == "CompleteCommit"
        monkeypatch.setattr(limits, "PACK_ABOVE_BYTES", 0)
        lingering = await another(cluster, "sink-0-20")
        assert await lingering.send("out", 0, b"no") == OK
        await asyncio.sleep(1)
        coordinator = producer.leader_of(KAFKA_TRANSACTIONS)
        state = coordinator.broker.tables.table(KAFKA_TRANSACTIONS, 0).replica.state
        assert list(rows_of(state, IDLE + "sink")) == []
        cluster.crash(coordinator)
        await asyncio.sleep(5)

        assert await producer.describe() == described
        saved[0].version = 1  # as Flink repeats a commit
        assert await saved[0].end(commits=True) == OK
        epochs = [(await another(cluster, f"sink-0-{number}")).epoch for number in range(11, 22)]
        assert epochs == [2] * 10 + [0]
        assert await visible(client) == [b"%d" % checkpoint for checkpoint in range(10, 20)]

    run(test)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_new_ids_without_end_take_no_more_memory_or_disk(monkeypatch):
    """A week passes in 6 s."""
    monkeypatch.setattr(limits, "ID_EXPIRY_MS", 6000)
    monkeypatch.setattr(limits, "PACK_AFTER_MS", 1000)
    monkeypatch.setattr(limits, "PACK_ABOVE_BYTES", 20_000)
    monkeypatch.setattr(limits, "ROOM_FOR_NEW_IDS_BYTES", 40_000)
    monkeypatch.setattr(transaction_state, "MAX_PRODUCERS", 200)

    async def test(cluster, client, _):
        small = {"segment_bytes": 1 << 16}
        lags = {"min_compaction_lag_ms": 0, "tombstone_retention_ms": 1000}
        await client.alter_topic(KAFKA_TRANSACTIONS, config=small | lags)
        await client.alter_topic("out", retention_bytes=1 << 16, **small)
        node, highest = cluster.leader(), Counter()
        for checkpoint in range(1100):  # nine weeks
            producer = await another(cluster, f"sink-0-{checkpoint}")
            assert await producer.send("out", 0, b"a") == OK
            assert await producer.end(commits=checkpoint % 10 > 0) == OK
            await asyncio.sleep(0.04)
            highest |= used_by(cluster, node)
        # `retention_bytes` does not count the ends of transactions, which are half of `out` here.
        bounds = Counter(producers=400, ends=200, aborted=20, table=500_000, out=300_000)
        assert [name for name in bounds if highest[name] > bounds[name]] == []
        assert used_by(cluster, node)["metadata"] < highest["metadata"]

    run(test, size=1)


def used_by(cluster, node):
    """What ``out`` remembers of producers, and the sizes of the three logs that the job fills."""
    table, out = (
        cluster.replica(node, cluster.metadata.partition(name, 0).group)
        for name in (KAFKA_TRANSACTIONS, "out")
    )
    machine = out.state_machine
    transactions = machine.transactions.latest
    replicas = {"table": table, "out": out, "metadata": cluster.replica(node, METADATA_GROUP)}
    return Counter(
        {name: sum(each.size_bytes for each in it.log.segments()) for name, it in replicas.items()},
        producers=len(machine.producers),
        ends=len(transactions.last_ends),
        aborted=len(transactions.aborted),
    )
