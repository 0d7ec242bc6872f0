"""The subscriptions of :class:`quorumlog.EventStore` and :class:`quorumlog.AsyncEventStore`.

Both keep their state and its rules in ``inbox.py``. Neither is generated from the other, because
the rest differs: a thread opens its reader at once, wakes it to stop, and rewinds it after a
signal. A task opens its reader later, and cancels the read, which then has read nothing.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from types import TracebackType
from typing import Any

from quorumlog._base.runtime.pacer import Pacer
from quorumlog._base.scalars import argument
from quorumlog._shared.handlers.defaults import (
    DEFAULT_BATCH_WAIT_S,
    DEFAULT_GRACE_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog.errors import Closed, TimedOut
from quorumlog.eventstore.inbox import EventCursor, Inbox, Item
from quorumlog.eventstore.models import Event
from quorumlog.eventstore.ports import AsyncRecordReader, RecordReader
from quorumlog.eventstore.selection import EventFilter
from quorumlog.log.key_index.queries import SearchCondition
from quorumlog.types import VersionedRecord


class Subscription:
    """The past and future events of a store. ``store.subscribe`` returns it.

    Iterate over it, or pass a handler to ``work``, whose position never passes an unfinished event.
    One thread at a time may read, and any thread may call ``stop``.

    The iteration ends after ``stop``, at the end of a ``with`` block, or when the store is closed.
    """

    def __init__(
        self,
        reader: RecordReader,
        chosen: EventFilter,
        events_of: Callable[[Sequence[VersionedRecord]], Sequence[Event]],
    ) -> None:
        """Use :meth:`EventStore.subscribe`."""
        chosen.prepare_subscription(reader)
        self._reader = reader
        self._events_of = events_of
        self._inbox = Inbox(chosen, reader.offset)
        self._cursor = EventCursor()

    @property
    def position(self) -> int:
        """Where to continue: all events before this position were returned, or are not wanted."""
        return self._inbox.position

    def work(
        self,
        handler: Callable[[Any], object],
        *,
        concurrency: int = 1,
        batch_size: int | None = None,
        batch_wait_s: float = DEFAULT_BATCH_WAIT_S,
        max_attempts: int = 1,
        retry_delay_s: float = DEFAULT_RETRY_DELAY_S,
        max_retry_delay_s: float = DEFAULT_MAX_RETRY_DELAY_S,
        follow: bool = True,
        on_commit: Callable[[int], object] | None = None,
        on_dead_letter: Callable[[Event, BaseException], object] | None = None,
        stop: threading.Event | None = None,
        grace_s: float = DEFAULT_GRACE_S,
        log_messages: bool = False,
    ) -> None:
        """Call ``handler`` for each event, until :meth:`stop` is called or the event ``stop`` is
        set. The events of a stream keep their order, and so do all events without a stream.
        ``CaughtUp`` is skipped.

        ``position`` never passes an unfinished event, also if the handler's exception is raised
        here. ``Consumer.work`` describes the other arguments.

        Args:
            follow: wait for new events. Otherwise return at the end of the store.
            on_commit: gets ``position`` for saving if it has moved, each second and at the end.
            on_dead_letter: gets an event and its last error. When it returns, the work continues.
        """
        from quorumlog._shared.handlers.options import RecordOptions
        from quorumlog.eventstore.subscription_work import EventOptions, work_blocking

        options = RecordOptions(
            concurrency,
            retry_delay_s,
            max_retry_delay_s,
            None,
            grace_s,
            log_messages,
            batch_size=batch_size,
            batch_wait_s=batch_wait_s,
            max_attempts=max_attempts,
        )
        of_events = EventOptions(follow, on_commit, on_dead_letter)
        work_blocking(
            self._reader, self._cursor, self._inbox, self._fill, handler, options, of_events, stop
        )

    def next_batch(self, timeout_s: float | None = None) -> Sequence[Item]:
        """All items that are ready, for programs that save the position once for many events. Wait
        until there is one. Empty: the subscription has ended.

        Raises:
            TimedOut: there were no such events for ``timeout_s``. The next call continues to
                wait.
        """
        self._fill(argument(timeout_s))
        return self._cursor.take_all()

    def stop(self) -> None:
        """End the iteration after the current item, also while it waits. ``position`` then says
        where to continue.

        This returns at once, and is safe in a signal handler and in any thread.
        """
        self._cursor.stop()
        self._reader.stop()

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called."""
        return self._cursor.is_stopped

    def _need_only(self, conditions: Sequence[SearchCondition], end: int) -> None:
        """Before the position ``end``, events that fail a condition may be omitted."""
        self._reader._search_for(conditions, end)

    def _fill(self, timeout_s: float | None = None) -> None:
        """Wait until the cursor has an item, or the subscription has ended."""
        inbox, reader = self._inbox, self._reader
        while inbox.page.is_finished and not self.is_stopped:
            if inbox.records:
                inbox.add_events(self._events_of(inbox.records))
                continue
            reader._rewind(inbox.read_position)
            try:
                records = reader.read(wait=inbox.page.is_caught_up, timeout_s=timeout_s)
            except Closed:
                return
            except TimedOut:
                inbox.skip_to(reader.offset)
                raise
            if self.is_stopped or not inbox.add_records(records, reader.offset):
                return
        self._cursor.fill([inbox.page])

    def __iter__(self) -> "Subscription":
        return self

    def __next__(self) -> Item:
        if (item := self._cursor.take()) is None:
            self._fill()
            if (item := self._cursor.take()) is None:
                raise StopIteration
        return item

    def __enter__(self) -> "Subscription":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()


class AsyncSubscription:
    """The past and future events of a store. ``AsyncEventStore.subscribe`` returns it.

    Iterate over it with ``async for``, or pass a handler to ``work``, whose position never passes
    an unfinished event. One task at a time may read.

    It begins with ``async with`` or with the first item. The iteration ends after ``stop``, or when
    the store is closed. A task that is cancelled while it waits for an item loses none: the
    iteration can continue. It can also continue after the ``async with`` block.
    """

    def __init__(
        self,
        open_reader: Callable[[], Awaitable[AsyncRecordReader]],
        chosen: EventFilter,
        events_of: Callable[[Sequence[VersionedRecord]], Awaitable[Sequence[Event]]],
    ) -> None:
        """Use :meth:`AsyncEventStore.subscribe`."""
        self._open_reader = open_reader
        self._chosen = chosen
        self._events_of = events_of
        self._opened: tuple[AsyncRecordReader, Inbox] | None = None
        self._pacer = Pacer()
        self._cursor = EventCursor()

    @property
    def position(self) -> int:
        """Where to continue: all events before this position were returned, or are not wanted.

        Raises Closed before the subscription has begun.
        """
        if self._opened is None:
            raise Closed("the subscription has not begun: use `async with`, or read an item")
        return self._opened[1].position

    async def work(
        self,
        handler: Callable[[Any], object],
        *,
        concurrency: int = 1,
        batch_size: int | None = None,
        batch_wait_s: float = DEFAULT_BATCH_WAIT_S,
        max_attempts: int = 1,
        retry_delay_s: float = DEFAULT_RETRY_DELAY_S,
        max_retry_delay_s: float = DEFAULT_MAX_RETRY_DELAY_S,
        follow: bool = True,
        on_commit: Callable[[int], object] | None = None,
        on_dead_letter: Callable[[Event, BaseException], object] | None = None,
        timeout_s: float | None = None,
        stop: asyncio.Event | None = None,
        grace_s: float = DEFAULT_GRACE_S,
        log_messages: bool = False,
    ) -> None:
        """Call ``handler`` for each event, until :meth:`stop` is called or the event ``stop`` is
        set. The events of a stream keep their order, and so do all events without a stream.
        ``CaughtUp`` is skipped.

        ``position`` never passes an unfinished event, also if the handler's exception is raised
        here. ``Consumer.work`` describes the other arguments.

        Args:
            follow: wait for new events. Otherwise return at the end of the store.
            on_commit: gets ``position`` for saving if it has moved, each second and at the end.
            on_dead_letter: gets an event and its last error. When it returns, the work continues.
        """
        from quorumlog._shared.handlers.drivers import run_in_tasks
        from quorumlog._shared.handlers.options import RecordOptions
        from quorumlog._shared.handlers.records import RecordScheduler
        from quorumlog.eventstore.subscription_work import EventOptions, EventSource

        options = RecordOptions(
            concurrency,
            retry_delay_s,
            max_retry_delay_s,
            timeout_s,
            grace_s,
            log_messages,
            batch_size=batch_size,
            batch_wait_s=batch_wait_s,
            max_attempts=max_attempts,
        )
        of_events = EventOptions(follow, on_commit, on_dead_letter)
        reader, inbox = self._opened or await self._open()
        source = EventSource(reader, self._cursor, inbox, self._fill, of_events)
        try:
            await run_in_tasks(RecordScheduler(source, options), handler, stop)
        finally:
            source.restore()

    async def next_batch(self, timeout_s: float | None = None) -> Sequence[Item]:
        """All items that are ready, for programs that save the position once for many events. Wait
        until there is one. Empty: the subscription has ended.

        Raises:
            TimedOut: there were no such events for ``timeout_s``. The next call continues to
                wait.
        """
        await self._pacer.pace()
        await self._cursor.wait(partial(self._fill, argument(timeout_s)))
        return self._cursor.take_all()

    def stop(self) -> None:
        """End the iteration after the current item, also while it waits. ``position`` then says
        where to continue.

        This returns at once, and is safe in a signal handler and in any thread.
        """
        self._cursor.stop()

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called."""
        return self._cursor.is_stopped

    async def _need_only(self, conditions: Sequence[SearchCondition], end: int) -> None:
        """Before the position ``end``, events that fail a condition may be omitted."""
        reader, _ = self._opened or await self._open()
        reader._search_for(conditions, end)

    async def _fill(self, timeout_s: float | None = None) -> None:
        """Wait until the cursor has an item, or the subscription has ended."""
        reader, inbox = self._opened or await self._open()
        while inbox.page.is_finished:
            if inbox.records:
                inbox.add_events(await self._events_of(inbox.records))
                continue
            try:
                records = await reader.read(wait=inbox.page.is_caught_up, timeout_s=timeout_s)
            except Closed:
                return
            except TimeoutError:
                inbox.skip_to(reader.offset)
                raise TimedOut(f"no such event was appended for {timeout_s} s") from None
            if not inbox.add_records(records, reader.offset):
                return
        self._cursor.fill([inbox.page])

    async def _open(self) -> tuple[AsyncRecordReader, Inbox]:
        reader = await self._open_reader()
        self._chosen.prepare_subscription(reader)
        self._opened = reader, Inbox(self._chosen, reader.offset)
        return self._opened

    def __aiter__(self) -> "AsyncSubscription":
        return self

    async def __anext__(self) -> Item:
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await pacer.pace()
        if (item := self._cursor.take()) is None:
            await self._cursor.wait(self._fill)
            if (item := self._cursor.take()) is None:
                raise StopAsyncIteration
        return item

    async def __aenter__(self) -> "AsyncSubscription":
        if self._opened is None:
            await self._open()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._opened is not None:
            self._opened[0].release()
