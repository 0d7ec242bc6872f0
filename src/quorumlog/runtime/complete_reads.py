"""Keeps a read that has failed from looking complete.

A generator that has raised an exception, also that of a signal handler or a cancellation, then
reports its normal end. A program that continues would miss the other records without noticing.
"""

from collections.abc import AsyncGenerator, Callable, Generator
from functools import wraps
from itertools import chain
from types import AsyncGeneratorType
from typing import Any, TypeVar, cast

from quorumlog.errors import Closed

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


def complete_read(function: F) -> F:
    """Decorate a generator function, synchronous or asynchronous, whose result a program gets.
    After an exception, each further step of that result raises ``Closed``."""

    @wraps(function)
    def guarded(*arguments: Any, **keywords: Any) -> Any:
        items = function(*arguments, **keywords)
        return _AsyncRead(items) if isinstance(items, AsyncGeneratorType) else _Read.of(items)

    return cast(F, guarded)


def _incomplete() -> Closed:
    return Closed(
        "this read was ended by an exception or a cancellation, and cannot continue: start a new "
        "read after the last item that it has returned"
    )


class _End:
    """Whether a generator has ended without an exception."""

    is_regular = False

    def watch(self, items: Generator[T, None, None]) -> Generator[T, None, None]:
        yield from items
        self.is_regular = True

    def check(self) -> None:
        if not self.is_regular:
            raise _incomplete()


class _Read(chain[Any]):
    """The items of a generator, and then the check of its end. As a ``chain``, it runs no code in
    which a signal handler could drop an item."""

    __slots__ = ("_end", "_items")

    _end: _End
    _items: Generator[Any, None, None]

    @classmethod
    def of(cls, items: Generator[Any, None, None]) -> "_Read":
        end = _End()
        read = cls(end.watch(items), iter(end.check, None))
        read._end, read._items = end, items
        return read

    def close(self) -> None:
        self._items.close()
        self._end.is_regular = True


class _AsyncRead(AsyncGenerator[T, None]):
    """The same for an asynchronous generator."""

    def __init__(self, items: "AsyncGeneratorType[T, None]") -> None:
        self._items = items
        self._has_failed = False

    async def __anext__(self) -> T:
        if self._has_failed:
            raise _incomplete()
        try:
            return await anext(self._items)
        except StopAsyncIteration:
            raise
        except BaseException:
            # The generator survives the error that a second task gets while it runs.
            self._has_failed = self._items.ag_frame is None
            raise

    async def asend(self, value: None) -> T:
        return await anext(self)

    async def athrow(self, *error: Any) -> T:
        return await self._items.athrow(*error)

    async def aclose(self) -> None:
        await self._items.aclose()
        self._has_failed = False
