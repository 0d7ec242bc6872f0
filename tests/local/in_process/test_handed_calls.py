"""Calls that the calling thread hands to a node in its process."""

import errno
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from uuid import uuid4

import pytest
from google.protobuf.wrappers_pb2 import BytesValue

import quorumlog
from quorumlog import ABSENT, Closed, InvalidArgument, Unavailable, WrongExpectedVersion
from quorumlog._base.runtime.background_loop import _Call
from quorumlog._base.runtime.calling_thread import Latch
from quorumlog._shared.net import local_calls as calls
from quorumlog.client.local_transport import HandedCall, LocalConnector
from quorumlog.errors import UnusableDirectory
from quorumlog.eventstore import NewEvent
from quorumlog.local.files.unchanged import UnchangedDirectory
from quorumlog.local.in_process.node_thread import node_thread
from quorumlog.local.sessions import Session
from quorumlog.types import MAX_MESSAGE_BYTES
from support.direct_calls import counted, interrupted_at, once
from support.waiting import wait_for


@pytest.fixture(params=["memory:", "memory:handed", "file:{}?exclusive=1"])
def client(request, tmp_path, monkeypatch):
    """Its loads are handed over, as those of streams that are not in memory."""
    monkeypatch.setattr(LocalConnector, "read_key_now", lambda *_: None)
    with quorumlog.connect(request.param.format(tmp_path / "data")) as client:
        yield client


@pytest.fixture
def store(client):
    store = client.event_store("e")
    store.append("s", NewEvent({}, "Opened"))
    store.load("s")
    return store


def connector_of(client):
    return client._client._nodes._connector


def lose_request(call):
    call._link.responses[call._number] = call


def test_a_load_and_an_append_are_one_request_each_without_a_task_or_a_frame(store, monkeypatch):
    monkeypatch.setattr("quorumlog.client.routing.nodes.FIRST_ATTEMPT_TIMEOUT_S", 30)
    requests = counted(monkeypatch, HandedCall, "run")
    tasks = counted(monkeypatch, _Call, "wait")
    frames = counted(monkeypatch, calls, "frame")
    assert store.append("s", NewEvent({}, "Used"), expected=store.load("s").version).version == 1
    with pytest.raises(WrongExpectedVersion):
        store.append("s", NewEvent({}, "Used"), expected=0)
    assert (len(requests), len(tasks), len(frames)) == (3, 0, 0)


def test_the_node_never_runs_in_the_calling_thread(store, monkeypatch):
    threads, arrived = set(), Session.arrived

    def noted(*arguments):
        threads.add(threading.current_thread())
        arrived(*arguments)

    monkeypatch.setattr(Session, "arrived", noted)
    store.append("s", NewEvent({}, "Used"), expected=store.load("s").version)
    assert len(threads) == 1
    assert threading.current_thread() not in threads


def test_a_load_has_all_pages_of_a_long_stream(store):
    store.append("long", *(NewEvent(number, "Counted") for number in range(700)))
    assert [event.data for event in store.load("long")] == list(range(700))


def test_calls_continue_on_the_next_connection(client, store):
    connector = connector_of(client)
    link = connector._link
    client._background.call(link.close)
    wait_for("the end of the connection", link.ended.is_set)
    assert store.append("s", NewEvent({}, "Used"), expected=store.load("s").version).version == 1
    store.load("s")
    assert connector._link is not link


def test_an_append_without_a_response_is_cancelled_and_retried(client, store, monkeypatch):
    run = HandedCall.run
    once(monkeypatch, HandedCall, "_send", lose_request)
    once(monkeypatch, HandedCall, "run", lambda call, timeout_s: run(call, 0.001))
    assert store.append("s", NewEvent({}, "Used"), expected=0).version == 1
    assert not connector_of(client)._link.responses


def test_the_time_for_which_a_callback_blocks_the_event_loop_does_not_count(
    client, store, monkeypatch
):
    waits, may_continue, wait = count(), threading.Event(), Latch.wait

    def wait_briefly(latch, timeout_s):
        if next(waits) == 100:  # steps that add up to more than any timeout
            may_continue.set()
        return wait(latch, 0.001)

    monkeypatch.setattr("quorumlog.client.routing.nodes.FIRST_ATTEMPT_TIMEOUT_S", 30)
    retries = counted(monkeypatch, _Call, "wait")
    connector_of(client)._link.loop.call_soon_threadsafe(may_continue.wait, 60)
    with monkeypatch.context() as patch:
        patch.setattr(Latch, "wait", wait_briefly)
        assert store.append("s", NewEvent({}, "Used"), expected=0).version == 1
    assert not retries


def test_a_request_that_is_too_large_is_refused_in_the_calling_thread(client, store):
    request = BytesValue(value=bytes(MAX_MESSAGE_BYTES))
    with pytest.raises(InvalidArgument):
        connector_of(client).unary("method", request, BytesValue, 60).send(None)


@pytest.mark.parametrize("error", [KeyboardInterrupt(), RuntimeError(), Unavailable("handler")])
def test_the_error_of_a_signal_handler_reaches_the_program(store, monkeypatch, error):
    def interrupt(latch, timeout_s):
        raise error

    event = NewEvent({}, "Used")
    once(monkeypatch, Latch, "wait", interrupt)
    with pytest.raises(type(error)) as raised:
        store.append("s", event, expected=0)
    assert raised.value is error
    assert store.append("s", event, expected=0).version == 1


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_command_can_be_interrupted_anywhere(client, store):
    for place in count():
        wait_for("the end of a cancelled call", lambda: not client._background._abandoned)
        stream, event, is_complete = uuid4().hex, NewEvent({}, "Used"), False
        with suppress(KeyboardInterrupt), interrupted_at(place):
            store.append(stream, event, expected=store.load(stream).version)
            is_complete = True
        assert store.append(stream, event, expected=ABSENT).version == 0
        assert len(store.load(stream)) == 1
        assert not client._background._direct_calls
        if is_complete:
            break
    assert place > 100
    assert not connector_of(client)._link.responses


def test_close_ends_the_call_of_another_thread(client, store, monkeypatch):
    once(monkeypatch, HandedCall, "_send", lose_request)
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(store.load, "s")
        wait_for("the request", lambda: connector_of(client)._link.responses or call.done())
        client.close()
        with pytest.raises(Closed):
            call.result()


def test_a_request_that_cannot_be_handed_over_is_not_awaited(client, store, monkeypatch):
    class Loop:
        def call_soon_threadsafe(self, *arguments):
            raise RecursionError

        def is_closed(self):
            return False

    with monkeypatch.context() as patch:
        patch.setattr(connector_of(client)._link, "loop", Loop())
        patch.setattr(Latch, "wait", lambda *_: pytest.fail("no response can arrive"))
        with pytest.raises(RecursionError):
            store.load("s")


@pytest.mark.parametrize("is_direct", [True, False])
def test_an_error_at_the_arrival_of_a_frame_ends_the_connection(
    client, store, monkeypatch, is_direct
):
    def fail(*arguments):
        raise KeyError

    link = connector_of(client)._link
    once(monkeypatch, Session, "arrived", fail)
    assert len(store.load("s") if is_direct else client.list_topics()) == 1
    assert link.ended.is_set()


def test_a_reader_that_cannot_check_its_directory_stops_and_says_why(tmp_path, monkeypatch):
    def fail(directory):
        raise OSError(errno.EMFILE, "Too many open files")

    address = f"file:{tmp_path}/data?exclusive=1"
    with quorumlog.connect(address) as writer:
        writer.event_store("e").append("s", NewEvent({}, "Opened"))
    with quorumlog.connect(f"{address}&mode=ro") as reader:
        store = reader.event_store("e")
        assert len(store.load("s")) == len(store.load("s")) == 1
        (node,) = (node for key, node in node_thread().nodes.items() if str(tmp_path) in repr(key))
        with monkeypatch.context() as patch:
            patch.setattr(UnchangedDirectory, "_present_stamp", fail)
            with pytest.raises(UnusableDirectory, match="Too many open files"):
                store.load("s")
        assert node._open is None
        assert len(store.load("s")) == 1
