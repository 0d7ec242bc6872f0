"""The status and the descriptions of topics tell the same truth, whichever node answers."""

import asyncio
import shlex

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.errors import LogFenced
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.replication.host import REOPENING
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.status.warnings import UNREACHABLE_S
from support.brokers import Brokers
from support.virtual_time import simulated


async def create(cluster, name="t", **request):
    topic = await cluster.admin().CreateTopic(
        pb.CreateTopicRequest(name=name, **request), LOCAL_CALLER
    )
    await asyncio.sleep(2)
    return topic


async def describe(cluster, at="a", **request):
    request = pb.DescribeTopicRequest(name="t", **request)
    return await cluster.admin(at).DescribeTopic(request, LOCAL_CALLER)


async def problems(cluster, at="a"):
    await asyncio.sleep(1.1)
    return (await cluster.admin(at).Status(pb.ClusterStatusRequest(), LOCAL_CALLER)).problems


async def leaders(cluster, at):
    """The leader of t/0 in the description, and in the list that the console shows."""
    await asyncio.sleep(1.1)
    listed = await cluster.admin(at).ListTopics(pb.ListTopicsRequest(usage=True), LOCAL_CALLER)
    return {topic.partitions[0].leader for topic in (listed.topics[0], await describe(cluster, at))}


@pytest.mark.parametrize("cause", ["creation", "move"])
@simulated
async def test_two_replicas_are_reported_until_the_advice_is_followed(cause):
    async with Brokers() as cluster:
        topic = await create(cluster, partitions=2, replicas=2 if cause == "creation" else 3)
        if cause == "move":
            assert not topic.warnings
            move = pb.AssignReplicasRequest(topic="t", partition=1, replicas=["a", "b"])
            topic = await cluster.admin().AssignReplicas(move, LOCAL_CALLER)
        for node in "abc":
            (problem,) = await problems(cluster, node)
            assert (problem.name, problem.topic) == ("TwoReplicas", "t")
            said = [f"{problem.message}. {problem.action}"]
            assert topic.warnings == (await describe(cluster, node)).warnings == said
        *command, name, option, count = shlex.split(problem.action.split("`")[1])
        assert (command, option) == (["quorumlog", "topic", "alter"], "--replicas")
        change = pb.AlterTopicRequest(name=name, replicas=int(count))
        assert not (await cluster.admin().AlterTopic(change, LOCAL_CALLER)).warnings
        await asyncio.sleep(5)
        assert not await problems(cluster)
        assert [len(each.replicas) for each in (await describe(cluster)).partitions] == [3, 3]


@pytest.mark.parametrize(("replicas", "advice"), [(0, "by itself"), (2, "--replicas 3")])
@simulated
async def test_with_two_nodes_a_topic_has_a_warning_but_the_status_no_problem(replicas, advice):
    async with Brokers("ab") as cluster:
        (warning,) = (await create(cluster, replicas=replicas)).warnings
        assert "Add a third node" in warning
        assert advice in warning
        assert not await problems(cluster)


@simulated
async def test_the_status_names_some_topics_with_two_replicas_and_counts_all():
    async with Brokers() as cluster:
        for number in range(7):
            await cluster.create(f"t{number}", replicas=2)
        *named, rest = await problems(cluster)
        assert (len(named), rest.message) == (5, "7 topics in all have two replicas")


@simulated
async def test_a_node_without_a_replica_does_not_guess_the_leader():
    async with Brokers("abcd") as cluster:
        await create(cluster, assignments=[pb.Assignment(nodes="bcd")])
        await cluster.lead("t", "c")
        assert await leaders(cluster, "a") == {"c"}
        for node in "cd":
            cluster.nodes[node].host.replicas[cluster.group("t")].fail(LogFenced("EIO"))
        for node in "abcd":
            assert await leaders(cluster, node) == {""}
        cluster.down = {*"bcd"}
        assert await leaders(cluster, "a") == {""}
        cluster.states = dict.fromkeys("bcd", MemberState.FAILED)
        assert await leaders(cluster, "a") == {""}


@simulated
async def test_a_description_says_why_a_replica_cannot_vote_or_accept_records():
    async with Brokers() as cluster:
        await cluster.create("t", replicas=3, leader="a")
        cluster.nodes["b"].host.space.reserve.is_low = True
        cluster.nodes["c"].host.replicas[cluster.group("t")].core.recovering = True
        (partition,) = (await describe(cluster, usage=True)).partitions
        found = {each.node: (each.state, each.reason[:16]) for each in partition.replica_states}
        assert found == {
            "a": ("in_sync", ""),
            "b": ("in_sync", "its disk is full"),
            "c": ("behind", "it has lost its "),
        }


@simulated
async def test_a_voter_of_the_metadata_that_is_not_in_sync_is_a_problem():
    async with Brokers() as cluster:
        cluster.hold("c")
        await asyncio.sleep(3)
        assert [(it.name, it.node) for it in await problems(cluster)] == [("UnderReplicated", "c")]
        cluster.release()
        assert not await problems(cluster)


@simulated
async def test_two_followers_that_do_not_hear_each_other_are_a_problem():
    async with Brokers() as cluster:
        deliver = cluster.deliver
        cluster.deliver = lambda *sent: {*sent[:2]} == {"a", "c"} or deliver(*sent)
        await asyncio.sleep(3)
        cluster.nodes["a"].controller.watch.poll()
        assert not await problems(cluster, "b")
        await asyncio.sleep(UNREACHABLE_S)
        (problem,) = await problems(cluster, "b")
        assert problem.message == "node-a and node-c run, but do not hear each other"


@simulated
async def test_a_replica_that_is_being_opened_again_needs_no_operator():
    async with Brokers() as cluster:
        await cluster.create("t", replicas=3, leader="a")
        cluster.nodes["c"].host.inactive = lambda: {cluster.group("t"): REOPENING}
        status = await cluster.admin().Status(pb.ClusterStatusRequest(), LOCAL_CALLER)
        assert (status.replicas_closed, status.partitions_under_replicated) == (0, 1)
