"""Calls that the calling thread makes itself, and what can happen to that thread meanwhile."""

import asyncio
import os
import select
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from itertools import count
from uuid import uuid4

import pytest

import quorumlog
from quorumlog import (
    ABSENT,
    PRESENT,
    Closed,
    ComparisonFailed,
    ConditionFailed,
    OutcomeUnknown,
    RecordData,
    Unavailable,
    UnknownTopic,
    WrongExpectedVersion,
)
from quorumlog._base.runtime.background_loop import BackgroundLoop, _Call
from quorumlog._base.runtime.calling_thread import enter_loop
from quorumlog._base.runtime.system import SystemDisk
from quorumlog._shared.net import local_calls as calls
from quorumlog.client.direct_calls import DirectSocket, _Connection, _Patience
from quorumlog.eventstore import NewEvent
from quorumlog.protocol.shared_directory import signature
from support.direct_calls import counted, interrupted_at, once
from support.shared_directories import released_afterwards
from support.waiting import wait_for

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    path = tmp_path_factory.mktemp("direct")
    with released_afterwards(path), quorumlog.connect(path) as client:
        client.create_topic("keyed", config={"key_index": True})
        client.table("t").put("k", b"")
        yield path


@pytest.fixture
def client(path):
    with quorumlog.connect(path) as client:
        connect_directly(client)
        yield client


def direct_connection(client):
    return client._client._nodes._connector._socket._connection


def connect_directly(client):
    """Make calls until the connection for direct calls is ready."""

    def is_ready():
        list(client.read_key("keyed", "none"))
        connection = direct_connection(client)
        return connection is not None and connection.is_idle and not client._background._abandoned

    wait_for("a connection for direct calls", is_ready)


def record_with_id(key):
    return RecordData(b"", key, {"quorumlog-id": uuid4().bytes})


def test_each_plain_call_is_one_request_without_a_change_of_thread(client, monkeypatch):
    store, table = client.event_store("e"), client.table("t")
    store.append("short", NewEvent({}, "Opened"))
    table.put("k", b"0")
    monkeypatch.setattr("quorumlog.client.keyed.LAYOUT_AGE_S", 1e9)
    monkeypatch.setattr("quorumlog.client.routing.nodes.FIRST_ATTEMPT_TIMEOUT_S", 30)
    client.append_keyed("keyed", [("plain", b"0")])
    requests = counted(monkeypatch, _Connection, "exchange")
    hand_overs = counted(monkeypatch, _Call, "wait")
    assert store.append("short", NewEvent({}, "Used"), expected=0).version == 1
    with pytest.raises(WrongExpectedVersion):
        store.append("short", NewEvent({}, "Used"), expected=0)
    assert len(store.load("short").events) == 2
    revision = table.put("k", b"1")
    with pytest.raises(ComparisonFailed):
        table.put("k", b"2", if_absent=True)
    assert table.get("k").revision == table.get("k", local=True).revision == revision
    assert table.transaction().put("other", b"").commit().revision > revision
    assert table.delete("other")
    assert client.append_keyed("keyed", [("plain", b"1")]).versions == (1,)
    assert [each.value for each in client.read_key("keyed", "plain")] == [b"0", b"1"]
    assert (len(requests), len(hand_overs)) == (11, 0)


def test_requests_and_responses_may_be_larger_than_the_buffers_of_the_socket(client):
    values = [os.urandom(900_000) for _ in range(3)]
    client.append_keyed("keyed", [("large", value) for value in values])
    assert [each.value for each in client.read_key("keyed", "large")] == values


def test_a_call_that_needs_more_than_one_request_continues_in_the_event_loop(client):
    client.create_topic("again", config={"key_index": True})
    client.append_keyed("again", [("k", b"old")])
    client.delete_topic("again")
    with pytest.raises(UnknownTopic):
        client.append_keyed("again", [("k", b"lost")])
    client.create_topic("again", config={"key_index": True})
    assert client.append_keyed("again", [("k", b"new")], expected={"k": ABSENT}).versions == (0,)


async def test_a_thread_with_a_running_event_loop_can_use_the_client(client):
    table = client.table("t")
    table.put("notebook", b"1")
    assert table.get("notebook").value == b"1"
    assert asyncio.all_tasks() == {asyncio.current_task()}


def test_calls_use_the_event_loop_if_a_library_has_replaced_poll(path, monkeypatch):
    monkeypatch.setattr(select, "poll", partial(select.poll))
    dials = counted(monkeypatch, DirectSocket, "_connect")
    with quorumlog.connect(path) as client:
        table = client.table("t")
        for value in (b"1", b"2", b"3"):
            table.put("patched", value)
            assert table.get("patched").value == value
    assert not dials


def test_threads_get_their_own_responses(client):
    table = client.table("t")

    def work(key):
        for number in range(10):
            table.put(key, f"{key}{number}".encode())
            assert table.get(key).value == f"{key}{number}".encode()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, "abcd"))


def test_a_signal_handler_can_use_the_client_during_a_call(client, monkeypatch):
    table, seen = client.table("t"), []
    table.put("first", b"1")
    table.put("second", b"2")

    def wait_after_handler(patience, events):
        seen.append(table.get("second").value)
        patience.wait(events)

    once(monkeypatch, _Patience, "wait", wait_after_handler)
    assert (table.get("first").value, seen) == (b"1", [b"2"])


@pytest.mark.parametrize(
    "error", [KeyboardInterrupt(), TimeoutError(), Unavailable("in a handler")]
)
def test_an_interrupted_append_is_not_stored_after_its_repetition_was_refused(
    client, monkeypatch, error
):
    record, other, held = record_with_id("late"), uuid4().hex, []
    client.append_keyed("keyed", [("epoch", b"")])

    def hold_back(connection, number, request, patience):
        held.append((number, request, patience))
        raise error

    once(monkeypatch, _Connection, "exchange", hold_back)
    with pytest.raises(type(error)) as raised:
        client.append_keyed("keyed", [record], expected={other: PRESENT})
    assert raised.value is error
    with pytest.raises(ConditionFailed):
        client.append_keyed("keyed", [record], expected={other: PRESENT})
    client.append_keyed("keyed", [(other, b"")])
    assert direct_connection(client).exchange(*held[0]) is not None
    assert not list(client.read_key("keyed", "late"))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("loses_connection", [False, True])
def test_an_append_can_be_interrupted_anywhere(client, loses_connection):
    store, stream = client.event_store("e"), uuid4().hex
    store.append(stream, NewEvent({}, "Opened"))
    for place in count():
        connect_directly(client)
        if loses_connection:  # so the call moves to the event loop
            direct_connection(client).shut_down(socket.SHUT_RDWR)
        event, is_complete = NewEvent({}, "Used", id=uuid4()), False
        with suppress(KeyboardInterrupt), interrupted_at(place):
            store.append(stream, event, expected=place)
            is_complete = True
        assert store.append(stream, event, expected=place).version == place + 1
        assert not client._background._direct_calls
        if is_complete:
            break
    assert place > 100
    assert len(store.load(stream).events) == place + 2


def test_close_ends_the_call_of_another_thread(client, monkeypatch):
    table, is_waiting = client.table("t"), threading.Event()
    table.get("k")

    def lose_request(*arguments):
        is_waiting.set()
        return True

    once(monkeypatch, _Connection, "_send", lose_request)
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(table.get, "k")
        assert is_waiting.wait(60)
        client.close()
        with pytest.raises(Closed):
            call.result()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_direct_calls_go_on_after_a_signal_to_the_node(tmp_path, monkeypatch, number):
    with released_afterwards(tmp_path):
        with quorumlog.connect(tmp_path) as client:
            client.create_topic("keyed", config={"key_index": True})
            connect_directly(client)
            os.killpg(signature(tmp_path).process_group, number)
            assert client.append_keyed("keyed", [("k", b"")]).versions == (0,)
            connect_directly(client)
        assert not SystemDisk().is_locked(f"{tmp_path}/node.lock")


class ScriptedNode:
    """The other end of the connection of ``calls``."""

    def __init__(self):
        self._own, self.socket = socket.socketpair()
        self._own.setblocking(False)
        self.wakes = []
        self.calls = DirectSocket(self._dial, lambda: self.wakes.append(None), lambda: "the node")

    async def _dial(self):
        return self._own


@pytest.fixture
async def node():
    node = ScriptedNode()
    node.calls.prepare()
    await asyncio.sleep(0)
    with node.socket:
        yield node
    node.calls.abort()


async def test_a_call_without_a_response_ends_with_its_connection(node):
    assert isinstance(node.calls.call(1, b"request", 0.001), OutcomeUnknown)
    assert node.wakes
    assert node.socket.recv(100) == calls.frame(calls.UNARY, 1, b"request")
    assert node.socket.recv(100) == b""
    assert node.calls.call(2, b"request", 60) is None


async def test_a_request_is_not_in_doubt_if_the_node_had_gone(node):
    node.socket.close()
    assert node.calls.call(1, b"request", 60) is None


@pytest.mark.parametrize("response", [b"", calls.frame(calls.MESSAGE, 1, b"cut")[:-1], bytes(4)])
async def test_a_request_is_in_doubt_after_a_broken_response(node, response):
    node.socket.sendall(response)
    node.socket.shutdown(socket.SHUT_WR)
    error = node.calls.call(1, b"request", 60)
    assert (type(error), error.is_definite) == (Unavailable, False)


def test_a_coroutine_keeps_its_context_when_it_moves_to_the_event_loop():
    variable, background = ContextVar("span"), BackgroundLoop(has_direct_calls=True)

    async def traced():
        token = variable.set(variable.get() + ".child")
        began_in = threading.current_thread()
        await enter_loop()
        seen = variable.get()
        variable.reset(token)
        return began_in, threading.current_thread().name, seen

    background.call(int)
    variable.set("parent")
    try:
        outcome = background.run_direct(traced())
    finally:
        background.close(asyncio.sleep(0))
    assert outcome == (threading.current_thread(), "quorumlog-client", "parent.child")
