"""``ThreadExecutor`` with real threads."""

import asyncio
import subprocess
import sys
import threading
from contextlib import closing

import pytest

from quorumlog._base.runtime.system import ThreadExecutor


async def test_results_and_errors_of_one_call_at_a_time_come_from_one_thread():
    with closing(ThreadExecutor(4)) as executor:
        threads = {await executor.run(threading.current_thread) for _ in range(50)}
        with pytest.raises(ZeroDivisionError):
            await executor.run(lambda: 1 / 0)
    (thread,) = threads
    assert not thread.is_alive()


async def test_the_loop_waits_for_a_function_only_until_the_timeout():
    may_end = threading.Event()
    with closing(ThreadExecutor(1)) as executor:
        assert executor.run_and_wait(threading.get_ident, 30).result() != threading.get_ident()
        assert isinstance(executor.run_and_wait(lambda: 1 / 0, 30).exception(), ZeroDivisionError)
        hanging = executor.run_and_wait(lambda: may_end.wait(30), 0.001)
        assert not hanging.done()
        may_end.set()
        assert await hanging


async def test_a_result_at_the_moment_of_the_timeout_is_not_lost():
    with closing(ThreadExecutor(1)) as executor:
        for number in range(200):
            assert await executor.run_and_wait(lambda: "done", number * 1e-6) == "done"


async def test_blocked_functions_get_threads_up_to_the_limit():
    together = threading.Barrier(3, timeout=30)

    def meet():
        together.wait()
        return threading.current_thread()

    with closing(ThreadExecutor(3)) as executor:
        assert len(set(await asyncio.gather(*(executor.run(meet) for _ in range(12))))) == 3


async def test_after_a_burst_one_thread_gets_all_single_calls():
    together = threading.Barrier(3, timeout=30)
    with closing(ThreadExecutor(3)) as executor:
        await asyncio.gather(*(executor.run(together.wait) for _ in range(3)))
        assert len({await executor.run(threading.current_thread) for _ in range(50)}) == 1


async def test_cancelling_stops_only_a_function_that_has_not_begun():
    began, may_end, done = threading.Event(), threading.Event(), []

    def first():
        began.set()
        may_end.wait(30)
        done.append("first")

    with closing(ThreadExecutor(1)) as executor:
        cancelled = [executor.run(first), executor.run(lambda: done.append("second"))]
        began.wait(30)
        for future in cancelled:
            future.cancel()
        may_end.set()
        await executor.run(lambda: done.append("third"))
    assert done == ["first", "third"]


async def test_close_waits_for_all_functions_and_refuses_further_ones():
    executor, done = ThreadExecutor(2), []
    futures = [executor.run(lambda: done.append(None)) for _ in range(100)]
    executor.close()
    executor.close()
    assert len(done) == 100
    await asyncio.gather(*futures)
    with pytest.raises(RuntimeError):
        executor.run(print)


def test_a_program_that_does_not_close_the_executor_ends_after_its_functions():
    program = """
import asyncio, atexit, threading
from quorumlog._base.runtime.system import ThreadExecutor

async def main():
    executor, exits = ThreadExecutor(1), threading.Event()
    executor.run(exits.wait)
    executor.run(lambda: print(sum(range(1_000_000))))
    atexit.register(exits.set)

asyncio.run(main())
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=30)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, b"499999500000\n", b"")


def test_a_forked_process_ends_although_a_thread_of_its_parent_held_the_lock():
    program = """
import asyncio, os, signal, sys
from quorumlog._base.runtime.system import ThreadExecutor

async def main():
    await executor.run(int)

executor = ThreadExecutor(1)
asyncio.run(main())
executor._lock.acquire()
if not os.fork():
    signal.alarm(10)
    sys.exit()
executor._lock.release()
print(os.wait()[1])
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=30)
    assert (ended.returncode, ended.stdout) == (0, b"0\n")


async def test_the_event_loop_can_wait_without_a_limit():
    executor = ThreadExecutor(1)
    try:
        assert executor.run_and_wait(lambda: 7, float("inf")).result() == 7
    finally:
        executor.close()
