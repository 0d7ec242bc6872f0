"""All services read a topic from which compaction has removed records."""

import pytest

from quorumlog.api.leader_relay import LeaderRelay
from quorumlog.api.log_service import LogService
from quorumlog.api.proglog_service import ProglogService
from quorumlog.api.records_service import RecordsService
from quorumlog.broker.limits import Limits
from quorumlog.client.consuming.consumed import batches_from
from quorumlog.errors import OffsetOutOfRange
from quorumlog.protocol._pb import plain_pb2, proglog_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import DEFAULT_TOPIC
from support.fake_broker import FakeBroker
from support.fake_context import FakeContext
from support.fake_peers import FakeLogCalls
from support.handler_calls import failure
from support.requests import produce

KEPT = (4, 5, 6, 7, 22, 25)
END = 40


@pytest.fixture
async def broker() -> FakeBroker:
    """It has gaps at the start, in the middle and at the end, and batches without records."""
    broker = FakeBroker()
    broker.create(DEFAULT_TOPIC, replicas=3)
    for _ in range(END // 4):
        await LogService(broker).Produce(produce(*[b"v"] * 4, topic=DEFAULT_TOPIC), FakeContext())
    broker.compact(DEFAULT_TOPIC, set(range(END)) - set(KEPT))
    return broker


@pytest.fixture(params=[1, 4096])
def limits(request: pytest.FixtureRequest) -> Limits:
    return Limits(fetch_bytes=request.param)


def kept_from(start: int) -> list[int]:
    return [offset for offset in KEPT if offset >= start]


async def test_the_batches_of_a_stream_cover_every_offset(
    broker: FakeBroker, limits: Limits, context: FakeContext
) -> None:
    for start in range(END):
        request = pb.ConsumeRequest(topic=DEFAULT_TOPIC, start=pb.Start(offset=start))
        responses = LogService(broker, limits).Consume(request, context)
        data = b"".join([response.batches async for response in responses])
        *_, last = batches_from(data, start, DEFAULT_TOPIC, 0)
        assert last.header.next_offset == END


@pytest.mark.parametrize("leader", ["a", "b"])
async def test_read_returns_the_remaining_records_and_ends(
    broker: FakeBroker, limits: Limits, context: FakeContext, leader: str
) -> None:
    broker.lead_elsewhere(DEFAULT_TOPIC, leader)
    service = RecordsService(broker, LeaderRelay(broker, FakeLogCalls(broker)), limits)
    for start in range(END + 1):
        responses = service.Read(plain_pb2.ReadRequest(topic=DEFAULT_TOPIC, offset=start), context)
        offsets = [record.offset async for each in responses for record in each.records]
        assert offsets == kept_from(start)


async def test_the_service_of_the_book_reads_a_removed_offset_as_the_next_record(
    broker: FakeBroker, limits: Limits, context: FakeContext
) -> None:
    service = ProglogService(broker, LeaderRelay(broker, FakeLogCalls(broker)), limits)
    for start in range(KEPT[-1] + 1):
        response = await service.Consume(proglog_pb2.ConsumeRequest(offset=start), context)
        assert response.record.offset == kept_from(start)[0]
    after_last = proglog_pb2.ConsumeRequest(offset=KEPT[-1] + 1)
    assert isinstance(await failure(service.Consume(after_last, context)), OffsetOutOfRange)
    stream = service.ConsumeStream(proglog_pb2.ConsumeRequest(), context)
    assert [(await anext(stream)).record.offset for _ in KEPT] == list(KEPT)
    await service.Produce(proglog_pb2.ProduceRequest(), context)
    assert (await anext(stream)).record.offset == END
    await stream.aclose()
