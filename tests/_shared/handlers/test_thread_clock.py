"""The clock of uvloop is not thread-safe, and may have another origin than the system's."""

import asyncio
import threading
import time

import pytest

import quorumlog
from quorumlog._base.runtime import loop_thread


@pytest.mark.parametrize("origin_s", [-1000, 1000])
def test_handler_threads_do_not_read_the_clock_of_the_event_loop(monkeypatch, origin_s):
    readers, seen = set(), []

    class Loop(asyncio.SelectorEventLoop):
        def time(self):
            readers.add(threading.current_thread().name)
            return time.monotonic() + origin_s

    def handle(record):
        seen.append(record.offset)
        if seen.count(0) == 1 and record.offset == 0:
            raise quorumlog.RetryLater(delay_s=0.01)

    monkeypatch.setattr(loop_thread, "new_event_loop", Loop)
    with quorumlog.connect("memory:") as client:
        client.create_topic("in")
        client.append_at("in", 0, 0, [b""] * 20)
        with client.consumer("in", group="g", follow=False) as consumer:
            consumer.work(handle, concurrency=2)
    assert sorted(seen) == [0, *range(20)]
    assert readers
    assert "quorumlog-handler" not in readers
