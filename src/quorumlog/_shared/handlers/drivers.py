"""Runs a :class:`Runner` for a program with asyncio, or for one with threads."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import closing, nullcontext, suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final

from quorumlog._base.runtime import callables
from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._base.runtime.tasks import start_task
from quorumlog._base.runtime.unpatched import Empty, SimpleQueue
from quorumlog._shared.handlers.calls import Call, awaiting, limited
from quorumlog._shared.handlers.options import (
    check_for_tasks,
    check_for_threads,
)
from quorumlog._shared.handlers.runner import InThreads, Runner, Scheduler
from quorumlog._shared.handlers.threads import HandlerThreads, WatchedExecutors
from quorumlog.errors import Closed

_STOP_CHECK_S: Final = 0.05


async def run_in_tasks(
    scheduler: Scheduler[Any], handler: Callable[[Any], Any], stop: asyncio.Event | None
) -> None:
    """Work in the running event loop."""
    check_for_tasks(handler, stop)

    async def call_back(function: Callable[[], object]) -> None:
        await callables.completed("a callback", function())

    timeout_s = scheduler.options.timeout_s
    with (
        awaiting(handler) as awaited,
        WatchedExecutors.of_running_loop() if scheduler.keeps_order else nullcontext(),
    ):
        if timeout_s is not None or not callables.is_async(handler):
            handler = limited(awaited, timeout_s)
        runner = Runner(scheduler, stop, can_cancel=True)
        stopping = start_task((stop or asyncio.Event()).wait())
        stopping.add_done_callback(lambda _: runner.end())
        try:
            error = await runner.run(partial(Call.run_async, handler=handler), call_back)
        finally:
            stopping.cancel()
    if error is not None:
        raise error


def run_in_threads(
    scheduler: Scheduler[Any],
    handler: Callable[[Any], object],
    stop: threading.Event | None,
    background: BackgroundLoop,
) -> None:
    """Work in ``background``. The calling thread runs the callbacks. If the scheduler says so, it
    also runs the handler, which can therefore use that thread's database connection."""
    is_set = check_for_threads(handler, stop)
    work = _ThreadWork(scheduler, handler, stop)
    try:
        background.call(work.start)
        while not work.has_ended and not is_set():
            work.caller.serve()
        work.finish(background)
    except BaseException:
        # Also after Ctrl-C, other threads get their time to finish, and the work is committed.
        try:
            with suppress(Closed):
                background.call(work.caller.cancel_calls)
            work.finish(background)
        except BaseException:
            with suppress(Closed):
                background.call(work.cancel)
            raise
        raise
    work.raise_error()


class _CallingThread:
    """Runs functions of the event loop in the thread that has called ``work``."""

    def __init__(self) -> None:
        self._functions: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._pending: set[asyncio.Future[BaseException | None]] = set()

    async def call(
        self, context: Context, function: Callable[[Any], object], argument: object
    ) -> None:
        """As ``HandlerThreads.call``."""
        loop = asyncio.get_running_loop()
        ended: asyncio.Future[BaseException | None] = loop.create_future()

        def report(error: BaseException | None) -> None:
            if not ended.done():
                ended.set_result(error)

        def run() -> None:
            failure = None
            try:
                if not ended.cancelled():
                    context.run(function, argument)
            except Exception as error:
                failure = error
            with suppress(RuntimeError):  # the client was closed
                loop.call_soon_threadsafe(report, failure)

        self._pending.add(ended)
        ended.add_done_callback(self._pending.discard)
        self._functions.put(run)
        if (error := await ended) is not None:
            raise error

    def serve(self) -> None:
        """In the thread: run the next function, if one arrives soon."""
        try:
            function = self._functions.get(timeout=_STOP_CHECK_S)
        except Empty:
            return
        function()

    def wake(self) -> None:
        self._functions.put(lambda: None)

    def cancel_calls(self) -> None:
        """The thread was interrupted, and may have lost a function that it had taken."""
        for each in self._pending:
            each.cancel()


class _ThreadWork:
    """One synchronous call of ``work``. A signal handler can raise anywhere in the calling thread,
    so the event loop starts and ends everything."""

    def __init__(
        self,
        scheduler: Scheduler[Any],
        handler: Callable[[Any], object],
        stop: threading.Event | None,
    ) -> None:
        self.caller = _CallingThread()
        # Other kinds of events could block the event loop.
        plain_stop = stop if type(stop) is threading.Event else None
        self.runner = Runner(scheduler, plain_stop, can_cancel=False)
        self._scheduler = scheduler
        self._handler = handler
        self._task: asyncio.Task[BaseException | None] | None = None

    @property
    def has_ended(self) -> bool:
        return self._task is None or self._task.done() or self._task.get_loop().is_closed()

    def start(self) -> None:
        self._task = start_task(self._run())
        self._task.add_done_callback(lambda _: self.caller.wake())

    def raise_error(self) -> None:
        if self._task is None or not self._task.done() or self._task.cancelled():
            raise Closed("this client is closed")
        if (error := self._task.result()) is not None:
            raise error

    def finish(self, background: BackgroundLoop) -> None:
        """In the calling thread: end the work, and wait for that."""
        with suppress(Closed):
            background.call(self.runner.end)
            while not self.has_ended:
                self.caller.serve()

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> BaseException | None:
        if self._scheduler.uses_calling_thread:
            return await self.runner.run(self._invoke, self._call_back)
        with closing(HandlerThreads(self._scheduler.options.concurrency)) as threads:
            error = await self.runner.run(InThreads(threads, self._handler), self._call_back)
            if error is not None:
                threads.abandon()
            return error

    def _invoke(self, call: Call) -> Awaitable[object]:
        return self.caller.call(copy_context(), call.run, self._handler)

    def _call_back(self, function: Callable[[], object]) -> Awaitable[None]:
        return self.caller.call(copy_context(), _run_callback, function)


def _run_callback(function: Callable[[], object]) -> None:
    callables.ran("a callback", function())
