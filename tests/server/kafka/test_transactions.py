"""Kafka's transactions by single requests: with failures and late requests, in virtual time."""

import asyncio
from copy import copy

import pytest

from quorumlog.api.services import SWEEP_S
from quorumlog.errors import InvalidArgument, Unavailable, UnsafeChange
from quorumlog.protocol.names import GROUP_TABLE, KAFKA_TRANSACTIONS
from quorumlog.protocol.transaction_keys import ENDING
from quorumlog.server.groups.control import rows_of
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.transactions import limits
from quorumlog.server.transactions.ends import Ends
from quorumlog.server.transactions.node import NodeTransactions
from support.coordinators import in_cluster
from support.kafka_groups import become_member, commit, leave, wire_to
from support.kafka_transactions import WireProducer
from support.kafka_wire import schema

pytestmark = pytest.mark.long

both_versions = pytest.mark.parametrize("version", [1, 2])
OK = Code.NONE
UNSTABLE = "unstable"


def run(test, version=2, size=3):
    """Run ``test(cluster, client, producer)`` with three partitions of ``out`` and ``orders``."""

    async def scenario(cluster, client):
        await client.create_topic("out", 3)
        await client.create_topic("orders", 3)
        producer = WireProducer(cluster, version)
        assert await producer.init() == OK
        await test(cluster, client, producer)

    in_cluster(scenario, size)


async def visible(client, topic="out"):
    """What a native reader gets, a moment after the last request."""
    await asyncio.sleep(0.5)
    async with client.consumer(topic, follow=False) as consumer:
        return sorted([record.value async for record in consumer])


async def positions(cluster):
    """The stable positions of the group in ``orders``."""
    await asyncio.sleep(0.5)
    pb = schema("offset_fetch", 7)
    topics = (pb.OffsetFetchRequestTopic(name="orders", partition_indexes=(0, 1)),)
    async with wire_to(cluster, cluster.leader()) as wire:
        request = pb.OffsetFetchRequest(group_id="g", topics=topics, require_stable=True)
        [topic] = (await wire.call(request)).topics
    return [
        UNSTABLE if each.error_code == Code.UNSTABLE_OFFSET_COMMIT else each.committed_offset
        for each in topic.partitions
    ]


def endings_in(producer):
    broker = producer.leader_of(KAFKA_TRANSACTIONS).broker
    return list(rows_of(broker.tables.table(KAFKA_TRANSACTIONS, 0).replica.state, ENDING))


@pytest.fixture
def unreachable(monkeypatch):
    """The targets that get no ends."""
    targets, send = set(), Ends.send

    async def send_unless_unreachable(self, target, endings):
        if target in targets:
            raise Unavailable("it is down")
        return await send(self, target, endings)

    monkeypatch.setattr(Ends, "send", send_unless_unreachable)
    return targets


@both_versions
def test_transactions_in_a_loop_commit_or_abort_all_their_records(version):
    async def test(cluster, client, producer):
        for value in (b"a", b"no", b"b"):
            for partition in range(3):
                assert await producer.send("out", partition, value) == OK
            assert await producer.end(commits=value != b"no") == OK
        assert await producer.send("out", 0, b"open") == OK
        assert await visible(client) == [b"a"] * 3 + [b"b"] * 3
        await asyncio.sleep(2)
        assert endings_in(producer) == []

    run(test, version)


def test_the_loss_guard_of_a_group_refuses_the_offsets_of_transactions():
    async def test(cluster, client, producer):
        assert await producer.send_offset(0, 5) == OK
        for is_on, code in (True, Code.POLICY_VIOLATION), (False, OK):
            await client.alter_topic(GROUP_TABLE + "g", config={"loss_guard": is_on})
            await asyncio.sleep(0.5)
            assert await producer.send_offset(0, 6) == code

    run(test, 2)


@both_versions
def test_a_new_producer_fences_the_old_one_and_aborts_its_transaction(version):
    async def test(cluster, client, old):
        assert await old.send("out", 0, b"no") == await old.send_offset(0, 5) == OK
        new = WireProducer(cluster, version)
        assert await new.init() == OK
        for partition in (0, 1):
            late = old.produce_request("out", [partition], b"no")
            assert await old.produce(late) == Code.INVALID_PRODUCER_EPOCH
        assert await old.send_offset(0, 6, adds=False) == Code.INVALID_PRODUCER_EPOCH
        assert await old.end(commits=True) == await old.init(as_itself=True) == Code.PRODUCER_FENCED
        assert await new.send("out", 0, b"yes") == await new.end(commits=True) == OK
        assert (await visible(client), await positions(cluster)) == ([b"yes"], [-1, -1])

    run(test, version)


def test_an_old_client_cannot_write_where_its_transaction_is_not():
    async def test(cluster, client, producer):
        refused = await producer.add("out", 0, 3)
        assert refused == [Code.OPERATION_NOT_ATTEMPTED, Code.UNKNOWN_TOPIC_OR_PARTITION]
        assert await producer.send("out", 0, b"no") == await producer.end(commits=False) == OK
        await asyncio.sleep(0.5)
        for version, code in ((9, Code.INVALID_TXN_STATE), (11, Code.TRANSACTION_ABORTABLE)):
            for partition in range(3):
                late = producer.produce_request("out", [partition], b"late", version)
                assert await producer.produce(late) == code
        assert await producer.send_offset(0, 5, adds=False) == Code.INVALID_TXN_STATE
        assert not any(node.broker.open_transactions() for node in cluster.nodes.values())

    run(test, version=1)


def test_a_late_end_does_not_end_the_next_transaction():
    async def test(cluster, client, producer):
        assert await producer.send("out", 0, b"a") == OK
        late = producer.end_request(commits=True)
        assert await producer.end(commits=True) == OK
        repeated = await producer.call(late)
        assert (repeated.error_code, repeated.producer_epoch) == (OK, producer.epoch)
        assert await producer.send("out", 0, b"open") == OK
        assert (await producer.call(late)).error_code == Code.PRODUCER_FENCED
        assert await visible(client) == [b"a"]

    run(test, size=1)


@both_versions
@pytest.mark.parametrize("what", ["batch", "offset"])
def test_an_end_that_overtakes_the_confirmation_refuses_the_write(version, what, monkeypatch):
    async def test(cluster, client, producer):
        confirm = NodeTransactions.confirm

        async def overtaken(*arguments, **options):
            confirmed = await confirm(*arguments, **options)
            await asyncio.sleep(2)
            return confirmed

        assert await producer.send_offset(1, 1) == await producer.end(commits=True) == OK
        monkeypatch.setattr(NodeTransactions, "confirm", overtaken)
        slow = copy(producer)
        write = slow.send("out", 0, b"no") if what == "batch" else slow.send_offset(0, 5)
        writing = asyncio.create_task(write)
        await asyncio.sleep(1)
        assert await producer.end(commits=False) == OK
        assert await writing in (Code.INVALID_TXN_STATE, Code.INVALID_PRODUCER_EPOCH)
        assert await positions(cluster) == [-1, 1]
        assert not cluster.leader().broker.open_transactions()

    run(test, version, size=1)


def test_the_partitions_of_one_request_are_added_by_one_write():
    async def test(cluster, client, producer):
        table = cluster.metadata.partition(KAFKA_TRANSACTIONS, 0).group
        log = cluster.replica(cluster.leader(), table).log
        before = log.last_index
        assert await producer.produce(producer.produce_request("out", range(3), b"a")) == OK
        assert log.last_index == before + 1
        [topic] = (await producer.describe()).topics
        assert (topic.topic, topic.partitions) == ("out", (0, 1, 2))

    run(test, size=1)


@both_versions
def test_the_next_coordinator_times_a_transaction_out_without_a_client(version):
    async def test(cluster, client, producer):
        assert await producer.init(timeout_s=5) == OK
        assert await producer.send("out", 0, b"no") == await producer.send_offset(0, 5) == OK
        cluster.crash(producer.leader_of(KAFKA_TRANSACTIONS))
        await asyncio.sleep(3)
        assert await positions(cluster) == [UNSTABLE, -1]
        await asyncio.sleep(4)
        assert await positions(cluster) == [-1, -1]
        assert not any(it.broker.open_transactions() for it in cluster.nodes.values() if it.up)
        assert await producer.end(commits=True) == Code.PRODUCER_FENCED
        assert await producer.init(as_itself=True) == OK
        assert await producer.send("out", 0, b"yes") == await producer.end(commits=True) == OK
        assert await visible(client) == [b"yes"]

    run(test, version)


@both_versions
def test_a_partition_that_is_down_holds_up_only_itself_and_the_positions(version, unreachable):
    async def test(cluster, client, producer):
        assert await producer.send("out", 0, b"a") == await producer.send("out", 1, b"b") == OK
        assert await producer.send_offset(0, 5) == OK
        unreachable.add(cluster.metadata.partition("out", 0).group)
        assert await producer.end(commits=True) == OK
        assert (await visible(client), await positions(cluster)) == ([b"b"], [UNSTABLE, -1])
        assert (await producer.describe()).transaction_state == "PrepareCommit"
        assert await producer.send("out", 1, b"c") == await producer.end(commits=True) == OK
        # The abort of this transaction must not overtake the commit of the first one.
        assert await producer.send("out", 0, b"no") == Code.CONCURRENT_TRANSACTIONS
        assert await producer.send_offset(0, 9) == await producer.end(commits=False) == OK
        assert await WireProducer(cluster, version).init() == Code.CONCURRENT_TRANSACTIONS
        cluster.crash(producer.leader_of(KAFKA_TRANSACTIONS))
        await asyncio.sleep(3)
        unreachable.clear()
        await asyncio.sleep(1)
        assert (await visible(client), await positions(cluster)) == ([b"a", b"b", b"c"], [5, -1])

    run(test, version)


@pytest.mark.parametrize("comes_back", [True, False])
def test_a_deleted_topic_holds_up_nothing_and_gets_the_commit_if_it_comes_back(comes_back):
    async def test(cluster, client, producer):
        assert await producer.send("out", 0, b"a") == await producer.send_offset(0, 5) == OK
        await client.alter_cluster(keep_deleted_s=3600)
        await client.delete_topic("out")
        await client.create_topic("out", 1)
        assert await producer.end(commits=True) == await producer.init() == OK
        assert (await visible(client), await positions(cluster)) == ([], [5, -1])
        if comes_back:
            await client.undelete_topic("out", new_name="back")
        else:
            await client.purge_topic("out")
        await asyncio.sleep(5)
        assert endings_in(producer) == []
        if comes_back:
            assert await visible(client, "back") == [b"a"]

    run(test, size=1)


def test_the_table_is_protected_and_its_loss_leaves_nothing_open(either_store):
    async def test(cluster, client, producer):
        assert await producer.send("out", 0, b"no") == await producer.send_offset(0, 5) == OK
        table = client.table(KAFKA_TRANSACTIONS)
        with pytest.raises(InvalidArgument, match="only nodes write"):
            await table.delete("open/x")
        with pytest.raises(InvalidArgument, match="only nodes write"):
            await client.table("t2").transaction().put_in(table, "k", b"").commit()
        with pytest.raises(UnsafeChange, match="unfinished Kafka transactions"):
            await client.delete_topic(KAFKA_TRANSACTIONS)
        await asyncio.sleep(2 * SWEEP_S + 1)
        assert await positions(cluster) == [UNSTABLE, -1]
        assert any(node.broker.open_transactions() for node in cluster.nodes.values())
        await client.delete_topic(KAFKA_TRANSACTIONS, force=True)
        await asyncio.sleep(SWEEP_S + 1)
        assert not any(node.broker.open_transactions() for node in cluster.nodes.values())
        assert (await visible(client), await positions(cluster)) == ([], [-1, -1])

    run(test)


def test_an_id_expires_only_without_a_transaction(monkeypatch):
    monkeypatch.setattr(limits, "ID_EXPIRY_MS", 2000)

    async def test(cluster, client, producer):
        assert await producer.send("out", 0, b"a") == OK
        await asyncio.sleep(5)
        assert await producer.end(commits=True) == OK
        await asyncio.sleep(5)
        assert (await producer.describe()).error_code == Code.TRANSACTIONAL_ID_NOT_FOUND
        assert await producer.send("out", 0, b"b") == Code.INVALID_PRODUCER_ID_MAPPING

    run(test, size=1)


def test_a_producer_continues_when_its_epochs_are_used_up(monkeypatch):
    monkeypatch.setattr(limits, "MAX_EPOCH", 1)

    async def test(cluster, client, producer):
        ids = set()
        for value in b"abcde":
            ids.add(producer.id)
            assert await producer.send("out", 0, bytes([value])) == OK
            assert await producer.end(commits=True) == OK
        assert (b"".join(await visible(client)), len(ids)) == (b"abcde", 3)

    run(test, size=1)


# -- offsets -----------------------------------------------------------------------------------


@both_versions
def test_offsets_need_a_member_of_the_present_generation(version, either_store):
    async def test(cluster, client, producer):
        async with wire_to(cluster, cluster.leader()) as wire:
            generation, member_id = member = await become_member(wire)
            old = generation - 1, member_id
            assert await producer.send_offset(1, 5, old) == Code.ILLEGAL_GENERATION
            assert await producer.send_offset(1, 5, member) == OK
            assert await leave(wire, member) == OK
        assert await producer.send_offset(1, 6, member) == Code.UNKNOWN_MEMBER_ID
        assert await positions(cluster) == [-1, UNSTABLE]
        assert await producer.end(commits=True) == OK
        assert await positions(cluster) == [-1, 5]

    run(test, version, size=1)


@pytest.mark.parametrize("order", ["first second", "second first"])
def test_the_offset_that_was_sent_last_wins(order, either_store):
    async def test(cluster, client, first):
        second = WireProducer(cluster, 2, "y")
        assert await second.init() == OK
        assert await first.send_offset(0, 1) == await second.send_offset(0, 2) == OK
        assert await first.send_offset(1, 1) == OK
        async with wire_to(cluster, cluster.leader()) as wire:
            assert await commit(wire, 1, 7) == OK
        for name in order.split():
            assert await {"first": first, "second": second}[name].end(commits=True) == OK
            await asyncio.sleep(0.5)
        assert await positions(cluster) == [2, 7]

    run(test, size=1)


def test_native_members_and_resets_wait_for_the_transaction(either_store):
    async def test(cluster, client, producer):
        async with client.producer("orders") as native:
            for value in (b"0", b"1", b"2"):
                await native.send(value, partition=1)
        assert await producer.send_offset(1, 2) == OK
        with pytest.raises(UnsafeChange, match="open transaction"):
            await client.group("g").reset("orders", "latest")
        async with client.consumer(
            "orders", group="g", start="earliest", auto_commit_s=5
        ) as member:
            reading = asyncio.ensure_future(anext(aiter(member)))
            await asyncio.sleep(5)
            assert not reading.done()
            assert await producer.send_offset(0, 0) == Code.UNKNOWN_MEMBER_ID
            assert await producer.end(commits=True) == OK
            assert (await reading).value == b"2"

    run(test, size=1)


# -- tools and refusals ------------------------------------------------------------------------


def test_tools_find_the_transaction_that_holds_a_partition():
    async def test(cluster, client, producer):
        assert await WireProducer(cluster, 2, "idle").init() == OK
        assert await producer.send("out", 0, b"open") == OK
        pb = schema("describe_producers", 0)
        asked = (pb.TopicRequest(name="out", partition_indexes=(0,)),)
        response = await producer.call(pb.DescribeProducersRequest(topics=asked), "out")
        [found] = response.topics[0].partitions[0].active_producers
        assert (found.producer_id, found.current_txn_start_offset) == (producer.id, 0)

        async def listed(states=(), ids=(), **more):
            request = schema("list_transactions", 1).ListTransactionsRequest(
                state_filters=states, producer_id_filters=ids, **more
            )
            states = (await producer.call(request)).transaction_states
            return {each.transactional_id: each.transaction_state for each in states}

        assert await listed() == {"x": "Ongoing", "idle": "Empty"}
        assert await listed(ids=(producer.id,)) == await listed(("Ongoing",)) == {"x": "Ongoing"}
        assert await listed(("Ongoing",), duration_filter=60_000) == {}

    run(test, size=1)


def test_an_id_and_a_timeout_have_limits():
    async def test(cluster, client, producer):
        assert await producer.init(timeout_s=3600) == OK
        for timeout_s in (0, limits.MAX_TIMEOUT_MS / 1000 + 1):
            assert await producer.init(timeout_s) == Code.INVALID_TRANSACTION_TIMEOUT
        for name in ("", "x" * (limits.MAX_ID_BYTES + 1)):
            assert await WireProducer(cluster, 2, name).init() == Code.INVALID_REQUEST

    run(test, size=1)
