"""One function in all the forms in which programs pass functions.

Each entry takes a plain function, and returns a callable that calls it when it runs to its end.
"""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from typing import Any

Function = Callable[..., Any]
Kinds = dict[str, Callable[[Function], Function]]


def _coroutine(body: Function) -> Function:
    async def function(*arguments: Any) -> Any:
        await asyncio.sleep(0)
        return body(*arguments)

    return function


def _generator(body: Function) -> Function:
    def function(*arguments: Any) -> Iterator[Any]:
        yield body(*arguments)

    return function


def _async_generator(body: Function) -> Function:
    async def function(*arguments: Any) -> AsyncIterator[Any]:
        yield body(*arguments)

    return function


def _decorated(function: Function, then: Function = lambda result: result) -> Function:
    @functools.wraps(function)
    def wrapper(*arguments: Any) -> Any:
        return then(function(*arguments))

    return wrapper


def _without_await(function: Function) -> Function:
    @functools.wraps(function)
    async def wrapper(*arguments: Any) -> Any:
        return function(*arguments)

    return wrapper


def _object(function: Function) -> Any:
    return type("Handler", (), {"__call__": staticmethod(function)})()


def _method(body: Function) -> Function:
    class Service:
        async def handle(self, *arguments: Any) -> Any:
            return await _coroutine(body)(*arguments)

    return Service().handle


class _Awaitable:
    def __init__(self, function: Function, *arguments: Any) -> None:
        self._call = functools.partial(function, *arguments)

    def __await__(self) -> Generator[Any, None, Any]:
        return (yield from self._call().__await__())


def _lazy(function: Function) -> Function:
    return functools.wraps(function)(lambda *arguments: _Awaitable(function, *arguments))


PLAIN: Kinds = {
    "function": lambda body: body,
    "decorated function": _decorated,
    "partial": functools.partial,
    "object": _object,
    "decorator that exhausts a generator": lambda body: _decorated(_generator(body), next),
}
WITH_OWN_LOOP: Kinds = {
    "decorator with asyncio.run": lambda body: _decorated(_coroutine(body), asyncio.run),
}
ASYNC: Kinds = {
    "async function": _coroutine,
    "async method": _method,
    "async object": lambda body: _object(_coroutine(body)),
    "partial of async object": lambda body: functools.partial(_object(_coroutine(body))),
    "async decorator without await": lambda body: _without_await(_coroutine(body)),
}
HIDDEN_ASYNC: Kinds = {
    "decorated async function": lambda body: _decorated(_coroutine(body)),
    "lambda with coroutine": lambda body: lambda *arguments: _coroutine(body)(*arguments),
    "decorator with awaitable": lambda body: _lazy(_coroutine(body)),
}
GENERATORS: Kinds = {
    "generator": _generator,
    "async generator": _async_generator,
    "generator object": lambda body: _object(_generator(body)),
    "partial of generator": lambda body: functools.partial(_generator(body)),
}
HIDDEN_GENERATORS: Kinds = {
    "decorated generator": lambda body: _decorated(_generator(body)),
    "decorated async generator": lambda body: _decorated(_async_generator(body)),
    "async decorator of generator": lambda body: _without_await(_generator(body)),
    "context manager": lambda body: contextlib.contextmanager(_generator(body)),
    "async context manager": lambda body: contextlib.asynccontextmanager(_async_generator(body)),
}
KINDS: Kinds = PLAIN | WITH_OWN_LOOP | ASYNC | HIDDEN_ASYNC | GENERATORS | HIDDEN_GENERATORS
