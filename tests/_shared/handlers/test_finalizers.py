"""The garbage collector may run a program's finalizer in a handler thread between two calls. That
thread has locks for which the event loop waits, so it must not wait for the event loop."""

import threading
from contextlib import suppress

import pytest

import quorumlog
from quorumlog._shared.handlers.outputs import SharedOutputs
from quorumlog._shared.handlers.records import RecordScheduler


@pytest.fixture
def client():
    with quorumlog.connect("memory:") as opened:
        opened.create_topic("in")
        opened.append_at("in", 0, 0, [b""] * 20)
        yield opened


@pytest.fixture(
    params=[(RecordScheduler, "note_end"), (SharedOutputs, "_read_flags")], ids=["calls", "outputs"]
)
def work_with(request, client, monkeypatch):
    """Works, and runs a finalizer once, where a handler thread has a lock."""
    owner, name = request.param
    original, due = getattr(owner, name), []

    def collecting(*arguments):
        if threading.current_thread().name == "quorumlog-handler":
            with suppress(IndexError):
                due.pop()()
        original(*arguments)

    def work(finalizer, handler=lambda _: None):
        due.append(finalizer)
        with client.consumer("in", follow=False) as consumer:
            consumer.work(handler, concurrency=2)
        assert not due

    monkeypatch.setattr(owner, name, collecting)
    return work


def test_a_finalizer_is_refused_as_in_the_event_loop(client, work_with):
    def finalize():
        with pytest.raises(quorumlog.WrongContext):
            producer.flush()

    with client.producer("in") as producer:
        work_with(finalize, lambda _: producer.flush())
