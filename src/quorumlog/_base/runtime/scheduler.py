"""One queue for all work in an event loop that can wait.

asyncio runs every ready task in each iteration, and a write needs several iterations. So long work
is divided into *steps*, with :func:`defer` or :func:`defer_if_long` before each. All steps together
get a *slice* of a millisecond, and then the loop runs a few iterations without them. These take
microseconds if nothing else happens. Code that calls neither function, such as Raft, comes first.

A *flow* is one class of work for one client. The flows get the slices in rotation, however many
tasks each has. docs/design/scheduling.md has the reasons.
"""

import asyncio
from collections.abc import Callable, Hashable
from contextvars import Context, ContextVar
from enum import StrEnum
from itertools import chain
from time import perf_counter, thread_time
from typing import Any, Final
from weakref import WeakKeyDictionary

SLICE_S: Final = 0.001
"""A step should take no longer, because nothing interrupts it."""
_SHORT_S: Final = 0.0005
"""A request that needs more than this at a stretch is long work."""
_URGENT_ITERATIONS: Final = 6
"""Between two slices. A write is received, synced and answered in fewer."""
_URGENT_PER_DEFERRED: Final = 2
"""In a loop that is never idle, urgent work gets this many times the time of all steps."""
_MAX_SLICE_S: Final = 0.02
"""Slices grow with the iterations of an overloaded loop, so that the steps keep their share."""


class Work(StrEnum):
    """The classes of work that can wait. The values are labels of metrics."""

    READ = "read"
    """Reads before the end of a log, and their conversion: replays, event streams, backlogs."""
    BULK_WRITE = "bulk_write"
    REQUEST = "request"
    """Other long requests, such as a list of all groups, or a scrape of the metrics."""
    CATCH_UP = "catch_up"
    """What a replica, table or index does to reach the end of its log."""
    MAINTENANCE = "maintenance"
    """What the node does unasked: retention, compaction, uploads, opening partitions."""


CLIENT: Final[ContextVar[Hashable]] = ContextVar("quorumlog_client", default=None)
"""The client that the present task works for. Each port sets it. None is the node itself."""


async def defer(work: Work) -> None:
    """Wait until the calling task may do a step. Other tasks may change any state meanwhile.

    A task that is in a step continues at once while the slice lasts. The step ends when the task
    waits for anything.
    """
    scheduler = scheduler_of_loop()
    if not scheduler.has_time_left():
        await scheduler.wait(work)


async def defer_if_long(work: Work) -> None:
    """As :func:`defer`, for a loop that is usually short, and then urgent: the task waits only once
    it has run for half a millisecond since its first call in this iteration of the event loop."""
    scheduler = scheduler_of_loop()
    if scheduler.has_run_long():
        await scheduler.wait(work)


class _Step:
    """A step that waits or runs. ``call`` is done when its task is woken."""

    __slots__ = ("call", "flow", "is_called", "work")
    call: "asyncio.Future[None]"

    def __init__(self, work: Work) -> None:
        self.work = work
        self.flow = (work, CLIENT.get())
        self.is_called = False


class _Flow:
    """The waiting steps of one client and class, and their time since the flow was last."""

    __slots__ = ("steps", "used_s")

    def __init__(self) -> None:
        self.steps: dict[_Step, None] = {}
        self.used_s = 0.0


class Scheduler:
    """The queue of one event loop.

    Attributes:
        cpu_s: the CPU time of the steps of each class.
        waited_s: the time that they have waited in the queue.
    """

    def __init__(self, now_s: Callable[[], float] = perf_counter) -> None:
        self._now_s = now_s
        self.cpu_s = dict.fromkeys(Work, 0.0)
        self.waited_s = dict.fromkeys(Work, 0.0)
        self._usual_step_s = dict.fromkeys(Work, SLICE_S)
        self._flows: dict[tuple[Work, Hashable], _Flow] = {}
        """The flows that have waiting steps, in the order in which they will run."""
        self._running: _Step | None = None
        self._began_s = self._began_cpu_s = 0.0
        self._left_s = SLICE_S
        """The rest of the slice, when the running step began."""
        self._is_active = False
        """One of the callbacks below is scheduled, and will see a new step."""
        self._urgent_task_id = 0
        self._urgent_since_s = 0.0
        # The callbacks work for all tasks, and must not keep the variables of one.
        self._context = Context()

    def urgent_cpu_s(self) -> float:
        """The CPU time of the loop's thread outside of steps."""
        total_s = thread_time() if self._running is None else self._began_cpu_s
        return total_s - sum(self.cpu_s.values())

    def has_time_left(self) -> bool:
        """Whether the calling task is in a step, and the slice has not ended."""
        return self._running is not None and self._now_s() - self._began_s < self._left_s

    def has_run_long(self) -> bool:
        """Whether the calling task has to wait, see :func:`defer_if_long`."""
        if self._running is not None:
            return not self.has_time_left()
        task_id = id(asyncio.current_task())
        if task_id == self._urgent_task_id:
            return self._now_s() - self._urgent_since_s >= _SHORT_S
        if not self._urgent_task_id:
            self._soon(self._forget_urgent_task)
        self._urgent_task_id, self._urgent_since_s = task_id, self._now_s()
        return False

    async def wait(self, work: Work) -> None:
        """Queue a step, and return when it begins."""
        loop = asyncio.get_running_loop()
        step, queued_s = _Step(work), self._now_s()
        steps = self._flows.setdefault(step.flow, _Flow()).steps
        steps[step] = None
        try:
            # A step that is called may find the slice used up. It keeps its place then.
            while not (step.is_called and self._left_s > 0):
                step.call = loop.create_future()
                if not self._is_active:
                    self._is_active = True
                    self._soon(self._call_steps)
                await step.call
        finally:
            del steps[step]
            if not steps:
                del self._flows[step.flow]
        self._running, self._began_s, self._began_cpu_s = step, self._now_s(), thread_time()
        self.waited_s[work] += self._began_s - queued_s

    def _call_steps(self) -> None:
        """Wake the tasks of as many steps as usually fit into the rest of the slice."""
        self._is_active = False
        planned_s = 0.0
        for step in chain.from_iterable(flow.steps for flow in self._flows.values()):
            if step.call.done():
                continue  # it was cancelled, and its task has not run since
            self._is_active = step.is_called = True
            # Callbacks run in order, so the second one runs as soon as the task waits again.
            step.call.set_result(None)
            self._soon(self._end_step, step)
            planned_s += self._usual_step_s[step.work]
            if planned_s >= self._left_s:
                break
        if self._is_active:
            self._soon(self._after_steps)
        else:
            self._left_s = SLICE_S

    def _end_step(self, step: _Step) -> None:
        step.is_called = False
        if self._running is not step:
            return
        self._running = None
        took_s = self._now_s() - self._began_s
        self._left_s -= took_s
        self.cpu_s[step.work] += thread_time() - self._began_cpu_s
        self._usual_step_s[step.work] = (self._usual_step_s[step.work] + took_s) / 2
        flow = self._flows.get(step.flow)
        if flow is not None:
            flow.used_s += took_s
            if flow.used_s >= SLICE_S:
                flow.used_s = 0.0
                self._flows[step.flow] = self._flows.pop(step.flow)

    def _after_steps(self) -> None:
        if self._left_s > 0:
            self._call_steps()
        else:
            self._soon(self._leave_to_urgent_work, self._now_s(), _URGENT_ITERATIONS)

    def _leave_to_urgent_work(self, since_s: float, iterations: int) -> None:
        earned_s = (self._now_s() - since_s) / _URGENT_PER_DEFERRED
        if iterations > 1 and earned_s < SLICE_S:
            self._soon(self._leave_to_urgent_work, since_s, iterations - 1)
        else:
            self._left_s = min(max(earned_s, SLICE_S), _MAX_SLICE_S)
            self._call_steps()

    def _forget_urgent_task(self) -> None:
        self._urgent_task_id = 0

    def _soon(self, callback: Callable[..., None], *arguments: Any) -> None:
        asyncio.get_running_loop().call_soon(callback, *arguments, context=self._context)


SCHEDULERS: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, Scheduler]()
"""Nodes that share an event loop share its time. The simulator enters one with a virtual clock."""


def scheduler_of_loop() -> Scheduler:
    """The scheduler of the running event loop."""
    loop = asyncio.get_running_loop()
    scheduler = SCHEDULERS.get(loop)
    if scheduler is None:
        _forget_closed_loops()
        scheduler = SCHEDULERS[loop] = Scheduler()
    return scheduler


def _forget_closed_loops() -> None:
    """A waiting step refers to its loop, so the weak key alone would never release that loop."""
    for reference in SCHEDULERS.keyrefs():  # a copy, because other threads add their loops
        loop = reference()
        if loop is not None and loop.is_closed():
            SCHEDULERS.pop(loop, None)
