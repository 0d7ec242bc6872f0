"""Runs a handler for the jobs of a queue consumer: the loop behind ``queue.work``.

A *job* is a record that a queue has delivered. The runner has ``concurrency`` tasks. Each takes a
job, calls the handler, and settles the job with an *outcome* (``handlers/policy.py``):

====================================  ========================================================
the handler                           the job is
====================================  ========================================================
returns                               accepted
raises ``Reject``, or cannot decode   rejected: it becomes a dead letter
raises another error, or is too slow  released: it is delivered again after a growing delay
raises ``RetryLater``, or an outage   postponed: given back with a delay
is cut off at the end of the work     given back: this attempt does not count
meets the loss of a recovery          given back, and the work ends with that error
====================================  ========================================================

The work ends in three steps: idle tasks are cancelled, running handlers get ``grace_s`` to finish,
and those that remain are *cut off* by a cancellation.

A *dead letter* is a record in the queue's topic for failed jobs. The runner runs in the event loop
of the client. The blocking client uses it too, with a ``handler`` that passes each job to a thread
(``client/blocking/queue.py``).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from math import inf
from time import perf_counter
from typing import Any, Final, Generic, cast

from quorumlog._base.runtime import affinity
from quorumlog._base.runtime.logger import get_logger, text_of
from quorumlog._base.runtime.metrics import Histogram
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.handlers.failures import is_personal, name_input, reason_of, unwrapped
from quorumlog._shared.handlers.options import HANDLER
from quorumlog._shared.handlers.policy import Blame, FailurePolicy, Judgement, PostponedLog
from quorumlog._shared.handlers.timeouts import late_message
from quorumlog.client.groups.jobs import J, Reject, postponed, rejected, released
from quorumlog.client.groups.session import ACCEPTED, GIVEN_BACK, Outcome
from quorumlog.client.shutdown import Shutdown
from quorumlog.errors import ConfigError, UndecodableValue
from quorumlog.tracing import hooks

_log = get_logger(__name__)

DEFAULT_GRACE_S: Final = 25.0
"""Less than the 30 s after which Kubernetes kills a container."""
_MAX_SPREAD_S: Final = 60.0


class JobRunner(Generic[J]):
    """The tasks that run the jobs of one call of ``work``.

    Each job begins with the context variables with which the runner was created. A new task for
    each job would double the cost of a job. So a task serves many, and is replaced only if a
    handler has changed a variable, or has cancelled the task.

    A handler does not wait for the outcome of its previous job to be replicated.
    """

    def __init__(
        self,
        get: Callable[[], Awaitable[J]],
        handler: Callable[[J], Awaitable[object]],
        check: Callable[[str, object], object],
        policy: FailurePolicy,
        durations: Histogram | None,
        shutdown: Shutdown,
    ) -> None:
        """Prepare the work, which ``run`` begins.

        Args:
            get: waits for the next job. It raises StopAsyncIteration to end the work.
            check: gets the result of a handler. It raises ConfigError if that shows that the
                handler has not run, as a generator does.
            durations: the metric for the time that the handler takes.
        """
        self._durations = durations
        self._shutdown = shutdown
        self._get = get
        self._handler = handler
        self._check = check
        self._policy = policy
        self._options = policy.options
        self._postponed = PostponedLog(policy.options)
        self._spread_until_s = -inf
        self._postponed_at_s = inf
        """The first "not now" since the last success. The cluster does not count those of a job."""
        self._context = copy_context()
        self._tasks: dict[asyncio.Task[Any], J | None] = {}
        """The job of each task. None: it waits for one."""
        self._error: BaseException | None = None
        self._stopping = asyncio.Event()
        self._ends: list[asyncio.Task[Any]] = []
        """The tasks that wait for a reason to stop."""

    def stop(self) -> None:
        """Begin no further job. Only in the event loop."""
        self._stopping.set()

    async def run(self, *stops: asyncio.Event) -> BaseException | None:
        """Return after :meth:`stop` or one of ``stops``, when the handlers have ended.

        Returns the error that has ended the work instead, for the caller to raise: SystemExit and
        KeyboardInterrupt would end the event loop here.
        """
        stops = (self._stopping, *stops)
        if any(event.is_set() for event in stops):
            return None
        self._loop = asyncio.get_running_loop()
        for _ in range(self._options.concurrency):
            self._start()
        self._ends = [start_task(event.wait()) for event in stops]
        # Only a cancellation ends this one, so it also shows a shutdown during the grace period.
        self._ends.append(start_task(asyncio.Event().wait()))
        try:
            await asyncio.wait(self._ends, return_when=asyncio.FIRST_COMPLETED)
            self._shutdown.begin(self._options.grace_s)
            self.stop()
            for task, job in self._tasks.items():
                if job is None:
                    task.cancel()
            if self._tasks:
                await asyncio.wait(list(self._tasks), timeout=self._options.grace_s)
        finally:
            await self._cut_off([*self._ends, *self._tasks])
        return self._error

    def _is_cutting_off(self) -> bool:
        """Whether the handlers were cancelled: by this runner, or by a shutdown of all tasks."""
        return self._ends[-1].cancelling() > 0

    async def _cut_off(self, tasks: list["asyncio.Task[Any]"]) -> None:
        self.stop()
        for task in tasks:
            task.cancel()
        try:
            await asyncio.wait(tasks)
        finally:
            # If this was cancelled too, some handlers have not ended.
            for job in self._tasks.values():
                if job is not None and not job.is_settled:
                    job._settle_soon(GIVEN_BACK)

    def _start(self) -> None:
        context = self._context.copy()
        self._tasks[start_task(self._serve(context), self._loop, context=context)] = None

    def _fail(self, error: BaseException) -> None:
        if self._error is None:
            self._error = error
        self.stop()

    async def _serve(self, context: Context) -> None:
        """Run one job after the other. If the task ends before the work does, start another one."""
        task = cast("asyncio.Task[Any]", asyncio.current_task())
        variables = list(context.items())
        try:
            while not self._stopping.is_set():
                self._tasks[task] = job = await self._get()
                began_s = perf_counter()
                outcome = await self._outcome_of(job)
                if self._durations is not None:
                    self._durations.observe(perf_counter() - began_s)
                # The handler may have accepted, released or rejected the job itself.
                if not job.is_settled:
                    job._settle_soon(outcome)
                self._tasks[task] = None
                # The next job must not inherit a cancellation or a variable from this handler.
                if task.cancelling() or len(context) != len(variables):
                    break
                if variables and any(context[name] is not value for name, value in variables):
                    break
        except asyncio.CancelledError:
            pass
        except StopAsyncIteration:
            self.stop()
        except Exception as error:
            self._fail(error)
        del self._tasks[task]
        if not (self._stopping.is_set() or self._is_cutting_off()):
            self._start()

    async def _outcome_of(self, job: J) -> Outcome:
        """Call the handler, and return what becomes of ``job``."""
        # If the handler forks, the child returns here too. It must exit, and not take further jobs.
        forks = affinity.forks()
        began_s = self._loop.time()
        try:
            with hooks.tracer.process(job), job._collecting_outputs():
                result = await self._handler(job)
        except BaseException as error:
            if affinity.forks() != forks:
                affinity.exit_child(error)
            if self._loop.is_closed():
                raise  # the garbage collector closes this coroutine
            return self._after_error(job, error, self._loop.time() - began_s)
        if affinity.forks() != forks:
            affinity.exit_child(None)
        # A handler that catches its cancellation returns without having finished.
        if self._is_cutting_off():
            return GIVEN_BACK
        if result is not None:
            try:
                self._check(HANDLER, result)
            except ConfigError as error:
                self._fail(error)
                return GIVEN_BACK
        self._postponed_at_s = inf
        return ACCEPTED

    def _after_error(self, job: J, raised: BaseException, duration_s: float) -> Outcome:
        """Log the error of a handler, and return the outcome."""
        error = unwrapped(raised)
        # An error about another record is ordinary.
        is_undecodable = isinstance(error, UndecodableValue) and error.record is job.record
        judgement = self._policy.judge(raised, duration_s, is_undecodable=is_undecodable)
        where = f"record {job.topic}/{job.partition}@{job.offset}"
        if isinstance(error, Reject):
            return rejected(text_of(error))
        if isinstance(error, asyncio.CancelledError) and self._is_cutting_off():
            return GIVEN_BACK
        if judgement.ends_work:
            name_input(raised, where)
            self._fail(raised)
        if judgement.blame is Blame.NOT_NOW:
            if judgement.ends_work:
                return GIVEN_BACK
            self._postponed.note(where, raised)
            return postponed(self._not_now_s(judgement, duration_s), self._reason(job, error))
        describe = self._options.describe
        _log.warning("job_failed", job=repr(job), error="", exc_info=raised, describe=describe)
        if self._is_cutting_off():
            return GIVEN_BACK
        if judgement.blame is Blame.REJECTED:
            return rejected(str(error))
        return released(self._policy.delay_s(judgement, job.attempt, 0), self._reason(job, error))

    def _not_now_s(self, judgement: Judgement, duration_s: float) -> float:
        """A queue delivers its oldest jobs first. So postponed ones are spread out, until they take
        only half of the handlers' time."""
        options, now_s = self._options, self._loop.time()
        self._postponed_at_s = min(self._postponed_at_s, now_s)
        spread_s = max(self._spread_until_s - now_s, 0) + 2 * duration_s / options.concurrency
        spread_s = min(spread_s, options.max_retry_delay_s, _MAX_SPREAD_S)
        self._spread_until_s = now_s + spread_s
        return max(self._policy.delay_s(judgement, 0, now_s - self._postponed_at_s), spread_s)

    def _reason(self, job: J, error: BaseException) -> str:
        if (limit_s := self._options.timeout_s) is not None and text_of(error) == late_message(
            limit_s
        ):
            return text_of(error)
        if isinstance(error, SystemExit) and not is_personal(job.headers):
            return f"RuntimeError: the handler has called sys.exit({text_of(error)})"
        return reason_of(error, job.headers)
