"""The batches that all replicas of a node hold together, while disks are slow."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from quorumlog._base.runtime.budgets import MIN_TOTAL_BYTES, Budgets
from quorumlog.api.log_service import LogService
from quorumlog.errors import Overloaded
from quorumlog.log.format.batch import Draft
from quorumlog.replication.batch_memory import SMALL_BYTES
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.broker.limits import Limits
from quorumlog.types import MAX_BATCH_BYTES
from support.brokers import Brokers
from support.handler_calls import duplex_of
from support.kafka_wire import batch_of, frame_of, produce_request, session_of
from support.replica_cluster import draft
from support.requests import produce
from support.virtual_time import simulated

BUDGETS = Budgets(MIN_TOTAL_BYTES)
PARTITIONS = 12
LARGE = draft(bytes(1_000_000))


class SmallNodes(Brokers):
    budgets = BUDGETS

    def replicas(self, name):
        return [self.nodes[name].host.replicas[self.group("t", n)] for n in range(PARTITIONS)]

    def unflushed_bytes(self, name):
        return sum(replica.log.unflushed_bytes for replica in self.replicas(name))

    def hang(self, names):
        """Let the disks of these nodes hang until ``has_recovered`` is set."""

        async def later(function):
            await self.has_recovered.wait()
            return function()

        for name in names:
            self.nodes[name].host.flush_place.limit_s = 0.0
            self.nodes[name].run = lambda function: asyncio.ensure_future(later(function))


@asynccontextmanager
async def hanging(names):
    async with SmallNodes() as nodes:
        await nodes.create("t", PARTITIONS, 3, leader="a")
        await asyncio.sleep(5)
        nodes.has_recovered = asyncio.Event()
        nodes.hang(names)
        try:
            yield nodes
        finally:
            nodes.has_recovered.set()


def fill(replicas):
    accepted = []
    for replica in replicas * 6:
        with suppress(Overloaded):
            accepted.append(replica.propose(LARGE))
    return accepted


@simulated
async def test_partitions_that_cannot_commit_leave_room_for_the_largest_and_for_small_batches():
    async with hanging("bc") as nodes:
        first, second, *others = nodes.replicas("a")
        accepted = fill(others[:3])
        accepted.append(first.propose(Draft.of(bytes(MAX_BATCH_BYTES), 1)))
        accepted += fill(others)
        assert nodes.unflushed_bytes("a") <= BUDGETS.uncommitted_bytes
        with pytest.raises(Overloaded, match="on this node are waiting to be committed"):
            second.propose(LARGE)
        accepted.append(second.propose(draft(b"renewal")))
        nodes.has_recovered.set()
        await asyncio.gather(*accepted)
        assert nodes.nodes["a"].host._batch_memory.uncommitted.used_bytes == 0


@simulated
async def test_closed_leaders_return_their_part():
    async with hanging("") as nodes:
        fill(nodes.replicas("a"))
        assert nodes.broker.is_crowded()
        await asyncio.gather(*(replica.stop() for replica in nodes.replicas("a")))
        assert nodes.nodes["a"].host._batch_memory.uncommitted.used_bytes == 0


@simulated
async def test_a_leader_does_not_commit_ever_further_ahead_of_its_own_disk():
    async with hanging("a") as nodes:
        for replica in nodes.replicas("a") * 5:
            with suppress(Overloaded):
                await replica.propose(LARGE)
        assert abs(nodes.unflushed_bytes("a") - BUDGETS.batch_bytes) < 2 * len(LARGE.body)
        nodes.has_recovered.set()
        await asyncio.sleep(0.1)
        await replica.propose(LARGE)


@simulated
async def test_a_follower_with_a_slow_disk_takes_no_more_and_catches_up_later():
    async with hanging("c") as nodes:
        sizes, deliver = [], nodes.deliver

        def counted(sender, peer, group, payload):
            sizes.append(len(payload))
            deliver(sender, peer, group, payload)

        leaders = nodes.replicas("a")
        terms = [replica.core.term for replica in leaders]
        for replica in leaders * 5:
            await replica.propose(LARGE)
        nodes.deliver = counted
        await asyncio.sleep(3)
        assert BUDGETS.batch_bytes // 2 < nodes.unflushed_bytes("c") < BUDGETS.batch_bytes
        assert max(sizes) < SMALL_BYTES, "the leader does not repeat what would be dropped"
        nodes.has_recovered.set()
        await asyncio.sleep(10)
        assert [each.high_watermark.value for each in nodes.replicas("c")] == [5] * PARTITIONS
        assert [replica.core.term for replica in leaders] == terms


@simulated
async def test_a_kafka_connection_leaves_half_of_the_budget():
    async with hanging("bc") as nodes, session_of(nodes) as wire:
        batch = batch_of(bytes(1_000_000))
        requests = [produce_request("t", batch, number) for number in range(PARTITIONS)]
        wire.write(b"".join(map(frame_of, requests)))
        await asyncio.sleep(0.2)
        assert sum(replica.log.end_offset for replica in nodes.replicas("a")) == 9
        nodes.has_recovered.set()
        for request in requests:
            assert not (await wire.receive(request)).responses[0].partition_responses[0].error_code


@simulated
async def test_a_produce_stream_waits_instead_of_being_refused():
    async def requests():
        for number in range(2 * PARTITIONS):
            yield produce(bytes(1_000_000), partition=number % PARTITIONS)

    async with hanging("bc") as nodes:
        asyncio.get_running_loop().call_later(0.2, nodes.has_recovered.set)
        answers = LogService(nodes.broker, Limits()).ProduceStream(
            duplex_of(requests()), LOCAL_CALLER
        )
        assert [each.error.reason async for each in answers] == [""] * 2 * PARTITIONS
