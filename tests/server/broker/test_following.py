"""The rules of following a partition (docs/design/read-path.md), for every protocol."""

import asyncio
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest
import pytest_asyncio

from quorumlog import AsyncClient, NotFound, NotLeader
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.log.format.transaction_end import Outcome
from quorumlog.server.access.quotas.rates import TokenBucket
from quorumlog.server.broker.response_memory import Hold
from quorumlog.server.http.tails import CallerTails
from quorumlog.types import RecordData
from support.followers import AT_ANY_NODE, AT_LEADER, ENDED, KEY, PROTOCOLS, TOPIC, Follower
from support.partition_transactions import Writer
from support.permissions import token_for, token_settings, turn_on
from support.scrapes import three_nodes
from support.waiting import until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.long]

LARGE = b"x" * 200_000
SHARING = ["Tail", "Read", "group", "http"]


class Scene:
    """A topic with the record 0 and one replica, so that no election moves it from ``leader``."""

    def __init__(self, nodes, operator):
        self.nodes, self.operator = nodes, operator
        self.principal, self.followers = f"app-{uuid4().hex}", []

    async def __aenter__(self):
        self.token = await token_for(self.operator, self.principal, ("all", "*"))
        await self.create()
        return self

    async def __aexit__(self, *error):
        for each in self.followers:
            each.task.cancel()
        for each in self.followers:
            with suppress(asyncio.CancelledError):
                await each.task

    async def create(self):
        await self.operator.create_topic(TOPIC, replicas=1)
        await until(lambda: all(each._broker.metadata.has_topic(TOPIC) for each in self.nodes))
        await until(lambda: any(map(self.leads, self.nodes)))
        self.other, _, self.leader = sorted(self.nodes, key=self.leads)
        await self.append()

    async def delete(self):
        with suppress(NotFound):
            await self.operator.delete_topic(TOPIC, force=True)
        await until(lambda: not any(each._broker.metadata.has_topic(TOPIC) for each in self.nodes))

    def leads(self, node):
        return node._broker.partition_status(node._broker.metadata.partition(TOPIC, 0).group).exact

    async def append(self, value=b"v"):
        body = encode_body([RecordData(value, key=KEY)])
        await self.leader._broker.produce(TOPIC, 0, Draft.of(body, 1))

    async def follow(self, at_leader=PROTOCOLS, at_other=AT_ANY_NODE):
        """Return when all have the record 0."""
        for node, protocols in ((self.leader, at_leader), (self.other, at_other)):
            self.followers += [Follower(each, node, self.token) for each in protocols]
        await self.expect([0])

    async def expect(self, usual, **others):
        """Wait for the offsets of each follower, or for a set that has the reason of its end."""

        def is_right(follower):
            wanted = others.get(follower.protocol, usual)
            if isinstance(wanted, set):
                return follower.end in wanted
            return follower.end is None and follower.offsets == wanted

        with suppress(TimeoutError):
            await until(lambda: all(is_right(it) or it.task.done() for it in self.followers), 60)
        wrong = [each for each in self.followers if not is_right(each)]
        assert not wrong, str([(it.protocol, it.offsets, it.end) for it in wrong])

    @contextmanager
    def without_memory(self):
        """Yields a function for the number of reads that wait for it."""
        accounts = [node._broker.response_memory for node in self.nodes]
        with ExitStack() as stack:
            for memory in accounts:
                stack.enter_context(Hold(memory, purpose="nested")).keep(
                    memory.limit_bytes * 9 // 10
                )
            yield lambda: sum(memory.waiting for memory in accounts)


@asynccontextmanager
async def secured_nodes(directory):
    async with three_nodes(directory, **token_settings(directory)) as nodes:
        async with AsyncClient(nodes[0].address) as first:
            token = await turn_on(first)
        async with AsyncClient(nodes[0].address, token=token) as operator:
            yield nodes, operator


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with secured_nodes(tmp_path_factory.mktemp("nodes")) as started:
        yield started


@pytest_asyncio.fixture(loop_scope="module")
async def scene(cluster):
    async with Scene(*cluster) as opened:
        yield opened
    await opened.delete()
    await until(lambda: not any(node._broker.response_memory.used_bytes for node in opened.nodes))


async def test_each_commit_arrives_once_whatever_its_size(scene):
    await scene.follow([*PROTOCOLS, *SHARING])
    for count, value in enumerate([b"a", LARGE, b"b", b"c"], 2):
        await scene.append(value)
        await scene.expect([*range(count)])
    for value in [b"a", b"b", b"c", LARGE] * 3:
        await scene.append(value)
    await scene.expect([*range(17)])


async def test_a_transaction_holds_back_later_records_and_an_abort_skips_its_offsets(scene):
    await scene.follow()
    aborted, committed = (Writer(scene.leader._broker, id, TOPIC) for id in (7001, 7002))
    await committed.send(KEY)
    await aborted.send(KEY, KEY)
    await scene.append()
    await committed.end(Outcome.COMMIT)
    await scene.expect([0, 1])
    await aborted.end(Outcome.ABORT)
    await scene.expect([0, 1, 4])
    await aborted.send(KEY)
    await aborted.end(Outcome.ABORT)
    await scene.append()
    await scene.expect([0, 1, 4, 6])


async def test_a_deletion_ends_the_wait_with_its_reason(scene):
    await scene.follow()
    await scene.delete()
    await scene.expect({"UNKNOWN_TOPIC"}, Tail={ENDED})


async def test_no_reader_keeps_its_offset_in_a_recreated_topic(scene):
    def has_begun_again(follower):
        return follower.protocol == "queue" and follower.offsets == [0, 0, 1]

    await scene.follow()
    await scene.delete()
    await scene.create()
    await scene.append()
    await until(lambda: all(each.end or has_begun_again(each) for each in scene.followers))
    assert all(each.offsets == [0] or has_begun_again(each) for each in scene.followers)


async def test_http_asks_the_cluster_if_the_metadata_of_its_node_is_behind(scene, monkeypatch):
    behind = AsyncMock(side_effect=NotLeader("this node knows an older topic"))
    monkeypatch.setattr(CallerTails, "next", behind)
    await scene.follow([], ["http"])
    await until(lambda: behind.await_count)
    await scene.append()
    await scene.expect([0, 1])


async def test_a_new_leader_is_found_by_the_node_or_left_to_the_client(scene):
    await scene.follow()
    former, scene.leader = scene.leader, scene.other
    group = former._broker.metadata.partition(TOPIC, 0).group
    await scene.operator.assign_replicas(TOPIC, 0, [scene.leader.node_id])
    await until(
        lambda: scene.leads(scene.leader) and group not in former._broker._host.replicas, 60
    )
    await scene.append()
    ends = {each: {"NOT_LEADER"} for each in AT_LEADER} | {"Tail": {ENDED}}
    await scene.expect([0, 1], **ends)


async def test_a_withdrawn_permission_ends_only_the_waits_of_its_caller(scene):
    await scene.follow()
    revoked = list(scene.followers)
    scene.token = await token_for(scene.operator, "stays", ("all", "*"))
    await scene.follow(SHARING, ["Read", "http"])
    await scene.operator.permissions.revoke_token(scene.principal)
    await until(lambda: all(each.end for each in revoked))
    assert {each.end for each in revoked} == {"UNAUTHENTICATED"}
    del scene.followers[: len(revoked)]
    await scene.append()
    await scene.expect([0, 1])


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_a_large_batch_waits_for_memory_and_retention_may_pass_it(scene, protocol):
    await scene.follow([protocol], [])
    for passed_to in (0, 3):
        (follower,) = scene.followers
        before = list(follower.offsets)
        with scene.without_memory() as waiting:
            await scene.append(LARGE)
            await until(waiting)
            await scene.leader._broker.delete_before(TOPIC, 0, passed_to)
            assert follower.offsets == before
        if not passed_to:
            await scene.expect([0, 1])
    await scene.append()
    await scene.expect({"OFFSET_OUT_OF_RANGE"}, Tail={ENDED}, queue=[0, 1, 3])


async def test_a_small_commit_in_a_shared_tail_needs_no_memory(scene):
    await scene.follow(SHARING, ["Read", "http"])
    with scene.without_memory():
        await scene.append()
        await scene.expect([0, 1])


async def test_the_traffic_counts_each_reader_once(scene):
    await scene.follow([*PROTOCOLS, *SHARING], [])
    traffic = scene.leader._broker.led(TOPIC, 0).machine.traffic
    for count, value in enumerate([b"a", LARGE], 2):
        before = traffic.fetched_records
        await scene.append(value)
        await scene.expect([*range(count)])
        assert traffic.fetched_records - before == len(scene.followers)


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_a_quota_that_is_set_during_the_wait_charges_each_reader(
    scene, protocol, monkeypatch
):
    def book(bucket, amount, now_s):
        booked.append(amount)
        real_book(bucket, amount, now_s)

    await scene.follow([protocol] * 2, [])
    subject = f"principal:{scene.principal}"
    booked, real_book = [], TokenBucket.book
    monkeypatch.setattr(TokenBucket, "book", book)
    await scene.operator.set_quota(subject, read_bytes_s=1 << 30)
    await until(lambda: all(subject in it._broker.metadata.quotas.by_subject for it in scene.nodes))
    await scene.append()  # a unary call is charged by the quotas at its beginning
    await scene.expect([0, 1])
    await scene.append(b"x" * 20_000)
    await scene.expect([0, 1, 2])
    await scene.operator.delete_quota(subject)
    assert sum(booked) // 20_000 == 2


@pytest.mark.slow
async def test_a_node_that_stops_ends_its_readers_with_an_error_to_retry(tmp_path):
    async with secured_nodes(tmp_path) as started, Scene(*started) as scene:
        await scene.follow(at_other=[])
        await scene.leader.__aexit__(None, None, None)
        await scene.expect({"UNAVAILABLE", "NOT_LEADER", ENDED})


@pytest.mark.slow
async def test_a_node_that_reaches_no_other_ends_its_readers(tmp_path):
    async with secured_nodes(tmp_path) as started, Scene(*started) as scene:
        await scene.follow(at_leader=[])
        others = [node for node in scene.nodes if node is not scene.other]
        await asyncio.gather(*(node.__aexit__(None, None, None) for node in others))
        await scene.expect({"UNAVAILABLE"})
