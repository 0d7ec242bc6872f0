"""The scheduler for the jobs of a queue (``handlers/runner.py``).

The cluster keeps the order, the attempts and the delays of jobs. So this only takes a job for each
free slot, and settles it by the result of its call (``handlers/policy.py``):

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

A handler does not wait for the outcome of its previous job to be replicated.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Hashable
from math import inf
from typing import Any, Final, Protocol

from quorumlog._base.runtime.logger import get_logger, text_of
from quorumlog._base.runtime.metrics import Histogram
from quorumlog._shared.handlers.calls import Call, CallSetup, StopEvent, late_message
from quorumlog._shared.handlers.defaults import LAST_COMMIT_S
from quorumlog._shared.handlers.failures import is_personal, name_input, reason_of, unwrapped
from quorumlog._shared.handlers.options import WorkOptions
from quorumlog._shared.handlers.policy import Cause, Decision, FailurePolicy, PostponedLog
from quorumlog._shared.handlers.runner import CallBack, Scheduler
from quorumlog._shared.handlers.threads import Activity
from quorumlog.client.groups.jobs import Delivery, Reject, postponed, rejected, released
from quorumlog.client.groups.joining import GroupServices
from quorumlog.client.groups.session import ACCEPTED, GIVEN_BACK, Outcome, Session
from quorumlog.errors import UndecodableValue

_log = get_logger(__name__)

_MAX_SPREAD_S: Final = 60.0


class KeyOrder:
    """Keeps the calls of one key apart in a consumer of an ordered queue, also across two ``work``.

    The cluster delivers a job again as soon as it is given back, or its lease is lost. The earlier
    call may still be running then, and would write after the later jobs of its key.
    """

    def __init__(self) -> None:
        self._calls: dict[Hashable, dict[Activity, Session | None]] = {}
        """By partition and key, each with the session of its job while it is in flight."""

    def add(self, call: "JobCall") -> None:
        if call.job.key is not None:
            self._calls.setdefault(_key_of(call.job), {})[call.activity] = call.job._session

    def remove(self, call: "JobCall") -> None:
        """A call that has not succeeded stays for as long as it runs."""
        key = _key_of(call.job)
        if (calls := self._calls.get(key)) is not None:
            calls[call.activity] = None
            if call.has_succeeded():
                del calls[call.activity]
            self._forget_ended(key)

    def forget_ended(self) -> None:
        for key in list(self._calls):
            self._forget_ended(key)

    def blocker_of(self, job: Delivery[Any]) -> Activity | None:
        for activity, session in self._calls.get(_key_of(job), {}).items():
            # Then its handler or an operator has settled the earlier job on purpose.
            is_passed = session is job._session and activity.is_open
            if activity.is_running and not is_passed:
                return activity
        return None

    def _forget_ended(self, key: Hashable) -> None:
        calls = self._calls.pop(key)
        if kept := {it: session for it, session in calls.items() if session or it.is_running}:
            self._calls[key] = kept


def _key_of(job: Delivery[Any]) -> Hashable:
    return job.partition, job.key


class JobCall(Call):
    """A call for one job, so that each job has its own context variables and outputs."""

    def __init__(self, job: Delivery[Any], setup: CallSetup) -> None:
        super().__init__([job], setup)
        self.job = job
        job._outputs = self.outputs

    def begin(self, now_s: float) -> None:
        """Other handlers may have run since the job was taken."""
        if self.job.is_held and not self._setup.is_stopped:
            super().begin(now_s)
        else:
            self.is_cut_off = True


class _Queue(Protocol):
    """The part of ``AsyncQueue`` that ``work`` needs."""

    _services: GroupServices
    _key_order: KeyOrder | None
    _job_durations: Histogram | None
    _schedulers: "dict[JobScheduler, None]"

    @property
    def is_stopped(self) -> bool: ...

    def _poll(self, kind: Callable[..., Delivery[Any]]) -> Delivery[Any] | None: ...


class JobScheduler(Scheduler[JobCall]):
    """One call of a queue's ``work``. Each job that it takes is settled before :meth:`close` has
    returned."""

    def __init__(
        self, queue: _Queue, kind: Callable[..., Delivery[Any]], options: WorkOptions
    ) -> None:
        """``kind`` creates the jobs that the handler gets."""
        self.options = options
        self.keeps_order = queue._key_order is not None
        self._queue = queue
        self._kind = kind
        self._order = queue._key_order
        self._services = services = queue._services.readers
        has_outage = services.nodes.outages.any_within
        rng = queue._services.tables.rng
        self._policy = FailurePolicy(options, rng, has_outage, has_other_takers=True)
        self._postponed = PostponedLog(options)
        self._blocked: dict[Delivery[Any], None] = {}
        """The jobs that wait for an earlier call of their key. They have no slot."""
        self._unblocked: deque[Delivery[Any]] = deque()
        self._succeeded: list[JobCall] = []
        """In threads, since the last :meth:`update`."""
        self._spread_until_s = -inf
        self._postponed_at_s = inf
        """The first "not now" since the last success. The cluster does not count those of a job."""

    def call_setup(self, stop: StopEvent | None) -> CallSetup:
        services = self._services
        return CallSetup(self._queue, stop, services.outputs.shared, None, services.now_s)

    def start(self, call_back: CallBack) -> None:
        if self._order is not None:
            self._order.forget_ended()
        self._queue._schedulers[self] = None
        self.wake()

    # -- for the queue -------------------------------------------------------------------------

    def wake(self) -> None:
        """Jobs have arrived, or the queue has an error or is stopped."""
        asyncio.get_running_loop().call_soon(self.runner.dispatch)

    @property
    def wanted_count(self) -> int:
        """The number of jobs that handlers wait for."""
        runner = self.runner
        has_ended = runner.is_ending or runner.is_stopped or runner.is_cancelled
        return 0 if has_ended else runner.free_slots

    # -- choosing calls ------------------------------------------------------------------------

    def next_call(self, now_s: float) -> JobCall | float:
        while self.wanted_count:
            job = self._unblocked.popleft() if self._unblocked else self._queue._poll(self._kind)
            if job is None:
                break
            if self._order is not None and (blocker := self._order.blocker_of(job)) is not None:
                self._blocked[job] = None
                self.runner.start_reader(self._unblock_after(blocker, job))
                continue
            call = JobCall(job, self.runner.call_setup)
            if self._order is not None:
                self._order.add(call)
            return call
        return inf

    async def _unblock_after(self, blocker: Activity, job: Delivery[Any]) -> None:
        await blocker.wait()
        del self._blocked[job]
        self._unblocked.append(job)
        self.runner.dispatch()

    # -- after a call --------------------------------------------------------------------------

    def note_success(self, call: JobCall) -> bool:
        self._succeeded.append(call)
        return True

    def update(self) -> None:
        if self._succeeded:
            succeeded, self._succeeded = self._succeeded, []
            for call in succeeded:
                self._send_outcome(call)
                self.remove(call)

    async def settle(self, call: JobCall) -> None:
        if self._order is not None and call.job.key is not None and call.error is not None:
            # Another consumer may get the next attempt.
            await call.activity.wait(gives_up=lambda: call.is_cut_off or self.runner.is_cancelled)
        self._send_outcome(call)

    def remove(self, call: JobCall) -> None:
        _settle(call.job, GIVEN_BACK)
        if self._order is not None:
            self._order.remove(call)

    def _send_outcome(self, call: JobCall) -> None:
        if (durations := self._queue._job_durations) is not None and call.has_begun:
            durations.observe(call.duration_s)
        _settle(call.job, self._outcome_of(call))

    def _outcome_of(self, call: JobCall) -> Outcome:
        is_cut_off = call.is_cut_off or self.runner.is_cancelled
        if call.is_refused:
            self.runner.end(call.error)
            return GIVEN_BACK
        if call.error is not None:
            return self._after_error(call, call.error, is_cut_off=is_cut_off)
        if is_cut_off:
            return GIVEN_BACK
        self._postponed_at_s = inf
        return ACCEPTED

    def _after_error(self, call: JobCall, raised: BaseException, *, is_cut_off: bool) -> Outcome:
        """Log the error of a handler, and return the outcome."""
        job, error = call.job, unwrapped(raised)
        if isinstance(error, Reject):
            return rejected(text_of(error))
        if isinstance(error, asyncio.CancelledError) and is_cut_off:
            return GIVEN_BACK
        # An error about another record is ordinary.
        is_undecodable = isinstance(error, UndecodableValue) and error.record is job.record
        decision = self._policy.decide(raised, call.duration_s, is_undecodable=is_undecodable)
        where = f"record {job.topic}/{job.partition}@{job.offset}"
        if decision.ends_work:
            name_input(raised, where)
            self.runner.end(raised)
        if decision.cause is Cause.NOT_NOW:
            if decision.ends_work:
                return GIVEN_BACK
            self._postponed.note(where, raised)
            return postponed(self._not_now_s(decision, call.duration_s), self._reason(job, error))
        describe = self.options.describe
        _log.warning("job_failed", job=repr(job), error="", exc_info=raised, describe=describe)
        if is_cut_off:
            return GIVEN_BACK
        if decision.cause is Cause.REJECTED:
            return rejected(str(error))
        return released(self._policy.delay_s(decision, job.attempt, 0), self._reason(job, error))

    def _not_now_s(self, decision: Decision, duration_s: float) -> float:
        """A queue delivers its oldest jobs first. So postponed ones are spread out, until they take
        only half of the handlers' time."""
        options, now_s = self.options, self.runner.now_s()
        self._postponed_at_s = min(self._postponed_at_s, now_s)
        spread_s = max(self._spread_until_s - now_s, 0) + 2 * duration_s / options.concurrency
        spread_s = min(spread_s, options.max_retry_delay_s, _MAX_SPREAD_S)
        self._spread_until_s = now_s + spread_s
        return max(self._policy.delay_s(decision, 0, now_s - self._postponed_at_s), spread_s)

    def _reason(self, job: Delivery[Any], error: BaseException) -> str:
        timeout_s = self.options.timeout_s
        if timeout_s is not None and text_of(error) == late_message(timeout_s):
            return text_of(error)
        if isinstance(error, SystemExit) and not is_personal(job.headers):
            return f"RuntimeError: the handler has called sys.exit({text_of(error)})"
        return reason_of(error, job.headers)

    # -- the end of the work -------------------------------------------------------------------

    async def drain(self) -> None:
        self._services.outputs.shutdown.begin(self.options.grace_s + LAST_COMMIT_S)
        await self.runner.until(lambda: not self.runner.calls, self.options.grace_s)

    def cut_off(self) -> None:
        for call in self.runner.calls:
            self.runner.cut_off(call)

    def close(self) -> None:
        """Some handlers may have outlasted their cancellation."""
        del self._queue._schedulers[self]
        with self.runner.lock:
            for call in self.runner.calls:
                self.remove(call)
        for job in (*self._blocked, *self._unblocked):
            _settle(job, GIVEN_BACK)


def _settle(job: Delivery[Any], outcome: Outcome) -> None:
    """The handler may have accepted, released or rejected the job itself."""
    if not job.is_settled:
        job._settle_soon(outcome)
