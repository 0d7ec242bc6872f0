"""Producers at a partition that is overloaded, changes its leader or has forgotten them."""

import asyncio
import random
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from unittest.mock import patch

import pytest

from quorumlog import ProtocolError
from quorumlog.errors import DiskFull, NotLeader
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.server.control.controller import Controller
from quorumlog.server.kafka import refused_batches
from quorumlog.server.kafka.requests.produce import ROOM_WAIT_S
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.types import RecordData
from support.brokers import Brokers
from support.kafka_batches import Sent, built
from support.kafka_wire import batch_of, frame_of, produce_request, records_in, schema, session_of
from support.virtual_time import simulated

PRODUCER = 1
DAY_MS = 24 * 3600 * 1000
TRY_AGAIN = Code.NOT_ENOUGH_REPLICAS
GAP = Code.OUT_OF_ORDER_SEQUENCE_NUMBER
NOT_LEADER = Code.NOT_LEADER_OR_FOLLOWER


class SmallBuffers(Brokers):
    replication = replace(Brokers.replication, max_pending_bytes=4 << 20)


@asynccontextmanager
async def leading(names="abc"):
    """Node a leads the topic t, which has a replica on each node."""
    async with SmallBuffers(names) as brokers, session_of(brokers) as wire:
        await brokers.create("t", 1, len(names), leader="a")
        yield brokers, wire


def numbered(sequence, epoch=0, producer=PRODUCER):
    return batch_of(b"%d" % sequence, producer=(producer, epoch, sequence))


async def codes_of(wire, *sequences, topic="t"):
    """Send the batches without waiting for an answer in between."""
    requests = [produce_request(topic, numbered(each)) for each in sequences]
    return [each.error_code for each in await results_of(wire, requests)]


async def results_of(wire, requests):
    wire.write(b"".join(map(frame_of, requests)))
    responses = [await wire.receive(each) for each in requests]
    return [each.responses[0].partition_responses[0] for each in responses]


async def stored(wire, offset=0):
    return [int(value) for _, value in records_in((await wire.fetch("t", offset))[0])]


def replica_of(brokers, node="a"):
    return brokers.nodes[node].host.replicas[brokers.group("t")]


def slow_down_disks(brokers, delay_s):
    for node in brokers.nodes.values():

        async def slowly(function, run=node.run):
            await asyncio.sleep(delay_s)
            return await run(function)

        node.run = lambda function, slowly=slowly: asyncio.ensure_future(slowly(function))


# -- refusals are no gaps --------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("first", [0, 2], ids=["new producer", "known producer"])
@simulated
async def test_the_batches_behind_a_refused_one_are_neither_a_gap_nor_stored(first):
    async with leading() as (brokers, wire):
        await codes_of(wire, *range(first))
        await brokers.lead("t", "b")
        assert await codes_of(wire, first) == [NOT_LEADER]
        await brokers.lead("t", "a")
        assert await codes_of(wire, first + 1, first + 2) == [TRY_AGAIN] * 2
        assert await codes_of(wire, first, first + 1, first + 2) == [Code.NONE] * 3
        assert await stored(wire) == [*range(first + 3)]


@pytest.mark.parametrize("first", [0, 2], ids=["new producer", "known producer"])
@pytest.mark.parametrize("sizes", [[1_000_000] * 5, [2 << 20, 1]], ids=["batch", "record"])
@simulated
async def test_no_batch_overtakes_one_that_its_producer_has_to_split(first, sizes):
    async with leading("a") as (_, wire):
        await codes_of(wire, *range(first))
        large = built([Sent(bytes(size)) for size in sizes], "lz4", (PRODUCER, 0, first))
        assert (await wire.produce("t", large)).error_code == Code.MESSAGE_TOO_LARGE
        behind = first + len(sizes)
        assert await codes_of(wire, behind) == [TRY_AGAIN]
        assert set(await codes_of(wire, *range(first, behind + 1))) == {Code.NONE}
        assert await stored(wire) == [*range(behind + 1)]


@simulated
async def test_a_second_refusal_of_the_first_batch_holds_the_others_back_again():
    async with leading() as (brokers, wire):
        await brokers.lead("t", "b")
        assert await codes_of(wire, 0, 1) == [NOT_LEADER] * 2
        assert await codes_of(wire, 0) == [NOT_LEADER]
        await brokers.lead("t", "a")
        assert await codes_of(wire, 1) == [TRY_AGAIN]
        assert brokers.end("t") == 0


@pytest.mark.parametrize(
    ("known", "first", "second"),
    [([], 2, 3), ([0, 1], 2, 3), ([2**31 - 2], 2**31 - 1, 0)],
    ids=["new producer", "known producer", "numbers wrap"],
)
@simulated
async def test_a_refused_batch_does_not_overtake_an_earlier_one_refused_later(known, first, second):
    async with leading() as (brokers, wire):
        await codes_of(wire, *known, *known)  # an unknown producer has to repeat its batch
        await brokers.lead("t", "b")
        assert await codes_of(wire, second, first) == [NOT_LEADER] * 2
        await brokers.lead("t", "a")
        assert await codes_of(wire, second) == [TRY_AGAIN]
        assert await codes_of(wire, first, second) == [Code.NONE] * 2
        assert await stored(wire) == [*known, first, second]


@simulated
async def test_a_batch_of_an_unknown_producer_waits_for_its_turn_if_its_sequence_wraps_to_0():
    last = 2**31 - 1
    async with leading() as (brokers, wire):
        await brokers.lead("t", "b")
        assert await codes_of(wire, last) == [NOT_LEADER]
        await brokers.lead("t", "a")
        assert await codes_of(wire, 0) == [TRY_AGAIN]
        assert await codes_of(wire, last, 0) == [Code.NONE] * 2
        assert await stored(wire) == [last, 0]


@simulated
async def test_a_batch_does_not_overtake_one_that_came_before_its_topic():
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        assert await codes_of(wire, 0) == [Code.UNKNOWN_TOPIC_OR_PARTITION]
        await brokers.create("t")
        assert await codes_of(wire, 1) == [TRY_AGAIN]
        assert await codes_of(wire, 0, 1) == [Code.NONE] * 2


@simulated
async def test_the_batch_behind_one_that_a_deposed_leader_has_lost_is_no_gap():
    async with leading() as (brokers, wire):
        await codes_of(wire, 0)
        brokers.hold("a", brokers.group("t"))
        assert await codes_of(wire, 1) == [Code.REQUEST_TIMED_OUT]
        await asyncio.sleep(2)  # the others elect a leader
        brokers.release()
        await brokers.lead("t", "a")
        assert await codes_of(wire, 2) == [TRY_AGAIN]
        assert await codes_of(wire, 1, 2) == [Code.NONE] * 2
        assert await stored(wire) == [0, 1, 2]


@simulated
async def test_a_producer_that_has_given_up_a_refused_batch_learns_of_its_gap():
    async with leading() as (brokers, wire):
        await codes_of(wire, 0)
        await brokers.lead("t", "b")
        await codes_of(wire, 1)
        await brokers.lead("t", "a")
        assert [await codes_of(wire, 2) for _ in "12"] == [[TRY_AGAIN], [GAP]]
        assert (await wire.produce("t", numbered(0, epoch=1))).base_offset == 1


@simulated
async def test_a_batch_that_another_leader_has_stored_holds_nothing_back():
    async with leading() as (brokers, wire), session_of(brokers, "b") as other:
        await brokers.lead("t", "b")
        assert [await codes_of(each, 0) for each in (wire, other)] == [[NOT_LEADER], [Code.NONE]]
        await brokers.lead("t", "a")
        assert await codes_of(wire, 1, 3) == [Code.NONE, GAP]


@simulated
async def test_a_connection_with_too_many_refused_producers_ends():
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(refused_batches, "MAX_SENDERS", 2)
            await codes_of(wire, 0, topic="one")
            await codes_of(wire, 0, topic="two")
            with pytest.raises(EOFError):
                await codes_of(wire, 0, topic="three")
        assert isinstance(wire.failure, ProtocolError)


# -- waiting keeps the order -----------------------------------------------------------------------


@pytest.mark.parametrize("acks", [0, 1, -1])
@simulated
async def test_at_a_slow_disk_the_connection_waits_and_nothing_is_refused(acks):
    async with leading("a") as (brokers, wire):
        slow_down_disks(brokers, 1.0)
        values = [b"%d" % n + b" " * 900_000 for n in range(12)]
        # Without waiting for the followers, Kafka has no timeout.
        timeout_s = 20 if acks == -1 else 0
        requests = [
            produce_request("t", batch_of(each), acks=acks, timeout_s=timeout_s) for each in values
        ]
        if acks:
            assert [each.base_offset for each in await results_of(wire, requests)] == [*range(12)]
        else:
            wire.write(b"".join(map(frame_of, requests)))
        found = [records_in((await wire.fetch("t", n, wait_s=20))[0])[0] for n in range(12)]
        assert found == [*enumerate(values)]


@pytest.mark.parametrize("producer", [-1, PRODUCER], ids=["default", "idempotent"])
@simulated
async def test_batches_wait_for_a_transfer_that_fails(producer):
    async with leading() as (brokers, wire):
        brokers.hold("b", brokers.group("t"))
        replica_of(brokers).transfer_leadership("b")
        requests = [produce_request("t", numbered(n, producer=producer)) for n in range(3)]
        assert [each.base_offset for each in await results_of(wire, requests)] == [0, 1, 2]


@pytest.mark.long
@simulated
async def test_a_leader_that_accepts_nothing_for_long_accepts_no_later_batch_either():
    async with leading() as (brokers, wire):

        def refuse(*_, **__):
            raise NotLeader

        replica = replica_of(brokers)
        replica.propose = refuse
        asyncio.get_running_loop().call_later(ROOM_WAIT_S + 1, delattr, replica, "propose")
        request = produce_request("t", batch_of(b"x"))
        wire.write(frame_of(request) * 2)
        (result,) = (await wire.receive(request)).responses[0].partition_responses
        assert (result.error_code, await wire.reader.read()) == (TRY_AGAIN, b"")
        await asyncio.sleep(5)
        assert brokers.end("t") == 0


@simulated
async def test_batches_wait_until_a_full_disk_has_room():
    async with leading("a") as (brokers, wire):
        persister = replica_of(brokers).persister
        persister.full = DiskFull("no space")
        asyncio.get_running_loop().call_later(5, setattr, persister, "full", None)
        requests = [produce_request("t", batch_of(b"%d" % n)) for n in range(3)]
        assert [each.base_offset for each in await results_of(wire, requests)] == [0, 1, 2]


@simulated
async def test_a_batch_that_waits_while_its_replica_closes_is_known_not_to_be_stored():
    async with leading() as (brokers, wire):
        replica = replica_of(brokers)
        replica.persister.full = DiskFull("no space")
        asyncio.get_running_loop().call_later(0.01, replica.stop)
        assert (await wire.produce("t", batch_of(b"x"))).error_code == NOT_LEADER


@pytest.mark.long
@simulated
async def test_after_waiting_in_vain_the_node_names_the_cause_and_reads_no_further_batch():
    async with leading("a") as (brokers, wire):
        persister = replica_of(brokers).persister
        persister.full = DiskFull("no space")
        asyncio.get_running_loop().call_later(ROOM_WAIT_S + 1, setattr, persister, "full", None)
        request = produce_request("t", batch_of(b"x"))
        wire.write(frame_of(request) * 2)
        (result,) = (await wire.receive(request)).responses[0].partition_responses
        assert (result.error_code, result.error_message) == (Code.KAFKA_STORAGE_ERROR, "no space")
        assert await wire.reader.read() == b""
        await asyncio.sleep(5)
        assert brokers.end("t") == 0


# -- producers that are quiet or unknown -----------------------------------------------------------


@simulated
async def test_a_batch_whose_records_were_deleted_is_recognised_at_the_next_leader():
    async with leading() as (brokers, wire), session_of(brokers, "b") as other:
        await codes_of(wire, *range(5))
        await brokers.broker.delete_before("t", 0, 5)
        await brokers.lead("t", "b")
        results = await results_of(other, [produce_request("t", numbered(n)) for n in range(6)])
        assert [each.base_offset for each in results] == [*range(6)]
        assert await stored(other, 5) == [5]


@simulated
async def test_a_forgotten_producer_continues_with_its_next_sequence_number():
    async with leading("a") as (brokers, wire):
        await codes_of(wire, 0, 1)
        brokers.now_ms += DAY_MS + 1
        await brokers.broker.delete_before("t", 0, 2)
        assert brokers.broker.next_sequence("t", 0, PRODUCER, 0) is None
        assert await codes_of(wire, 2, 2, 3) == [Code.NONE] * 3
        assert await stored(wire, 2) == [2, 3]


@pytest.mark.parametrize(("epoch", "code"), [(0, Code.NONE), (-1, Code.INVALID_REQUEST)])
@simulated
async def test_a_producer_that_asks_for_a_new_epoch_names_its_present_one(epoch, code):
    request = schema("init_producer_id", 4).InitProducerIdRequest(
        transactional_id=None, transaction_timeout=timedelta(0), producer_id=7, producer_epoch=epoch
    )
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        assert (await wire.call(request)).error_code == code


async def records_kept_of_many_producers():
    rng = random.Random(1)
    async with Brokers("a") as brokers:
        await brokers.create("t", retention_bytes=200_000)
        draft = Draft.of(encode_body([RecordData(b"x" * 50)]), 1)
        for producer in range(1, 4001):
            brokers.now_ms += rng.randrange(2000)
            outcome = brokers.broker.produce_for_kafka("t", 0, replace(draft, producer_id=producer))
            if producer % 100 == 0:
                await outcome
                brokers.nodes["a"].controller.retention_loop.trigger()
                await asyncio.sleep(0.1)
        await asyncio.sleep(5)
        return brokers.end("t") - replica_of(brokers).log.start_offset


@pytest.mark.long
@simulated
async def test_remembered_producers_do_not_take_the_place_of_the_records_that_a_limit_keeps():
    with patch.object(Controller, "_producer_memory", return_value=None):
        without_memory = await records_kept_of_many_producers()
    assert 0 < without_memory < 2000
    kept = await records_kept_of_many_producers()
    assert kept >= 0.9 * without_memory


@simulated
async def test_a_producer_continues_in_a_topic_that_was_created_again():
    async with leading("a") as (brokers, wire):
        await codes_of(wire, 0, 1)
        await brokers.delete("t")
        await brokers.create("t")
        assert await codes_of(wire, 2, 3) == [Code.NONE] * 2
        assert await stored(wire) == [2, 3]


@simulated
async def test_a_batch_does_not_overtake_one_that_was_sent_to_the_leader_of_a_deleted_topic():
    async with leading() as (brokers, wire):
        await codes_of(wire, 0)
        await brokers.delete("t")
        creation = {"name": "t", "partitions": 1, "replicas": 1, "candidates": ["b"]}
        await brokers.propose(create_topic=creation)
        await brokers.elect("t", "b")
        assert brokers.nodes["b"].broker.partition_status(brokers.group("t")).term == 1
        async with session_of(brokers, "b") as to_new_leader:
            assert await codes_of(to_new_leader, 2) == [TRY_AGAIN]
            assert await codes_of(wire, 1) == [NOT_LEADER]
            assert await codes_of(to_new_leader, 1) == [TRY_AGAIN]
            assert await codes_of(to_new_leader, 1, 2) == [Code.NONE] * 2
            assert await stored(to_new_leader) == [1, 2]


@simulated
async def test_a_batch_from_before_the_first_stored_one_is_never_called_a_duplicate():
    async with leading("a") as (_, wire):
        assert await codes_of(wire, 7, 6) == [Code.NONE, GAP]


@pytest.mark.parametrize("retried", [[0, 1], [1]], ids=["first batch is late", "forgotten"])
@simulated
async def test_after_a_change_of_leader_an_unknown_producer_repeats_its_oldest_batch(retried):
    async with leading() as (brokers, _), session_of(brokers, "b") as wire:
        await brokers.lead("t", "b")
        assert await codes_of(wire, 1) == [TRY_AGAIN]
        assert await codes_of(wire, *retried) == [Code.NONE] * len(retried)
        assert await stored(wire) == retried
