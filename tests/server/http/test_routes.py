"""Every route at a real node. ``Api`` checks each response against the OpenAPI description."""

import asyncio
import base64
import json
import random
import shutil
import tracemalloc
import uuid
from contextlib import closing
from datetime import UTC, datetime
from http.client import HTTPConnection
from urllib.parse import quote

import pytest
import pytest_asyncio

from quorumlog import (
    AsyncClient,
    AsyncProducer,
    InvalidArgument,
    NotLeader,
    OutcomeUnknown,
    RecordData,
)
from quorumlog._base.runtime.scheduler import Scheduler
from quorumlog._shared.net.http_server.connection import Connection
from quorumlog.cli.main import run
from quorumlog.client.consuming.fetch_calls import FetchCalls, FetchedPages
from quorumlog.client.keyed import KeyedCalls
from quorumlog.client.reports.documents import as_base64, record_document
from quorumlog.eventstore import NewEvent
from quorumlog.log._pb.record_pb2 import RecordBatch
from quorumlog.log.format.batch import Draft, join_batches
from quorumlog.server.http import events, limits, reading
from quorumlog.server.http.routes import ROUTES, reads
from support.compacted_batches import compacted
from support.http_calls import Api
from support.mixed_batches import decoded_singly, mixed_drafts, stamped
from support.scrapes import node_in
from support.waiting import until

pytestmark = [pytest.mark.asyncio(loop_scope="module")]
shared = pytest_asyncio.fixture(scope="module", loop_scope="module")
fresh = pytest_asyncio.fixture(loop_scope="module")

ALL_BYTES = bytes(range(256))


@shared
async def node(tmp_path_factory):
    async with node_in(tmp_path_factory.mktemp("node")) as node:
        yield node


@shared
async def client(node):
    async with AsyncClient(node.address) as client:
        yield client


@pytest.fixture
def api(node):
    return Api(node.http_address)


@pytest.fixture
def name():
    return f"t{uuid.uuid4().hex[:8]}"


@fresh
async def topic(client, name):
    await client.create_topic(name)
    return name


def values(page):
    return [each["value"] for each in page["records"]]


async def stored(client, topic, partition=0):
    batches = await client.fetch(topic, partition, max_bytes=8 << 20)
    return [record for batch in batches for record in batch]


async def test_event_times_are_appended_read_and_appended_again(api, client, name):
    await client.create_topic(name, config={"key_index": True})
    path = f"/topics/{name}"
    await api(f"POST {path}/records?key=k&event_time_ms=-5", b"a")
    await api(f"POST {path}/records?key=k", b"b")
    await api(f"POST {path}/keys/k?event_time_ms=0", b"c")
    read = (await api(f"GET {path}/records"))["records"]
    await api(f"POST {path}/batches", json.dumps(read).encode())
    for wrong in "2013", 1.5, True, 10**15:
        body = json.dumps([{"value": "", "event_time_ms": wrong}]).encode()
        assert "record 1: event_time_ms must" in (await api.error(f"POST {path}/batches", body))[1]
    read = (await api(f"GET {path}/keys/k"))["records"]
    assert [each.get("event_time_ms", "none") for each in read] == [-5, "none", 0] * 2
    assert (await api(f"GET {path}/partitions/0/records/0"))["event_time_ms"] == -5


@pytest.mark.slow
async def test_the_description_is_valid_openapi(api):
    from openapi_spec_validator import validate  # the import is slow

    description = await api("GET /openapi.json")
    validate(description)
    operations = [each for path in description["paths"].values() for each in path.values()]
    assert len({each["operationId"] for each in operations if each["summary"]}) == len(ROUTES)


# -- appends -----------------------------------------------------------------------------------


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
async def test_curl_as_people_type_it(node, client, topic, tmp_path):
    async def curl(query, *arguments, input=b""):
        url = f"http://{node.http_address}/v1/topics/{topic}/{query}"
        pipe = asyncio.subprocess.PIPE
        command = "curl", "-q", "-sS", "--noproxy", "*", url, *arguments
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
        return json.loads((await process.communicate(input))[0])

    large = ALL_BYTES * 4000
    (tmp_path / "large").write_bytes(large)
    await curl("records?key=café/1&header=a:b:c", "-d", "a=1&b=%20+2")
    await curl("records", "-H", "Content-Type: application/json", "-d", '{"value": 1 }')
    await curl("records", "--data-binary", f"@{tmp_path}/large", "-H", "Expect: 100-continue")
    windows = b"\xef\xbb\xbfone\r\n\r\ntwo\r\n"
    assert await curl("records?lines", "-X", "POST", "-T", "-", input=windows) == {
        **{"topic": topic, "records": 3, "duplicates": 0, "last_offsets": {"0": 5}}
    }
    ndjson = "-H", "Content-Type: application/x-ndjson; charset=utf-8", "--data-binary", "@-"
    await curl("records", *ndjson, input=b"{}\r\n \n[]")
    assert "multipart" in (await curl("records", "-F", "a=b"))["message"]
    records = await stored(client, topic)
    assert (records[0].key, records[0].headers) == ("café/1".encode(), {"a": b"b:c"})
    assert [each.value for each in records] == [
        *(b"a=1&b=%20+2", b'{"value": 1 }', large, b"one", b"", b"two", b"{}", b"[]")
    ]


@pytest.mark.parametrize("encoding", ["text", "base64"])
async def test_records_that_were_read_can_be_appended_without_loss(api, client, topic, encoding):
    originals = [
        RecordData(ALL_BYTES, b"\xff", {"a": b"\xfe", "ü": b""}),
        RecordData(None, b"", {}),
        RecordData(b"", None, {}),
        RecordData("\ufeff\u2028\0\r\n😀".encode(), b"k", {"a": b"b"}),
    ]
    await client.append_at(topic, 0, 0, originals)
    read = (await api(f"GET /topics/{topic}/records?encoding={encoding}"))["records"]
    await api(f"POST /topics/{topic}/batches", read)
    lines = "\ufeff" + "\r\n".join(json.dumps(each, ensure_ascii=False) for each in read)
    await api(f"POST /topics/{topic}/batches", lines.encode())
    found = [RecordData(r.value, r.key, dict(r.headers)) for r in await stored(client, topic)]
    assert found == originals * 3
    assert await api(f"GET /topics/{topic}/partitions/0/records/0?raw") == ALL_BYTES
    assert await api(f"GET /topics/{topic}/partitions/0/records/3?encoding={encoding}") == read[3]
    for missing in ("1?raw", "12", "13"):
        assert (await api.error(f"GET /topics/{topic}/partitions/0/records/{missing}"))[0] == 404


async def test_a_request_with_one_bad_record_appends_none(api, client, topic):
    good = b'{"value": "a"}\n' * 600
    for bad, status, message in [
        (b'{"value": {}}', 400, "record 601: value must be a string, not dict"),
        (b'{"id": 1}', 400, "post it to /records"),
        (b'{"key": "a"}', 400, "value is missing"),
        (b'{"value": "\\ud800"}', 400, "must be Unicode"),
        (b'{"value_base64": "a"}', 400, "must be base64"),
        (b'{"value": "", "value_base64": ""}', 400, "either value or value_base64"),
        (b'{"value": "a"', 400, "expected a comma or } in line 601, column 14"),
        (b'{"value": %s' % (b"[" * 100_000), 400, "8 levels"),
        (b'{"value": [%s]}' % (b"0," * 1000), 400, "at most 1000 values"),
        (b'{"value": "%s"}' % (b"x" * (2**20 + 1)), 413, "RECORD_TOO_LARGE: record 601"),
    ]:
        found = await api.error(f"POST /topics/{topic}/batches", good + bad)
        assert (found[0], message in found[1]) == (status, True), found
    for query, body, message in [
        ("lines", b"\n" * 100_001, "at most 100000 records"),
        ("lines", b"", "no records"),
        ("lines", "a".encode("utf-16"), "UTF-16"),
        (f"lines&key={'k' * 9000}", b"\n" * 1000, "in all records together"),
        ("header=a:1&header=a:2", b"", "header 'a' must be given only once"),
        ("partition=1", b"", "PARTITION_OUT_OF_RANGE"),
        ("", bytes(4 * 2**20 + 1), "at most 4194304 bytes"),
    ]:
        assert message in (await api.error(f"POST /topics/{topic}/records?{query}", body))[1]
    assert await stored(client, topic) == []


async def test_an_event_time_in_seconds_is_refused_unless_the_record_was_read(api, client, topic):
    path, seconds = f"POST /topics/{topic}", 1_700_000_000
    record = {"value": "v", "event_time_ms": seconds}
    for line, body in (f"records?event_time_ms={seconds}", b"v"), ("batches", [record]):
        assert "looks like seconds" in (await api.error(f"{path}/{line}", body))[1]
    early = "1970-01-20T16:13:20Z"
    await api(f"{path}/records?event_time_ms={early}", b"v")
    await api(f"{path}/batches", [record | {"offset": 0}, record | {"event_time_ms": early}])
    assert [each.event_time_ms for each in await stored(client, topic)] == [seconds] * 3


async def test_a_repetition_with_an_idempotency_key_appends_nothing(api, client, topic):
    async def post(body, key):
        line = f"POST /topics/{topic}/records?lines"
        return (await api(line, body, {"Idempotency-Key": key}))["duplicates"]

    assert sorted(await asyncio.gather(post(b"a\nb", "1"), post(b"a\nb", "1"))) == [0, 2]
    assert [await post(b"a\nb", "2"), await post(b"c", "1")] == [0, 0]
    assert b"".join(each.value for each in await stored(client, topic)) == b"ababc"


async def test_a_request_with_an_idempotency_key_is_one_transaction(api, client, topic):
    """Otherwise a definite error of its second one would hide the records of the first."""
    line, once = f"POST /topics/{topic}/records?lines", {"Idempotency-Key": "1"}
    headers = "".join(f"&header={number}:" for number in range(11))
    for query, body in [("", (b"x" * 600_000 + b"\n") * 2), (headers, b"\n" * 500)]:
        assert "with an Idempotency-Key must have" in (await api.error(line + query, body, once))[1]
    await api(line, b"x" * 2**20, once)
    await api(line + headers.rpartition("&")[0], (b"x" * 1833 + b"\n") * 500, once)
    assert [each.record_count for each in await client.fetch(topic, 0, max_bytes=4 << 20)] == [
        1,
        500,
    ]


async def test_records_with_many_headers_are_encoded_in_small_steps(api, topic, monkeypatch):
    def counted(self, records, **options):
        steps.append(sum(len(each.headers) for each in records))
        return submit_runs(self, records, **options)

    steps, submit_runs = [], AsyncProducer._submit_runs
    monkeypatch.setattr(AsyncProducer, "_submit_runs", counted)
    headers = "".join(f"&header={number}:" for number in range(99))
    await api(f"POST /topics/{topic}/records?lines{headers}", b"\n" * 50)
    assert (sum(steps), max(steps) <= 1000) == (99 * 50, True)


async def test_a_partial_append_has_an_unknown_outcome(api, node, client, name, monkeypatch):
    def refuse(topic, partition, *arguments):
        if partition == 1:
            raise InvalidArgument("refused")
        return produce(topic, partition, *arguments)

    produce = node._broker.produce
    monkeypatch.setattr(node._broker, "produce", refuse)
    await client.create_topic(name, 2)
    line, records = f"POST /topics/{name}/batches", [{"key": k, "value": ""} for k in "abcdefgh"]
    assert (await api.error(f"{line}?partition=1", records))[0] == 400
    status, message = await api.error(line, records)
    assert (status, f"only {len(await stored(client, name))} of the 8" in message) == (504, True)


async def test_requests_share_a_producer_which_follows_its_topic(api, client, topic):
    line = f"POST /topics/{topic}/records"
    await asyncio.gather(*(api(line, b"a") for _ in range(5)))
    assert len({each.batch.header.producer_id for each in await client.fetch(topic, 0)}) == 1
    await client.delete_topic(topic)
    assert (await api.error(line, b"b"))[0] == 404
    await client.create_topic(topic)
    assert (await api(line, b"c"))["last_offsets"] == {"0": 0}


async def test_keys_follow_the_partitions_of_a_topic_that_was_created_again(api, client, topic):
    line, records = f"POST /topics/{topic}/batches", [{"key": k, "value": ""} for k in "abcdefgh"]
    await api(line, records)
    await client.delete_topic(topic)
    await client.create_topic(topic, 2)
    assert (await api(line, records))["last_offsets"].keys() == {"0", "1"}


# -- reads -------------------------------------------------------------------------------------


async def test_pages_have_each_record_once_and_partitions_take_turns(api, client, name):
    await client.create_topic(name, 2)
    for partition, body in enumerate([b"a\nb\nc", b"x\ny\nz"]):
        await api(f"POST /topics/{name}/records?lines&partition={partition}", body)
    url, pages = f"GET /topics/{name}/records", []
    page = await api(f"{url}?limit=2")
    while pages.append("".join(values(page))) or not page["at_end"]:
        page = await api(f"{url}?limit=2&cursor={page['cursor']}")
    assert pages == ["ab", "xy", "cz"]
    assert page["partitions"][1] == {"partition": 1, "next": 3, "start": 0, "end": 3}
    one = await api(f"{url}?partition=1&from=-2&until=2")
    assert (values(one), one["at_end"]) == (["y"], True)

    await client.alter_topic(name, 3)
    await api(f"POST /topics/{name}/records?partition=2", b"new")
    assert values(await api(f"{url}?cursor={page['cursor']}")) == ["new"]
    assert values(await api(f"{url}?cursor={one['cursor']}")) == ["z"]
    await client.delete_before(name, 1, 3)
    status, message = await api.error(f"{url}?cursor={one['cursor']}")
    assert (status, message.startswith("OFFSET_OUT_OF_RANGE: partition 1")) == (410, True)
    await client.delete_topic(name)
    await client.create_topic(name, 3)
    assert (await api.error(f"{url}?cursor={page['cursor']}"))[0] == 409


async def test_a_page_begins_and_ends_inside_a_compressed_batch(api, client, topic):
    async with client.producer(topic, compression="zstd") as producer:
        await producer.send_many(b"%0100d" % number for number in range(50))
    page = await api(f"GET /topics/{topic}/records?from=20&until=22")
    assert [*map(int, values(page))] == [20, 21]


async def test_a_time_finds_its_offset(api, client, topic):
    first = await client.append_at(topic, 0, 0, [b"a"])
    await until(lambda: datetime.now(UTC).timestamp() * 1000 > first.timestamp_ms + 2)
    second = await client.append_at(topic, 0, 1, [b"b"])
    time = datetime.fromtimestamp(second.timestamp_ms / 1000, UTC).isoformat()
    for typed in (time, quote(time), time.removesuffix("+00:00")):
        assert values(await api(f"GET /topics/{topic}/records?from={typed}")) == ["b"]
    assert values(await api(f"GET /topics/{topic}/records?until={time}")) == ["a"]
    found = await api(f"GET /topics/{topic}/offsets?at={time}")
    assert found["partitions"] == [{"partition": 0, "offset": 1, "start": 0, "end": 2}]


async def test_a_page_ends_at_its_size_unless_values_are_cut(api, client, topic):
    await client.append_at(topic, 0, 0, ["aé".encode() * 200_000] * 3)
    page = await api(f"GET /topics/{topic}/records")
    assert (len(page["records"]), page["at_end"]) == (2, False)
    page = await api(f"GET /topics/{topic}/records?max_value_bytes=5")
    assert [(r["value"], r["value_bytes"]) for r in page["records"]] == [("aéa", 600_000)] * 3


@pytest.fixture
def waiting(monkeypatch):
    """The partitions at which a request waits."""
    found, next_end = [], reading.Reading._next_end

    async def watched(self, partition):
        found.append(partition)
        try:
            return await next_end(self, partition)
        finally:
            found.remove(partition)

    monkeypatch.setattr(reading.Reading, "_next_end", watched)
    return found


async def test_a_read_can_wait_for_a_record(api, topic, waiting):
    assert values(await api(f"GET /topics/{topic}/records?wait_s=0.01")) == []
    await until(lambda: not waiting)
    page = asyncio.create_task(api(f"GET /topics/{topic}/records?wait_s=30"))
    await until(lambda: waiting)
    await api(f"POST /topics/{topic}/records", b"a")
    assert values(await page) == ["a"]
    assert (await page)["partitions"] == [{"partition": 0, "next": 1, "start": 0, "end": 1}]


async def test_a_wait_receives_no_large_records(api, client, topic, waiting, monkeypatch):
    """They would be outside the limit of memory, with a batch for each waiting partition."""

    async def counted(*arguments, **options):
        page = await fetch(*arguments, **options)
        batches.extend(page.batches)
        return page

    batches, fetch = [], FetchCalls.pages
    monkeypatch.setattr(FetchCalls, "pages", counted)
    async with api.open(f"GET /topics/{topic}/follow") as stream:
        await until(lambda: waiting)
        await api(f"POST /topics/{topic}/records", b"a" * 70_000)
        assert (await stream.event()).data["value"] == "a" * 70_000
    assert len(batches) == 1


async def test_a_wait_is_not_held_again_after_a_leader_change(api, node, topic, monkeypatch):
    """The rest of its time limit can be shorter than that, and an idle stream would fail."""

    async def deposed(name, partition, offset, max_bytes, wait_s, *rest, **named):
        if name == topic and (wait_s or waits):
            waits.append(wait_s)
            if len(waits) == 1:
                raise NotLeader("the leader has changed")
        return await fetch(name, partition, offset, max_bytes, wait_s, *rest, **named)

    waits, fetch = [], node._broker.fetch
    monkeypatch.setattr(node._broker, "fetch", deposed)
    async with api.open(f"GET /topics/{topic}/follow?key=a"):  # a filter has no shared tail
        await until(lambda: len(waits) >= 2)
    assert waits[1] == 0


@pytest.mark.parametrize(("limit", "value"), [("SEARCH_BYTES", 1000), ("SEARCH_S", 0)])
async def test_a_search_stops_at_its_limit_and_continues(api, topic, monkeypatch, limit, value):
    monkeypatch.setattr(reads, limit, value)
    records = [{"value": f"{number} {'x' * 200}"} for number in range(12)]
    records[3] |= {"key": "a.*B"}
    records[6] |= {"headers": {"h": "A.*b"}}
    records[11] = {"value": "a.*b"}
    await api(f"POST /topics/{topic}/batches", records)

    async def search(query):
        found, scanned, cursor = [], [], ""
        while True:
            page = await api(f"GET /topics/{topic}/search?{query}{cursor}")
            found += [each["offset"] for each in page["records"]]
            scanned.append(page["scanned"])
            if page["at_end"]:
                assert (sum(scanned), max(scanned) <= 5) == (12, True)
                return found
            cursor = f"&cursor={page['cursor']}"

    assert await search("text=a.*b") == [11]
    assert await search("text=a.*b&ignore_case&in=key&in=headers") == [3, 6]


async def serve(client, topic, batches, monkeypatch):
    """Let each fetch from ``topic`` find ``batches``."""

    def replaced(request, response, metrics):
        response.batches = join_batches(batches)
        return verified(request, response, metrics)

    async with client.producer(topic) as producer:
        await producer.send_many([b""] * batches[-1].header.next_offset)
    verified = FetchedPages.of
    monkeypatch.setattr(FetchedPages, "of", replaced)


async def test_mixed_batches_are_read_and_followed(api, client, topic, monkeypatch):
    monkeypatch.setattr("quorumlog.log.format.page.PAGE_RECORDS", 15)
    batches = compacted(stamped(mixed_drafts(random.Random(1), 30)), [3, 20, 21, 22, 40])
    await serve(client, topic, batches, monkeypatch)
    records = decoded_singly(batches, 2, topic=topic)
    found, page = [], {"at_end": False}
    while not page["at_end"]:
        start = f"cursor={page['cursor']}" if found else "from=2"
        page = await api(f"GET /topics/{topic}/records?limit=17&{start}")
        found += page["records"]
    assert found == list(map(record_document, records))
    async with api.open(f"GET /topics/{topic}/follow?from=2&encoding=base64") as stream:
        opened = await stream.block()
        for record in records:
            event = await stream.event()
            assert event.data == record_document(record, as_base64, as_base64)
            assert event.id == opened.id.replace("_0.2_", f"_0.{record.offset + 1}_")


async def test_a_time_that_javascript_would_round_is_a_string(node, client, topic, monkeypatch):
    def get():  # without `Api`, whose schema has only the times that a producer can give
        with closing(HTTPConnection(node.http_address, timeout=30)) as connection:
            connection.request("GET", f"/v1/topics/{topic}/records")
            return json.load(connection.getresponse())

    times = [2**53 - 1, 2**53, -(2**53)]
    body = RecordBatch(records=[{"event_time_ms": each} for each in times]).SerializeToString()
    await serve(client, topic, stamped([Draft.of(body, len(times))]), monkeypatch)
    page = await asyncio.to_thread(get)
    assert [each["event_time_ms"] for each in page["records"]] == [times[0], *map(str, times[1:])]


async def test_follow_continues_after_any_event(api, client, name, waiting):
    await client.create_topic(name, 2)
    url = f"GET /topics/{name}/follow"
    await api(f"POST /topics/{name}/records", b"old")
    async with api.open(url) as stream:
        opened = await stream.block()
        await until(lambda: len(waiting) == 2)
        for partition, body in enumerate([b"a\nb", b"c\nd"]):
            await api(f"POST /topics/{name}/records?lines&partition={partition}", body)
        sent = [await stream.event() for _ in range(4)]
    await until(lambda: not waiting)
    assert sorted(each.data["value"] for each in sent) == [*"abcd"]
    for number, last in enumerate([opened, *sent[:3]]):
        async with api.open(f"{url}?from=earliest", headers={"Last-Event-ID": last.id}) as stream:
            rest = [(await stream.event()).data["value"] for _ in sent[number:]]
        assert sorted(rest) == sorted(each.data["value"] for each in sent[number:])


async def test_follow_finds_new_partitions_and_ends_with_an_error(api, client, topic, monkeypatch):
    monkeypatch.setattr(events, "HEARTBEAT_S", 0.01)
    async with api.open(f"GET /topics/{topic}/follow") as stream:
        assert await stream.block() == await stream.block()
        await client.alter_topic(topic, 2)
        await client.append_at(topic, 1, 0, [b"new"])
        assert (await stream.event()).data["value"] == "new"
        await client.delete_topic(topic)
        last = await stream.event()
        assert (last.type, last.data["error"]) == ("error", "UNKNOWN_TOPIC")
        assert await stream.block() is None


async def test_a_reader_of_too_many_partitions_has_to_name_some(api, client, name, monkeypatch):
    monkeypatch.setattr(reading, "MAX_READ_PARTITIONS", 1)
    await client.create_topic(name, 2)
    assert "name some" in (await api.error(f"GET /topics/{name}/records"))[1]
    assert (await api(f"GET /topics/{name}/records?partition=1"))["at_end"]


# -- keys --------------------------------------------------------------------------------------


async def test_the_keys_of_a_topic_have_versions(api, name):
    await api(f"PUT /topics/{name}", {"partitions": 2, "config": {"key_index": True}})
    url = f"/topics/{name}/keys"
    once = f"POST {url}/a/%C3%A9?expected_version=absent", b"0", {"Idempotency-Key": "1"}
    assert [(await api(*once))["is_duplicate"] for _ in range(2)] == [False, True]
    assert (await api.error(*once[:2]))[0] == 409
    assert (await api(f"POST {url}/a%2F%C3%A9?expected_version=0", b"1"))["version"] == 1
    page = await api(f"GET {url}/?key=a/%C3%A9&reverse&limit=1")
    assert (values(page), page["next_version"]) == (["1"], 0)
    page = await api(f"GET {url}/a/%C3%A9?from_version=0")
    assert (values(page), page["next_version"]) == (["0", "1"], None)

    for key in ("?key=..", "?key=", "%FF", "b+c"):
        await api(f"POST {url}/{key}", b"")
    keys, query = [], ""
    while query is not None:
        page = await api(f"GET {url}?limit=2&encoding=base64{query}")
        keys += [base64.b64decode(each["key_base64"]) for each in page["keys"]]
        query = page["cursor"] and f"&cursor={page['cursor']}"
    assert sorted(keys) == [b"", b"..", "a/é".encode(), b"b+c", b"\xff"]
    assert [each["key"] for each in (await api(f"GET {url}?prefix=b"))["keys"]] == ["b+c"]


async def test_a_key_goes_to_its_partition_in_a_topic_that_was_created_again(api, client, name):
    url = f"/topics/{name}/keys/anna"
    for partitions in (1, 3, 1):
        await client.create_topic(name, partitions, config={"key_index": True})
        await api(f"POST {url}", b"a")
        assert values(await api(f"GET {url}")) == ["a"]
        await client.delete_topic(name)


async def test_a_cursor_of_keys_belongs_to_its_topic(api, client, name):
    await client.create_topic(name, config={"key_index": True})
    await client.append_keyed(name, [(b"b", b""), (b"c", b"")])
    page = await api(f"GET /topics/{name}/keys?limit=1")
    await client.delete_topic(name)
    await client.create_topic(name, config={"key_index": True})
    assert (await api.error(f"GET /topics/{name}/keys?cursor={page['cursor']}"))[0] == 409


# -- topics and the cluster --------------------------------------------------------------------


async def test_a_topic_is_created_changed_and_deleted(api, name):
    url, huge = f"/topics/{name}", str(2**63 - 1)
    assert len((await api(f"PUT {url}"))["partitions"]) == 1
    assert (await api.error(f"PUT {url}"))[0] == 409
    await api(f"PUT {url}?if_not_exists")
    await api(f"PATCH {url}", {"partitions": 2, "config": {"retention_records": huge}})
    assert (await api(f"GET {url}"))["config"]["retention_records"] == huge
    assert name in [each["name"] for each in await api("GET /topics")]
    (summary,) = [each for each in await api("GET /topic-summaries") if each["name"] == name]
    assert (summary["kind"], summary["partitions"]) == ("topic", 2)
    assert await api(f"HEAD {url}") == b""
    deletion = await api(f"DELETE {url}")
    assert (await api.error(f"GET {url}"))[0] == 404
    (kept,) = [each for each in await api("GET /deleted-topics") if each["name"] == name]
    assert (deletion["deleted"], deletion["is_kept"]) == (name, True)
    assert deletion["kept_until_ms"] == kept["kept_until_ms"]


async def test_the_partitions_of_a_topic_are_encoded_in_slices(api, client, name, monkeypatch):
    async def pauses(line):
        def counted(self):
            found.append(self)

        found = []
        with monkeypatch.context() as patch:
            patch.setattr(Scheduler, "has_run_long", counted)
            await api(line)
        return len(found)

    await client.create_topic(name, 8)
    assert await pauses(f"GET /topics/{name}") > 8
    topics = await client.list_topics()
    assert await pauses("GET /topics") > sum(len(each.partitions) + 1 for each in topics)
    # The console polls these, and they need no partitions.
    monkeypatch.delattr("quorumlog.client.models.partition_info")
    for path in ("topic-summaries", "tables", "groups"):
        await api(f"GET /{path}")


async def test_the_shapes_are_those_of_the_command_line(api, node, topic, capsys):
    async def printed(*arguments):
        assert await asyncio.to_thread(run, [*arguments, "--server", node.address, "--json"]) == 0
        return json.loads(capsys.readouterr().out.splitlines()[-1])

    await api(f"POST /topics/{topic}/records?header=a:%FF", b"a")
    assert [await printed("consume", topic)] == (await api(f"GET /topics/{topic}/records"))[
        "records"
    ]
    described = await api(f"GET /topics/{topic}?usage")
    described |= await api(f"GET /topics/{topic}/consumers")
    shown = await printed("topic", "describe", topic)
    for each in (shown, described):  # these change by themselves
        each["rates"] = each["partitions"][0]["replica_states"][0]["verified_ms"] = None
    assert shown == described
    assert (await printed("cluster", "status")).keys() == (await api("GET /cluster")).keys()
    (member,) = await api("GET /cluster/members")
    assert (await printed("cluster", "members"))[0].keys() == member.keys()


async def test_a_mistake_is_named(api, topic):
    records = f"GET /topics/{topic}/records"
    for request, status, message in [
        (["GET /topic"], 404, "/v1/openapi.json lists them"),
        (["GET /topics/a%2Fb"], 400, "topic must be 1 to 249 of the characters"),
        (["GET /topics/missing/follow"], 404, "UNKNOWN_TOPIC"),
        ([f"{records}?limt=1"], 400, "'limt' is not a parameter here: the parameters are topic, "),
        ([f"{records}?limit=0"], 400, "limit must be 1 to 10000, not '0'"),
        ([f"{records}?limit=1&limit=1"], 400, "only once"),
        ([f"{records}?from=yesterday"], 400, "from must be earliest, latest"),
        ([f"{records}?cursor=1"], 400, "cursor must be"),
        ([f"GET /topics/{topic}/search"], 400, "text is missing"),
        ([f"GET /topics/{topic}/keys"], 400, "no key index"),
        ([f"DELETE /topics/{topic}", b"dry_run=true"], 400, "takes no body"),
        ([f"PATCH /topics/{topic}", b"partitions=2"], 400, "not valid JSON"),
        ([f"PATCH /topics/{topic}", {"config": {"a": 1}}], 400, "'config.a' is not a parameter"),
        (["POST /groups/g/reset", {"dry_run": {}}], 400, "dry_run must be a string or a number"),
        (["POST /can-i", b" " * 70_000], 413, "at most 65536 bytes"),
        (["POST /can-i", {"operation": [0] * 20}], 400, "at most 10 values"),
        ([f"PATCH /topics/{topic}"], 400, "nothing to change"),
        ([f"POST /topics/{topic}/records", b"", {"Content-Encoding": "gzip"}], 415, "Encoding"),
        ([f"GET /tables/{topic}/keys/%FF"], 400, "key must be text in UTF-8"),
    ]:
        found = await api.error(*request)
        assert (found[0], message in found[1]) == (status, True), found
    status, headers, _ = await api.send(f"POST /topics/{topic}")
    assert (status, headers["allow"]) == (405, "GET, HEAD, PUT, PATCH, DELETE")


async def test_a_long_name_is_not_repeated_for_its_members(api):
    body = json.dumps({"n" * 30_000: dict.fromkeys(range(2000), 0)}).encode()
    tracemalloc.start()
    try:
        for line in ("POST /can-i", "PUT /topics/unused"):
            assert (await api.error(line, body))[0] == 400
        assert tracemalloc.get_traced_memory()[1] < 20_000_000
    finally:
        tracemalloc.stop()


async def test_a_write_without_an_answer_has_an_unknown_outcome(api, topic, monkeypatch):
    async def hang(*arguments):
        await asyncio.Event().wait()

    async def lose(*arguments):
        raise OutcomeUnknown("the answer was lost")

    monkeypatch.setattr(limits, "REQUEST_TIMEOUT_S", 0.02)
    for fault in (hang, lose):
        monkeypatch.setattr(KeyedCalls, "append", fault)
        monkeypatch.setattr(FetchCalls, "list_offsets", fault)
        status, headers, body = await api.send(f"POST /topics/{topic}/keys/a")
        assert (status, body["error"], body["retryable"]) == (504, "OUTCOME_UNKNOWN", False)
        assert "retry-after" not in headers
        status, headers, body = await api.send(f"GET /topics/{topic}/records")
        assert (status, headers["retry-after"], body["retryable"]) == (503, "1", True)


# -- tables ------------------------------------------------------------------------------------


async def test_the_keys_of_a_table(api, name):
    url, huge = f"/tables/{name}/keys", 2**63 - 1
    first = await api(f"PUT {url}/a/%C3%A9?if_revision=0", ALL_BYTES)
    assert first["key"] == "a/é"
    assert (await api.error(f"PUT {url}/a/%C3%A9?if_revision=0"))[0] == 409
    assert await api(f"GET {url}/a/%C3%A9?raw") == ALL_BYTES
    await api(f"PUT {url}/b?fencing_token={huge}&ttl_s=600.5", b"1")
    entry = await api(f"GET {url}/b?local")
    assert (entry["fencing_token"], entry["expires_in_s"] > 0) == (str(huge), True)
    assert (await api.error(f"DELETE {url}/b?fencing_token={huge - 1}"))[0] == 409
    page = await api(f"GET {url}?limit=1&max_value_bytes=0")
    assert (page["entries"][0]["value_bytes"], page["has_more"]) == (256, True)
    page = await api(f"GET {url}?after=a/%C3%A9")
    assert ([each["key"] for each in page["entries"]], page["has_more"]) == (["b"], False)
    assert [(await api(f"DELETE {url}/a/%C3%A9"))["existed"] for _ in range(2)] == [True, False]
    assert (await api.error(f"GET {url}/a/%C3%A9"))[0] == 404
    history = f"GET /tables/{name}/history/a/%C3%A9?limit=1"
    page = await api(history)
    assert (page["changes"][0]["is_deleted"], page["has_more"]) == (True, True)
    page = await api(f"{history}&before={page['changes'][0]['revision']}")
    assert (page["changes"][0]["revision"], page["has_more"]) == (first["revision"], False)
    assert {"name": name, "is_internal": False} in await api("GET /tables")


async def test_a_watch_continues_inside_a_transaction(api, client, name, monkeypatch):
    monkeypatch.setattr(events, "HEARTBEAT_S", 0.01)
    url, table = f"GET /tables/{name}/watch?prefix=k", client.table(name)
    assert (await api.error(url))[0] == 404
    await table.put("k0", b"")
    async with api.open(url) as stream:
        opened = await stream.block()
        await table.transaction().put("k1", b"").put("other", b"").put("k2", b"").commit()
        await table.delete("k0")
        sent = [await stream.event() for _ in range(3)]
        idle = await stream.block()
    assert [each.data["key"] for each in sent] == ["k1", "k2", "k0"]
    await table.put("k3", b"")
    for number, last in zip([0, 1, 2, 3, 3], [opened, *sent, idle], strict=True):
        async with api.open(url, headers={"Last-Event-ID": last.id}) as stream:
            assert [await stream.event() for _ in sent[number:]] == sent[number:]
            assert (await stream.event()).data["key"] == "k3"


async def test_a_watch_does_not_continue_in_a_table_that_was_created_again(api, client, name):
    url = f"GET /tables/{name}/watch"
    await client.table(name).put("old", b"")
    async with api.open(url) as stream:
        opened = await stream.block()
    await client.delete_topic(name)
    for key in ("skipped", "new"):
        await client.table(name).put(key, b"")
    status, message = await api.error(url, headers={"Last-Event-ID": opened.id})
    assert (status, message.partition(":")[0]) == (409, "TOPIC_RECREATED")


async def test_a_deletion_creates_no_table(api, name):
    assert (await api.error(f"DELETE /tables/{name}/keys/a"))[0] == 404
    assert (await api.error(f"GET /topics/{name}"))[0] == 404


async def test_a_large_response_waits_for_memory(api, client, name, monkeypatch):
    """Otherwise callers that do not read could hold a value each, beyond the limit."""

    async def counted(self, size_bytes):
        reserved.append(size_bytes)
        await reserve(self, size_bytes)

    await client.table(name).put("a", b"")
    reserve = Connection.reserve
    monkeypatch.setattr(Connection, "reserve", counted)
    for line in (f"GET /tables/{name}/keys/a", f"GET /topics/{name}"):
        reserved = []
        await api(line)
        assert max(reserved, default=0) >= 2**20, line


async def test_locks_are_listed_and_revoked(api, client, name):
    url, table = f"/tables/{name}/locks", client.table(name)
    assert await api(f"GET {url}") == {"locks": [], "has_more": False}
    held = await table.lock("a/1", value="me").acquire()
    waiter = asyncio.create_task(table.lock("a/1").acquire())
    readers = [await table.lock("b", shared=True).acquire() for _ in range(11)]
    while not (page := await api(f"GET {url}?limit=1"))["locks"][0]["waiting"]:
        pass
    holders = [{"token": held.token, "value": "me"}]
    lock = {"name": "a/1", "holders": holders, "holder_count": 1, "waiting": 1}
    assert page == {"locks": [lock], "has_more": True}
    (lock,) = (await api(f"GET {url}?after=a/1"))["locks"]
    assert (len(lock["holders"]), lock["holder_count"]) == (10, 11)
    assert (await api.error(f"DELETE {url}/b?token={held.token}"))[0] == 404
    await api(f"DELETE {url}/a/1?token={held.token}")
    for each in (held, await waiter, *readers):
        await each.release()
    assert (await api(f"GET {url}"))["locks"] == []


# -- groups ------------------------------------------------------------------------------------


@pytest.mark.long
async def test_the_pages_of_a_group_pass_through_its_dead_letter_topics(api, client, topic):
    async def fail(record):
        raise ValueError

    for end, values in [(0, [b"a", b"b"]), (2, [b"c", b"d"])]:
        await client.append_at(topic, 0, end, values)
        async with client.consumer(topic, group=topic, follow=False) as consumer:
            await consumer.work(fail, dead_letter_topic=f"{topic}-{end}")
    url, place = f"/groups/{topic}", ""
    for expected in (["a"], ["b", "c"], ["d"]):
        page = await api(f"GET {url}/dead-letters?topic={topic}&limit={len(expected)}{place}")
        assert [each["value"] for each in page["dead_letters"]] == expected
        place = f"&from={page['next']}&source={page.get('next_source')}"
    assert page["next"] is None
    assert (await api(f"POST {url}/redrive", {"topic": topic, "count": 3}))["redriven"] == 3
    assert (await api(f"GET {url}"))["dead_letters"] == {topic: 1}


async def test_single_records_are_redriven_discarded_and_skipped(api, client, topic):
    async def fail(record):
        raise ValueError

    await client.append_at(topic, 0, 0, [b"a", b"b", b"c"])
    async with client.consumer(topic, group=topic, follow=False) as consumer:
        await consumer.work(fail, dead_letter_topic=f"{topic}-bad")
    url, one = f"/groups/{topic}", {"topic": topic, "partition": 0, "offset": 1}
    assert (await api(f"POST {url}/redrive", one))["redriven"] == 1
    assert (await api(f"POST {url}/discard", one | {"offset": 2}))["discarded"] == 1
    assert await api(f"POST {url}/skip", one) == {"group": topic, **one, "is_skipped": False}
    info = await api(f"GET {url}")
    assert (info["dead_letters"], info["partitions"][0]["stuck"]) == ({topic: 1}, [])
    assert "no record 9" in (await api.error(f"POST {url}/skip", one | {"offset": 9}))[1]


@pytest.mark.long
async def test_a_queue_is_described_redriven_reset_and_deleted(api, client, topic):
    url, reset = f"/groups/{topic}", {"topic": topic, "to": 1}
    await client.append_at(topic, 0, 0, [b"a", b"b", b"c"])
    async with client.queue(topic, topic) as queue:
        for _ in range(2):
            await (await anext(aiter(queue))).reject("bad")
        assert (await api.error(f"POST {url}/reset", reset))[1].startswith("UNSAFE_CHANGE")
        assert (await api.error(f"DELETE {url}/topics/{topic}"))[1].startswith("UNSAFE_CHANGE")
        assert len((await api(f"GET {url}"))["members"]) == 1
    while (info := await api(f"GET {url}"))["dead_letters"] != {topic: 2} or info["members"]:
        pass
    assert info["lag"] == 1
    assert {"name": topic, "kind": "queue"} in await api("GET /groups")
    page = await api(f"GET {url}/dead-letters?topic={topic}&limit=1")
    assert [(each["value"], each["reason"]) for each in page["dead_letters"]] == [("a", "bad")]
    page = await api(f"GET {url}/dead-letters?topic={topic}&from={page['next']}")
    assert ([each["value"] for each in page["dead_letters"]], page["next"]) == (["b"], None)
    assert (await api(f"POST {url}/redrive", {"topic": topic, "count": 1}))["redriven"] == 1
    assert "empty list" in (await api.error(f"POST {url}/reset", reset | {"partitions": []}))[1]
    for dry_run, to, lag in [(True, 0, 2), (False, 0, 4)]:
        result = await api(f"POST {url}/reset", reset | {"to": to, "dry_run": dry_run})
        assert (result["partitions"][0]["after"], (await api(f"GET {url}"))["lag"]) == (to, lag)
    assert await api(f"DELETE {url}/topics/{topic}") == {"group": topic, "dropped": topic}
    assert (await api(f"GET {url}"))["partitions"] == []
    assert await api(f"DELETE {url}") == {"deleted": topic}
    assert (await api.error(f"GET {url}"))[1].startswith("UNKNOWN_GROUP")


async def test_filtered_pages_continue_after_their_time(api, client, topic, monkeypatch):
    monkeypatch.setattr(reading, "SCAN_S", 0)
    monkeypatch.setattr(reading, "_FETCH_BYTES", 1)
    for offset, time in enumerate([1000, -5, 2000, 0]):
        record = RecordData(b"v%d" % offset, b"k%d" % (offset % 2), timestamp=time)
        await client.append_at(topic, 0, offset, [record])
    for query, expected in {
        "records?since=1970-01-01&before=1970-01-01T01:00:02+01:00": ["v0", "v3"],
        "records?before=-4": ["v1"],
        "records?key=k0&contains=2": ["v2"],
        "search?text=V&ignore_case&since=1": ["v0", "v2"],
    }.items():
        pages = [await api(f"GET /topics/{topic}/{query}")]
        while not pages[-1]["at_end"]:
            pages.append(await api(f"GET /topics/{topic}/{query}&cursor={pages[-1]['cursor']}"))
        assert len(pages) > 1
        assert [each for page in pages for each in values(page)] == expected
    async with api.open(f"GET /topics/{topic}/follow?from=0&key=k1") as stream:
        assert [(await stream.event()).data["value"] for _ in "ab"] == ["v1", "v3"]


@pytest.mark.long
async def test_only_a_matching_record_ends_a_wait(api, client, topic, waiting):
    await client.append_at(topic, 0, 0, [b"hay"])
    page = asyncio.create_task(api(f"GET /topics/{topic}/records?contains=needle&wait_s=30"))
    for offset, value in enumerate([b"hay", b"needle"], 1):
        await until(lambda: waiting)
        await client.append_at(topic, 0, offset, [value])
    assert values(await page) == ["needle"]


async def test_a_tombstone_does_not_delete_an_event_stream(api, client, name):
    store = client.event_store(name)
    await store.append("a", NewEvent(1, "paid"))
    body = json.dumps([{"key": "a", "value": None}]).encode()
    status, message = await api.error(f"POST /topics/{name}/batches", body)
    assert (status, "is a stream of an event store" in message) == (400, True)
    assert await store.version("a") == 0
