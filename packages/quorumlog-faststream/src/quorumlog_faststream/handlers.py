"""Makes sure that a handler has run before its message is acknowledged.

FastStream calls each function that is not ``async def`` in a thread, and takes its result for the
response, even if that is a coroutine or a generator. The body of such a handler would never run,
and its record would be lost. So the subscriber wraps each handler with :func:`checked`.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any, Final

from faststream._internal.utils.functions import to_async
from faststream.exceptions import SetupError

from quorumlog import ConfigError
from quorumlog._base.runtime import callables
from quorumlog._shared.handlers.calls import finished
from quorumlog_faststream.sources import Delivery

DELIVERY: Final[ContextVar[Delivery]] = ContextVar("delivery")
"""The record that the present task is handling."""


def checked(handler: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that runs ``handler`` to its end, or sets the ``refusal`` of the present
    delivery. Raises SetupError for a generator."""
    what = f"the handler {getattr(handler, '__name__', handler)}"
    try:
        callables.check_function(what, handler)
    except ConfigError as error:
        raise SetupError(str(error)) from None

    def check(refuse: Callable[[str, object], object], result: object) -> object:
        try:
            refuse(what, result)
        except ConfigError as error:
            if (delivery := DELIVERY.get(None)) is not None:
                # Otherwise the policy of the subscriber might skip the record.
                delivery.refusal = error
                delivery.is_settled = True
            raise
        return result

    def plain(*args: Any, **named: Any) -> object:
        return callables.joined(handler(*args, **named))

    if not callables.wraps_async(handler):
        return wraps(handler)(lambda *args, **named: check(callables.ran, plain(*args, **named)))
    is_async = callables.is_async(handler)

    @wraps(handler)
    async def call(*args: Any, **named: Any) -> object:
        # A decorator may return the coroutine, or run it itself, which needs a thread.
        result = handler(*args, **named) if is_async else await to_async(plain)(*args, **named)
        return check(callables.refuse_generator, await finished(await callables.awaited(result)))

    return call
