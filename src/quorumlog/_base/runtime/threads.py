"""Runs blocking functions in threads, also where ``ThreadPoolExecutor`` does not work.

Once the main thread has ended, that class refuses work, and its module cannot even be imported. But
the program goes on, in its other threads and in ``atexit`` functions. And under gevent, its threads
wait on a queue for greenlets. In both cases, each function gets a thread of its own.
"""

import asyncio
import concurrent.futures
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import ParamSpec, TypeVar

from quorumlog._base.runtime.unpatched import SimpleQueue

P = ParamSpec("P")
T = TypeVar("T")


async def to_thread(function: Callable[P, T], /, *arguments: P.args, **named: P.kwargs) -> T:
    """As ``asyncio.to_thread``."""
    call = partial(copy_context().run, partial(function, *arguments, **named))
    running: asyncio.Future[T] | None = None
    if _pools_work():
        try:
            running = asyncio.get_running_loop().run_in_executor(None, call)
        except RuntimeError as error:
            _raise_unless_shutdown(error)
    return await (running or asyncio.wrap_future(_in_new_thread(call)))


class ThreadPool(Executor):
    """As ``ThreadPoolExecutor``, for callers that limit their unfinished functions, and wait for
    the results before ``shutdown``."""

    def __init__(self, threads: int, name: str = "") -> None:
        self._pool: Executor | None = None
        if _pools_work():
            with suppress(RuntimeError):  # of the import
                self._pool = concurrent.futures.ThreadPoolExecutor(threads, name)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        if self._pool is not None:
            try:
                return self._pool.submit(fn, *args, **kwargs)
            except RuntimeError as error:
                _raise_unless_shutdown(error)
        return _in_new_thread(partial(fn, *args, **kwargs))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        if self._pool is not None:
            self._pool.shutdown(wait, cancel_futures=cancel_futures)


def _pools_work() -> bool:
    return queue.SimpleQueue is SimpleQueue


def _raise_unless_shutdown(error: RuntimeError) -> None:
    # A pool that cannot start a thread has queued the function, which must not run twice.
    if "shutdown" not in str(error):
        raise error


def _in_new_thread(function: Callable[[], T]) -> Future[T]:
    future: Future[T] = Future()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function())
            except BaseException as error:
                future.set_exception(error)

    threading.Thread(target=run, name="quorumlog-call", daemon=True).start()
    return future
