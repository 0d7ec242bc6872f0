"""The runner behind every ``work`` (docs/design/handlers.md).

The :class:`Runner` has ``concurrency`` *slots*. It begins a call for each free one, in a task or in
a thread, and ends the calls after a stop or an error. Its :class:`Scheduler` chooses the inputs of
each call, and *settles* a call that has ended: it decides what becomes of its inputs. There is one
scheduler for records and events (``records.py``), and one for the jobs of a queue.
"""

import asyncio
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from math import inf
from typing import Any, Final, Generic, NamedTuple, TypeVar, cast

from quorumlog._base.runtime.calling_thread import hold_up
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.handlers.calls import MAX_RUN_S, Call, CallSetup, StopEvent
from quorumlog._shared.handlers.failures import uncancelled
from quorumlog._shared.handlers.options import WorkOptions
from quorumlog._shared.handlers.threads import HandlerThreads

C = TypeVar("C", bound=Call)

_CLEAN_UP_S: Final = 1.0
"""How long cancelled handlers get for their ``finally`` blocks."""

CallBack = Callable[[Callable[[], object]], Awaitable[None]]
"""Runs a callback of the program to its end, in the thread where the program expects it."""

Invoke = Callable[[Call], Awaitable[object]]
"""Runs a call for the task that awaits it."""


class InThreads(NamedTuple):
    """A plain function whose calls run in a pool, without tasks."""

    threads: HandlerThreads
    handler: Callable[[Any], object]


class Scheduler(ABC, Generic[C]):
    """The inputs of one ``work``. Its methods run in the event loop, unless they say otherwise.

    Attributes:
        runner: the one that was created with this scheduler.
        keeps_order: the functions that a call leaves running in threads hold up its keys.
        uses_calling_thread: a synchronous handler runs in the thread that has called ``work``.
    """

    runner: "Runner[C]"
    options: WorkOptions
    keeps_order = True
    uses_calling_thread = False

    @abstractmethod
    def call_setup(self, stop: StopEvent | None) -> CallSetup: ...

    @abstractmethod
    def start(self, call_back: CallBack) -> None:
        """Begin to receive inputs, and call ``runner.dispatch`` when there are some."""

    # -- with the runner's lock ----------------------------------------------------------------

    @abstractmethod
    def next_call(self, now_s: float) -> C | float:
        """Return a call for a free slot, or else when to ask again. A handler thread may call this
        if :meth:`can_schedule_in_thread` says so."""

    def can_schedule_in_thread(self) -> bool:
        """Any thread asks this."""
        return False

    def note_end(self, call: C) -> None:
        """In the thread in which ``call`` has ended."""
        return

    @abstractmethod
    def note_success(self, call: C) -> bool:
        """A call has succeeded in a thread of the pool, which may be the present one. Returns
        whether :meth:`update` does all that is left. Otherwise the call is settled."""

    @abstractmethod
    def update(self) -> None:
        """Calls have begun or have succeeded since the last time."""

    @abstractmethod
    def remove(self, call: C) -> None:
        """``call`` is no longer in flight. If the work has ended, it may not have been settled."""

    # -- without it ----------------------------------------------------------------------------

    @abstractmethod
    async def settle(self, call: C) -> None:
        """The handler has ended. The slot of the call is free after this, or from
        ``runner.free_slot`` on."""

    # -- the end of the work, in this order ----------------------------------------------------

    async def wait_for_end(self, ending: asyncio.Event) -> None:
        """Return when the event is set, or the consumer is stopped."""
        await ending.wait()

    def note_ending(self) -> None:
        return

    @abstractmethod
    async def drain(self) -> None:
        """Wait for the calls in flight, for up to the grace period. A cancellation skips this."""

    @abstractmethod
    def cut_off(self) -> None:
        """Give up the calls that are left, with the lock. No thread reports after this."""

    async def commit_last(self, cut_off_s: float) -> None:
        """``cut_off_s``: when :meth:`cut_off` was called, by the clock of the event loop."""
        return

    @abstractmethod
    def close(self) -> None: ...


class RunnerLock:
    """Guards what handler threads share with the event loop: the calls in flight, the free slots,
    and what the scheduler needs to choose a call.

    - The event loop takes it with ``with``, and never awaits in that block. The outermost block
      first calls ``catch_up``, so it sees all that threads have done.
    - A thread holds it only between two calls, and runs no code of the program meanwhile, except
      for finalizers. ``hold_up`` keeps these from waiting for the event loop.
    - A thread never waits for it. Once threads wait for both a lock and the GIL, they go on
      switching after each call.
    """

    def __init__(self, catch_up: Callable[[], None]) -> None:
        self._lock = threading.RLock()
        self._catch_up = catch_up
        self._depth = 0

    def __enter__(self) -> None:
        self._lock.acquire()
        self._depth += 1
        if self._depth == 1:
            try:
                self._catch_up()
            except BaseException:
                self.__exit__()
                raise

    def __exit__(self, *error: object) -> None:
        self._depth -= 1
        self._lock.release()

    def try_acquire_in_thread(self) -> bool:
        return self._lock.acquire(blocking=False)

    def release_in_thread(self) -> None:
        self._lock.release()


class Runner(Generic[C]):
    """One call of ``work``. Handlers get the context variables with which it was created.

    Attributes:
        calls: those in flight, each with its task while it needs the event loop. A call stays until
            it is settled. Use this only with ``lock``.
        free_slots: ``concurrency``, minus the calls that have a slot.
        can_cancel: the cancellation of a call's task ends its handler.
        now_s: the clock of the event loop once it runs, unless threads read it: uvloop's is not
            thread-safe.
        error: the first one that has ended the work.
    """

    def __init__(
        self, scheduler: Scheduler[C], stop: StopEvent | None, *, can_cancel: bool
    ) -> None:
        self.calls: dict[C, asyncio.Task[None] | None] = {}
        self.free_slots = scheduler.options.concurrency
        self.can_cancel = can_cancel
        self.call_setup = scheduler.call_setup(stop)
        self.now_s = self.call_setup.now_s
        self.error: BaseException | None = None
        self.lock = RunnerLock(self._catch_up)
        self._scheduler = scheduler
        scheduler.runner = self
        self._context = copy_context()
        self._ending = asyncio.Event()
        self._is_closed = False
        """The calls were cut off. One that ends later changes nothing."""
        self._timer: asyncio.TimerHandle | None = None
        self._waiters: set[asyncio.Event] = set()

        self._background: dict[asyncio.Task[None], None] = {}
        self._readers: dict[asyncio.Task[None], None] = {}
        """The background tasks that a stop cancels at once."""
        self._calls_of_tasks: dict[asyncio.Task[None], C | None] = {}
        """None: the task has not taken its first step."""
        self._unstarted: deque[C] = deque()
        """The calls that wait for a task, the oldest first. There is one for each such None."""
        self._idle_task: asyncio.Task[None] | None = None
        """Takes the next call. It is set only during a :meth:`dispatch` of that task."""
        self._tasks_until_s = inf

        self._unaccounted: deque[C] = deque()
        """The calls whose threads have found the lock taken. They are appended without it."""
        self._unsettled: list[C] = []
        """The calls that threads have ended, and that need a task."""
        self._is_behind = False
        """A thread has ended a call since the event loop last had the lock."""
        self._failed_count = 0
        """The calls that have not succeeded in a thread, and whose tasks have not taken their first
        step. Any of them may end the work, so no call begins meanwhile."""
        self._threads_until_s = inf
        """Threads begin no calls after this time, or they could keep the GIL from the event loop
        until the lease expires. ``inf``: no thread has asked for a :meth:`dispatch`."""

    async def run(self, invoke: Invoke | InThreads, call_back: CallBack) -> BaseException | None:
        """Work until a stop, a failure or the end. A cancellation has no grace period.

        Returns the error that has ended the work, for the caller to raise: SystemExit and
        KeyboardInterrupt would end the event loop here.
        """
        scheduler = self._scheduler
        self._invoke = invoke
        self._loop = asyncio.get_running_loop()
        if not isinstance(invoke, InThreads):
            self.now_s = self._loop.time
        scheduler.start(call_back)
        self._sentinel = self.start_task(_wait_for_cancellation())
        try:
            await scheduler.wait_for_end(self._ending)
            self.end()
            for task in self._readers:
                task.cancel()
            await scheduler.drain()
        finally:
            try:
                await self._close()
            finally:
                scheduler.close()
        return self.error

    # -- ending --------------------------------------------------------------------------------

    def end(self, error: BaseException | None = None) -> None:
        """Let the calls in flight finish, and then end the work."""
        if self.error is None:
            self.error = error
        if not self._ending.is_set():
            self._ending.set()
            self._scheduler.note_ending()

    @property
    def is_ending(self) -> bool:
        return self._ending.is_set()

    @property
    def is_stopped(self) -> bool:
        """Whether the program has asked for a stop. Any thread may read this."""
        return self.call_setup.is_stopped

    @property
    def is_cancelled(self) -> bool:
        """Whether the tasks are cancelled: at the end of the work, or by a program that cancels all
        tasks of its event loop."""
        return self._sentinel.cancelling() > 0

    def cut_off(self, call: C) -> None:
        """Give a call up, and cancel its handler if that is possible."""
        task = self.calls[call]
        if task and self.can_cancel and call.has_begun and call.outputs.is_open:
            task.cancel()
        call.is_cut_off = True

    async def _close(self) -> None:
        cut_off_s = self._loop.time()
        with self.lock:
            self.end()
            self._scheduler.cut_off()
            self._is_closed = True
            self._unstarted.clear()
            for call in [each for each, task in self.calls.items() if task is None]:
                self._remove(call)
        if self._timer is not None:
            self._timer.cancel()
        tasks = [*self._calls_of_tasks, *self._background, self._sentinel]
        for task in tasks:
            if not task.cancelling():
                task.cancel()
        await asyncio.wait(tasks, timeout=_CLEAN_UP_S)
        await self._scheduler.commit_last(cut_off_s)

    # -- beginning calls -----------------------------------------------------------------------

    def dispatch(self) -> None:
        """Begin the calls that are due, and set the timer for the next one."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        next_s = inf
        try:
            with self.lock:
                if self.is_stopped:
                    self.end()
                if not (self._failed_count or self._is_closed):
                    self._threads_until_s = inf
                    next_s = self._begin_calls(self.now_s())
                self._scheduler.update()
        except Exception as error:  # of a codec. In a timer, nobody would see it
            return self.end(error)
        if next_s < inf:
            origin_s = self._loop.time() - self.now_s()
            self._timer = self._loop.call_at(origin_s + next_s, self.dispatch)

    def free_slot(self, call: C) -> None:
        """Let the next call begin, although this one stays in flight."""
        with self.lock:
            self._free_slot(call)
            self.dispatch()

    def _free_slot(self, call: C) -> None:
        call.has_slot = False
        self.free_slots += 1

    def _begin_calls(self, now_s: float) -> float:
        """With the lock, in any thread. Returns when to try again."""
        while self.free_slots:
            call = self._scheduler.next_call(now_s)
            if not isinstance(call, Call):
                return call
            self.free_slots -= 1
            self.calls[call] = None
            if isinstance(self._invoke, InThreads):
                call.begin(now_s)
                serve = partial(self._serve_in_thread, call, self._invoke.handler)
                self._invoke.threads.submit(serve)
                continue
            self._unstarted.append(call)
            if self._idle_task is None:
                self._start_for_calls(self._serve_in_task(self._invoke))
            else:
                self._assign(self._unstarted.popleft(), self._idle_task)
                self._idle_task = None
        return inf

    def _remove(self, call: C) -> None:
        call.outputs.end_sharing()
        self._scheduler.remove(call)
        del self.calls[call]

    # -- calls in tasks ------------------------------------------------------------------------

    async def _serve_in_task(self, invoke: Invoke) -> None:
        """A new task for each call would cost more than the rest of it. So a task that has settled
        its call takes the oldest one that waits, unless that would inherit a cancellation or a
        context variable from the handler."""
        task = cast("asyncio.Task[None]", asyncio.current_task())
        self._assign(self._unstarted.popleft(), task)
        self._has_time_in_tasks()  # the first call counts too
        while (call := self._calls_of_tasks.get(task)) is not None:
            call.make_current()
            variables = copy_context()
            await self._run(call, invoke)
            await self._scheduler.settle(call)
            if not call.has_slot:
                return
            is_clean = not task.cancelling() and _is_current(variables)
            if is_clean and self._has_time_in_tasks():
                self._idle_task = task
            self._complete(call, task)

    def _has_time_in_tasks(self) -> bool:
        """All tasks share ``MAX_RUN_S`` in an iteration of the event loop."""
        now_s = self.now_s()
        if self._tasks_until_s == inf:
            self._tasks_until_s = now_s + MAX_RUN_S
            self._loop.call_soon(self._note_iteration)
        return now_s < self._tasks_until_s

    def _note_iteration(self) -> None:
        self._tasks_until_s = inf

    async def _run(self, call: C, invoke: Invoke) -> None:
        call.begin(self.now_s())
        if call.has_begun:
            try:
                await invoke(call)
            finally:
                call.activity.is_open = False
        call.end(self.now_s())
        with self.lock:
            self._scheduler.note_end(call)

    def _complete(self, call: C, task: "asyncio.Task[None]") -> None:
        """The call of ``task`` is settled, and still has its slot."""
        with self.lock:
            del self._calls_of_tasks[task]
            self._remove(call)
            self._free_slot(call)
            self.dispatch()
        self._idle_task = None
        self.notify()

    # -- calls in threads ----------------------------------------------------------------------

    def _serve_in_thread(self, call: C, handler: Callable[[Any], object]) -> None:
        try:
            if call.has_begun:
                self._context.copy().run(call.run_as_current, handler)
            hold_up(self._loop)
            try:
                must_wake = self._end_in_thread(call, self.now_s())
            finally:
                hold_up(None)
            if must_wake:
                self._tell_loop(self._follow_threads)  # without the lock: it gives up the GIL
        except BaseException as error:  # not of the handler. Nobody else would see it
            self._tell_loop(partial(self.end, error))

    def _end_in_thread(self, call: C, now_s: float) -> bool:
        """End a call, and begin the next ones. Returns whether the event loop has to be woken."""
        call.end(now_s)
        if not self.lock.try_acquire_in_thread():
            self._unaccounted.append(call)
            return True
        try:
            must_wake = self._threads_until_s == inf
            if must_wake:
                self._threads_until_s = now_s + MAX_RUN_S
            self._account_for(call)
            may_end = self._failed_count or self._unaccounted or self._is_closed or self.is_stopped
            is_in_time = now_s < self._threads_until_s
            if is_in_time and not may_end and self._scheduler.can_schedule_in_thread():
                self._begin_calls(now_s)
        finally:
            self.lock.release_in_thread()
        return must_wake

    def _account_for(self, call: C) -> None:
        """With the lock, for a call that has ended in a thread."""
        if self._is_closed:
            return
        self._is_behind = True
        self._scheduler.note_end(call)
        if not call.has_succeeded():
            self._failed_count += 1
            self._unsettled.append(call)
            return
        self._free_slot(call)
        if self._scheduler.note_success(call):
            del self.calls[call]
        else:
            self._unsettled.append(call)

    def _catch_up(self) -> None:
        while self._unaccounted:
            self._account_for(self._unaccounted.popleft())
        if not self._is_behind:
            return
        unsettled, self._unsettled, self._is_behind = self._unsettled, [], False
        for call in unsettled:
            self._assign(call, self._start_for_calls(self._settle_in_task(call)))
            if call.has_slot:  # this runs after the first step of that task
                self._loop.call_soon(self._note_failure_seen, context=self._context.copy())
        self._scheduler.update()

    async def _settle_in_task(self, call: C) -> None:
        call.make_current()
        await self._scheduler.settle(call)
        if call.has_slot:
            self._complete(call, cast("asyncio.Task[None]", asyncio.current_task()))

    def _note_failure_seen(self) -> None:
        with self.lock:
            self._failed_count -= 1
        self._follow_threads()

    def _follow_threads(self) -> None:
        self.dispatch()
        self.notify()

    def _tell_loop(self, function: Callable[[], None]) -> None:
        """``function`` may decode a record again, and the codec needs the caller's variables."""
        with suppress(RuntimeError):  # it is closed
            self._loop.call_soon_threadsafe(function, context=self._context.copy())

    # -- tasks ---------------------------------------------------------------------------------

    def start_task(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task whose error or cancellation ends the work, and which ends with it."""
        task = start_task(work, context=self._context.copy())
        self._background[task] = None
        task.add_done_callback(self._on_background_done)
        return task

    def start_reader(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """As :meth:`start_task`, for one that ends before the grace period."""
        task = self.start_task(work)
        self._readers[task] = None
        return task

    def _start_for_calls(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = start_task(work, context=self._context.copy())
        self._calls_of_tasks[task] = None
        task.add_done_callback(self._on_call_done)
        return task

    def _assign(self, call: C, task: "asyncio.Task[None]") -> None:
        self.calls[call] = task
        self._calls_of_tasks[task] = call

    def _on_background_done(self, task: "asyncio.Task[None]") -> None:
        del self._background[task]
        self._readers.pop(task, None)
        self._note_result(task)

    def _on_call_done(self, task: "asyncio.Task[None]") -> None:
        if task in self._calls_of_tasks:
            with self.lock:
                if (call := self._calls_of_tasks.pop(task)) is not None:
                    self._remove(call)
                elif not self._is_closed:  # it was cancelled before its first step
                    self._remove(self._unstarted.popleft())
        elif task.cancelled():
            return  # by a handler whose call is complete
        self._note_result(task)

    def _note_result(self, task: "asyncio.Task[None]") -> None:
        if task.cancelled():
            is_unasked = self.can_cancel and not task.cancelling()
            self.end(uncancelled(asyncio.CancelledError()) if is_unasked else None)
        elif (error := task.exception()) is not None:
            self.end(error)
        self.notify()

    # -- waiting -------------------------------------------------------------------------------

    def notify(self) -> None:
        """Let each :meth:`until` test its condition. The end of a call does that too."""
        for waiter in self._waiters:
            waiter.set()

    async def until(self, condition: Callable[[], bool], timeout_s: float | None) -> None:
        """Return when ``condition`` holds, or after the timeout. It is tested with the lock."""

        def holds() -> bool:
            with self.lock:
                return condition()

        if holds():
            return
        changed = asyncio.Event()
        self._waiters.add(changed)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while not holds():
                        changed.clear()
                        await changed.wait()
        finally:
            self._waiters.remove(changed)


async def _wait_for_cancellation() -> None:
    await asyncio.Event().wait()


def _is_current(variables: Context) -> bool:
    """Whether the present context has exactly these variables and values."""
    present = copy_context()
    return len(present) == len(variables) and all(
        present.get(variable) is value for variable, value in variables.items()
    )
