"""What a subscription has read and not returned yet. Without input and output."""

from collections.abc import Sequence
from typing import Any

from quorumlog._base.runtime.cursor import NO_ITEMS, Cursor, CursorPage, Items, Position
from quorumlog.eventstore.models import CaughtUp, Event
from quorumlog.eventstore.selection import EventFilter
from quorumlog.types import VersionedRecord

Item = Event | CaughtUp


class EventPage(CursorPage[Item]):
    """The items of one read. Its position counts them, because ``CaughtUp`` takes no offset.

    Attributes:
        next_offset: where the next read begins.
        is_caught_up: whether the history ends with this page or before it.
    """

    __slots__ = ("is_caught_up", "items", "next_offset")

    def __init__(self, items: Sequence[Item], next_offset: int, is_caught_up: bool) -> None:
        super().__init__(Position(0), len(items))
        self.items = items
        self.next_offset = next_offset
        self.is_caught_up = is_caught_up

    def decode(self, start: int) -> Items[Item]:
        return enumerate(self.items[start:], start + 1)


class EventCursor(Cursor[Item, EventPage]):
    """The cursor of a subscription."""

    __slots__ = ()

    def take_all(self) -> Sequence[Item]:
        page = self.first_page()
        if page is None:
            return ()
        items = tuple(page.items[page.position.returned :])
        page.rest, page.position.returned = NO_ITEMS, page.end
        return items


class Inbox:
    """Records come in, and a page of events goes out.

    Between both, the caller decrypts the records. They stay here until that has succeeded, and each
    change is one statement. So a subscription can continue after any exception without a gap.

    Attributes:
        records: the records that have to be decrypted.
        held_at: the position of the last commit, while ``work`` reads ahead.
        left_running: as in ``Source``.
    """

    def __init__(self, chosen: EventFilter, start: int) -> None:
        self._chosen = chosen
        self.page = EventPage((), start, is_caught_up=False)
        self.records: Sequence[VersionedRecord] = ()
        self._records_end = start
        self.held_at: int | None = None
        self.left_running: dict[Any, Any] = {}

    @property
    def position(self) -> int:
        """All events before this position were returned, or are not wanted."""
        held_at = self.held_at
        return self.read_position if held_at is None else held_at

    @property
    def read_position(self) -> int:
        """The position of the next item in the cursor."""
        page = self.page
        index = page.position.returned
        return page.items[index].position if index < page.end else page.next_offset

    def add_records(self, records: Sequence[VersionedRecord], offset: int) -> bool:
        """Take what a read returned. ``offset`` is the reader's offset after it. False: the
        subscription has ended."""
        if not records:
            if self.page.is_caught_up:
                return False
            self.page = EventPage([CaughtUp(offset)], offset, is_caught_up=True)
        elif (events := self._chosen.plain_events(records)) is not None:
            self.page = EventPage(events, offset, self.page.is_caught_up)
        elif selected := self._chosen.select(records):
            self.records, self._records_end = selected, offset
        else:
            self.skip_to(offset)
        return True

    def add_events(self, events: Sequence[Event]) -> None:
        """Take the events of ``records``."""
        self.page, self.records = EventPage(events, self._records_end, self.page.is_caught_up), ()

    def put_back(self, events: Sequence[Event]) -> None:
        """At the end of ``work``: return ``events`` again, before all others."""
        page = self.page
        items = [*events, *page.items[page.position.returned :]]
        self.page, self.held_at = EventPage(items, page.next_offset, page.is_caught_up), None

    def skip_to(self, offset: int) -> None:
        """Take the offset of the reader after a read that found no events. It may have passed
        removed records, or those of other streams."""
        self.page.next_offset = offset
