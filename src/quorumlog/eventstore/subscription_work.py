"""A subscription as the source of ``work`` (``handlers/source.py``). The store is one partition,
and the stream of an event is its key."""

import asyncio
import threading
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

from quorumlog._base.runtime import callables, checks
from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._shared.handlers.defaults import DEFAULT_RETRY_DELAY_S, LAST_COMMIT_S
from quorumlog._shared.handlers.drivers import run_in_threads
from quorumlog._shared.handlers.failures import RetryLater, span_of
from quorumlog._shared.handlers.options import RecordOptions
from quorumlog._shared.handlers.records import RecordScheduler
from quorumlog._shared.handlers.runner import CallBack
from quorumlog._shared.handlers.source import (
    ALREADY_WORKING,
    Read,
    ReadSize,
    Source,
    SourceScheduler,
)
from quorumlog._shared.handlers.window import Chunk
from quorumlog.errors import Closed, TimedOut, WrongContext
from quorumlog.eventstore.inbox import EventCursor, Inbox
from quorumlog.eventstore.models import CaughtUp, Event

_PARTITION: Final = 0
_READ_S: Final = 0.1
"""A blocking read cannot be cancelled, so it waits only this long at a time."""


class EventOptions(NamedTuple):
    """The arguments of ``work`` that only subscriptions have."""

    follow: bool
    on_commit: Callable[[int], object] | None
    on_dead_letter: Callable[[Event, BaseException], object] | None


class _Events(Chunk):
    """The events of one read. It keeps the finished ones too, for ``rewind``."""

    def __init__(self, offsets: list[int], size_bytes: int, events: list[Event]) -> None:
        super().__init__(offsets, size_bytes)
        self._events = events

    def decode(self, offset: int) -> Event:
        return self._events[bisect_left(self.offsets, offset)]._unread()


class EventSource(Source):
    """The events of a subscription. Call :meth:`restore` after the work, when no read runs."""

    time_ms_of = attrgetter("_record.timestamp_ms")
    offset_of = attrgetter("_record.offset")
    key_of = attrgetter("_record.key")
    cursor: EventCursor

    def __init__(
        self,
        reader: object,
        cursor: EventCursor,
        inbox: Inbox,
        fill: Callable[[], Awaitable[object]],
        options: EventOptions,
    ) -> None:
        has_dead_letters = options.on_dead_letter is not None
        super().__init__(cursor, inbox.left_running, has_dead_letters=has_dead_letters)
        checks.flag("follow", options.follow)
        for name in ("on_commit", "on_dead_letter"):
            if (callback := getattr(options, name)) is not None:
                callables.check_function(name, callback)
        if inbox.held_at is not None:
            raise WrongContext(ALREADY_WORKING)
        with suppress(Closed):  # the first read ends the work
            # Only a topic's reader has a client.
            self.name, self.client = getattr(reader, "_for_handlers", ("", self.client))
        self._inbox = inbox
        self._fill = fill
        self._options = options
        self._committed = inbox.position
        self._unfinished: list[Event] = []
        self._is_at_end = False
        self._woken = asyncio.Event()

    def attach(self, scheduler: SourceScheduler, call_back: CallBack) -> None:
        super().attach(scheduler, call_back)
        self._inbox.held_at = self._committed

    async def open(self) -> None:
        page = self._inbox.page
        if not self._options.follow and not any(
            isinstance(each, CaughtUp) for each in page.items[page.position.returned :]
        ):
            page.is_caught_up = False  # so that the present end is reported too

    async def wait(self) -> bool:
        if not self._is_at_end:
            await self._fill()
            while self.held_back:
                self._woken.clear()
                await self._woken.wait()
        return not (self._is_at_end or self._inbox.page.is_finished)

    def wake(self) -> None:
        self._woken.set()

    def describe(self, records: Sequence[Any]) -> str:
        span = span_of(list(map(self.offset_of, records)))
        if len(records) == 1:
            return f"the event at position {span}"
        return f"a batch of {len(records)} events at positions {span}"

    def take(self, read_size: ReadSize) -> Iterator[Read]:
        items = self.cursor.take_all()
        events = [each for each in items if isinstance(each, Event)]
        self._is_at_end = len(events) < len(items) and not self._options.follow
        if events:
            size_bytes = sum([len(each._record.value or b"") for each in events])
            offsets = list(map(self.offset_of, events))
            yield _PARTITION, _Events(offsets, size_bytes, events), events

    async def dead_letter(
        self, partition: Hashable, offset: int, error: BaseException, attempts: int
    ) -> bool:
        await self._hand_over(self.window.partitions[partition].chunk_of(offset), offset, error)
        return True

    async def _hand_over(self, chunk: Chunk, offset: int, error: BaseException) -> None:
        while (callback := self._options.on_dead_letter) is not None:
            try:
                return await self._call_back(partial(callback, chunk.decode(offset), error))
            except RetryLater as later:
                await asyncio.sleep(later.delay_s or DEFAULT_RETRY_DELAY_S)

    async def commit(self, *, is_last: bool) -> None:
        position = self._inbox.held_at = self._position()
        left_s = LAST_COMMIT_S
        while self._options.on_commit is not None and position != self._committed:
            try:
                await self._call_back(partial(self._options.on_commit, position))
                self._committed = position
            except RetryLater as later:
                if not is_last:
                    return
                left_s -= (delay_s := later.delay_s or DEFAULT_RETRY_DELAY_S)
                if left_s <= 0:
                    raise
                await asyncio.sleep(delay_s)

    def _position(self) -> int:
        if self._unfinished:
            return self._unfinished[0].position
        return self.window.committable(_PARTITION, self._inbox.read_position)

    def rewind(self, partitions: Collection[Hashable]) -> None:
        first = self._position()
        for window in self.window.partitions.values():
            for chunk in window.chunks:
                self._unfinished += [chunk.decode(each) for each in chunk.offsets if each >= first]
        self.window.forget(_PARTITION)

    def close(self) -> None:
        """A read may still run in its thread, so :meth:`restore` follows later."""

    def restore(self) -> None:
        """Let the subscription continue at its first unfinished event."""
        self.cursor.clear()
        self._inbox.put_back(self._unfinished)


def work_blocking(
    reader: object,
    cursor: EventCursor,
    inbox: Inbox,
    fill: Callable[[float], None],
    handler: Callable[[Any], object],
    options: RecordOptions,
    of_events: EventOptions,
    stop: threading.Event | None,
) -> None:
    """Work for a synchronous subscription. An embedded store has no event loop, so this starts
    one, and a thread for the reads."""
    background = BackgroundLoop()
    reading = ThreadPoolExecutor(1, "quorumlog-subscription")

    async def fill_in_thread() -> None:
        while True:
            with suppress(TimedOut):
                return await asyncio.wrap_future(reading.submit(fill, _READ_S))

    source = EventSource(reader, cursor, inbox, fill_in_thread, of_events)
    try:
        run_in_threads(RecordScheduler(source, options), handler, stop, background)
    finally:
        background.close(asyncio.sleep(0))  # nothing has to run before the loop ends
        reading.shutdown()
        source.restore()
