"""The subscriptions of :class:`quorumlog.AsyncEventStore`."""

from collections.abc import Awaitable, Callable, Sequence
from types import TracebackType

from quorumlog.errors import Closed, TimedOut
from quorumlog.eventstore.inbox import Inbox, Item
from quorumlog.eventstore.models import Event
from quorumlog.eventstore.ports import AsyncRecordReader
from quorumlog.eventstore.selection import EventFilter
from quorumlog.scalars import argument
from quorumlog.types import VersionedRecord


class AsyncSubscription:
    """Iterate over it with ``async for``, one task at a time.

    It begins with ``async with`` or with the first item. The iteration ends when the store is
    closed. A task that is cancelled while it waits for an item loses none: the iteration can
    continue.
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

    @property
    def position(self) -> int:
        """Where to continue: all events before this position were returned, or are not wanted.

        Raises Closed before the subscription has begun.
        """
        if self._opened is None:
            raise Closed("the subscription has not begun: use `async with`, or read an item")
        return self._opened[1].position

    async def next_batch(self, timeout_s: float | None = None) -> Sequence[Item]:
        """All items that are ready, for programs that save the position once for many events. Wait
        until there is one. Empty: the subscription has ended.

        Raises:
            TimedOut: there were no such events for ``timeout_s``. The next call continues to
                wait.
        """
        return (await self._filled(argument(timeout_s))).take_all()

    async def _filled(self, timeout_s: float | None = None) -> Inbox:
        """Wait until an item is ready, or the subscription has ended."""
        reader, inbox = self._opened or await self._open()
        while inbox.is_empty:
            if not inbox.records:
                try:
                    records = await reader.read(wait=inbox.is_caught_up, timeout_s=timeout_s)
                except Closed:
                    break
                except TimeoutError:
                    inbox.skip_to(reader.offset)
                    raise TimedOut(f"no such event was appended for {timeout_s} s") from None
                if not inbox.add_records(records, reader.offset):
                    break
            inbox.add_events(await self._events_of(inbox.records))
        return inbox

    async def _open(self) -> tuple[AsyncRecordReader, Inbox]:
        reader = await self._open_reader()
        reader.wait_only_for(self._chosen.selectors)
        self._opened = reader, Inbox(self._chosen, reader.offset)
        return self._opened

    def __aiter__(self) -> "AsyncSubscription":
        return self

    async def __anext__(self) -> Item:
        inbox = None if self._opened is None else self._opened[1]
        if inbox is None or inbox.is_empty:
            inbox = await self._filled()
            if inbox.is_empty:
                raise StopAsyncIteration
        return inbox.take()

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
