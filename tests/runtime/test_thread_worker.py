"""``ThreadWorker`` with real threads."""

import asyncio
import subprocess
import sys
import threading
from contextlib import closing

import pytest

from quorumlog.runtime.system import ThreadWorker


async def test_results_and_errors_of_one_call_at_a_time_come_from_one_thread():
    with closing(ThreadWorker(4)) as worker:
        threads = {await worker.run(threading.current_thread) for _ in range(50)}
        with pytest.raises(ZeroDivisionError):
            await worker.run(lambda: 1 / 0)
    (thread,) = threads
    assert not thread.is_alive()


async def test_blocked_functions_get_threads_up_to_the_limit():
    together = threading.Barrier(3, timeout=30)

    def meet():
        together.wait()
        return threading.current_thread()

    with closing(ThreadWorker(3)) as worker:
        assert len(set(await asyncio.gather(*(worker.run(meet) for _ in range(12))))) == 3


async def test_cancelling_stops_only_a_function_that_has_not_begun():
    began, may_end, done = threading.Event(), threading.Event(), []

    def first():
        began.set()
        may_end.wait(30)
        done.append("first")

    with closing(ThreadWorker(1)) as worker:
        cancelled = [worker.run(first), worker.run(lambda: done.append("second"))]
        began.wait(30)
        for future in cancelled:
            future.cancel()
        may_end.set()
        await worker.run(lambda: done.append("third"))
    assert done == ["first", "third"]


async def test_close_waits_for_all_functions_and_refuses_further_ones():
    worker, done = ThreadWorker(2), []
    futures = [worker.run(lambda: done.append(None)) for _ in range(100)]
    worker.close()
    worker.close()
    assert len(done) == 100
    await asyncio.gather(*futures)
    with pytest.raises(RuntimeError):
        worker.run(print)


def test_a_program_that_does_not_close_the_worker_ends_after_its_functions():
    program = """
import asyncio, atexit, threading
from quorumlog.runtime.system import ThreadWorker

async def main():
    worker, exits = ThreadWorker(1), threading.Event()
    worker.run(exits.wait)
    worker.run(lambda: print(sum(range(1_000_000))))
    atexit.register(exits.set)

asyncio.run(main())
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=30)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, b"499999500000\n", b"")


def test_a_forked_process_ends_although_a_thread_of_its_parent_held_the_lock():
    program = """
import asyncio, os, signal, sys
from quorumlog.runtime.system import ThreadWorker

async def main():
    await worker.run(int)

worker = ThreadWorker(1)
asyncio.run(main())
worker._lock.acquire()
if not os.fork():
    signal.alarm(10)
    sys.exit()
worker._lock.release()
print(os.wait()[1])
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=30)
    assert (ended.returncode, ended.stdout) == (0, b"0\n")
