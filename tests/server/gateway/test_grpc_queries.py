"""Tags, queries and append conditions through ``EventService``."""

import asyncio
from functools import partial
from pathlib import Path
from uuid import uuid4

import grpc
import pytest

from quorumlog._shared.net.rpc_status import error_from_rpc
from quorumlog.eventstore import NewEvent, Query
from quorumlog.server.gateway import event_queries
from support.plain_calls import reason_of

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.long]

NODE_CLIENT = Path(__file__).parents[3] / "examples" / "clients" / "node"
DECISION_IN_NODE = """
const grpc = require('@grpc/grpc-js')
const definition = require('@grpc/proto-loader').loadSync(
  '../../../api/_pb/plain.proto', { longs: String, defaults: true })
const { EventService } = grpc.loadPackageDefinition(definition).quorumlog.v1
const [, address, topic] = process.argv
const service = new EventService(address, grpc.credentials.createInsecure())
const call = (name, fields) =>
  require('util').promisify(service[name]).call(service, { topic, ...fields })
const query = { items: [{ tags: ['a'] }] }

async function main () {
  let page = {}
  do page = await call('ReadQuery', { query, cursor: page.cursor })
  while (page.hasMore)
  const append = () => call('AppendEvents', {
    events: [{ id: require('crypto').randomUUID(), type: 't', data: 'MQ==', tags: ['a'] }],
    useEventStreams: true, unless: query, afterRead: page.cursor })
  console.log((await append()).position)
  await append().catch(error => console.log(error.metadata.get('quorumlog-reason')[0]))
  service.close()
}
main()
"""


def event(*tags, **fields):
    return {"id": str(uuid4()), "type": "joined", "data": b"1", "tags": tags, **fields}


def tagged(*tags):
    return {"items": [{"tags": tags}]}


def positions(*pages):
    return [each.position for page in pages for each in page.events]


@pytest.fixture
def append(calls, topic):
    def append(*events, **fields):
        return calls("AppendEvents", topic=topic, events=events, use_event_streams=True, **fields)

    return append


@pytest.fixture
def read(calls, topic):
    return partial(calls, "ReadQuery", topic=topic)


@pytest.fixture
def short_pages(monkeypatch):
    monkeypatch.setattr(event_queries, "MAX_EVENTS", 2)


async def pages_of(read, **fields):
    pages = [await read(**fields)]
    while pages[-1].has_more:
        pages.append(await read(**fields, cursor=pages[-1].cursor))
    return pages


async def conflict_of(call):
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    assert raised.value.trailing_metadata()["quorumlog-reason"] == "QUERY_CONFLICT"
    error = error_from_rpc(raised.value)
    return [error.cause, error.position, error.stream, error.type]


async def test_both_sides_read_the_tags_of_the_other(client, topic, append, read):
    store, tags = client.event_store(topic), ["a", 'é"\n']
    await store.append(None, NewEvent(1, "joined", tags=tags))
    response = await append(event(*tags[::-1]), event(*tags, stream="s"))
    assert (response.position, response.versions[1], response.version) == (1, 0, 0)
    expected = [("", tags), ("", tags), ("s", tags)]
    assert [(e.stream, sorted(e.tags)) for e in await store.load(Query(tags=tags))] == expected
    assert [(e.stream, e.tags) for e in (await read(query=tagged(*tags))).events] == expected


async def test_the_streams_of_events_count_only_on_request(topic, calls, read):
    send = partial(calls, "AppendEvents", topic=topic, events=[event("a", stream="own")])
    with pytest.raises(grpc.aio.AioRpcError, match="without a stream, set use_event_streams"):
        await send()
    assert not (await send(stream="shared")).versions
    assert [each.stream for each in (await read(query=tagged("a"))).events] == ["shared"]


async def test_a_conflict_names_the_event_and_a_retry_has_none(append, read):
    query, first = tagged("a"), event("a", stream="s")
    cursor = (await read(query=query)).cursor
    assert cursor.position == -1
    await append(event("unrelated"))
    await append(first, unless=query, after_read=cursor)
    assert (await append(first, unless=query, after_read=cursor)).is_duplicate
    for since in ({}, {"after_read": cursor}, {"after_position": 0}, {"after_position": -1}):
        rival = append(event("a"), unless=query, **since)
        assert await conflict_of(rival) == ["appended", 1, "s", "joined"]
    assert (await append(event("a"), unless=query, after_position=1)).position == 2


async def test_a_condition_and_expected_versions_must_all_hold(topic, calls, append):
    await append(event("a", stream="s"))
    one = partial(calls, "AppendEvents", topic=topic, stream="s", events=[event()])
    assert await reason_of(one(expected_version=0, unless=tagged("a"))) == "QUERY_CONFLICT"
    assert await reason_of(one(expected_version=1, unless=tagged("b"))) == "WRONG_EXPECTED_VERSION"
    several = partial(append, event(stream="new"), event(), unless=tagged("b"))
    assert await reason_of(several(expected_versions={"s": -1})) == "WRONG_EXPECTED_VERSION"
    assert (await several(expected_versions={"s": 0, "new": -1})).position == 1


async def test_competing_decisions_keep_their_rule(append, read):
    async def join():
        while len((page := await read(query=tagged("course"))).events) < 3:
            try:
                await append(event("course"), unless=tagged("course"), after_read=page.cursor)
                return
            except grpc.aio.AioRpcError as error:
                if error.trailing_metadata()["quorumlog-reason"] != "QUERY_CONFLICT":
                    raise

    await asyncio.gather(*(join() for _ in range(8)))
    assert positions(await read(query=tagged("course"))) == [0, 1, 2]


@pytest.mark.usefixtures("short_pages")
async def test_a_query_is_read_in_both_directions_up_to_a_limit(append, read):
    await append(*(event("a") if n % 2 else event("b") for n in range(10)), event(type="left"))
    query = {"items": [{"tags": ["a"], "types": ["joined"]}, {"types": ["left"]}]}
    for options, expected in [
        ({}, [1, 3, 5, 7, 9, 10]),
        ({"position": 3, "limit": 3}, [3, 5, 7]),
        ({"position": 2**64 - 1}, []),
        ({"reverse": True}, [10, 9, 7, 5, 3, 1]),
        ({"reverse": True, "limit": 1}, [10]),
        ({"reverse": True, "position": 7, "limit": 3}, [7, 5, 3]),
        ({"reverse": True, "position": 0}, []),
        ({"reverse": True, "position": 2**64 - 1, "limit": 2**64 - 1}, [10, 9, 7, 5, 3, 1]),
    ]:
        pages = await pages_of(read, query=query, **options)
        assert (positions(*pages), pages[-1].cursor.position) == (expected, 10), options


async def test_large_events_make_short_pages(append, read):
    for _ in range(3):
        await append(event("a", data=bytes(600_000), codec="bytes"))
    for reverse, expected in {False: [0, 1, 2], True: [2, 1, 0]}.items():
        pages = await pages_of(read, query=tagged("a"), reverse=reverse)
        assert (positions(*pages), len(pages) > 1) == (expected, True)


@pytest.mark.usefixtures("short_pages")
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("change", ["append", "truncate", "delete", "delete other"])
@pytest.mark.parametrize("is_between_pages", [False, True])
async def test_a_condition_covers_all_pages_of_its_read(
    client, topic, append, read, reverse, change, is_between_pages
):
    store, query = client.event_store(topic), tagged("a")
    streams = ["s", "s", "t", "u"]
    await append(*(event("a", stream=s) for s in streams[:: -1 if reverse else 1]))
    await append(event(stream="other"))
    make_change, cause = {
        "append": (partial(append, event("a")), "appended"),
        "truncate": (partial(store.truncate, "s", 1), "deleted"),
        "delete": (partial(store.delete, "s"), "deleted"),
        "delete other": (partial(store.delete, "other"), None),
    }[change]
    page = await read(query=query, reverse=reverse)
    if is_between_pages:
        await make_change()
    while page.has_more:
        page = await read(query=query, reverse=reverse, cursor=page.cursor)
    if not is_between_pages:
        await make_change()
    decided = append(event("a"), unless=query, after_read=page.cursor)
    if cause is None:
        await decided
    else:
        assert (await conflict_of(decided))[0] == cause
        again = (await pages_of(read, query=query))[-1]
        await append(event("a"), unless=query, after_read=again.cursor)


@pytest.mark.usefixtures("short_pages")
async def test_a_cursor_that_cannot_guard_an_append_is_refused(append, read, monkeypatch):
    query = tagged("a")
    await append(*(event("a", stream=str(n)) for n in range(5)))
    monkeypatch.setattr(event_queries, "MAX_WITNESSES", 3)
    pages = await pages_of(read, query=query)
    assert positions(*pages) == [0, 1, 2, 3, 4]
    for page, message in [(pages[0], "has more pages"), (pages[-1], "at most 3 streams")]:
        with pytest.raises(grpc.aio.AioRpcError, match=message):
            await append(event(), unless=query, after_read=page.cursor)
    assert await reason_of(read(query=query, cursor=pages[-1].cursor)) == "INVALID_ARGUMENT"


@pytest.mark.usefixtures("short_pages")
async def test_a_cursor_ends_with_its_events(client, topic, append, read):
    query = tagged("a")
    await append(*(event("a") for _ in range(4)))
    first, *_, last = await pages_of(read, query=query)
    await append(event(), event())
    await client.delete_before(topic, 0, 5, force=True)
    assert await reason_of(read(query=query, cursor=first.cursor)) == "OFFSET_OUT_OF_RANGE"
    decide = partial(append, event(), unless=query, after_read=last.cursor)
    assert (await conflict_of(decide()))[0] == "expired"
    await client.delete_topic(topic, force=True)
    await client.event_store(topic).append(None, *(NewEvent(0, "t") for _ in range(6)))
    assert await reason_of(read(query=query, cursor=first.cursor)) == "TOPIC_RECREATED"
    assert await reason_of(decide()) == "TOPIC_RECREATED"


async def test_what_is_over_a_limit_or_unclear_is_refused(topic, calls, append, read):
    many = [str(n) for n in range(4001)]
    for query in (
        {},
        {"items": [{}] * 1001},
        tagged(*many),
        tagged(""),
        tagged("x" * 1025),
        {"items": [{"types": ["x" * 257]}]},
    ):
        assert await reason_of(read(query=query)) == "INVALID_ARGUMENT"
        assert await reason_of(append(event(), unless=query)) == "INVALID_ARGUMENT"
        assert await reason_of(calls("ReadEvents", topic=topic, query=query).read()) == (
            "INVALID_ARGUMENT"
        )
    assert await reason_of(read()) == "INVALID_ARGUMENT"
    for tags in (many[:1001], [""], ["x" * 1025]):
        assert await reason_of(append(event(), event(*tags))) == "INVALID_ARGUMENT"
    for fields in (
        {"stream": "s"},
        {"expected_version": -1},
        {"expected_versions": {"": -1}},
        {"expected_versions": {"s": -2}},
        {"expected_versions": dict.fromkeys(many[:1001], -1)},
        {"after_position": 0},
        {"unless": tagged("a"), "after_position": -2},
        {"unless": tagged("a"), "after_read": {"streams": [b"s"]}},
    ):
        assert await reason_of(append(event(), **fields)) == "INVALID_ARGUMENT", fields
    assert (await append(event(*many[:1000]), unless=tagged(*many[:4000]))).position == 0


async def test_a_subscription_follows_a_query(topic, calls, append):
    async def next_events():
        while not (events := (await call.read()).events):
            pass
        return [(each.position, each.tags) for each in events]

    query = tagged("a", "b")
    await append(event("a"), event("a", "b"), event("b"))
    assert positions(*[each async for each in calls("ReadEvents", topic=topic, query=query)]) == [1]
    call = calls("ReadEvents", topic=topic, query=query, follow=True)
    assert await next_events() == [(1, ["a", "b"])]
    await append(event("b"), event("c", "b", "a", stream="s"))
    assert await next_events() == [(4, ["a", "b", "c"])]
    call.cancel()


@pytest.mark.slow
@pytest.mark.usefixtures("short_pages")
async def test_a_client_in_javascript_runs_a_decision(topic, node, append):
    if not (NODE_CLIENT / "node_modules").exists():
        pytest.skip("it is not built: run examples/clients/build.sh")
    await append(*(event("a", stream=name) for name in "ssé"))
    command = "node", "-e", DECISION_IN_NODE, node.address, topic
    process = await asyncio.create_subprocess_exec(
        *command, cwd=NODE_CLIENT, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert output.split() == [b"3", b"QUERY_CONFLICT"]
