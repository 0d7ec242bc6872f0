"""The readers on a node get only the committed records of Kafka's transactions."""

import asyncio
import json

import pytest
import pytest_asyncio

from quorumlog import AsyncClient
from quorumlog.cli.main import run
from quorumlog.log.format.transaction_end import Outcome
from support.http_calls import Api
from support.partition_transactions import Writer
from support.scrapes import node_in

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]
shared = pytest_asyncio.fixture(scope="module", loop_scope="module")

COMMIT, ABORT = Outcome.COMMIT, Outcome.ABORT


@shared
async def node(tmp_path_factory):
    async with node_in(tmp_path_factory.mktemp("node")) as node:
        yield node


@shared
async def client(node):
    async with AsyncClient(node.address) as client:
        yield client


@pytest_asyncio.fixture(loop_scope="module")
async def writer(node, client, request):
    """Offset 1 is committed, 0 and 2 are aborted, and 3 is open. The topic is ``writer.topic``."""
    writer = Writer(node._broker, 1, request.node.name[:40])
    await client.create_topic(writer.topic)
    await client.fetch(writer.topic, 0)
    for outcome, value in ((ABORT, b"v-aborted"), (COMMIT, b"v-committed"), (ABORT, b"v-aborted")):
        await writer.send(value)
        await writer.end(outcome)
    await writer.send(b"v-open")
    return writer


async def test_http_pages_and_single_records(node, writer):
    api, topic = Api(node.http_address), f"GET /topics/{writer.topic}"
    # The console shows the newest records with a negative start.
    for query in ("records", "records?from=-50", "records?contains=v-", "search?text=v-"):
        page = await api(f"{topic}/{query}")
        assert ([each["offset"] for each in page["records"]], page["at_end"]) == ([1], True), query
    page = await api(f"{topic}/records?from=2")
    assert (page["records"], page["at_end"]) == ([], True)
    for offset in (0, 2, 3):
        assert (await api.error(f"{topic}/partitions/0/records/{offset}"))[0] == 404


async def test_an_http_stream_waits_for_the_commit(node, writer):
    line = f"GET /topics/{writer.topic}/follow?from=earliest"
    async with asyncio.timeout(60), Api(node.http_address).open(line) as stream:
        assert (await stream.event()).data["offset"] == 1
        await writer.end(ABORT)
        await writer.send(b"next")
        await writer.end(COMMIT)
        assert (await stream.event()).data["offset"] == 4


async def test_a_group_has_no_lag_after_aborted_records(client, writer):
    async def wait_for_position(offset):
        while True:
            partitions = (await client.group("g").describe()).partitions
            if [(each.position, each.lag) for each in partitions] == [(offset, 0)]:
                return
            await asyncio.sleep(0.01)

    consumer = client.consumer([writer.topic], group="g", auto_commit_s=0.1)
    async with asyncio.timeout(30), consumer:
        records = aiter(consumer)
        assert (await anext(records)).offset == 1
        waiting = asyncio.ensure_future(anext(records))
        await wait_for_position(3)
        await writer.end(ABORT)
        await wait_for_position(4)
        await writer.send(b"next")
        await writer.end(COMMIT)
        assert (await waiting).offset == 4


async def test_arrow_and_exports(node, client, writer, capsys):
    async with client.consumer(writer.topic, follow=False) as consumer:
        frames = [frame async for frame in consumer.to_arrow()]
    assert [offset for frame in frames for offset in frame["offset"].to_pylist()] == [1]
    capsys.readouterr()
    command = ["consume", writer.topic, "--server", node.address]
    assert await asyncio.to_thread(run, [*command, "--json"]) == 0
    assert [json.loads(line)["offset"] for line in capsys.readouterr().out.splitlines()] == [1]
    assert await asyncio.to_thread(run, [*command, "--output", "csv"]) == 0
    _, row = capsys.readouterr().out.splitlines()
    assert "v-committed" in row
