"""The cursor, through which consumers, groups and subscriptions hand their items to the program.

It keeps one promise for all of them: an exception, a signal or a cancellation never skips an item.

- A :class:`Position` is the only state that counts. Pages, decoded items and the cursor's own list
  are caches, which can be dropped at any time and are rebuilt from the positions.
- A position moves in the program's own thread, as the last step before ``return``. CPython runs a
  signal handler only at the entry of a function, at a backward jump, and after a call of a C
  function. So between the move and the program's code, there must be none of these: no call, no
  loop, no ``with``, and no wrapper that passes ``*arguments`` on.

``tests/interruptions`` checks this at each such point.
"""

import asyncio
import sys
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice, repeat
from typing import Any, Final, Generic, TypeVar

from quorumlog.errors import QuorumlogError, UndecodableValue

T = TypeVar("T")
P = TypeVar("P", bound="CursorPage[Any]")
R = TypeVar("R")

Items = Iterator[tuple[int, T | UndecodableValue]]
"""Each item, or the error in its place, with the position after it."""

NO_ITEMS: Final[Iterator[Any]] = iter(())


class Position:
    """How far the program is in one partition or subscription.

    Attributes:
        returned: it has got all items before this.
        processed: ``returned`` when it last asked for more, and so had finished those.
    """

    __slots__ = ("processed", "returned")

    def __init__(self, start: int) -> None:
        self.returned = self.processed = start

    def mark_processed(self) -> int:
        """The program asks for more. Returns the position."""
        self.processed = returned = self.returned
        return returned


class CursorPage(ABC, Generic[T]):
    """Items that have arrived together. The page is finished when ``position`` reaches ``end``.

    Attributes:
        rest: the next items that are decoded, if any.
        held: an error that comes before the decoded items, the position after it, and those items.
            ``rest`` is empty then.
        may_fail: whether an item can be an error.
    """

    __slots__ = ("end", "held", "may_fail", "position", "rest")

    def __init__(self, position: Position, end: int, *, may_fail: bool = False) -> None:
        self.position = position
        self.end = end
        self.may_fail = may_fail
        self.rest: Items[T] = NO_ITEMS
        self.held: tuple[UndecodableValue, int, Items[T]] | None = None

    @property
    def is_finished(self) -> bool:
        return self.position.returned >= self.end

    def drop_decoded(self) -> None:
        """Free the decoded items. They are decoded again when they are needed."""
        self.rest = NO_ITEMS

    @abstractmethod
    def decode(self, start: int) -> Items[T]:
        """Return at least one of the items from ``start`` on. It changes nothing."""


class Stoppable:
    """A flag that also ends the waits of an event loop."""

    __slots__ = ("_waits", "is_stopped")

    def __init__(self) -> None:
        self.is_stopped = False
        self._waits: dict[asyncio.Timeout | asyncio.Future[bool], asyncio.AbstractEventLoop] = {}

    def stop(self) -> None:
        """Set the flag, and end each wait. It takes no lock, so any thread and any signal handler
        may call it."""
        self.is_stopped = True
        for wait, loop in self._waits.copy().items():
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(self._end_wait, wait)

    async def wait(
        self, work: Callable[[], Awaitable[R]], timeout_s: float | None = None
    ) -> R | None:
        """Return the result of ``work``, or cancel it and return None at a stop or the timeout."""
        timeout = asyncio.timeout(timeout_s)
        try:
            async with timeout:
                self._waits[timeout] = asyncio.get_running_loop()
                return None if self.is_stopped else await work()
        except TimeoutError:
            if not timeout.expired():
                raise
            return None
        finally:
            self._waits.pop(timeout, None)

    async def wait_for(self, wakeup: "asyncio.Future[bool]", deadline_s: float | None) -> bool:
        """Return the result of ``wakeup``, which this sets to False at a stop or at the deadline,
        a time of the event loop. It cancels nothing, so it costs much less than :meth:`wait`."""
        loop = wakeup.get_loop()
        timer = None if deadline_s is None else loop.call_at(deadline_s, self._end_wait, wakeup)
        try:
            self._waits[wakeup] = loop
            if self.is_stopped:
                self._end_wait(wakeup)
            # In a busy event loop, each wake-up may come before the timer.
            return await wakeup and (deadline_s is None or loop.time() < deadline_s)
        finally:
            wakeup.cancel()  # if it is still pending, nothing waits for it any more
            self._waits.pop(wakeup, None)
            if timer is not None:
                timer.cancel()

    def _end_wait(self, wait: "asyncio.Timeout | asyncio.Future[bool]") -> None:
        if wait not in self._waits:
            return
        if isinstance(wait, asyncio.Timeout):
            if not wait.expired():
                wait.reschedule(self._waits[wait].time())
        elif not wait.done():
            wait.set_result(False)


class Cursor(Stoppable, Generic[T, P]):
    """The pages from which the program can take items without waiting, until it is stopped.

    One thread or task takes items. Any other may replace the pages, or call :meth:`stop`.
    """

    __slots__ = ("_pages",)

    def __init__(self) -> None:
        super().__init__()
        self._pages: deque[P] = deque()

    def fill(self, pages: Iterable[P]) -> None:
        """Replace the pages. The pages of one position must begin with its first unfinished one."""
        self._pages = deque(pages)

    def clear(self) -> None:
        self._pages = deque()

    @property
    def is_empty(self) -> bool:
        return all(page.is_finished for page in list(self._pages))

    def take(self) -> T | None:
        """Return the next item, or None if there is none. Raises UndecodableValue in its place."""
        while (pages := self._pages) and not self.is_stopped:
            page = pages[0]
            position = page.position
            position.processed = position.returned
            try:
                for after, item in page.rest:  # `next` would be a call
                    if page.may_fail and item.__class__ is UndecodableValue:
                        page.held = item, after, page.rest
                        break
                    position.returned = after
                    return item  # type: ignore[return-value]  # `cast` would be a call
            except BaseException:
                page.rest = NO_ITEMS  # a codec was interrupted, and `rest` has lost its record
                raise
            if page.held is not None:
                (error, position.returned, page.rest), page.held = page.held, None
                raise error
            if position.returned >= page.end:
                page.rest = NO_ITEMS
                del pages[0]
                continue
            start = position.returned
            decoded = page.decode(start)
            if position.returned == start:  # otherwise a second thread has taken items meanwhile
                page.rest = decoded
        return None

    def first_page(self) -> P | None:
        """Return the page of the next item. The earlier items then count as processed."""
        while (pages := self._pages) and not self.is_stopped:
            page = pages[0]
            position = page.position
            position.processed = position.returned
            if position.returned < page.end:
                return page
            del pages[0]
        return None

    def take_many(self, max_items: int = sys.maxsize, max_pages: int | None = None) -> list[T]:
        """Return the next items. An error ends the list, and the next call raises it."""
        items: list[T] = []
        if self.first_page() is None:
            return items
        moves: dict[Position, int] = {}
        last = None
        for page in list(islice(self._pages, max_pages)):
            last = _Lookahead(page)
            last.read(items, max_items)
            moves[page.position] = max(last.next, moves.get(page.position, 0))
            if last.next < page.end or len(items) == max_items:
                break
        if last is None:
            return items
        if last.held is not None and not items:
            error, last.page.position.returned, last.page.rest = last.held
            raise error
        moving = map(setattr, moves, repeat("returned"), moves.values())
        _ = [*moving]  # all positions move in one instruction, which a loop would not do
        last.page.rest, last.page.held = last.rest, last.held
        return items


class _Lookahead(Generic[T]):
    """Reads items of a page without moving its position.

    It takes the decoded items away from the page, which decodes them again after an interruption.

    Attributes:
        next: the position after the items that were read.
        rest, held: what the page needs in order to continue there.
    """

    def __init__(self, page: CursorPage[T]) -> None:
        self.page = page
        self.next = page.position.returned
        self.rest, self.held = page.rest, page.held
        page.rest, page.held = NO_ITEMS, None

    def read(self, items: list[T], max_items: int) -> None:
        """Decodes at most once, because a page of compressed batches can be huge."""
        before = len(items)
        self._read_decoded(items, max_items - before)
        if len(items) == before and self.held is None:
            try:
                self.rest = self.page.decode(self.next)
            except QuorumlogError:
                if not items:
                    raise
            self._read_decoded(items, max_items - before)

    def _read_decoded(self, items: list[Any], count: int) -> None:
        may_fail, position = self.page.may_fail, self.next
        for after, item in islice(self.rest, count):
            if may_fail and isinstance(item, UndecodableValue):
                self.held, self.rest = (item, after, self.rest), NO_ITEMS
                break
            items.append(item)
            position = after
        self.next = position
