"""A tagged event without a stream is one ordinary record for every port, and in files."""

import asyncio
import json
from base64 import b64decode, b64encode
from uuid import uuid4

import pytest
import pytest_asyncio

from quorumlog import AsyncClient
from quorumlog._shared.net.channels import open_channel
from quorumlog.cli.main import run
from quorumlog.eventstore import NewEvent, Query
from support.plain_calls import PlainCalls
from support.scrapes import get, node_in

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.long]

EVENT = NewEvent(7, "joined", id=uuid4(), tags=["student:é", "course:7"])
HEADERS = {
    "quorumlog-id": EVENT.id.bytes,
    "type": b"joined",
    "codec": b"json",
    "quorumlog-tags": '["course:7","student:é"]'.encode(),
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("node")
    async with node_in(directory, kafka="127.0.0.1:0", http_api="on") as node:
        await node.wait_ready(60)
        async with AsyncClient(node.address) as client:
            await client.event_store("school").append(None, EVENT)
        yield node


async def test_a_kafka_client_reads_it(node):
    kafka = pytest.importorskip("confluent_kafka")

    def read():
        consumer = kafka.Consumer({"bootstrap.servers": node.kafka_address, "group.id": "g"})
        try:
            partition = kafka.TopicPartition("school", 0, 0)
            consumer.assign([partition])
            return consumer.poll(60), consumer.get_watermark_offsets(partition, 60)
        finally:
            consumer.close()

    message, offsets = await asyncio.to_thread(read)
    assert (message.key(), message.value(), dict(message.headers())) == (b"", b"7", HEADERS)
    assert offsets == (0, 1)


async def test_the_service_records_reads_it(node):
    async with open_channel(node.address) as channel:
        responses = PlainCalls(channel)("Read", topic="school")
        [record] = [record async for each in responses for record in each.records]
    assert (record.HasField("key"), record.key, record.value) == (True, b"", b"7")
    assert dict(record.headers) == HEADERS


async def test_http_reads_it(node):
    path = "/v1/topics/school/records?from=earliest&encoding=base64"
    _, body = await get(node.http_address, path)
    [record] = json.loads(body)["records"]
    assert (record["key_base64"], b64decode(record["value_base64"])) == ("", b"7")
    assert record["headers"] == {
        f"{name}_base64": b64encode(each).decode() for name, each in HEADERS.items()
    }


async def test_an_export_and_its_import_keep_it(node, tmp_path, capsys):
    async def command(line):
        assert await asyncio.to_thread(run, [*line.split(), "--server", node.address]) == 0
        return capsys.readouterr().out

    file = tmp_path / "school.json"
    assert await command("consume school") == "7\n"
    file.write_text(await command("consume school --output json"), "utf-8")
    await command("topic create copy --key-index on")
    await command(f"produce copy {file} --input json --no-resume")
    async with AsyncClient(node.address) as client:
        [event] = await client.event_store("copy").load(Query(tags=["course:7"]))
    assert (event.record.key, dict(event.record.headers), event.data) == (b"", HEADERS, 7)
