"""Each kind of reader meets a flipped bit on the disk of the node that serves it.

All topics are written first, and a restart removes their batches from memory. Nothing scrubs, so
only the reader can have caused a repair.
"""

import asyncio
import json
import re
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from itertools import islice
from urllib.parse import urlencode

import grpc
import pytest

from quorumlog import Corrupt
from quorumlog._shared.net.channels import open_blocking_channel, open_channel
from quorumlog.eventstore import NewEvent
from quorumlog.protocol._pb import plain_pb2, proglog_pb2
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.testing import Cluster
from quorumlog.types import DEFAULT_TOPIC
from support.command_line import run, succeed
from support.kafka_wire import connected, records_in
from support.plain_calls import PlainCalls
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

COUNT, BATCH, BAD = 400, 20, 200
"""The record ``BAD`` is the first one of its batch."""
READERS = {}


def text_of(topic, number):
    return f"<{topic}:{number:04}>"


def texts_in(found):
    return re.findall(r"<[\w-]+:\d+>", str(found))


def reader(function):
    """It yields objects that show the texts of the records, and has a topic of its name."""
    READERS[DEFAULT_TOPIC if function.__name__ == "proglog" else function.__name__] = function
    return function


@reader
def consumer(cluster, client, topic):
    with client.consumer(topic, follow=False) as records:
        yield from (record.value for record in records)


@reader
def following_consumer(cluster, client, topic):
    with client.consumer(topic) as records:
        yield from (record.value for record in islice(records, COUNT))


@reader
def async_consumer(cluster, client, topic):
    async def read():
        async with cluster.async_client() as own, own.consumer(topic, follow=False) as records:
            return [record.value async for record in records]

    yield from asyncio.run(read())


@reader
def filtered_consumer(cluster, client, topic):
    with client.consumer(topic, follow=False, contains=topic) as records:
        yield from (record.value for record in records)


@reader
def data_frame(cluster, client, topic):
    pytest.importorskip("pyarrow")
    with client.consumer(topic, follow=False) as records:
        yield from records.to_arrow().read_all()["value"].to_pylist()


@reader
def single_fetches(cluster, client, topic):
    offset = 0
    while offset < COUNT:
        values = [value for batch in client.fetch(topic, 0, offset) for value in batch.values()]
        offset += len(values)
        yield from values


@reader
def group(cluster, client, topic):
    with client.consumer(topic, group=f"group-{topic}", follow=False, auto_commit_s=5) as records:
        yield from (record.value for record in records)


@reader
def queue(cluster, client, topic):
    with client.queue(topic, group=f"queue-{topic}") as jobs:
        yield from (jobs.get(timeout_s=60).value for _ in range(COUNT))


@reader
def event_load(cluster, client, topic):
    yield from (event.data for event in client.event_store(topic).load("stream").events)


@reader
def event_history(cluster, client, topic):
    yield from (event.data for event in client.event_store(topic).read_all())


@reader
def event_subscription(cluster, client, topic):
    with client.event_store(topic).subscribe() as events:
        yield from (event.data for event in islice(events, COUNT))


@reader
def stream_subscription(cluster, client, topic):
    with client.event_store(topic).subscribe(stream="stream") as events:
        yield from (event.data for event in islice(events, COUNT))


@reader
def table_history(cluster, client, topic):
    yield from reversed([entry.value for entry in client.table(topic).history("key")])


@reader
def plain_read(cluster, client, topic):
    with open_blocking_channel(follower_of(cluster, topic).address) as channel:
        for response in PlainCalls(channel)("Read", topic=topic, offset=0, partition=0):
            yield from (record.value for record in response.records)


@reader
def plain_group(cluster, client, topic):
    async def read():
        async with open_channel(cluster.leader_of(topic).address) as channel:
            call = PlainCalls(channel)("JoinGroup")
            join = {"topic": topic, "group": topic, "window": COUNT}
            await call.write(plain_pb2.JoinGroupRequest(join=join))
            values = []
            while len(values) < COUNT:
                values += [record.value for record in (await call.read()).records]
            return values

    yield from asyncio.run(read())


@reader
def plain_events(cluster, client, topic):
    with open_blocking_channel(cluster.leader_of(topic).address) as channel:
        yield from PlainCalls(channel)("ReadEvents", topic=topic)


@reader
def proglog(cluster, client, topic):
    with open_blocking_channel(cluster.leader_of(topic).address) as channel:
        consume = channel.unary_stream(
            "/log.v1.Log/ConsumeStream",
            proglog_pb2.ConsumeRequest.SerializeToString,
            proglog_pb2.ConsumeResponse.FromString,
        )
        for response in islice(consume(proglog_pb2.ConsumeRequest(), timeout=60), COUNT):
            yield response.record.value


class HttpError(Exception):
    """Its arguments are the status and the body."""


@reader
def http_pages(cluster, client, topic):
    query = {"from": "earliest", "limit": 150}
    with closing(HTTPConnection(follower_of(cluster, topic).http_address)) as connection:
        while True:
            connection.request("GET", f"/v1/topics/{topic}/records?{urlencode(query)}")
            response = connection.getresponse()
            page = json.load(response)
            if response.status != 200:
                raise HttpError(response.status, page)
            yield page["records"]
            if page["at_end"]:
                return
            query = {"cursor": page["cursor"], "limit": 150}


@reader
def kafka_consumer(cluster, client, topic):
    kafka = pytest.importorskip("confluent_kafka")
    settings = {"bootstrap.servers": cluster.kafka_servers, "group.id": topic}
    with closing(kafka.Consumer(settings | {"auto.offset.reset": "error"})) as records:
        records.assign([kafka.TopicPartition(topic, 0, 0)])
        for _ in range(COUNT):
            message = records.poll(60)
            assert message.error() is None
            yield message.value()


def follower_of(cluster, topic):
    leader = cluster.leader_of(topic)
    return next(node for node in cluster.nodes if node is not leader)


def fill(client, topic):
    texts = [text_of(topic, number) + "." * 100 for number in range(COUNT)]
    if "table" in topic:
        table = client.table(topic)
        for text in texts:
            table.put("key", text.encode())
        return
    has_events = "event" in topic or "stream" in topic
    client.create_topic(topic, replicas=3, config={"key_index": has_events})
    batches = [texts[first : first + BATCH] for first in range(0, COUNT, BATCH)]
    if has_events:
        store = client.event_store(topic)
        for batch in batches:
            store.append("stream", *(NewEvent({"text": text}, "noted") for text in batch))
        return
    with client.producer(topic) as producer:
        for batch in batches:
            producer.send_many([text.encode() for text in batch])
            producer.flush()


@contextmanager
def cluster_with(*topics):
    settings = {"scrub_bytes_s": 0, "leader_return_ms": 3_600_000}
    with Cluster(kafka="auto", http="auto", **settings) as cluster:
        with cluster.client() as client:
            for topic in topics:
                fill(client, topic)
        for node in cluster.nodes:
            node.restart()
        yield cluster


@pytest.fixture(scope="module")
def cluster():
    with cluster_with(*READERS, "backup") as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with cluster.client() as client:
        yield client


def segment_with(node, text):
    paths = node.data_dir.glob("groups/*/*.log")
    return next((path for path in paths if text.encode() in path.read_bytes()), None)


def flip_bit(node, topic):
    """Change a digit of a record. Returns a function that waits for the repair."""
    text = text_of(topic, BAD)
    path = wait_for("the record on the disk", lambda: segment_with(node, text))
    with path.open("r+b") as file:
        file.seek(file.read().index(text.encode()) + len(text) - 2)
        file.write(b"1")
    return lambda: wait_for("the repair", lambda: text.encode() in path.read_bytes())


@pytest.mark.parametrize("topic", READERS)
def test_a_reader_gets_all_records_and_the_leader_repairs_its_file(cluster, client, topic):
    leader = cluster.leader_of(topic)
    wait_for_repair = flip_bit(leader, topic)
    found = texts_in(list(READERS[topic](cluster, client, topic)))
    assert found == [text_of(topic, number) for number in range(COUNT)]
    wait_for_repair()
    assert cluster.leader_of(topic) is leader


def test_a_backup_has_all_records_and_the_leader_repairs_its_file(cluster, client, tmp_path):
    wait_for_repair = flip_bit(cluster.leader_of("backup"), "backup")
    succeed(cluster.servers, "cluster", "backup", str(tmp_path))
    wait_for_repair()
    succeed(cluster.servers, "topic", "restore", "backup", str(tmp_path), "--as", "restored")
    found = texts_in(list(consumer(cluster, client, "restored")))
    assert found == [text_of("backup", number) for number in range(COUNT)]


@pytest.fixture(scope="module")
def lost():
    """A cluster in which no node has an intact copy of one batch. The bits are flipped only once,
    because a node that knows of its hole would copy the batch while a peer still has it."""
    topics = ("lost", "lost-events")
    with cluster_with(*topics) as cluster:
        for node in cluster.nodes:
            for topic in topics:
                flip_bit(node, topic)
        yield cluster


@pytest.mark.parametrize(
    "read",
    [consumer, filtered_consumer, group, single_fetches, event_history, plain_read, http_pages],
    ids=lambda read: read.__name__,
)
def test_a_reader_gets_the_records_before_a_lost_batch_and_then_its_offsets(lost, read):
    topic = "lost-events" if read is event_history else "lost"
    found = []
    errors = Corrupt, grpc.RpcError, HttpError
    with lost.client() as client, pytest.raises(errors, match=rf"offsets {BAD}\b"):
        found.extend(read(lost, client, topic))
    assert texts_in(found) == [text_of(topic, number) for number in range(BAD)]


def test_an_event_load_and_a_backup_name_the_offsets_of_a_lost_batch(lost, tmp_path):
    offsets = f"offsets {BAD} to {BAD + BATCH - 1}"
    with lost.client() as client, pytest.raises(Corrupt, match=offsets):
        client.event_store("lost-events").load("stream")
    result = run(lost.servers, "cluster", "backup", str(tmp_path))
    assert result.returncode != 0
    assert offsets in result.stderr


def test_a_consumer_can_start_after_a_lost_batch(lost):
    with (
        lost.client() as client,
        client.consumer("lost", start=BAD + BATCH, follow=False) as records,
    ):
        assert [record.offset for record in records] == list(range(BAD + BATCH, COUNT))


@pytest.mark.parametrize(
    ("version", "code"), [(4, Code.NOT_LEADER_OR_FOLLOWER), (12, Code.KAFKA_STORAGE_ERROR)]
)
async def test_a_kafka_fetch_ends_before_a_lost_batch_and_then_has_a_retriable_error(
    lost, version, code
):
    async with connected(lost.leader_of("lost").kafka_address) as wire:
        (before,) = await wire.fetch("lost", 0, version=version)
        (at,) = await wire.fetch("lost", BAD, version=version)
    assert [offset for offset, _ in records_in(before)] == list(range(BAD))
    assert (at.error_code, records_in(at)) == (code, [])
