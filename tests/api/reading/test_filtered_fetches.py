"""The services filter at the leader, in steps."""

import asyncio

import pytest

from quorumlog.api.log_service import LogService
from quorumlog.api.records_service import RecordsService
from quorumlog.errors import InvalidArgument
from quorumlog.protocol._pb import plain_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.partition import scans
from support.requests import produce
from support.steps import let_steps_take


@pytest.mark.parametrize("leader", ["a", "b"])
async def test_read_filtered_returns_matches_and_where_to_continue(cluster, caller, leader):
    await cluster.create("f", replicas=3, leader="a")
    await LogService(cluster.broker).Produce(produce(b"x", b"y", b"x", topic="f"), caller)
    await cluster.lead("f", leader)
    service = RecordsService(cluster.broker, LeaderRelay(cluster.broker, cluster.nodes["a"]))
    request = plain_pb2.ReadRequest(topic="f", filter={"contains": b"y", "since_ms": -1})
    found, last = [each async for each in service.ReadFiltered(request, caller)]
    assert ([each.offset for each in found.records], last.next_offsets) == ([1], {0: 3})
    with pytest.raises(InvalidArgument, match="call ReadFiltered"):
        await anext(service.Read(request, caller))


async def test_a_scan_without_matches_responds_after_each_step(cluster, caller, monkeypatch):
    service = LogService(cluster.broker)
    for _ in range(3):
        await service.Produce(produce(bytes(400_000)), caller)
    request = pb.ConsumeRequest(topic="t", start={"offset": 0}, filter={"key": b"k"})
    responses = service.Consume(request, caller)
    monkeypatch.setattr(scans, "MAX_QUEUED_S", 0)
    async with cluster.broker.fetcher._scans._turn:  # other scans keep the node busy
        assert (await anext(responses)).next_offset == 0
    let_steps_take(1.0)
    turns, steps = [], []
    async for each in responses:
        steps.append((each.next_offset, len(each.batches), len(turns)))
        asyncio.get_running_loop().call_soon(turns.append, None)
    assert steps == [(1, 80, 0), (2, 80, 1), (3, 80, 2)]


async def test_batches_within_the_times_are_sent_as_they_are_stored(cluster, caller):
    service = LogService(cluster.broker)
    await service.Produce(produce(b"a", b"b"), caller)
    plain, filtered = [
        await service.Fetch(pb.FetchRequest(topic="t", start={"offset": 0}, filter=each), caller)
        for each in (None, {"since_ms": 0})
    ]
    assert bytes(plain.batches) == filtered.batches
