"""The behaviour that clients of "Distributed Services with Go" depend on."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from quorumlog.api.proglog_service import ProglogService
from quorumlog.errors import OffsetOutOfRange, RecordTooLarge, Unavailable
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb import proglog_pb2 as pb
from quorumlog.server.access.callers import LOCAL_CALLER, Caller
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.broker.limits import Limits
from quorumlog.server.partition.values import PartitionStatus
from quorumlog.types import RecordData
from support.brokers import Brokers
from support.handler_calls import duplex_of, failure, settle


@pytest.fixture
async def cluster():
    """Three nodes without any topic."""
    async with Brokers() as cluster:
        yield cluster


@pytest.fixture
def service(cluster: Brokers) -> ProglogService:
    return service_of(cluster)


def service_of(cluster: Brokers, limits: Limits | None = None) -> ProglogService:
    relay = LeaderRelay(cluster.broker, cluster.nodes["a"])
    return ProglogService(cluster.broker, relay, limits)


def record(value: bytes) -> pb.ProduceRequest:
    return pb.ProduceRequest(record=pb.Record(value=value))


async def produce(service: ProglogService, *values: bytes) -> list[int]:
    return [(await service.Produce(record(value), LOCAL_CALLER)).offset for value in values]


async def test_the_first_record_has_offset_0(
    cluster: Brokers, service: ProglogService, caller: Caller
) -> None:
    assert await produce(service, b"hello", b"world") == [0, 1]
    answer = await service.Consume(pb.ConsumeRequest(offset=1), caller)
    assert (answer.record.value, answer.record.offset) == (b"world", 1)
    # As the server of the book returns it.
    assert answer.record.term == 0
    topic = cluster.metadata.topic("default")
    assert (len(topic.partitions), topic.replicas) == (1, 3)


async def test_an_empty_value_is_a_record(service: ProglogService, caller: Caller) -> None:
    await produce(service, b"")
    answer = await service.Consume(pb.ConsumeRequest(offset=0), caller)
    assert (answer.record.value, answer.record.offset) == (b"", 0)


async def test_a_record_in_the_middle_of_a_batch_is_found(
    cluster: Brokers, service: ProglogService, caller: Caller
) -> None:
    await cluster.create("default")
    body = encode_body([RecordData(b"a"), RecordData(b"b"), RecordData(b"c")])
    await cluster.broker.produce("default", 0, Draft.of(body, 3))
    answer = await service.Consume(pb.ConsumeRequest(offset=1), caller)
    assert (answer.record.value, answer.record.offset) == (b"b", 1)


async def test_an_offset_before_the_start_ends_a_stream_with_an_error(
    cluster: Brokers, service: ProglogService, caller: Caller
) -> None:
    await produce(service, b"a", b"b")
    await cluster.broker.delete_before("default", 0, 1)
    error = await failure(service.ConsumeStream(pb.ConsumeRequest(offset=0), caller))
    assert isinstance(error, OffsetOutOfRange)
    assert error.start == 1


async def test_a_former_leader_serves_reads_and_forwards_appends(
    cluster: Brokers, service: ProglogService, caller: Caller
) -> None:
    await produce(service, b"a")
    await cluster.lead("default", "c")
    answer = await service.Consume(pb.ConsumeRequest(offset=0), caller)
    assert answer.record.value == b"a"
    first = await anext(aiter(service.ConsumeStream(pb.ConsumeRequest(), caller)))
    assert first.record.value == b"a"
    assert cluster.forwarded == []
    cluster.lose_response("c", Unavailable("Connection reset by peer"))
    assert await produce(service, b"b", b"c") == [1, 2]
    assert ("c:7400", "Produce") in cluster.forwarded


async def test_a_consume_stream_waits_for_new_records_without_polling(
    cluster: Brokers, service: ProglogService, caller: Caller
) -> None:
    await produce(service, b"a", b"b")
    responses = aiter(service.ConsumeStream(pb.ConsumeRequest(offset=1), caller))
    assert (await anext(responses)).record.value == b"b"
    for value, offset in ((b"c", 2), (b"d", 3)):
        coming = asyncio.ensure_future(anext(responses))
        await settle()
        assert not coming.done()
        await produce(service, value)
        got = (await coming).record
        assert (got.value, got.offset) == (value, offset)
    assert len(cluster.fetches) == 3


async def test_a_consume_stream_beyond_the_end_waits_for_its_offset(
    cluster: Brokers, service: ProglogService, caller: Caller
) -> None:
    await produce(service, b"a")
    responses = aiter(service.ConsumeStream(pb.ConsumeRequest(offset=3), caller))
    coming = asyncio.ensure_future(anext(responses))
    for value in (b"b", b"c"):
        await settle()
        assert not coming.done()
        await produce(service, value)
    await settle()
    assert len(cluster.fetches) < 10
    assert not coming.done()
    await produce(service, b"d")
    assert (await coming).record.value == b"d"


async def test_records_of_a_stream_are_batched_during_a_commit(
    cluster: Brokers, service: ProglogService, caller: Caller
) -> None:
    await cluster.create("default")
    cluster.holds_acks = True

    async def requests() -> AsyncIterator[pb.ProduceRequest]:
        for at in range(5):
            yield record(b"%d" % at)
            await settle()

    async def offsets() -> list[int]:
        return [each.offset async for each in service.ProduceStream(duplex_of(requests()), caller)]

    producing = asyncio.create_task(offsets())
    while not cluster.submitted:
        await settle()
    for _ in range(10):
        await settle()
    cluster.holds_acks = False
    cluster.acknowledge()
    assert await producing == [0, 1, 2, 3, 4]
    assert [draft.record_count for draft in cluster.submitted] == [1, 4]


async def test_a_produce_stream_stays_in_order_during_leader_changes(
    cluster: Brokers, service: ProglogService, caller: Caller
) -> None:
    await cluster.create("default", replicas=3)

    async def requests() -> AsyncIterator[pb.ProduceRequest]:
        for at in range(40):
            await cluster.lead("default", "abc"[at // 2 % 3])
            yield record(b"%d" % at)
            await asyncio.sleep(0)

    offsets = [each.offset async for each in service.ProduceStream(duplex_of(requests()), caller)]
    assert offsets == list(range(40))
    await cluster.lead("default", "a")
    for at in range(40):
        answer = await service.Consume(pb.ConsumeRequest(offset=at), caller)
        assert answer.record.value == b"%d" % at


async def test_an_error_ends_a_produce_stream_after_all_earlier_responses(
    cluster: Brokers, caller: Caller
) -> None:
    service = service_of(cluster, limits=Limits(max_record_bytes=10))
    answers: list[int] = []

    async def requests() -> AsyncIterator[pb.ProduceRequest]:
        for value in (b"a", b"x" * 11, b"b"):
            yield record(value)

    async def run() -> AsyncIterator[None]:
        async for each in service.ProduceStream(duplex_of(requests()), caller):
            answers.append(each.offset)
            yield

    assert isinstance(await failure(run()), RecordTooLarge)
    assert answers == [0]


async def test_the_topic_is_created_once_at_its_first_use(
    cluster: Brokers, service: ProglogService, caller: Caller
) -> None:
    other = service_of(cluster)
    offsets = await asyncio.gather(produce(service, b"a"), produce(other, b"b"))
    assert sorted(offsets) == [[0], [1]]
    assert cluster.metadata.next_group == 2


async def test_a_call_waits_for_a_topic_that_another_node_has_created(
    cluster: Brokers, service: ProglogService
) -> None:
    cluster.hold("a")
    await cluster.create("default")
    producing = asyncio.create_task(produce(service, b"a"))
    await settle()
    assert not producing.done()
    cluster.release()
    assert await producing == [0]


async def test_only_the_first_call_waits_for_the_election_of_the_new_topic(
    cluster: Brokers, service: ProglogService
) -> None:
    await cluster.create("default", replicas=3)
    elections, status = [], cluster.broker.partition_status
    cluster.broker.partition_status = lambda group: elections.pop() if elections else status(group)
    elections += [PartitionStatus(None, 0, 0, 0, exact=False)] * 3
    assert await produce(service, b"a") == [0]
    assert len(elections) == 0
    # During a later election, the call fails. Waiting in every call would hide a lost majority.
    elections += [PartitionStatus(None, 0, 0, 0, exact=False)] * 3
    assert await produce(service, b"b") == [1]
    assert len(elections) == 3


async def test_a_read_also_creates_the_topic(
    cluster: Brokers, service: ProglogService, caller: Caller
) -> None:
    error = await failure(service.Consume(pb.ConsumeRequest(offset=0), caller))
    assert isinstance(error, OffsetOutOfRange)
    assert cluster.metadata.has_topic("default")


async def test_get_servers_returns_the_leader_of_the_topic_or_of_the_metadata(
    cluster: Brokers, service: ProglogService, caller: Caller
) -> None:
    async def leaders() -> dict[str, bool]:
        answer = await service.GetServers(pb.GetServersRequest(), caller)
        assert [(each.id, each.rpc_addr) for each in answer.servers] == [
            ("a", "a:7400"),
            ("b", "b:7400"),
            ("c", "c:7400"),
        ]
        return {each.id: each.is_leader for each in answer.servers}

    assert await leaders() == {"a": False, "b": True, "c": False}
    assert not cluster.metadata.has_topic("default")
    await produce(service, b"a")
    assert await leaders() == {"a": True, "b": False, "c": False}


async def test_every_call_is_an_error_without_a_cluster(
    cluster: Brokers, service: ProglogService, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse() -> None:
        raise Unavailable("this node is not in a cluster yet")

    monkeypatch.setattr(cluster.broker, "cluster_status", refuse)
    monkeypatch.setattr(cluster.broker, "alive_nodes", refuse)
    calls = (
        service.GetServers(pb.GetServersRequest(), caller),
        service.Produce(record(b"a"), caller),
        service.Consume(pb.ConsumeRequest(), caller),
        service.ConsumeStream(pb.ConsumeRequest(), caller),
    )
    for call in calls:
        assert type(await failure(call)) is Unavailable


async def test_a_bug_in_an_append_ends_a_stream(service, caller, monkeypatch) -> None:
    async def append(*arguments):
        raise KeyError("a bug")

    async def requests():
        yield record(b"a")

    monkeypatch.setattr(LeaderRelay, "append", append)
    with pytest.raises(KeyError):
        await anext(service.ProduceStream(duplex_of(requests()), caller))
