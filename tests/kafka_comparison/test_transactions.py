"""Transactions on the wire, in both versions of KIP-890, and with the clients in Python.

A commit or an abort takes an offset only in Kafka. One scenario shows that difference. The others
name an offset by the value of its record.
"""

import asyncio
from contextlib import asynccontextmanager

import aiokafka
import confluent_kafka
import kafka
import pytest

from kafka_comparison.differences import Difference
from kafka_comparison.test_groups import Member
from support.comparison.markers import SCENARIOS
from support.comparison.requests import OK, code, found
from support.comparison.system import EARLIEST, LATEST, WAIT_S, eventually
from support.comparison.transactions import Transactor, answer
from support.kafka_batches import TIME_MS, batches_in
from support.kafka_wire import batch_of, schema

pytestmark = SCENARIOS

both_versions = pytest.mark.parametrize("version", [1, 2])

UNCOMMITTED, COMMITTED = 0, 1
"""The isolation levels."""

EMPTY, OPEN, DONE, UNDONE = "Empty", "Ongoing", "CompleteCommit", "CompleteAbort"
STATE, FENCED, EPOCH = "INVALID_TXN_STATE", "PRODUCER_FENCED", "INVALID_PRODUCER_EPOCH"
MAPPING, UNSTABLE = "INVALID_PRODUCER_ID_MAPPING", "UNSTABLE_OFFSET_COMMIT"


@asynccontextmanager
async def new_producer(system, topic, name, version, timeout_s=WAIT_S):
    async with system.wire() as wire:
        producer = Transactor(wire, topic, f"{topic}-{name}", version)
        assert await producer.init(timeout_s) == OK
        yield producer


# -- each request in each state --------------------------------------------------------------------
# Each of these functions gets a new producer, and returns the sender of the request.


async def new(producer):
    return producer


async def ongoing(producer):
    await producer.send()
    return producer


async def committed(producer):
    await producer.send()
    assert await producer.commit() == OK
    return producer


async def aborted(producer):
    await producer.send()
    assert await producer.abort() == OK
    return producer


async def fenced(producer):
    assert await producer.copy().init() == OK
    return producer


async def fenced_while_open(producer):
    return await fenced(await ongoing(producer))


async def renewed(producer):
    """The answer to its InitProducerId was lost."""
    assert await producer.copy().renew() == OK
    return producer


async def timed_out(producer):
    async def has_timed_out():
        return await producer.state() == UNDONE

    assert await producer.init(timeout_s=0.2) == OK
    assert await producer.add_partition() == OK
    await eventually("the timeout", has_timed_out)
    return producer


async def stranger(producer):
    producer.id += 1_000_000
    return producer


async def late_after_commit(producer):
    late = (await ongoing(producer)).copy()
    assert await producer.commit() == OK
    return late


async def late_after_abort(producer):
    late = (await ongoing(producer)).copy()
    assert await producer.abort() == OK
    return late


async def late_in_the_next(producer):
    late = await late_after_commit(producer)
    await producer.send(partition=1)
    return late


REQUESTS = {
    1: (
        "init",
        "renew",
        "add_partition",
        "add_group",
        "produce",
        "commit_offset",
        "commit",
        "abort",
    ),
    2: ("init", "renew", "produce", "commit_offset", "commit", "abort"),
}
OUTCOMES = {
    1: {
        new: (EMPTY, EMPTY, OPEN, OPEN, STATE, STATE, STATE, STATE),
        ongoing: (EMPTY, EMPTY, OPEN, OPEN, OPEN, STATE, DONE, UNDONE),
        committed: (EMPTY, EMPTY, OPEN, OPEN, STATE, STATE, DONE, STATE),
        aborted: (EMPTY, EMPTY, OPEN, OPEN, STATE, STATE, STATE, UNDONE),
        fenced: (EMPTY, FENCED, FENCED, FENCED, EPOCH, EPOCH, FENCED, FENCED),
        fenced_while_open: (EMPTY, FENCED, FENCED, FENCED, EPOCH, EPOCH, FENCED, FENCED),
        renewed: (EMPTY, EMPTY, FENCED, FENCED, EPOCH, EPOCH, FENCED, FENCED),
        timed_out: (EMPTY, EMPTY, FENCED, FENCED, EPOCH, EPOCH, FENCED, FENCED),
        stranger: (EMPTY, FENCED, MAPPING, MAPPING, MAPPING, MAPPING, MAPPING, MAPPING),
    },
    2: {
        new: (EMPTY, EMPTY, OPEN, OPEN, STATE, UNDONE),
        ongoing: (EMPTY, EMPTY, OPEN, OPEN, DONE, UNDONE),
        committed: (EMPTY, EMPTY, OPEN, OPEN, STATE, UNDONE),
        aborted: (EMPTY, EMPTY, OPEN, OPEN, STATE, UNDONE),
        fenced: (EMPTY, FENCED, EPOCH, EPOCH, FENCED, FENCED),
        fenced_while_open: (EMPTY, FENCED, EPOCH, EPOCH, FENCED, FENCED),
        renewed: (EMPTY, EMPTY, EPOCH, EPOCH, FENCED, FENCED),
        timed_out: (EMPTY, EMPTY, EPOCH, EPOCH, STATE, UNDONE),
        stranger: (EMPTY, FENCED, MAPPING, MAPPING, MAPPING, MAPPING),
        late_after_commit: (EMPTY, EMPTY, EPOCH, EPOCH, DONE, STATE),
        late_after_abort: (EMPTY, EMPTY, EPOCH, EPOCH, STATE, UNDONE),
        late_in_the_next: (EMPTY, FENCED, EPOCH, EPOCH, FENCED, FENCED),
    },
}
"""For each of the requests: its error, or else the state of the transactional id after it."""


@both_versions
async def test_each_request_in_each_state(single, topic, version):
    async def scenario(system, seen):
        async def observe(prepare, request, expected):
            name = f"{prepare.__name__}-{request}"
            async with new_producer(system, topic, name, version) as producer:
                sender = await prepare(producer)
                error = await getattr(sender, request)()
                known = None
                if (
                    version == 2
                    and request == "commit"
                    and prepare in (timed_out, late_after_abort)
                ):
                    known = Difference.LATE_COMMIT_IS_FENCED.here(FENCED)
                seen(name, await sender.state() if error == OK else error, expected, known)

        await system.create_topic(topic, 2)
        for prepare, outcomes in OUTCOMES[version].items():
            async with asyncio.TaskGroup() as tasks:
                for request, expected in zip(REQUESTS[version], outcomes, strict=True):
                    tasks.create_task(observe(prepare, request, expected))

    await single.compare(scenario)


@both_versions
async def test_epochs_and_repetitions(single, topic, version):
    async def scenario(system, seen):
        await system.create_topic(topic, 2)
        async with new_producer(system, topic, "a", version) as producer:
            first_id, per_end = producer.id, version - 1
            seen("the first epoch", producer.epoch, 0)
            await producer.send(b"a")
            repeating = producer.copy()
            await producer.send(b"b")
            seen("a repeated batch", await repeating.produce(b"b"), OK)
            await producer.commit()
            seen("a repeated commit", await repeating.commit(), OK)
            seen("the epoch after both", (producer.epoch, repeating.epoch), (per_end, per_end))

            await producer.send(b"c")
            before = producer.epoch
            await producer.init()
            seen("the epochs that fencing takes", producer.epoch - before, 2)
            before, repeating = producer.epoch, producer.copy()
            await producer.renew()
            await repeating.renew()
            seen("a repeated renewal", (producer.epoch - before, repeating.epoch - before), (1, 1))
            seen("the producer id stays", producer.id == first_id, True)
            seen("the records", await values(producer.wire, topic, COMMITTED), [b"a", b"b"])

            unknown = ["OPERATION_NOT_ATTEMPTED", "UNKNOWN_TOPIC_OR_PARTITION"]
            seen("an unknown partition", await producer.add(0, 2), unknown)
            seen("the state after that", await producer.state(), EMPTY)
            for timeout_s in (0, 2 * 86_400):
                refusal = await producer.init(timeout_s)
                seen(f"a timeout of {timeout_s} s", refusal, "INVALID_TRANSACTION_TIMEOUT")

    await single.compare(scenario)


async def test_a_commit_of_version_2_that_is_repeated_with_version_1(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        async with new_producer(system, topic, "a", 2) as producer:
            late = await late_after_commit(producer)
            late.version = 1
            accepted = Difference.COMMIT_REPEATS_ACROSS_VERSIONS.here(OK)
            seen("the repetition", await late.commit(), FENCED, accepted)

    await single.compare(scenario)


@both_versions
async def test_a_sink_with_an_id_for_each_checkpoint_recovers(single, topic, version):
    """As Flink: repeat the commit of a checkpoint, and abort until an id is new."""

    async def scenario(system, seen):
        await system.create_topic(topic)
        async with system.wire() as wire:
            first, lingering, unused = (
                Transactor(wire, topic, f"{topic}-0-{checkpoint}", version)
                for checkpoint in (10, 11, 12)
            )
            for producer in (first, lingering):
                assert await producer.init() == OK
                await producer.send()
            saved = first.copy()
            assert await first.commit() == OK
            seen("the repeated commit", await saved.commit(), OK)
            probes = [lingering.copy(), unused]
            for probe in probes:
                assert await probe.init() == OK
            seen("the ids that are new", [probe.epoch == 0 for probe in probes], [False, True])
            seen("the commit of the old attempt", await lingering.commit(), FENCED)

    await single.compare(scenario)


# -- readers ---------------------------------------------------------------------------------------


async def records(wire, topic, level):
    """The offsets by the values that a consumer gets. As a client does, this drops the markers, and
    the batches of the aborted transactions that the response lists."""
    result, offset = {}, 0
    while True:
        [partition] = await wire.fetch(topic, offset, isolation_level=level)
        batches = batches_in(bytes(partition.records or b""))
        if not batches:
            return result
        starts = {(it.producer_id, it.first_offset) for it in partition.aborted_transactions or ()}
        aborting = set()
        for batch in batches:
            if (batch.producer_id, batch.base_offset) in starts:
                aborting.add(batch.producer_id)
            if batch.is_control_batch:
                aborting.discard(batch.producer_id)
            elif batch.producer_id not in aborting:
                result |= {record.value: record.offset for record in batch}
        offset = batches[-1].next_offset


async def values(wire, topic, level):
    return list(await records(wire, topic, level))


@both_versions
async def test_both_isolation_levels(single, topic, version):
    async def scenario(system, seen):
        await system.create_topic(topic)
        async with (
            new_producer(system, topic, "first", version) as first,
            new_producer(system, topic, "second", version) as second,
        ):
            wire = first.wire

            async def observe(when, visible, held_at):
                """``held_at`` is the value at the stable offset, or None at the end of the log."""
                offsets = await records(wire, topic, UNCOMMITTED)
                value_at = {offset: value for value, offset in offsets.items()}
                seen(f"{when}: committed", await values(wire, topic, COMMITTED), visible)
                [partition] = await wire.fetch(topic, 0, isolation_level=COMMITTED)
                stable, end = partition.last_stable_offset, partition.high_watermark
                seen(
                    f"{when}: stable",
                    (value_at.get(stable), stable < end),
                    (held_at, bool(held_at)),
                )
                listed = [
                    found(await wire.offset_at(topic, LATEST, isolation_level=level))
                    for level in (COMMITTED, UNCOMMITTED)
                ]
                seen(f"{when}: the listed ends are the fetched ones", listed == [stable, end], True)

            await wire.produce(topic, batch_of(b"plain"))
            await first.send(b"a")
            await second.send(b"b")
            await wire.produce(topic, batch_of(b"later"))
            await first.send(b"c")
            await observe("two are open", [b"plain"], b"a")
            for level, offset in ((UNCOMMITTED, 1), (COMMITTED, -1)):
                result = await wire.offset_at(topic, TIME_MS, isolation_level=level)
                seen(f"the time of an open record at level {level}", found(result), offset)
            [beyond] = await wire.fetch(topic, 3, isolation_level=COMMITTED)
            seen("a fetch beyond the stable offset", (code(beyond), not beyond.records), (OK, True))

            await first.abort()
            await observe("the first is aborted", [b"plain"], b"b")
            await second.commit()
            await observe("the second is committed", [b"plain", b"b", b"later"], None)
            await first.send(b"d")
            await first.commit()
            await second.send(b"e")
            await second.abort()
            await observe("the last is aborted", [b"plain", b"b", b"later", b"d"], None)
            everything = [b"plain", b"a", b"b", b"later", b"c", b"d", b"e"]
            seen("uncommitted", await values(wire, topic, UNCOMMITTED), everything)

    await single.compare(scenario)


async def test_the_offsets_of_ends(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        async with new_producer(system, topic, "a", 2) as producer:
            for value, end in ((b"a", producer.commit), (b"b", producer.abort)):
                await producer.send(value)
                await end()
            await producer.send(b"c")
            offsets = list((await records(producer.wire, topic, UNCOMMITTED)).values())
            seen("the offsets", offsets, [0, 2, 4], Difference.ENDS_TAKE_NO_OFFSET.here([0, 1, 2]))

    await single.compare(scenario)


async def test_aborted_records_and_the_limit_of_bytes(single, topic):
    settings = {"retention.bytes": str(2**20), "segment.bytes": str(2**20)}

    async def scenario(system, seen):
        for name, is_commit in ((topic, False), (f"{topic}-committed", True)):
            await system.create_topic(name, settings=settings)
            async with new_producer(system, name, "a", 2) as producer:
                await producer.send(b"first")
                await producer.commit()
                for _ in range(4):
                    await producer.send(bytes(350_000))
                await (producer.commit() if is_commit else producer.abort())
        # Retention has then had the time to visit the other topic too.
        await system.wait_until_expired(f"{topic}-committed", 1)
        await asyncio.sleep(0.5)
        async with system.wire() as wire:
            is_kept = (await wire.offset_at(topic, EARLIEST)).offset == 0
        seen(
            "the first record is kept",
            is_kept,
            False,
            Difference.ABORTED_BYTES_DO_NOT_COUNT.here(True),
        )

    await single.compare(scenario)


@both_versions
async def test_offsets_in_a_transaction(single, topic, version):
    async def scenario(system, seen):
        await system.create_topic(topic)
        async with new_producer(system, topic, "a", version) as producer:

            async def positions():
                return [await producer.position(stable=stable) for stable in (False, True)]

            seen("the first offset", await producer.send_offset(1), OK)
            seen("while it is pending", await positions(), [-1, UNSTABLE])
            topics = [each.topic for each in (await producer.describe()).topics]
            hidden = Difference.GROUPS_ARE_NOT_DESCRIBED.here([])
            seen("its description", topics, ["__consumer_offsets"], hidden)
            await producer.send_offset(2)
            await producer.commit()
            seen("after the commit", await positions(), [2, 2])
            await producer.send_offset(3)
            seen("while the next is pending", await positions(), [2, UNSTABLE])
            await producer.abort()
            seen("after the abort", await positions(), [2, 2])
            await producer.send_offset(4)
            await producer.init()
            seen("after fencing", await positions(), [2, 2])

            member = Member(producer.wire, producer.name)
            await producer.send_offset(5)
            seen("a later plain commit", await member.commit(6, topic=topic), OK)
            await producer.commit()
            seen("after both", await positions(), [6, 6])

            await member.join()
            await member.sync((member, b""))
            senders = {
                "a member": (member.generation, member.member_id, OK),
                "another generation": (
                    member.generation + 1,
                    member.member_id,
                    "ILLEGAL_GENERATION",
                ),
                "an unknown member": (member.generation, "unknown", "UNKNOWN_MEMBER_ID"),
                "no member": (-1, "", OK),
            }
            for who, (generation, member_id, expected) in senders.items():
                error = await producer.send_offset(7, generation=generation, member_id=member_id)
                seen(f"an offset of {who}", error, expected)
            await producer.commit()
            seen("at the end", await positions(), [7, 7])

    await single.compare(scenario)


# -- tools -----------------------------------------------------------------------------------------


@both_versions
async def test_descriptions_and_lists(single, topic, version):
    async def scenario(system, seen):
        await system.create_topic(topic, 2)
        async with (
            new_producer(system, topic, "busy", version) as busy,
            new_producer(system, topic, "idle", version) as idle,
        ):
            wire = busy.wire

            async def described(producer):
                it = await producer.describe()
                assert (it.producer_id, it.producer_epoch) == (producer.id, producer.epoch)
                assert it.transaction_timeout.total_seconds() == WAIT_S
                partitions = {each.topic: sorted(each.partitions) for each in it.topics}
                return it.transaction_state, partitions

            async def producers(partition):
                pb = schema("describe_producers", 0)
                topics = (pb.TopicRequest(name=topic, partition_indexes=(partition,)),)
                response = await wire.call(pb.DescribeProducersRequest(topics=topics))
                [result] = response.topics[0].partitions
                if code(result) != OK:
                    return code(result)
                return [
                    (
                        it.producer_id == busy.id,
                        it.producer_epoch,
                        it.last_sequence,
                        it.current_txn_start_offset,
                    )
                    for it in result.active_producers
                ]

            async def listed(states=(), ids=(), **filters):
                request = schema("list_transactions", 1).ListTransactionsRequest(
                    state_filters=states, producer_id_filters=ids, **filters
                )
                response = await answer(wire, request)
                states = {
                    it.transactional_id: it.transaction_state for it in response.transaction_states
                }
                return states.get(busy.name), states.get(idle.name), *response.unknown_state_filters

            await wire.produce(topic, batch_of(b"plain"))
            for partition in (0, 0, 1):
                await busy.send(partition=partition)
            seen("an open transaction", await described(busy), (OPEN, {topic: [0, 1]}))
            missing = await Transactor(wire, topic, f"{topic}-missing", version).describe()
            seen("an unknown id", code(missing), "TRANSACTIONAL_ID_NOT_FOUND")
            seen("its producer", await producers(0), [(True, 0, 1, 1)])
            seen("an unknown partition", await producers(2), "UNKNOWN_TOPIC_OR_PARTITION")
            seen("all ids", await listed(), (OPEN, EMPTY))
            seen("by state", await listed(states=(OPEN, "Odd")), (OPEN, None, "Odd"))
            seen("by an unknown state", await listed(states=("Odd",)), (None, None, "Odd"))
            seen("by producer", await listed(ids=(idle.id,)), (None, EMPTY))
            seen("older than an hour", await listed(duration_filter=3_600_000), (None, EMPTY))

            await busy.commit()
            seen("a committed transaction", await described(busy), (DONE, {}))
            after = (True, 0, 1, -1) if version == 1 else (True, 1, -1, -1)
            seen("its producer afterwards", await producers(0), [after])

    await single.compare(scenario)


# -- real clients ----------------------------------------------------------------------------------
# Each commits "a", aborts "b", and is fenced while "c" is open. Its successor commits "d" and the
# offset 1. The functions return the error of the fenced producer.


def _with_confluent_kafka(servers, topic):
    def begun(producer, value):
        producer.begin_transaction()
        producer.produce(topic, value)
        producer.flush(WAIT_S)
        return producer

    def started():
        producer = confluent_kafka.Producer(common | {"transactional.id": topic})
        producer.list_topics(topic, WAIT_S)
        producer.init_transactions(WAIT_S)
        return producer

    common = {"bootstrap.servers": servers, "log_level": 0}
    old = started()
    begun(old, b"a").commit_transaction(WAIT_S)
    begun(old, b"b").abort_transaction(WAIT_S)
    begun(old, b"c")
    successor = begun(started(), b"d")
    consumer = confluent_kafka.Consumer(common | {"group.id": topic})
    group = consumer.consumer_group_metadata()
    consumer.close()
    offsets = [confluent_kafka.TopicPartition(topic, 0, 1)]
    successor.send_offsets_to_transaction(offsets, group, WAIT_S)
    successor.commit_transaction(WAIT_S)
    with pytest.raises(confluent_kafka.KafkaException) as raised:
        old.commit_transaction(WAIT_S)
    return raised.value.args[0].name()


def _with_kafka_python(servers, topic):
    def begun(producer, value):
        producer.begin_transaction()
        producer.send(topic, value).get(WAIT_S)
        return producer

    old, successor = (
        kafka.KafkaProducer(bootstrap_servers=servers, transactional_id=topic) for _ in range(2)
    )
    try:
        old.init_transactions()
        begun(old, b"a").commit_transaction()
        begun(old, b"b").abort_transaction()
        begun(old, b"c")
        successor.init_transactions()
        offsets = {kafka.TopicPartition(topic, 0): kafka.OffsetAndMetadata(1, "", -1)}
        begun(successor, b"d").send_offsets_to_transaction(offsets, topic)
        successor.commit_transaction()
        with pytest.raises(kafka.errors.KafkaError) as raised:
            old.commit_transaction()
        return raised.typename
    finally:
        old.close(1)
        successor.close(1)


async def _with_aiokafka(servers, topic):
    async def begin(producer, value):
        await producer.begin_transaction()
        await producer.send_and_wait(topic, value)

    def producer():
        return aiokafka.AIOKafkaProducer(bootstrap_servers=servers, transactional_id=topic)

    async with producer() as old:
        await begin(old, b"a")
        await old.commit_transaction()
        await begin(old, b"b")
        await old.abort_transaction()
        await begin(old, b"c")
        async with producer() as successor:
            await begin(successor, b"d")
            offsets = {aiokafka.TopicPartition(topic, 0): 1}
            await successor.send_offsets_to_transaction(offsets, topic)
            await successor.commit_transaction()
        with pytest.raises(aiokafka.errors.KafkaError) as raised:
            await old.commit_transaction()
        return raised.typename


async def _consumed(servers, topic, isolation, last):
    consumer = aiokafka.AIOKafkaConsumer(
        topic, bootstrap_servers=servers, isolation_level=isolation, auto_offset_reset="earliest"
    )
    read = []
    async with consumer:
        while last not in read:
            read.append((await consumer.getone()).value)
    return read


CLIENTS = {
    "confluent-kafka": (lambda *at: asyncio.to_thread(_with_confluent_kafka, *at), "_FENCED"),
    "kafka-python": (lambda *at: asyncio.to_thread(_with_kafka_python, *at), "ProducerFencedError"),
    "aiokafka": (_with_aiokafka, "ProducerFenced"),
}


@pytest.mark.parametrize("client", CLIENTS)
async def test_a_real_client(single, topic, client):
    run, fencing_error = CLIENTS[client]

    async def scenario(system, seen):
        await system.create_topic(topic)
        seen("the error of the fenced producer", await run(system.servers, topic), fencing_error)
        for isolation, expected in (("read_committed", b"ad"), ("read_uncommitted", b"abcd")):
            read = await _consumed(system.servers, topic, isolation, last=b"d")
            seen(isolation, b"".join(read), expected)
        async with system.wire() as wire:
            observer = Transactor(wire, topic, topic, version=1)
            seen("the state", await observer.state(), DONE)
            seen("the position", await observer.position(stable=True), 1)

    await single.compare(scenario)
