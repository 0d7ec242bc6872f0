"""The one policy for the failures of handlers: of consumers, subscriptions and queues."""

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

from quorumlog._base.runtime.backoff import delay_after
from quorumlog._base.runtime.logger import get_logger, text_of
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._shared.handlers.failures import Rejection, causes, postponement, unwrapped
from quorumlog._shared.handlers.options import WorkOptions
from quorumlog.errors import (
    AssignmentLost,
    Closed,
    DiskFull,
    HistoryLost,
    OutcomeUnknown,
    OutOfOrderSequence,
    PermissionDenied,
    StaleFencingToken,
    TopicRecreated,
    Unavailable,
    UndecodableEvent,
    UnknownTopic,
    UnreviewedLoss,
)

_log = get_logger(__name__)

MAX_NOT_NOW_S: Final = 10.0
"""Handlers notice the end of an outage within this time, unless ``retry_delay_s`` is longer."""

_UNSERVED: Final = (Unavailable, OutcomeUnknown, AssignmentLost, DiskFull, OutOfOrderSequence)
"""With these, a client reports an outage itself. It may be another client of the program."""
_LOSSES: Final = (HistoryLost, UnreviewedLoss)
_SETUP_ERRORS: Final = (Closed, StaleFencingToken, PermissionDenied, UnknownTopic, TopicRecreated)


def is_unserved(error: BaseException) -> bool:
    return any(isinstance(each, _UNSERVED) for each in causes(error))


class Cause(Enum):
    """Why a call has not finished its input, and what that costs the input."""

    FAILED = "failed"
    """One attempt."""
    REJECTED = "rejected"
    """All attempts."""
    NOT_NOW = "not_now"
    """Nothing."""


class Decision(NamedTuple):
    """``delay_s`` is the one that the handler has asked for."""

    cause: Cause
    ends_work: bool = False
    delay_s: float | None = None
    is_outage: bool = False


@dataclass(frozen=True, slots=True)
class FailurePolicy:
    """Decides what an exception of a handler means. The flags are where queues differ.

    Attributes:
        has_outage: whether the cluster has failed to serve the client in the last seconds given.
        waits_for_cluster: otherwise an outage ends the work.
        has_other_takers: the next attempt may be made by another process, with another setup or
            newer event types. So errors of these are ordinary failures.
    """

    options: WorkOptions
    rng: random.Random
    has_outage: Callable[[float], bool]
    waits_for_cluster: bool = True
    has_other_takers: bool = False

    def decide(
        self, raised: BaseException, duration_s: float, *, is_undecodable: bool = False
    ) -> Decision:
        """``is_undecodable``: the codec has failed for the handler's own record."""
        error, found = unwrapped(raised), list(causes(raised))

        def has(*kinds: type[BaseException]) -> bool:
            return any(isinstance(each, kinds) for each in found)

        if not isinstance(error, Exception | asyncio.CancelledError):
            return Decision(Cause.FAILED, ends_work=not self.options.survives)
        if (later := postponement(error)) is not None:
            return Decision(Cause.NOT_NOW, delay_s=later.delay_s)
        is_unknown_event = isinstance(error, UndecodableEvent) and not self.has_other_takers
        if isinstance(error, Rejection) or is_undecodable or is_unknown_event:
            return Decision(Cause.REJECTED)
        if has(*_LOSSES) or (has(*_SETUP_ERRORS) and not self.has_other_takers):
            return Decision(Cause.NOT_NOW, ends_work=True)
        # A time limit says nothing about who was slow. The cluster was, unless it has left the
        # handler half of its time.
        is_timeout = has(TimeoutError, asyncio.CancelledError)
        if is_unserved(error) or (is_timeout and self.has_outage(duration_s / 2)):
            return Decision(Cause.NOT_NOW, ends_work=not self.waits_for_cluster, is_outage=True)
        return Decision(Cause.FAILED)

    def delay_s(self, decision: Decision, attempts: int, postponed_s: float) -> float:
        """The time until the next call. ``postponed_s``: for how long it has been "not now"."""
        options = self.options
        # The jitter keeps records that have failed together from coming back together.
        jitter = self.rng.uniform(1.0, 1.2)
        if decision.cause is not Cause.NOT_NOW:
            return delay_after(attempts, options.retry_delay_s * jitter, options.max_retry_delay_s)
        if decision.delay_s is not None:
            return decision.delay_s
        grown_s = min(postponed_s + options.retry_delay_s, MAX_NOT_NOW_S) / jitter
        return min(max(options.retry_delay_s, grown_s), options.max_retry_delay_s)


class PostponedLog:
    """Logs few of the calls that say "not now", because all do during an outage."""

    def __init__(self, options: WorkOptions) -> None:
        self._options = options
        self._limit = RateLimit(MAX_NOT_NOW_S)

    def note(self, where: str, error: BaseException) -> None:
        if self._limit.allows(asyncio.get_running_loop().time()):
            later = postponement(error)
            reason = "" if later is None else text_of(later)
            _log.warning(
                "handler_postponed",
                input=where,
                reason=reason or self._options.describe(error.__context__ or error),
                suppressed=self._limit.take_suppressed(),
            )
