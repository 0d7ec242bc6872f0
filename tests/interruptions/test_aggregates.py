"""Aggregates, when a signal handler raises or a task is cancelled."""

import itertools
import threading
from dataclasses import dataclass, field

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent
from quorumlog.eventstore.aggregates.calls import ThreadCalls
from support.interruptions import Alarm, await_points, signal_points

pytestmark = pytest.mark.long

_streams = (f"cart-{number}" for number in itertools.count())

# What the store has in memory for a stream with the items a and b.
MEMORY = ("present", "outdated", "nothing")


@dataclass
class Cart:
    items: list = field(default_factory=list)

    def apply(self, event):
        self.items.append(event.data)

    def add(self, items):
        return [NewEvent(item, "added") for item in items]


def carts_of(store):
    return store.aggregates(Cart, Cart.apply, version=1, snapshot_every=2)


def writers(memory, own, other):
    chosen = {"present": (own, own), "outdated": (own, other), "nothing": (other, other)}[memory]
    return zip(chosen, "ab", strict=True)


def check_cache(store):
    cache = store._cache
    assert cache._size_bytes == sum(each.state.size_bytes for each in cache._snapshots.values())


@pytest.fixture(scope="module")
def client(request, tmp_path_factory):
    with quorumlog.connect(request.param.format(tmp_path_factory.mktemp("data"))) as client:
        yield client


@pytest.mark.parametrize(
    ("client", "call", "memory"),
    [
        ("memory:", "load", "nothing"),
        ("memory:", "execute", "outdated"),
        ("file:{}", "load", "outdated"),
        ("file:{}", "execute", "present"),
    ],
    indirect=["client"],
)
def test_after_an_interruption_a_command_appends_once(client, call, memory):
    store = client.event_store("carts")
    carts, other = carts_of(store), carts_of(client.event_store("carts"))
    for point in signal_points(KeyboardInterrupt, Alarm, sample=24):
        stream = next(_streams)
        for writer, item in writers(memory, carts, other):
            writer.execute(stream, Cart.add, item)
        with point:
            if call == "load":
                carts.load(stream)
            else:
                carts.execute(stream, Cart.add, ["x", "y"], command_id="1")
        assert carts.execute(stream, Cart.add, "xy", command_id="1").state.items == list("abxy")
        assert other.load(stream).state.items == list("abxy")
        check_cache(store)


def test_an_embedded_store_continues_after_an_interrupted_command(tmp_path):
    with quorumlog.open_event_store(tmp_path) as store:
        carts = carts_of(store)
        for point in signal_points(KeyboardInterrupt, Alarm):
            stream = next(_streams)
            with point:
                carts_of(store).execute(stream, Cart.add, iter("xy"), command_id="1")
            assert carts.execute(stream, Cart.add, "xy", command_id="1").state.items == list("xy")
            assert [event.data for event in store.load(stream)] == list("xy")
            check_cache(store)


def test_an_interrupted_command_leaves_its_stream_to_other_threads():
    async def command():
        kept.extend(calls._turns.values())  # as a waiting thread keeps the lock

    for point in signal_points(sample=100):
        calls, kept = ThreadCalls(), []
        calls.in_turn(b"a", command)
        with point:
            calls.in_turn(b"a", command)
        thread = threading.Thread(target=calls.in_turn, args=(b"a", command))
        thread.start()
        thread.join()  # the watchdog fails the test before that thread stops waiting


@pytest.mark.parametrize("memory", MEMORY)
@pytest.mark.parametrize("call", ["load", "execute"])
async def test_after_a_cancellation_a_command_appends_once(call, memory):
    async with quorumlog.connect_async("memory:") as client:
        carts, other = (carts_of(client.event_store("carts")) for _ in range(2))
        for point in await_points():
            stream = next(_streams)
            for writer, item in writers(memory, carts, other):
                await writer.execute(stream, Cart.add, item)
            if call == "load":
                await point.run(carts.load(stream))
            else:
                await point.run(carts.execute(stream, Cart.add, ["x", "y"], command_id="1"))
            done = await carts.execute(stream, Cart.add, "xy", command_id="1")
            assert done.state.items == (await other.load(stream)).state.items == list("abxy")
