"""A node names only brokers and leaders that it can vouch for."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.server.kafka import recreated
from quorumlog.server.kafka.cluster import CannotVouch, broker_id
from quorumlog.server.kafka.leaders import ELECTION_WAIT_S
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.types import METADATA_GROUP
from support.brokers import Brokers
from support.kafka_wire import batch_of, frame_of, produce_request, schema, session_of
from support.virtual_time import simulated


@asynccontextmanager
async def cut_off(is_noticed_by_gossip=True):
    """A connection to node a, which has lost the others. It led t, and has the only replica of
    own."""
    async with Brokers() as brokers, session_of(brokers) as wire:
        await brokers.create("t", 1, 3, leader="a")
        await brokers.propose(
            create_topic={"name": "own", "partitions": 1, "replicas": 1, "candidates": ["a"]}
        )
        await brokers.elect("own")
        assert len((await wire.metadata(["t"])).brokers) == 3
        for group in (METADATA_GROUP, brokers.group("t")):
            brokers.hold("a", group)
        brokers.down |= {"b", "c"}
        if is_noticed_by_gossip:
            brokers.states |= dict.fromkeys("bc", MemberState.FAILED)
        await asyncio.sleep(2)
        yield wire


async def leader_in(wire, topic="t"):
    (partition,) = (await wire.metadata([topic])).topics[0].partitions
    return partition.leader_id


QUESTIONS = {
    "a topic": lambda wire: wire.metadata(["t"]),
    "all topics": lambda wire: wire.metadata(),
    "no topic": lambda wire: wire.metadata(()),
    "a topic that may exist elsewhere": lambda wire: wire.metadata(["own", "new"]),
    "the cluster": lambda wire: wire.call(
        schema("describe_cluster", 0).DescribeClusterRequest(
            include_cluster_authorized_operations=False
        )
    ),
    "a coordinator": lambda wire: wire.call(
        schema("find_coordinator", 2).FindCoordinatorRequest(key="g", key_type=0)
    ),
    "a producer id": lambda wire: wire.call(
        schema("init_producer_id", 4).InitProducerIdRequest(
            transactional_id=None, transaction_timeout=timedelta(0)
        )
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("is_noticed_by_gossip", [False, True])
@pytest.mark.parametrize("question", QUESTIONS)
@simulated
async def test_a_node_that_is_cut_off_ends_the_connection(question, is_noticed_by_gossip):
    async with cut_off(is_noticed_by_gossip) as wire:
        with pytest.raises(EOFError):
            await QUESTIONS[question](wire)
        assert isinstance(wire.failure, CannotVouch)


@simulated
async def test_a_node_that_is_cut_off_answers_the_batches_before_it_ends_the_connection():
    async with cut_off() as wire:
        request = produce_request("own", batch_of(b"x"))
        wire.write(frame_of(request))
        pb = schema("metadata", 1)
        wire.write(frame_of(pb.MetadataRequest(topics=None)))
        assert (await wire.receive(request)).responses[0].partition_responses[0].base_offset == 0
        await asyncio.sleep(0.1)
        assert not wire.reader.at_eof(), "kafka-python 2.0 would discard the answer"
        assert await wire.reader.read() == b""


@simulated
async def test_a_node_that_is_cut_off_serves_what_it_leads_and_names_all_brokers():
    async with cut_off() as wire:
        response = await wire.metadata(["own"])
        assert response.topics[0].partitions[0].leader_id == broker_id("a")
        assert {each.node_id for each in response.brokers} == set(map(broker_id, "abc"))


@simulated
async def test_a_node_that_is_cut_off_takes_new_connections_only_while_it_leads_something():
    request = schema("api_versions", 2).ApiVersionsRequest()
    async with cut_off() as wire:
        assert (await wire.call(request)).api_keys
    async with Brokers() as brokers, session_of(brokers) as wire:
        brokers.deliver = lambda *message: None
        brokers.down |= {"b", "c"}
        await asyncio.sleep(10)
        assert (await wire.call(schema("api_versions", 0).ApiVersionsRequest())).api_keys
        with pytest.raises(EOFError):
            await wire.call(request)


@simulated
async def test_a_majority_answers_while_the_metadata_has_no_leader():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await brokers.create("t", 1, 3, leader="c")
        for node in "ab":
            brokers.hold(node)
        await asyncio.sleep(2)
        assert await leader_in(wire) == broker_id("c")


@simulated
async def test_a_node_that_is_cut_off_only_from_a_leader_sends_its_clients_to_another_node():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await brokers.create("t", 1, 3, leader="c")
        brokers.hold("a", brokers.group("t"))
        brokers.down.add("c")
        await asyncio.sleep(2)
        with pytest.raises(EOFError):
            await wire.metadata(["t"])
        assert "may lead a partition" in str(wire.failure)


async def create_on(brokers, nodes, leader):
    creation = {"name": "t", "partitions": 1, "replicas": len(nodes), "candidates": list(nodes)}
    await brokers.propose(create_topic=creation)
    await brokers.elect("t", leader)


@simulated
async def test_the_only_replica_is_named_as_long_as_its_node_is_alive():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await create_on(brokers, "c", "c")
        brokers.down.add("c")
        assert await leader_in(wire) == broker_id("c")
        brokers.states["c"] = MemberState.FAILED
        assert await leader_in(wire) == -1


@pytest.mark.long
@simulated
async def test_a_node_that_does_not_reach_most_replicas_does_not_call_a_partition_offline():
    async with Brokers("abcde") as brokers, session_of(brokers) as wire:
        await create_on(brokers, "cde", "e")
        brokers.down |= {"d", "e"}
        with pytest.raises(EOFError):
            await wire.metadata(["t"])


@simulated
async def test_a_closed_replica_is_offline_and_not_in_sync():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await brokers.create("t", 1, 3, leader="a")
        brokers.nodes["c"].host.inactive = lambda: {brokers.group("t"): "it is fenced"}
        (partition,) = (await wire.metadata(["t"])).topics[0].partitions
        assert sorted(partition.isr_nodes) == sorted(map(broker_id, "ab"))
        assert partition.offline_replicas == (broker_id("c"),)


@simulated
async def test_a_leader_that_has_left_since_the_last_survey_is_replaced_in_the_answer():
    async with Brokers("abcd") as brokers, session_of(brokers) as wire:
        await create_on(brokers, "bcd", "c")
        assert await leader_in(wire) == broker_id("c")
        await brokers.lead("t", "d")
        brokers.states["c"] = MemberState.LEFT
        assert await leader_in(wire) == broker_id("d")


@simulated
async def test_a_leader_that_only_gossip_has_lost_remains_a_broker():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await brokers.create("t", 1, 3, leader="c")
        brokers.states["c"] = MemberState.FAILED
        assert await leader_in(wire) == broker_id("c")


@simulated
async def test_a_node_that_hangs_does_not_keep_the_others_from_naming_a_new_leader():
    async with Brokers("abcde") as brokers:
        await brokers.create("t", 1, 3)
        replicas = brokers.metadata.partition("t", 0).replicas
        asked, hanging = sorted(set("abcde") - set(replicas))
        survey = brokers.nodes[hanging].controller.survey
        report = survey.states_here

        async def report_late(groups):
            await asyncio.sleep(2)
            return await report(groups)

        async with session_of(brokers, asked) as wire:
            assert await leader_in(wire) == broker_id(replicas[0])
            survey.states_here = report_late
            await brokers.lead("t", replicas[1])
            async with asyncio.timeout(5):
                while await leader_in(wire) != broker_id(replicas[1]):
                    await asyncio.sleep(0.1)


@simulated
async def test_a_node_that_starts_answers_when_it_is_a_broker_itself():
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        tags = brokers.tags["a"]
        tags["cluster"] = ""  # as before it has formed its cluster
        asyncio.get_running_loop().call_later(1, tags.pop, "cluster")
        assert [each.node_id for each in (await wire.metadata()).brokers] == [broker_id("a")]
        tags["cluster"] = ""
        with pytest.raises(EOFError):
            await wire.metadata()


@simulated
async def test_a_node_that_is_leaving_does_not_name_itself_as_the_controller():
    async with Brokers() as brokers, session_of(brokers) as wire:
        brokers.states["a"] = MemberState.LEFT
        with pytest.raises(EOFError):
            await wire.metadata()


async def create_without_leader(brokers):
    group = brokers.metadata.next_group
    for node in "ab":
        brokers.hold(node, group)
    await brokers.create("t", 1, 3)


@simulated
async def test_the_first_answer_of_a_node_has_the_topics_that_it_has_missed():
    async with Brokers() as brokers, session_of(brokers, "c") as wire:
        await brokers.create("known")
        brokers.hold("c")
        await brokers.create("missed")
        asyncio.get_running_loop().call_later(0.2, brokers.release)
        assert not brokers.nodes["c"].broker.metadata.has_topic("missed")
        assert {each.name for each in (await wire.metadata()).topics} == {"known", "missed"}


@simulated
async def test_the_first_answer_with_a_new_topic_waits_for_its_leader():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await create_without_leader(brokers)
        asyncio.get_running_loop().call_later(1, brokers.release)
        assert await leader_in(wire) in set(map(broker_id, "abc"))


@simulated
async def test_a_new_topic_has_an_error_until_it_has_leaders_and_only_one_request_waits():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await create_without_leader(brokers)
        async with asyncio.timeout(ELECTION_WAIT_S + 1):
            for _ in range(3):
                (topic,) = (await wire.metadata(["t"])).topics
                assert (topic.error_code, topic.partitions) == (Code.LEADER_NOT_AVAILABLE, ())


@simulated
async def test_a_topic_that_has_had_leaders_keeps_its_partitions_without_them():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await brokers.create("t", 1, 3, leader="a")
        await wire.produce("t", batch_of(b"x"))
        assert await leader_in(wire) == broker_id("a")
        for node in "ab":
            brokers.hold(node, brokers.group("t"))
        await wire.produce("t", batch_of(b"x"))
        await asyncio.sleep(2)
        (topic,) = (await wire.metadata(["t"])).topics
        (partition,) = topic.partitions
        assert (topic.error_code, partition.error_code) == (Code.NONE, Code.LEADER_NOT_AVAILABLE)
        assert (partition.leader_id, partition.leader_epoch) == (-1, -1)


@simulated
async def test_a_topic_that_is_created_again_has_no_leader_epochs_for_a_while(monkeypatch):
    async def leaders(topic):
        (described,) = (await wire.metadata([topic])).topics
        return [(each.leader_id, each.leader_epoch) for each in described.partitions]

    monkeypatch.setattr(recreated, "WITHOUT_EPOCHS_S", 5.0)
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        without, with_epoch = (broker_id("a"), -1), (broker_id("a"), 1)
        await brokers.create("t")
        assert await leaders("t") == [with_epoch]
        await brokers.delete("t")
        await brokers.create("t", 2)
        await brokers.create("other")
        assert (await leaders("t"), await leaders("other")) == ([without] * 2, [with_epoch])
        # librdkafka sends 0 if it has no epoch.
        assert (await wire.fetch("t", 0, epoch=0))[0].error_code == Code.NONE
        await asyncio.sleep(5)
        assert await leaders("t") == [with_epoch] * 2
