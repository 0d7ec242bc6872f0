"""Read bytes are what a client gets, and not what nodes read to respond to it."""

from collections import Counter

import pytest
import pytest_asyncio

from quorumlog import AsyncClient
from quorumlog._shared.net.channels import open_channel
from quorumlog.protocol._pb import plain_pb2
from quorumlog.server.access.quotas.rates import TokenBucket
from quorumlog.server.http.routes import ROUTES
from support.group_members import send, take
from support.http_calls import Api
from support.plain_calls import PlainCalls
from support.scrapes import three_nodes
from support.waiting import until

in_module = pytest.mark.asyncio(loop_scope="module")

VALUE = b"x" * 10_000
RECORDS = 8


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory):
    async with (
        three_nodes(tmp_path_factory.mktemp("nodes")) as started,
        AsyncClient(started[0].address) as client,
    ):
        await client.create_topic("a.t", config={"key_index": True})
        await client.append_keyed("a.t", [(b"k", VALUE)] * RECORDS)  # one batch
        for _ in range(RECORDS):
            await client.table("a.table").put("k", VALUE)
        await client.create_topic("a.jobs")
        await send(client, "a.jobs", [VALUE] * RECORDS)
        async with client.queue("a.jobs", group="q") as queue:
            for job in await take(queue, RECORDS):
                await job.reject("for the test")

        async def has_all_dead_letters():
            return (await client.group("q").describe()).dead_letters["a.jobs"] == RECORDS

        await until(has_all_dead_letters)
        await client.set_quota("prefix:a.", read_bytes_s=1 << 30)
        await until(lambda: all(each._broker.metadata.quotas.by_subject for each in started))
        yield started


@pytest.fixture
def booked(monkeypatch):
    """The amounts that all nodes together have booked, by limit."""
    amounts, book = Counter(), TokenBucket.book

    def counting_book(bucket, amount, now_s):
        amounts[bucket.name] += amount
        book(bucket, amount, now_s)

    monkeypatch.setattr(TokenBucket, "book", counting_book)
    return amounts


def test_each_route_that_returns_records_or_keys_counts_them():
    reading = (
        "Log/Fetch Log/ReadKey Log/ListKeys Tables/Get Tables/List Tables/History Tables/Watch"
    )
    uncounted = [
        route.path
        for route in ROUTES
        if route.method == "GET" and set(route.needs) & set(reading.split()) and not route.reads
    ]
    assert uncounted == ["/v1/groups/{group}"]  # it returns only positions


@pytest.mark.long
@in_module
@pytest.mark.parametrize(
    "path",
    [
        "/topics/a.t/partitions/0/records/7?raw",
        "/topics/a.t/partitions/0/records/7",
        "/topics/a.t/records?limit=2",
        "/topics/a.t/records?max_value_bytes=10",
        "/topics/a.t/search?text=absent",
        "/topics/a.t/keys",
        "/topics/a.t/keys/k?limit=1",
        "/tables/a.table/keys?max_value_bytes=10",
        "/tables/a.table/keys/k",
        "/tables/a.table/history/k?limit=1",
        "/groups/q/dead-letters?topic=a.jobs&limit=1",
    ],
)
async def test_a_read_over_http_costs_its_response_at_any_node(nodes, booked, path):
    for node in nodes:
        booked.clear()
        answer = await Api(node.http_address).send(f"GET {path}")
        assert answer.status == 200
        assert booked["read_bytes_s"] == int(answer.headers["content-length"])


@in_module
async def test_a_response_without_a_body_costs_no_bytes(nodes, booked):
    await Api(nodes[0].http_address)("HEAD /topics/a.t/partitions/0/records/7")
    assert booked["read_bytes_s"] == 0


@in_module
async def test_a_stream_of_events_costs_what_it_sends(nodes, booked):
    path = f"/topics/a.t/follow?from={RECORDS - 1}"
    async with Api(nodes[0].http_address).open(f"GET {path}") as stream:
        await stream.block()
        await stream.event()
    assert len(VALUE) < booked["read_bytes_s"] < 2 * len(VALUE)


@in_module
async def test_a_read_that_a_node_forwards_costs_its_response_once(nodes, booked):
    request = plain_pb2.ReadRequest(topic="a.t", offset=RECORDS - 1).SerializeToString()
    for node in nodes:
        booked.clear()
        async with open_channel(node.address) as channel:
            call = channel.unary_stream("/quorumlog.v1.Records/Read")(request)
            size_bytes = sum([len(response) async for response in call])
        assert len(VALUE) < size_bytes == booked["read_bytes_s"]


@pytest.mark.long
@in_module
async def test_a_reader_over_http_that_is_far_ahead_of_its_rate_is_refused(nodes):
    async with AsyncClient(nodes[0].address) as client:
        await client.set_quota("prefix:a.t", read_bytes_s=1024)
        await until(lambda: "prefix:a.t" in nodes[0]._broker.metadata.quotas.by_subject)
        api = Api(nodes[0].http_address)
        await api("GET /topics/a.t/records")
        _, message = await api.error("GET /topics/a.t/records")
        assert message.startswith("OVERLOADED: prefix:a.t is")
        await client.delete_quota("prefix:a.t")


@pytest.mark.long
@in_module
@pytest.mark.parametrize("queue", [None, {}])
async def test_a_member_over_grpc_costs_its_records_once(nodes, booked, queue):
    async with open_channel(nodes[0].address) as channel:
        member = await PlainCalls(channel).join(
            "a.t", f"is-group-{queue is None}", queue=queue, window=1
        )
        for _ in range(RECORDS):
            await member.send(ack_ids=list(await member.take(1)))
        await member.leave()
    assert RECORDS * len(VALUE) < booked["read_bytes_s"] < (RECORDS + 1) * len(VALUE)
