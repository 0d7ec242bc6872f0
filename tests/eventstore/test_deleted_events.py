"""Every kind of read agrees with a plain scan about deleted and truncated events.

``load`` and ``read`` omit them at once. All others return them until they are scavenged.
"""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import takewhile
from uuid import uuid4

import pytest

import quorumlog
from eventstore.conftest import Blocking
from quorumlog._shared.net.channels import open_blocking_channel
from quorumlog.cli.main import run
from quorumlog.eventstore import STREAM_DELETED, Event, NewEvent
from quorumlog.eventstore.selection import EventFilter
from quorumlog.log.key_index.index import KeyIndex
from quorumlog.log.key_index.store import DamagedIndex, Found
from support.plain_calls import PlainCalls
from support.scrapes import node_in

pytestmark = pytest.mark.long

FILLERS = 300
"""After each step of the history, so that the index is asked."""
STREAMS = ["cart-1", "cart-2", "cart-3", "cart-4"]
FILTERS = [
    {},
    *({"stream": each} for each in [*STREAMS, "cart-"]),
    {"stream": "cart-3", "types": [STREAM_DELETED]},
    {"stream": "cart-2", "correlation_id": "c"},
    {"stream": "cart-2", "prefix": "other"},
    {"prefix": "cart-3"},
    {"prefix": "cart-1"},
    {"types": ["added"]},
    {"types": [STREAM_DELETED]},
    {"correlation_id": "c"},
]


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """Of a node in this process, so that a test can change its index."""
    node = node_in(tmp_path_factory.mktemp("node"), name="a", bootstrap_expect=1)
    with ThreadPoolExecutor(1) as thread:
        loop = asyncio.new_event_loop()
        running = thread.submit(loop.run_forever)

        def call(coroutine):
            return asyncio.run_coroutine_threadsafe(coroutine, loop).result()

        try:
            call(node.__aenter__())
            call(node.wait_ready(30))
            yield node.address
        finally:
            call(node.__aexit__(None, None, None))
            loop.call_soon_threadsafe(loop.stop)
            running.result()
            loop.close()


@pytest.fixture(params=["memory", "directory", "asyncio directory", "topic", "asyncio topic"])
def place(request, tmp_path, capsys):
    """A store, and the kinds of reads that reach it from outside."""
    path, topic = f"{tmp_path}/store", uuid4().hex
    with asyncio.Runner() as runner:
        if request.param == "asyncio directory":
            with Blocking(runner, runner.run(open_async(path))) as store:
                yield store, {}
        elif request.param == "directory":
            with quorumlog.open_event_store(path) as store:
                yield store, command_line(capsys, path)
        elif request.param == "memory":
            with quorumlog.open_event_store(None) as store:
                yield store, {}
        else:
            server = request.getfixturevalue("address")
            with quorumlog.Client(server) as client, open_blocking_channel(server) as channel:
                client.create_topic(topic, config={"key_index": True, "cleanup": "scavenge"})
                if request.param == "topic":
                    others = command_line(capsys, "--server", server, topic)
                    yield client.event_store(topic), others | gateway(PlainCalls(channel), topic)
                else:
                    with Blocking(runner, quorumlog.AsyncClient(server)) as of_tasks:
                        yield of_tasks.event_store(topic), {}


async def open_async(path):
    return await quorumlog.open_event_store_async(path)


def command_line(capsys, *source):
    def read(*flags, stream=None, types=(), prefix="", correlation_id=None):
        if stream is not None:
            return None  # that is `read`
        flags += tuple(f"--type={each}" for each in types)
        if correlation_id is not None:
            flags += (f"--correlation-id={correlation_id}",)
        assert run(["stream", "read", *source, "--json", f"--prefix={prefix}", *flags]) == 0
        return sorted(json.loads(line)["position"] for line in capsys.readouterr().out.splitlines())

    return {"stream read": read, "stream read --reverse": partial(read, "--reverse")}


def gateway(calls, topic):
    def read(**chosen):
        responses = calls("ReadEvents", topic=topic, **chosen)
        return [event.position for each in responses for event in each.events]

    return {"ReadEvents": read}


def reads_of(store):
    """Each returns the positions for a filter, or None if it has no such filter."""

    def read_all(reverse=False, **chosen):
        if "stream" in chosen:
            return None
        found = positions(store.read_all(reverse=reverse, **chosen))
        return found[::-1] if reverse else found

    def subscribe(**chosen):
        with store.subscribe(**chosen) as subscription:
            return positions(subscription)

    return {"read_all": read_all, "reverse": partial(read_all, True), "subscribe": subscribe}


def positions(items):
    return [each.position for each in takewhile(lambda item: isinstance(item, Event), items)]


def write_history(store):
    """``cart-1`` is deleted, ``cart-2`` truncated, and ``cart-3`` both. ``cart-4`` is intact."""

    def add(stream):
        return store.append(stream, NewEvent(0, "added", correlation_id="c")).version

    def fill():
        store.append_batch([(f"cart-1{n % 50}", NewEvent(0, "other")) for n in range(FILLERS)])

    for stream in 2 * STREAMS:
        add(stream)
    fill()
    store.delete("cart-1")
    store.truncate("cart-2", 1)
    store.delete("cart-3")
    fill()
    add("cart-3")
    store.truncate("cart-3", add("cart-3"))
    fill()


def matching(events, stream=None, types=None, prefix="", correlation_id=None):
    return [
        event.position
        for event in events
        if stream in (None, event.stream)
        and (types is None or event.type in types)
        and event.stream.startswith(prefix)
        and correlation_id in (None, event.correlation_id)
    ]


def check(store, others, versions):
    """``versions`` are those of ``STREAMS`` that are still on the disk."""
    list(store.list_streams())  # waits for the index
    scan = list(store.read_all())
    assert [[it.version for it in scan if it.stream == each] for each in STREAMS] == versions
    for chosen in FILTERS:
        expected = matching(scan, **chosen)
        for name, read in (reads_of(store) | others).items():
            assert read(**chosen) in (expected, None), (name, chosen)
        if expected:
            assert store.wait_for(timeout_s=30, **chosen).position == expected[0], chosen
    for stream, visible in zip(STREAMS, [[], [1], [4], [0, 1]], strict=True):
        assert [each.version for each in store.load(stream).events] == visible
        assert [each.version for each in store.read(stream)] == visible
        assert [each.version for each in store.read(stream, reverse=True)] == visible[::-1]


@pytest.mark.parametrize("index", ["intact", "useless", "rebuilt"])
def test_all_reads_agree_with_a_scan_before_and_after_scavenging(place, index, monkeypatch):
    def damaged(*arguments, **named):
        monkeypatch.setattr(KeyIndex, "_find", find)
        raise DamagedIndex("a wrong checksum")

    def prepare_index():
        if index == "useless":
            monkeypatch.setattr(
                KeyIndex, "_find", lambda _, __, offsets, *rest: Found(offsets, None)
            )
        elif index == "rebuilt":
            monkeypatch.setattr(KeyIndex, "_find", damaged)
            list(store.read_all(types=["added"]))
            assert KeyIndex._find is find

    (store, others), find = place, KeyIndex._find
    write_history(store)
    prepare_index()
    check(store, others, [[0, 1, 2], [0, 1], [0, 1, 2, 3, 4], [0, 1]])
    store.scavenge()
    prepare_index()
    check(store, others, [[2], [1], [2, 4], [0, 1]])


def test_a_subscription_to_a_stream_reads_only_its_events(place, monkeypatch):
    def counting(chosen, records):
        counts.append(len(records))
        return plain_events(chosen, records)

    (store, _), counts, plain_events = place, [], EventFilter.plain_events
    write_history(store)
    list(store.list_streams())  # waits for the index
    monkeypatch.setattr(EventFilter, "plain_events", counting)
    assert len(reads_of(store)["subscribe"](stream="cart-1")) == sum(counts) == 3
