"""A deterministic asyncio event loop in virtual time, without a selector and threads.

If nothing is ready, the time jumps to the next timer. Tasks, futures, timeouts, queues and task
groups are those of ``asyncio``. Everything that could make two runs differ is replaced or refused:
tasks hash by their number, because ``asyncio.wait`` and ``TaskGroup`` store them in sets.
Executors, threads and sockets raise an error.
"""

import asyncio
import heapq
import random
import sys
import traceback
import warnings
from asyncio import events
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextvars import Context, copy_context
from itertools import accumulate, count
from typing import Any, Final, TypeVar, TypeVarTuple
from weakref import WeakSet

from quorumlog._base.runtime.scheduler import SCHEDULERS, Scheduler
from sim.process import PROCESS, Process, State

MIN_DELAY_S: Final = 1e-6
"""The minimum delay of a timer, so that time always advances."""

_PURGE_AT: Final = 256

Arguments = TypeVarTuple("Arguments")
Value = TypeVar("Value")


class SimulationError(Exception):
    """The run has failed, or cannot continue."""


class Deadlock(SimulationError):
    """Nothing is ready and no timer is set."""


class VirtualTimeout(SimulationError):
    """The limit of virtual time was reached."""


class Livelock(SimulationError):
    """The loop made too many turns, in total or at the same virtual time."""


class UnhandledError(SimulationError):
    """No code handled the error of a callback or task, which is the cause."""


class SimTask(asyncio.Task[Any]):
    """A task whose position in a set does not depend on its address."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], number: int, **options: Any) -> None:
        self.number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self.number

    def __eq__(self, other: object) -> bool:
        return self is other


class _Handle(events.TimerHandle):
    """A handle without support for debugging, which is created faster than that of ``asyncio``."""

    __slots__ = ()

    def __init__(
        self,
        when: float,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        loop: asyncio.AbstractEventLoop,
        context: Context | None,
    ) -> None:
        self._context = copy_context() if context is None else context
        self._loop = loop
        self._callback = callback
        self._args = args
        self._cancelled = False
        self._repr = None
        self._source_traceback = None
        self._when = when
        self._scheduled = False


def _free_frames(error: BaseException | None) -> None:
    """Drop the local variables of the calls that ``error`` and its predecessors have ended.

    An exit stack keeps its errors in a reference cycle. A coroutine in their frames that was never
    started would then be collected later, and Python would warn of it in another test.
    """
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        traceback.clear_frames(error.__traceback__)
        error = error.__context__


class _EndedLoop:
    """The running loop for the finally blocks of a run that is over. It refuses every call."""

    def get_task_factory(self) -> None:
        return None

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **options: Any) -> None:
        # A caller that keeps the error also keeps the coroutine, which would warn in a later test.
        coroutine.close()
        raise RuntimeError("the simulation has ended")

    def __getattr__(self, name: str) -> None:
        raise RuntimeError("the simulation has ended")


class SimLoop(asyncio.BaseEventLoop):
    """The event loop of a run, which ``end_s`` and ``max_turns`` limit.

    ``after_turn`` is called after each turn with the processes that ran in it.
    """

    # Attributes of the base class that its type stubs do not have.
    _asyncgens: WeakSet[AsyncGenerator[Any, Any]]
    _ready: deque[asyncio.Handle]
    _timer_cancelled_count: int

    def __init__(
        self, *, end_s: float = 3600.0, max_turns: int = 5_000_000, max_turns_at_once: int = 20_000
    ) -> None:
        self._now_s = 0.0
        super().__init__()
        # The number lets timers for the same time run in the order in which they were set.
        self._timers: list[tuple[float, int, Any]] = []
        self._timer_count = 0
        self.end_s = end_s
        self.turns = 0
        self.after_turn: Callable[[dict[Process, None]], None] | None = None
        self._max_turns = max_turns
        self.max_turns_at_once = max_turns_at_once
        self._turns_at_once = 0
        self._task_count = 0
        self._failure: SimulationError | None = None
        self._disposing = False
        self._outside = Context()
        # Code takes no virtual time. So that steps end all the same, each look at this clock does.
        rng = random.Random(0)
        durations_s = (0.001 if rng.random() < 0.2 else 0.00005 for _ in count())
        SCHEDULERS[self] = Scheduler(accumulate(durations_s).__next__)

    # -- time and turns ------------------------------------------------------------------------

    def time(self) -> float:
        return self._now_s

    def jump(self, duration_s: float) -> None:
        """Advance the time without running anything."""
        self._jump(self._now_s + duration_s)

    def _run_once(self) -> None:
        """Run all callbacks that are due, except those of paused and dead processes."""
        ready, timers = self._ready, self._timers
        if not ready or (timers and timers[0][0] <= self._now_s):
            self._collect_due()
        ran: dict[Process, None] = {}
        for _ in range(len(ready)):
            handle: Any = ready.popleft()
            if handle._cancelled:
                continue
            context = handle._context
            process = context.get(PROCESS)
            if process is not None:
                if process.state is not State.RUNNING:
                    process.hold(handle)
                    continue
                ran[process] = None
            try:
                context.run(handle._callback, *handle._args)
            except (SystemExit, KeyboardInterrupt):
                raise
            except BaseException as error:
                message = f"Exception in callback {handle._callback}"
                self.call_exception_handler({"message": message, "exception": error})
            if self._failure is not None:
                raise self._failure
        self.turns += 1
        self._turns_at_once += 1
        if self.turns > self._max_turns or self._turns_at_once > self.max_turns_at_once:
            raise Livelock(f"{self.turns} turns, {self._turns_at_once} at {self._now_s:.6f} s")
        if self.after_turn is not None and ran:
            self.after_turn(ran)

    def _drop_cancelled(self) -> None:
        timers = self._timers
        if self._timer_cancelled_count > _PURGE_AT < len(timers) / 2:
            timers[:] = [entry for entry in timers if not entry[2]._cancelled]
            heapq.heapify(timers)
            self._timer_cancelled_count = 0
        while timers and timers[0][2]._cancelled:
            heapq.heappop(timers)[2]._scheduled = False
            self._timer_cancelled_count -= 1

    def _collect_due(self) -> None:
        self._drop_cancelled()
        ready, timers = self._ready, self._timers
        if not ready:
            if not timers:
                raise Deadlock(f"nothing is ready and no timer is set at {self._now_s:.6f} s")
            self._jump(timers[0][0])
        now_s = self._now_s
        while timers and timers[0][0] <= now_s:
            timer = heapq.heappop(timers)[2]
            timer._scheduled = False
            ready.append(timer)

    def _jump(self, when_s: float) -> None:
        if when_s > self.end_s:
            raise VirtualTimeout(f"not done after {self.end_s} virtual seconds")
        if when_s > self._now_s:
            self._now_s = when_s
            self._turns_at_once = 0

    # -- the interface of asyncio --------------------------------------------------------------

    def call_soon(
        self,
        callback: Callable[[*Arguments], object],
        *args: *Arguments,
        context: Context | None = None,
    ) -> asyncio.Handle:
        handle = _Handle(self._now_s, callback, args, self, context)
        if not self._disposing:
            self._ready.append(handle)
        return handle

    def call_at(
        self,
        when: float,
        callback: Callable[[*Arguments], object],
        *args: *Arguments,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        if self._now_s < when < self._now_s + MIN_DELAY_S:
            when = self._now_s + MIN_DELAY_S
        timer = _Handle(when, callback, args, self, context)
        if not self._disposing:
            self._timer_count += 1
            heapq.heappush(self._timers, (when, self._timer_count, timer))
            timer._scheduled = True
        return timer

    def call_later(
        self,
        delay: float,
        callback: Callable[[*Arguments], object],
        *args: *Arguments,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self._now_s + delay, callback, *args, context=context)

    call_soon_threadsafe = call_soon
    """The same, because there is only one thread."""

    def call_outside(
        self, delay_s: float, callback: Callable[[*Arguments], object], *args: *Arguments
    ) -> None:
        """Call ``callback`` outside all processes, even if the present one ends."""
        self.call_at(self._now_s + delay_s, callback, *args, context=self._outside)

    def create_task(
        self,
        coro: Coroutine[Any, Any, Any],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> SimTask:
        """A task factory cannot create a ``SimTask``. Any factory stands for the eager one."""
        eager = {} if self.get_task_factory() is None else {"eager_start": True}
        return self.new_task(coro, name, context=context, **eager)

    def new_task(
        self, work: Coroutine[Any, Any, Any], name: str | None = None, **options: Any
    ) -> SimTask:
        self._task_count += 1
        number = self._task_count
        return SimTask(work, number, loop=self, name=name or f"task-{number}", **options)

    def run_in_executor(
        self, executor: object, func: Callable[[*Arguments], Value], *args: *Arguments
    ) -> asyncio.Future[Value]:
        raise SimulationError("blocking work goes to an Executor: the loop has no threads")

    def _asyncgen_finalizer_hook(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Close a dropped generator. The base class would leave a warning if its process ends."""
        self._asyncgens.discard(generator)
        if not self.is_closed():
            self.call_soon(lambda: self.create_task(generator.aclose()))

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """End the run with an unhandled error, after the present callback."""
        message = str(context.get("message"))
        if message.startswith("Future exception was never retrieved"):
            # The caller that waited for this result has ended.
            return
        if self._failure is None and not self._disposing:
            error = context.get("exception")
            self._failure = UnhandledError(f"{message} (in {context.get('task')}): {error!r}")
            self._failure.__cause__ = error

    # -- processes -----------------------------------------------------------------------------

    def resume(self, process: Process) -> None:
        self._ready.extend(process.resume())

    def spawn(self, process: Process, work: Coroutine[Any, Any, Any], name: str) -> SimTask:
        """Run ``work`` as a task of ``process``. If it fails, the run fails."""
        # Never eager, because the process may be paused.
        task = self.new_task(work, f"{process.name}/{name}", context=process.context())
        task.add_done_callback(self._spawned_ended)
        return task

    def _spawned_ended(self, task: "asyncio.Task[Any]") -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.call_exception_handler(
                {"message": "a process failed", "exception": error, "task": task.get_name()}
            )

    def dispose(self) -> None:
        """Close all pending coroutines in a fixed order, and then the loop.

        Otherwise the garbage collector would close them at an arbitrary time.
        """
        self._disposing = True
        pending: list[Any] = [task for task in asyncio.all_tasks(self) if not task.done()]
        outer = events._get_running_loop()
        events._set_running_loop(_EndedLoop())
        # What an asynchronous generator awaits is not closed with its task, but freed here.
        hook, sys.unraisablehook = sys.unraisablehook, lambda _: None
        for task in sorted(pending, key=lambda each: each.number):
            task._log_destroy_pending = False
            # A finally block may await, use objects that no longer work, or create a coroutine that
            # can no longer be started.
            with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
                try:
                    task.get_coro().close()
                except BaseException as error:
                    _free_frames(error)
        sys.unraisablehook = hook
        events._set_running_loop(outer)
        self._ready.clear()
        self._timers.clear()
        SCHEDULERS.pop(self, None)
        self.close()
