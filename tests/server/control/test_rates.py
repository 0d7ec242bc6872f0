"""The rates of nodes and topics, on real brokers in virtual time."""

import asyncio

import pytest

from quorumlog.client.models import rates_info
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.partition.traffic import Traffic
from quorumlog.server.status.reports.usage import Usage, rates_of_topic
from quorumlog.types import RecordData
from support.brokers import Brokers
from support.virtual_time import simulated

BODY = encode_body([RecordData(b"value")] * 50)


async def write(brokers, node, topic, partition=0):
    await brokers.nodes[node].broker.produce(topic, partition, Draft.of(BODY, 50), 0, 0)


async def rates_of(brokers, topic):
    request = pb.DescribeTopicRequest(name=topic, usage=True)
    return rates_info((await brokers.admin().DescribeTopic(request, None)).rates)


@simulated
async def test_a_topic_has_the_sum_of_its_nodes_and_a_node_that_of_its_topics():
    async with Brokers() as brokers:
        await brokers.create("t", 2, 3, leader="b")
        await brokers.lead("t", "c", partition=1)
        for name in ("u", "idle"):
            await brokers.create(name, 1, 3, leader="b")
        assert await rates_of(brokers, "t") is None
        for place in (("b", "t", 0), ("c", "t", 1), ("b", "u", 0)):
            await write(brokers, *place)
        fetched = await brokers.nodes["b"].broker.fetch("u", 0, 0, 1 << 20, 0)
        await asyncio.sleep(5)
        listed = await brokers.admin().ListTopics(pb.ListTopicsRequest(usage=True), None)
        assert {it.name: (*it.rates.records_in, *it.rates.records_out) for it in listed.topics} == {
            "idle": (0, 0),
            "t": (20, 0),
            "u": (10, 10),
        }
        await asyncio.sleep(5)
        rates = await rates_of(brokers, "u")
        assert rates.bytes_in == pytest.approx((len(BODY) / 5, 0))
        assert rates.bytes_out == pytest.approx((len(fetched.data) / 5, 0))
        status = await brokers.admin().Status(pb.ClusterStatusRequest(), None)
        assert [[*node.rates.records_in] for node in status.nodes] == [[0, 0], [20, 0], [10, 0]]


@pytest.mark.long
@simulated
async def test_rates_are_kept_for_five_minutes_and_not_for_a_successor():
    async with Brokers("a") as brokers:
        for name in ("t", "u"):
            await brokers.create(name)
            await write(brokers, "a", name)
        await asyncio.sleep(300)
        assert (await rates_of(brokers, "t")).records_in == (10, *[0] * 59)
        await brokers.delete("u")
        await brokers.create("u")
        assert (await rates_of(brokers, "u")).records_in == (0,) * 60
        await asyncio.sleep(5)
        assert (await rates_of(brokers, "t")).records_in == (0,) * 60
        assert brokers.nodes["a"].controller._rates._topics == {}


def test_series_of_different_lengths_are_aligned_at_the_newest_interval():
    old = Usage(rates=[9] * 12, topic_rates={1: [1] * 4 + [2] * 4})
    new = Usage(rates=[9] * 4, topic_rates={1: [4] * 4})
    assert rates_of_topic([old, new], 1, 60) == [0] * 4 + [1] * 4 + [6] * 4


def test_the_metrics_and_the_rates_each_get_all_traffic():
    traffic, metrics = Traffic(), Traffic()
    for _ in range(2):
        traffic.appended_records += 1
        traffic.appended_bytes += 10
        metrics.take_from(traffic)
    assert (traffic.take("rates"), traffic.take("rates")) == ((2, 20, 0, 0), None)
    assert metrics.appended_bytes == 20
