"""The subscriptions of :class:`quorumlog.EventStore`."""

from collections.abc import Callable, Sequence
from types import TracebackType

from quorumlog.errors import Closed
from quorumlog.eventstore.inbox import Inbox, Item
from quorumlog.eventstore.models import Event
from quorumlog.eventstore.ports import RecordReader
from quorumlog.eventstore.selection import EventFilter
from quorumlog.runtime.former_names import KeepsFormerNames
from quorumlog.scalars import argument
from quorumlog.types import VersionedRecord


class Subscription(KeepsFormerNames):
    """Iterate over it. One thread at a time may do so, and any thread may call ``stop``.

    The iteration ends after ``stop``, or when the store is closed.
    """

    _former_names = ("is_stopped",)

    def __init__(
        self,
        reader: RecordReader,
        chosen: EventFilter,
        events_of: Callable[[Sequence[VersionedRecord]], Sequence[Event]],
    ) -> None:
        """Use :meth:`EventStore.subscribe`."""
        reader.wait_only_for(chosen.selectors)
        self._reader = reader
        self._events_of = events_of
        self._inbox = Inbox(chosen, reader.offset)
        self._is_stopped = False
        """Whether ``stop`` was called."""

    @property
    def position(self) -> int:
        """Where to continue: all events before this position were returned, or are not wanted."""
        return self._inbox.position

    def next_batch(self, timeout_s: float | None = None) -> Sequence[Item]:
        """All items that are ready, for programs that save the position once for many events. Wait
        until there is one. Empty: the subscription has ended.

        Raises:
            TimedOut: there were no such events for ``timeout_s``. The next call continues to
                wait.
        """
        self._fill(argument(timeout_s))
        return self._inbox.take_all()

    def stop(self) -> None:
        """End the iteration, also while it waits. Any thread may call this."""
        self._is_stopped = True
        self._reader.stop()

    def _fill(self, timeout_s: float | None = None) -> None:
        """Wait until an item is ready, or the subscription has ended."""
        inbox = self._inbox
        while inbox.is_empty and not self._is_stopped:
            if not inbox.records:
                try:
                    records = self._reader.read(wait=inbox.is_caught_up, timeout_s=timeout_s)
                except Closed:
                    return
                except TimeoutError:
                    inbox.skip_to(self._reader.offset)
                    raise
                if self._is_stopped or not inbox.add_records(records, self._reader.offset):
                    return
            inbox.add_events(self._events_of(inbox.records))

    def __iter__(self) -> "Subscription":
        return self

    def __next__(self) -> Item:
        if self._inbox.is_empty:
            self._fill()
            if self._inbox.is_empty:
                raise StopIteration
        return self._inbox.take()

    def __enter__(self) -> "Subscription":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()
