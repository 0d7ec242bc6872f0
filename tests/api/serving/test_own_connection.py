"""The connection on which the HTTP port calls the services of its own node."""

import asyncio

import pytest

from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import Closed, OutcomeUnknown, Unavailable, UnknownTopic
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.node.ports.own_clients import OwnConnection
from support.handler_calls import settle
from support.requests import produce, values_of

PRODUCE = f"{LOG_SERVICE}Produce"


@pytest.fixture
async def connection(cluster, caller):
    connection = OwnConnection(cluster.services.methods, caller)
    yield connection
    await connection.close()


def append(connection):
    return connection.unary(PRODUCE, produce(b"a"), pb.ProduceResponse, 0.1)


def consume(connection, **fields):
    return connection.stream(f"{LOG_SERVICE}Consume", pb.FetchResponse, pb.ConsumeRequest(**fields))


@pytest.mark.parametrize(
    ("raised", "seen"),
    [
        (UnknownTopic("t"), UnknownTopic),
        (Closed("stop"), Unavailable),
        (KeyError(), OutcomeUnknown),
    ],
)
async def test_errors_arrive_as_from_another_node(cluster, connection, raised, seen):
    cluster.refuse_next_batch(raised)
    with pytest.raises(seen):
        await append(connection)


async def test_a_late_response_has_an_unknown_outcome(cluster, connection):
    cluster.intercept("a", PRODUCE, lambda serve: asyncio.sleep(1))
    with pytest.raises(OutcomeUnknown):
        await append(connection)
    assert (await append(connection)).base_offset == 0


async def test_a_stream_waits_for_its_reader_and_loses_no_response(cluster, connection):
    for _ in range(5):
        await append(connection)
    stream = consume(connection, topic="t", max_bytes=1)
    await settle()
    assert len(cluster.fetches) == 2
    assert [values_of(await stream.receive()) for _ in range(5)] == [[b"a"]] * 5
    assert await stream.receive() is None
    with pytest.raises(UnknownTopic):
        await consume(connection).receive()


async def test_closing_ends_all_calls(cluster, connection):
    stream = connection.stream(f"{LOG_SERVICE}ProduceStream", pb.ProduceResponse)
    receiving = asyncio.create_task(stream.receive())
    await settle()
    await connection.close()
    for call in (receiving, stream.send(produce(b"a")), append(connection)):
        with pytest.raises(Unavailable):
            await call
    assert cluster.submitted == []
