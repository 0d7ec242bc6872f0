"""Keeps a read that has failed from looking complete.

A generator that has raised an exception, also that of a signal handler or a cancellation, then
reports its normal end. A program that continues would miss the other records without noticing.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Generator, Iterable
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
        if isinstance(items, AsyncGeneratorType):
            return _AsyncRead(items, _End.watch_async)
        return _Read.of(items)

    return cast(F, guarded)


def complete_items(pages: AsyncIterator[Iterable[T]]) -> AsyncIterator[T]:
    """The items in the pages of a generator, guarded as by :func:`complete_read`. This is faster,
    because an item passes through one generator instead of two."""
    return _AsyncRead(pages, _End.watch_pages)


class _End:
    """Whether a generator has ended without an exception."""

    is_regular = False
    is_reading = False
    """An asynchronous generator has begun and not ended. It can also end before it begins."""

    def watch(self, items: Generator[T, None, None]) -> Generator[T, None, None]:
        yield from items
        self.is_regular = True

    async def watch_async(self, items: AsyncIterator[T]) -> AsyncIterator[T]:
        try:
            self.is_reading = True
            async for item in items:
                yield item
            self.is_regular = True
        finally:
            self.is_reading = False

    async def watch_pages(self, pages: AsyncIterator[Iterable[T]]) -> AsyncIterator[T]:
        try:
            self.is_reading = True
            async for page in pages:
                for item in page:
                    yield item
            self.is_regular = True
        finally:
            self.is_reading = False

    def check(self) -> None:
        if not self.is_regular:
            raise Closed(
                "this read was ended by an exception or a cancellation, and cannot continue: start "
                "a new read after the last item that it has returned"
            )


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


class _AsyncRead(AsyncGenerator[Any, None]):
    """The same for an asynchronous generator. It also lets other tasks run during a long page."""

    def __init__(self, source: Any, watch: Callable[[_End, Any], Any]) -> None:
        from quorumlog._base.runtime.pacer import Pacer  # synchronous programs do not load asyncio

        self._end = _End()
        self._pacer = Pacer()
        self._source: AsyncGenerator[Any, None] = source
        self._items: AsyncGenerator[Any, None] = watch(self._end, source)

    def __anext__(self) -> Coroutine[Any, Any, Any]:
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0 or not self._end.is_reading:
            return self._checked_next()
        return self._items.asend(None)

    async def _checked_next(self) -> Any:
        await self._pacer.pace()  # outside of the generator, which a cancellation would end
        try:
            return await self._items.asend(None)
        except StopAsyncIteration:
            self._end.check()
            raise

    async def asend(self, value: None) -> Any:
        return await anext(self)

    async def athrow(self, *error: Any) -> Any:
        return await self._items.athrow(*error)

    async def aclose(self) -> None:
        await self._items.aclose()
        await self._source.aclose()
        self._end.is_regular = True
