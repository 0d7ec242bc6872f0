"""Iterators that a program drops before their end, and that the garbage collector closes."""

import gc
from threading import Event

import quorumlog
from quorumlog._base.runtime.background_loop import BackgroundLoop


def test_a_read_is_collected_while_its_thread_looks_for_a_segment(tmp_path):
    with quorumlog.open(tmp_path, fsync="never") as log:
        for _ in range(100):
            log.append(bytes(10_000))
    with quorumlog.open(tmp_path) as log:
        files = log._log._lookup._files
        cycle = [log._log.stream(1)]
        cycle.append(cycle)
        next(cycle[0])
        (opened,) = files._opened.values()
        assert opened.readers == 1
        with files._lock:
            del cycle
            gc.collect()
        assert opened.readers == 0


def test_an_iterator_of_a_client_is_collected_in_the_thread_of_its_event_loop():
    ended = Event()

    async def numbers():
        try:
            for number in range(1000):
                yield number
        finally:
            ended.set()

    async def nothing():
        pass

    background = BackgroundLoop()
    iterators = [background.iterate(numbers())]
    assert next(iterators[0]) == 0
    # An error in a finalizer would be a warning, and fail the test.
    background.call(iterators.clear)
    ended.wait()
    background.close(nothing())
