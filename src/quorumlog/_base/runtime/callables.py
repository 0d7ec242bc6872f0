"""Calls the functions of programs so that each runs to its end, or is refused.

The call of an ``async def`` function or of a generator runs none of its code. A decorator hides
what a function is, so its definition decides only what is refused early. The result of each call
decides the rest. In all functions, ``what`` names the function in the error, as in "the handler".

A caller that cannot await uses :func:`check_plain` when it gets the function, and :func:`ran` on
each result. A caller in an event loop uses :func:`check_function`, and then :func:`completed`.
*Plain* means neither ``async def`` nor a generator.
"""

import functools
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Final, TypeVar

from quorumlog.errors import ConfigError

T = TypeVar("T")

_IS_GENERATOR: Final = "{} is a generator, so a call does not run it: remove its `yield`"
_IS_ASYNC: Final = "{} must be a plain function, without `async`, because nothing awaits it"


def is_async(function: object) -> bool:
    """Whether the definition of ``function`` shows that it returns a coroutine."""
    return _is_defined_as(inspect.iscoroutinefunction, function)


def wraps_async(function: object) -> bool:
    """Whether ``function`` is an ``async def`` function, or a decorator that names one as its
    ``__wrapped__``. Such a decorator may return the coroutine, or run it itself."""
    while isinstance(function, functools.partial):
        function = function.func
    return callable(function) and is_async(inspect.unwrap(function, stop=is_async))


def check_function(what: str, function: object) -> None:
    """Raise ConfigError unless ``function`` is a plain or an ``async def`` function."""
    if not callable(function):
        raise ConfigError(f"{what} must be a function, not {function!r:.80}")
    if _is_defined_as(inspect.isgeneratorfunction, function) or _is_defined_as(
        inspect.isasyncgenfunction, function
    ):
        raise ConfigError(_IS_GENERATOR.format(what))


def check_plain(what: str, function: object) -> None:
    """Raise ConfigError unless ``function`` is plain. Pass its results to :func:`ran`."""
    check_function(what, function)
    if is_async(function):
        raise ConfigError(_IS_ASYNC.format(what))


def ran(what: str, result: T) -> T:
    """Return the ``result`` of a call that cannot be awaited. Raises ConfigError if the function
    has not run. A task or future is accepted: it runs without being awaited."""
    if result is not None:
        refuse_generator(what, result)
        if inspect.isawaitable(result) and not hasattr(result, "add_done_callback"):
            if inspect.iscoroutine(result):
                result.close()  # otherwise Python warns that it was never awaited
            raise ConfigError(_IS_ASYNC.format(what))
    return result


def joined(result: object) -> object:
    """Block until the end of the work that a handler has passed to an executor. Raises ConfigError
    for a task or a future of asyncio, whose event loop may be the one that this would block."""
    if isinstance(result, Future):
        return result.result()
    if result is not None and inspect.isawaitable(result) and hasattr(result, "add_done_callback"):
        raise ConfigError(
            "a plain handler has returned a task or a future of asyncio, which nothing awaits: "
            "write an `async def` handler, and use `AsyncClient` for `work`"
        )
    return result


async def awaited(result: object) -> object:
    """Wait for the end of the call that has returned ``result``. Pass the value that this returns
    to :func:`refuse_generator`."""
    if inspect.isawaitable(result):
        result = await result
    # An `async def` decorator may return the coroutine of its function. Other awaitables are only
    # values here: some, such as the models of ORMs, return themselves.
    while inspect.iscoroutine(result):
        result = await result
    return result


async def completed(what: str, result: object) -> object:
    """As :func:`awaited`, but raises ConfigError for a generator."""
    value = await awaited(result)
    refuse_generator(what, value)
    return value


def refuse_generator(what: str, result: object) -> None:
    """Raise ConfigError if ``result`` is what the call of a generator returns."""
    if isinstance(result, AbstractContextManager | AbstractAsyncContextManager):
        result = getattr(result, "gen", None)  # of `contextmanager` and `asynccontextmanager`
    # A generator expression is a value: the function that has returned it has run.
    is_generator = inspect.isgenerator(result) and result.__name__ != "<genexpr>"
    if is_generator or inspect.isasyncgen(result):
        raise ConfigError(_IS_GENERATOR.format(what))


def _is_defined_as(is_kind: Callable[[object], bool], function: object) -> bool:
    while isinstance(function, functools.partial):
        function = function.func
    return is_kind(function) or (callable(function) and is_kind(type(function).__call__))
