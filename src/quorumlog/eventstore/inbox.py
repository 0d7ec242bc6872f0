"""What a subscription has read and not returned yet. Without input and output."""

from collections import deque
from collections.abc import Iterable, Sequence

from quorumlog.eventstore.models import CaughtUp, Event
from quorumlog.eventstore.selection import EventFilter
from quorumlog.types import VersionedRecord

Item = Event | CaughtUp


class Inbox:
    """Records come in, and events go out.

    Between both, the caller decrypts the records. They stay here until that has succeeded, so a
    subscription that is cancelled or raises an error can continue without a gap.

    Attributes:
        records: the records that have to be decrypted.
        is_caught_up: whether the history was returned, so that the next read has to wait.
    """

    def __init__(self, chosen: EventFilter, start: int) -> None:
        self._chosen = chosen
        self._ready: deque[Item] = deque()
        self._position = start
        self._next_position = start
        self.records: Sequence[VersionedRecord] = ()
        self.is_caught_up = False

    @property
    def position(self) -> int:
        """All events before this position were returned, or are not wanted."""
        return self._ready[0].position if self._ready else self._position

    @property
    def is_empty(self) -> bool:
        return not self._ready

    def add_records(self, records: Sequence[VersionedRecord], offset: int) -> bool:
        """Take what a read returned. ``offset`` is that of the reader after it. False: the
        subscription has ended."""
        events = self._chosen.plain_events(records)
        self._next_position = offset
        if events is None:
            self.records = self._chosen.select(records)
        else:
            self.add_events(events)
        if records:
            return True
        has_ended, self.is_caught_up = self.is_caught_up, True
        if not has_ended:
            self._ready.append(CaughtUp(offset))
        return not has_ended

    def add_events(self, events: Iterable[Event]) -> None:
        """Take the events of ``records``."""
        self._ready.extend(events)
        self._position = self._next_position
        self.records = ()

    def skip_to(self, offset: int) -> None:
        """Take the offset of the reader after a read that found no records in time. It may have
        passed removed records, or those of other streams."""
        self._position = offset

    def take(self) -> Item:
        return self._ready.popleft()

    def take_all(self) -> Sequence[Item]:
        items = tuple(self._ready)
        self._ready.clear()
        return items
