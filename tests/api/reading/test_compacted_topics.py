"""All services read a topic from which compaction has removed records."""

from dataclasses import replace
from functools import partial

import pytest

from quorumlog.api.log_service import LogService
from quorumlog.api.proglog_service import ProglogService
from quorumlog.api.records_service import RecordsService
from quorumlog.errors import OffsetOutOfRange
from quorumlog.log.format.batch import Kind, iterate_batches, join_batches
from quorumlog.log.format.page import pages_of
from quorumlog.protocol._pb import plain_pb2, proglog_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.callers import LOCAL_CALLER, Caller
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.broker.limits import Limits
from quorumlog.types import DEFAULT_TOPIC
from support.brokers import Brokers
from support.compacted_batches import compacted
from support.handler_calls import failure
from support.requests import produce

KEPT = (4, 5, 6, 7, 22, 25)
END = 40


async def fetch_compacted(fetch, *arguments, **options):
    found = await fetch(*arguments, **options)
    batches = compacted([*iterate_batches(found.data)], set(range(END)) - set(KEPT))
    kept = [each for each in batches if each.header.kind is Kind.RECORDS]
    return replace(found, data=join_batches(kept), is_plain=False)


@pytest.fixture
async def cluster():
    """It has gaps at the start, in the middle and at the end, and batches without records."""
    async with Brokers() as cluster:
        await cluster.create(DEFAULT_TOPIC, replicas=3, leader="a")
        for _ in range(END // 4):
            await LogService(cluster.broker).Produce(
                produce(*[b"v"] * 4, topic=DEFAULT_TOPIC), LOCAL_CALLER
            )
        for node in cluster.nodes.values():
            node.broker.fetch = partial(fetch_compacted, node.broker.fetch)
        yield cluster


@pytest.fixture(params=[1, 4096])
def limits(request: pytest.FixtureRequest) -> Limits:
    return Limits(fetch_bytes=request.param)


def kept_from(start: int) -> list[int]:
    return [offset for offset in KEPT if offset >= start]


async def test_the_batches_of_a_stream_cover_every_offset(
    cluster: Brokers, limits: Limits, caller: Caller
) -> None:
    for start in range(END):
        request = pb.ConsumeRequest(topic=DEFAULT_TOPIC, start=pb.Start(offset=start))
        responses = LogService(cluster.broker, limits).Consume(request, caller)
        data = b"".join([response.batches async for response in responses])
        *_, last = pages_of(data, start)
        assert last.next_offset == END


@pytest.mark.long
@pytest.mark.parametrize("leader", ["a", "b"])
async def test_read_returns_the_remaining_records_and_ends(
    cluster: Brokers, limits: Limits, caller: Caller, leader: str
) -> None:
    await cluster.lead(DEFAULT_TOPIC, leader)
    service = RecordsService(
        cluster.broker, LeaderRelay(cluster.broker, cluster.nodes["a"]), limits
    )
    for start in range(END + 1):
        responses = service.Read(plain_pb2.ReadRequest(topic=DEFAULT_TOPIC, offset=start), caller)
        offsets = [record.offset async for each in responses for record in each.records]
        assert offsets == kept_from(start)


async def test_the_service_of_the_book_reads_a_removed_offset_as_the_next_record(
    cluster: Brokers, limits: Limits, caller: Caller
) -> None:
    service = ProglogService(
        cluster.broker, LeaderRelay(cluster.broker, cluster.nodes["a"]), limits
    )
    for start in range(KEPT[-1] + 1):
        response = await service.Consume(proglog_pb2.ConsumeRequest(offset=start), caller)
        assert response.record.offset == kept_from(start)[0]
    after_last = proglog_pb2.ConsumeRequest(offset=KEPT[-1] + 1)
    assert isinstance(await failure(service.Consume(after_last, caller)), OffsetOutOfRange)
    stream = service.ConsumeStream(proglog_pb2.ConsumeRequest(), caller)
    assert [(await anext(stream)).record.offset for _ in KEPT] == list(KEPT)
    await service.Produce(proglog_pb2.ProduceRequest(), caller)
    assert (await anext(stream)).record.offset == END
    await stream.aclose()
