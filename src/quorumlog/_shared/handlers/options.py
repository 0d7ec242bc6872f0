"""The arguments of ``work``, and their checks."""

import asyncio
import inspect
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from quorumlog._base.runtime import callables, checks
from quorumlog._base.runtime.logger import error_text
from quorumlog._base.scalars import convert_fields
from quorumlog._shared.handlers.defaults import DEFAULT_BATCH_WAIT_S
from quorumlog._shared.handlers.failures import with_message
from quorumlog.errors import InvalidArgument
from quorumlog.protocol.job_headers import delay_ms

MAX_CONCURRENCY: Final = 10_000
HANDLER: Final = "the handler"


@dataclass(frozen=True, slots=True)
class WorkOptions:
    """The arguments that each ``work`` has.

    Attributes:
        survives: ``sys.exit`` and other errors that are no ``Exception`` do not end the work. The
            command ``quorumlog work`` sets this.
    """

    concurrency: int
    retry_delay_s: float
    max_retry_delay_s: float
    timeout_s: float | None
    grace_s: float
    log_messages: bool
    survives: bool = False

    def __post_init__(self) -> None:
        convert_fields(self)
        checks.number("concurrency", self.concurrency, 1, MAX_CONCURRENCY)
        delay_ms("retry_delay_s", self.retry_delay_s)
        delay_ms("max_retry_delay_s", self.max_retry_delay_s)
        checks.time_limit(self.timeout_s)
        checks.seconds("grace_s", self.grace_s)
        checks.flag("log_messages", self.log_messages)

    def describe(self, error: BaseException) -> str:
        """The error of a handler, for the log."""
        return with_message(error) if self.log_messages else error_text(error)


@dataclass(frozen=True, slots=True)
class RecordOptions(WorkOptions):
    """The further arguments of ``work`` for consumers and subscriptions."""

    batch_size: int | None = None
    batch_wait_s: float = DEFAULT_BATCH_WAIT_S
    max_attempts: int = 1

    def __post_init__(self) -> None:
        WorkOptions.__post_init__(self)
        if self.batch_size is not None:
            checks.number("batch_size", self.batch_size)
        checks.seconds("batch_wait_s", self.batch_wait_s)
        checks.number("max_attempts", self.max_attempts)


def _check_signature(handler: Callable[..., object]) -> None:
    """Raise InvalidArgument if ``handler`` cannot be called with one argument."""
    try:
        # A decorator may supply the other arguments of the function that it wraps.
        signature = inspect.signature(handler, follow_wrapped=False)
    except (TypeError, ValueError):
        return  # some built-in functions have none
    try:
        signature.bind(None)
    except TypeError as error:
        raise InvalidArgument(f"{HANDLER} must take one argument: {error}") from None


def check_for_tasks(handler: Callable[..., object], stop: object) -> None:
    """Raise InvalidArgument unless these suit the ``work`` of an asyncio class."""
    callables.check_function(HANDLER, handler)
    if not callables.wraps_async(handler):
        raise InvalidArgument(
            "handler must be an `async def` function: use `Client` for handlers in threads, and "
            "`functools.partial` instead of a lambda"
        )
    if not isinstance(stop, asyncio.Event | None):
        raise InvalidArgument(f"stop must be an asyncio.Event, not {stop!r:.80}")
    _check_signature(handler)


def check_for_threads(
    handler: Callable[..., object], stop: threading.Event | None
) -> Callable[[], bool]:
    """As :func:`check_for_tasks`, for a synchronous class. Returns a test of ``stop``."""
    callables.check_function(HANDLER, handler)
    if callables.is_async(handler):
        raise InvalidArgument(
            "handler must be a function without `async`: use `AsyncClient` for coroutines"
        )
    stop = threading.Event() if stop is None else stop
    if not hasattr(stop, "wait") or callables.is_async(stop.wait):
        raise InvalidArgument(f"stop must be a threading.Event, not {stop!r:.80}")
    _check_signature(handler)
    # `Event.wait` takes a lock, for which `stop.set()` in a signal handler would wait for ever.
    return stop.is_set if type(stop) is threading.Event else partial(stop.wait, 0)
