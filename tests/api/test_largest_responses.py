"""What a node has accepted can be read back through every call, however large it is."""

import re
from pathlib import Path

import grpc
import pytest

from quorumlog import AsyncClient, Client, RecordData, Rule, UnknownTopic, open_event_store
from quorumlog._shared.net.channels import open_blocking_channel
from quorumlog._shared.net.rpc_status import status_of
from quorumlog.api import admin_service, permissions_service
from quorumlog.api.admin import cluster_status
from quorumlog.eventstore import NewEvent
from quorumlog.log.key_index import reading
from quorumlog.protocol._pb import permissions_pb2, plain_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.table_limits import MAX_KEY_BYTES, MAX_VALUE_BYTES
from quorumlog.server.access.call_rules import RULES
from quorumlog.testing import MemoryNode
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES, MAX_MESSAGE_BYTES
from support.grpc_stubs import permissions_pb2_grpc, plain_pb2_grpc, quorumlog_pb2_grpc
from support.http_calls import Api
from support.permissions import token_settings
from support.scrapes import node_in

LARGEST = MAX_CONFIGURED_RECORD_BYTES - 100
"""Leaves room for a key and the id of the record."""
COUNT = MAX_MESSAGE_BYTES // LARGEST + 1
WIDE = "\N{GRINNING FACE}"
"""It has four bytes."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    settings = token_settings(tmp_path_factory.mktemp("keys"))
    with MemoryNode(max_record_bytes=MAX_CONFIGURED_RECORD_BYTES, **settings) as node:
        yield node


@pytest.fixture(scope="module")
def client(node):
    with Client(node.address) as client:
        yield client


@pytest.fixture
def channel(node):
    with open_blocking_channel(node.address) as channel:
        yield channel


@pytest.fixture
def topic(client, request):
    name = re.sub(r"\W", "-", request.node.name)
    client.create_topic(name, config={"key_index": True})
    list(client.list_keys(name))  # unlike a stub, it waits until the index is open
    yield name
    client.delete_topic(name)


def test_the_table_has_the_largest_response_of_every_call():
    """A new call needs a row, and so a thought about its size."""
    page = (Path(__file__).parents[2] / "api/RESPONSES.md").read_text()
    rows = re.findall(r"^\| `([\w.]+)` \| ([^|]+) \|", page, re.MULTILINE)
    listed = [
        f"/{service}/{name}" for service, calls in rows for name in re.findall(r"`(\w+)`", calls)
    ]
    assert sorted(listed) == sorted(RULES)


@pytest.mark.slow
def test_a_stream_above_the_size_of_a_message_is_loaded_and_followed(client, topic):
    store, text = client.event_store(topic), "x" * 20_000
    with store.subscribe(stream="a") as live:
        next(live)
        with pytest.raises(TimeoutError):
            live.next_batch(0)
        for _ in range(18):
            store.append("a", *(NewEvent(text, "saved") for _ in range(50)))
        assert [next(live).version for _ in range(900)] == [*range(900)]
    assert [(each.version, each.data) for each in store.load("a")] == [
        (n, text) for n in range(900)
    ]
    assert [each.version for each in store.read("a", reverse=True)] == [*range(899, -1, -1)]
    with store.subscribe(stream="a") as subscription:
        assert [next(subscription).version for _ in range(900)] == [*range(900)]


@pytest.mark.long
@pytest.mark.parametrize(
    "record",
    [RecordData(bytes(LARGEST), b"k"), RecordData(b"", b"k", {"h": bytes(LARGEST)})],
    ids=["value", "header"],
)
def test_a_page_of_large_records_says_that_there_are_more(client, channel, topic, record):
    # Compressed, so that the size on disk says nothing.
    with client.producer(topic, compression="zstd") as producer:
        for _ in range(COUNT):
            producer.send(record.value, key=record.key, headers=record.headers)
    found = [(each.value, dict(each.headers)) for each in client.read_key(topic, b"k")]
    assert found == [(record.value, record.headers or {})] * COUNT
    # After the client, which waits until the key index is open.
    for reverse in (False, True):
        page = quorumlog_pb2_grpc.LogStub(channel).ReadKey(
            pb.ReadKeyRequest(topic=topic, key=b"k", reverse=reverse)
        )
        assert (len(page.records), page.has_more) == (2, True)
    stream = plain_pb2_grpc.RecordsStub(channel).Read(plain_pb2.ReadRequest(topic=topic))
    assert [len(response.records) for response in stream] == [1] * COUNT
    with client.consumer(topic, follow=False, max_bytes=MAX_MESSAGE_BYTES) as consumer:
        assert len([*consumer]) == COUNT


def test_a_page_ends_when_its_batches_are_large(client, channel, topic, monkeypatch):
    monkeypatch.setattr(reading, "_MAX_PARSED_BYTES", 2000)
    for _ in range(5):
        client.append_keyed(topic, [(b"k", b""), (b"other", bytes(1000))])
    page = quorumlog_pb2_grpc.LogStub(channel).ReadKey(pb.ReadKeyRequest(topic=topic, key=b"k"))
    assert (len(page.records), page.has_more) == (2, True)
    assert [each.version for each in client.read_key(topic, b"k")] == [*range(5)]


@pytest.mark.long
def test_large_keys_are_listed(client, channel, topic):
    keys = [bytes([number]) * LARGEST for number in range(COUNT)]
    for key in keys:
        client.append_keyed(topic, [(key, b"")])
    page = quorumlog_pb2_grpc.LogStub(channel).ListKeys(pb.ListKeysRequest(topic=topic))
    assert (page.keys, page.next_after) == (keys[:2], keys[1])
    assert [*client.list_keys(topic)] == keys


async def test_the_cursor_after_a_large_key_fits_into_an_http_request(tmp_path):
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        await client.create_topic("t", config={"key_index": True})
        keys = [each * 20_000 for each in "abc"]
        await client.append_keyed("t", [(key.encode(), b"") for key in keys])
        found, query = [], ""
        while True:
            page = await Api(node.http_address)(f"GET /topics/t/keys?limit=1{query}")
            found += [each["key"] for each in page["keys"]]
            if page["cursor"] is None:
                break
            query = f"&cursor={page['cursor']}"
        assert found == keys


def test_records_with_many_headers_fit_the_default_limit_of_grpc(client, channel, topic):
    headers = {WIDE * 50 + str(number): b"" for number in range(20)}
    client.append_keyed(topic, [RecordData(b"", None, headers)] * 900)
    sizes = [
        each.ByteSize()
        for each in plain_pb2_grpc.RecordsStub(channel).Read(plain_pb2.ReadRequest(topic=topic))
    ]
    assert len(sizes) >= 4
    assert max(sizes) < 1.1 * 1024 * 1024


@pytest.mark.slow
def test_a_table_with_the_largest_keys_and_values_is_read(client):
    table, count = client.table("largest"), MAX_MESSAGE_BYTES // MAX_VALUE_BYTES + 1
    keys = [f"{number:04}" + WIDE * (MAX_KEY_BYTES // 4 - 1) for number in range(count)]
    value = bytes(MAX_VALUE_BYTES)
    for key in [*keys, *[keys[0]] * count]:
        table.put(key, value)
    assert [(each.key, each.value) for each in table.list()] == [(key, value) for key in keys]
    assert len([*table.history(keys[0])]) == count + 1
    watch = table.watch(start_revision=1)
    assert [next(watch).value for _ in range(2 * count)] == [value] * 2 * count


@pytest.mark.slow
def test_a_queue_delivers_the_largest_records(client):
    client.create_topic("jobs")
    with client.producer("jobs", compression="zstd") as producer:
        for _ in range(COUNT):
            producer.send(bytes(LARGEST))
    with client.queue("jobs", "workers") as queue:
        for _ in range(COUNT):
            job = queue.get(30)
            assert job.value == bytes(LARGEST)
            job.accept()


def test_topics_come_in_pages_only_for_a_client_that_asks(client, channel, monkeypatch):
    for name in "cab":
        client.create_topic(name)
    whole = [each.name for each in client.list_topics()]
    monkeypatch.setattr(admin_service, "PAGE_BYTES", 1)
    admin = quorumlog_pb2_grpc.AdminStub(channel)
    assert len(admin.ListTopics(pb.ListTopicsRequest(cursor=0)).topics) == 1
    assert [each.name for each in admin.ListTopics(pb.ListTopicsRequest()).topics] == whole
    assert [each.name for each in client.list_topics()] == whole


def test_a_description_leaves_out_the_states_that_do_not_fit(client, monkeypatch):
    client.create_topic("wide", partitions=4)
    monkeypatch.setattr(cluster_status, "_MAX_DESCRIPTION_BYTES", 1)
    assert [each.replica_states for each in client.describe_topic("wide").partitions] == [()] * 4


def test_rules_come_in_pages_only_for_a_client_that_asks(client, channel, monkeypatch):
    rules = [Rule(WIDE * 128, "read", f"group:{number}{WIDE * 248}") for number in range(9)]
    client.permissions.add(*rules)
    client.permissions.create_token("token")
    monkeypatch.setattr(permissions_service, "PAGE_BYTES", 4000)
    describe = permissions_pb2_grpc.PermissionsStub(channel).Describe
    page = describe(permissions_pb2.DescribeRequest(after=permissions_pb2.Rule()))
    assert (len(page.rules), page.has_more) == (2, True)
    assert len(describe(permissions_pb2.DescribeRequest()).rules) == len(rules)
    found = client.permissions.describe()
    assert ([*found.rules], [each.name for each in found.tokens]) == (rules, ["token"])


@pytest.mark.parametrize("character", [WIDE, "\0", "%"], ids=ascii)
def test_an_error_that_quotes_a_long_argument_keeps_its_status(channel, character):
    with pytest.raises(grpc.RpcError) as caught:
        quorumlog_pb2_grpc.AdminStub(channel).DescribeTopic(
            pb.DescribeTopicRequest(name=character * 100_000)
        )
    assert caught.value.code() is grpc.StatusCode.NOT_FOUND
    # Above 8 KiB, gRPC refuses the metadata of some calls at random.
    _, message, metadata = status_of(UnknownTopic(character * 100_000))
    assert 3 * len(message.encode()) + sum(len(each) for _, each in metadata) * 4 / 3 < 7000


@pytest.mark.parametrize("chosen", [{}, {"prefix": "a"}], ids=str)
@pytest.mark.parametrize("place", ["embedded", "node"])
def test_compressed_events_are_not_all_expanded_at_once(client, topic, place, chosen, monkeypatch):
    for module in ("format.compression", "format.page", "key_index.reading"):
        monkeypatch.setattr(f"quorumlog.log.{module}.MAX_DECODED_BYTES", 25_000)
    with open_event_store(None, compression="zstd") as embedded:
        store = client.event_store(topic) if place == "node" else embedded
        subscription = store.subscribe(**chosen)
        next(subscription)
        for _ in range(9):
            embedded.append("a", NewEvent("x" * 10_000, "saved"))
        with client.producer(topic, compression="zstd") as producer:
            for each in embedded._log.read():
                producer.send(each.value, key=each.key, headers=each.headers)
        found = []
        while len(found) < 9:
            events = subscription.next_batch()
            assert len(events) <= 3
            found += [each.position for each in events]
        assert found == [*range(9)]
