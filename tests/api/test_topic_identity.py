"""Requests with and without topic ids."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from google.protobuf.message_factory import GetMessageClass

from quorumlog.api.log_service import LogService
from quorumlog.api.proglog_service import ProglogService
from quorumlog.errors import NotLeader, QuorumlogError, TopicRecreated, UnknownTopic
from quorumlog.protocol._pb import proglog_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import TopicId, is_newer, parse_topic_id, text_of, topic_id_of
from quorumlog.protocol.wire_errors import error_from
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.broker.leader_relay import LeaderRelay
from support.brokers import Brokers
from support.handler_calls import duplex_of, failure
from support.requests import batch, produce

START = pb.Start(offset=0)
FIELDS = {
    "topic": "t",
    "name": "t",
    "batch": batch(b"a"),
    "appends": [pb.AppendKeyedRequest(batch=batch(b"a"))],
    "start": START,
    "token": 1,
    "key": b"k",
}
"""Valid values for the fields that have to be set in a request."""

REQUESTS: dict[str, Any] = {
    method.name: GetMessageClass(method.input_type)(
        **{name: FIELDS[name] for name in FIELDS if name in method.input_type.fields_by_name}
    )
    for service in pb.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if "topic_id" in method.input_type.fields_by_name
    and method.name not in ("UndeleteTopic", "PurgeTopic")
}
"""A request for each call that has the id of a topic that exists."""


async def error_of(cluster: Brokers, name: str, request: Any) -> QuorumlogError | None:
    """Return the error of a call, or None if it succeeds."""
    service: Any = LogService(cluster.broker) if hasattr(LogService, name) else cluster.admin()
    if name == "ProduceStream":
        (response,) = [
            each async for each in service.ProduceStream(duplex_of(stream_of(request)), None)
        ]
        error = response.error
        return error_from(error.reason, error.message, error.metadata) if error.reason else None
    if name == "ConsumeSelected":
        request.offset = 0
    if name.endswith(("Selected", "Stream")):
        request = stream_of(request)
    answer = getattr(service, name)(request, LOCAL_CALLER)
    try:
        if name.startswith("Consume") or name.endswith("Stream"):
            async for _ in answer:
                pass
        else:
            await answer
    except QuorumlogError as error:
        return error
    return None


async def stream_of(request: Any) -> AsyncIterator[Any]:
    yield request


@pytest.mark.long
@pytest.mark.parametrize("name", REQUESTS)
async def test_a_request_for_a_topic_that_was_created_again_is_refused(
    cluster: Brokers, name: str
) -> None:
    request = type(REQUESTS[name])()
    request.CopyFrom(REQUESTS[name])
    old_id = request.topic_id = cluster.metadata.topic_id("t")
    await cluster.delete("t")
    cleanup = {"cleanup": "scavenge"} if "Scavenge" in name else {}
    await cluster.create("t", partitions=2, replicas=3, leader="a", key_index=True, **cleanup)
    await asyncio.sleep(1)  # until the key index is open
    new_id = cluster.metadata.topic_id("t")
    error = await error_of(cluster, name, request)
    assert isinstance(error, TopicRecreated)
    assert (error.topic_id, error.current_id) == (text_of(old_id), text_of(new_id))
    # A node that does not know the newest topic yet returns a retryable error.
    request.topic_id = new_id + 2  # the topic has two groups
    assert isinstance(await error_of(cluster, name, request), NotLeader)
    request.topic_id = new_id
    assert await error_of(cluster, name, request) is None


async def test_a_stream_without_topic_id_ends_with_its_topic(cluster: Brokers) -> None:
    service = LogService(cluster.broker)
    await service.Produce(produce(b"old"), LOCAL_CALLER)
    request = pb.ConsumeRequest(topic="t", start=START, follow=True)
    stream = service.Consume(request, LOCAL_CALLER)
    assert (await anext(stream)).next_offset == 1
    following = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    await cluster.delete("t")
    await cluster.create("t", partitions=2, replicas=3, leader="a", key_index=True)
    await service.Produce(produce(b"new", b"and more"), LOCAL_CALLER)
    assert isinstance(await failure(following), TopicRecreated)


@pytest.mark.parametrize("after_s", [1.0, 3.0])
async def test_a_stream_without_topic_id_waits_for_a_recreation_before_it_ends(
    cluster: Brokers, after_s: float
) -> None:
    request = pb.ConsumeRequest(topic="t", start=START, follow=True)
    stream = LogService(cluster.broker).Consume(request, LOCAL_CALLER)
    await anext(stream)
    await cluster.delete("t")
    ending = asyncio.ensure_future(failure(anext(stream)))
    await asyncio.sleep(after_s)
    await cluster.create("t")
    assert type(await ending) is (TopicRecreated if after_s < 2 else UnknownTopic)


async def test_a_proglog_stream_ends_with_its_topic(cluster: Brokers) -> None:
    service = ProglogService(cluster.broker, LeaderRelay(cluster.broker, cluster.nodes["a"]))
    record = proglog_pb2.ProduceRequest(record=proglog_pb2.Record(value=b"old"))
    await service.Produce(record, LOCAL_CALLER)
    stream = service.ConsumeStream(proglog_pb2.ConsumeRequest(offset=0), LOCAL_CALLER)
    assert (await anext(stream)).record.value == b"old"
    await cluster.delete("default")
    for _ in range(2):
        assert (await service.Produce(record, LOCAL_CALLER)).offset in (0, 1)
    assert isinstance(await failure(anext(stream)), TopicRecreated)


async def test_responses_have_the_number_of_partitions(cluster: Brokers) -> None:
    service = LogService(cluster.broker)

    async def requests() -> Any:
        yield produce(b"a")
        yield produce(b"b")

    answers = [
        answer async for answer in service.ProduceStream(duplex_of(requests()), LOCAL_CALLER)
    ]
    assert {answer.topic_partitions for answer in answers} == {2}
    fetched = await service.Fetch(REQUESTS["Fetch"], LOCAL_CALLER)
    assert pb.FetchResponse.FromString(fetched.SerializeToString()).topic_partitions == 2


async def test_a_described_topic_has_its_id(cluster: Brokers) -> None:
    described = await cluster.admin().DescribeTopic(pb.DescribeTopicRequest(name="t"), LOCAL_CALLER)
    assert described.id == cluster.metadata.topic_id("t") != 0


def test_topic_ids_are_unique_and_increase_in_a_cluster() -> None:
    first, second = topic_id_of("one", 4), topic_id_of("one", 9)
    assert is_newer(second, first)
    assert not is_newer(first, second)
    other = topic_id_of("two", 4)
    assert other != first
    assert not is_newer(other, first)
    assert not is_newer(first, other)
    for topic_id in (first, second, other):
        assert parse_topic_id(text_of(topic_id)) == topic_id
    assert text_of(TopicId(0x5F3A9C1E << 32 | 12)) == "5f3a9c1e-12"
