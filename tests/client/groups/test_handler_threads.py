"""The pool of threads for handlers, when the system refuses to start a thread."""

import asyncio
import threading
from contextlib import closing
from contextvars import copy_context
from unittest.mock import patch

from quorumlog._shared.handlers.threads import HandlerThreads
from support.events import logged

_GIVE_UP_S = 20
"""Ends the wait of a test that fails."""


def test_the_pool_warns_once_and_grows_again_after_threads_could_not_start() -> None:
    limit = 3
    all_running = threading.Barrier(limit, timeout=_GIVE_UP_S)
    refusal = RuntimeError("can't start new thread")

    async def run_jobs(pool: HandlerThreads) -> None:
        with patch.object(threading.Thread, "start", side_effect=refusal):
            for job in range(2 * limit):
                assert await pool.call(copy_context(), str, job) == str(job)
        # These jobs end only if all of them run at the same time.
        await asyncio.gather(
            *(pool.call(copy_context(), lambda _: all_running.wait(), job) for job in range(limit))
        )

    with logged("worker_thread_not_started") as warnings, closing(HandlerThreads(limit)) as pool:
        asyncio.run(run_jobs(pool))
        assert [thread.is_alive() for thread in pool._threads] == [True] * limit
    assert warnings.qsize() == 1
