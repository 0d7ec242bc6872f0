"""Queries for events by type, tags and stream, as clients, nodes and embedded logs know them.

A query is a sequence of :class:`QueryItem`, and matches the records that match any of them. It can
be read in pages (``query_read.py``), and be the condition of an append (``query_check.py``).

A *witness* is a key with the offset of one of its records. Deletions remove the oldest records of a
key first, and for good. So while the oldest record that a reader has got of each key is not
deleted, none of its records is.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from quorumlog.errors import InvalidArgument
from quorumlog.log.format.indexed import TAGS, TYPE, tags_of
from quorumlog.log.key_index.paging import RecordPage
from quorumlog.log.key_index.selectors import Selector
from quorumlog.types import VersionedRecord

MAX_ITEMS: Final = 1000
MAX_TERMS: Final = 4000
"""Of the types, tags and streams in all items of a query."""
MAX_TERM_BYTES: Final = 1024
MAX_WITNESSES: Final = 50_000
MAX_WITNESS_BYTES: Final = 4 * 1024 * 1024

SHORT_TERMS: Final = 64
"""More terms, or witnesses, take too long for one step of a node's event loop."""

NO_END: Final = (1 << 63) - 1
NO_WITNESSES: Final[Mapping[bytes, int]] = MappingProxyType({})


class QueryItem(NamedTuple):
    """The records that have one of ``types``, all of ``tags``, and ``key``. What is empty or None
    does not restrict them."""

    types: frozenset[bytes] = frozenset()
    tags: frozenset[bytes] = frozenset()
    key: bytes | None = None

    def conditions(self) -> list[list[Selector]]:
        """A matching record meets each, by one of its selectors. The usually rarer ones come first,
        and the order in which the item was written does not matter."""
        conditions = [[Selector(tag, False, TAGS)] for tag in sorted(self.tags)]
        if self.key is not None:
            conditions.append([Selector(self.key)])
        if self.types:
            conditions.append([Selector(name, False, TYPE) for name in sorted(self.types)])
        return conditions


Items = Sequence[QueryItem]


class AnyItem:
    """A query as the condition of a search. The index chooses what to look up for each item."""

    __slots__ = ("items",)

    def __init__(self, items: Items) -> None:
        self.items = items


SearchCondition = Sequence[Selector] | AnyItem
"""A record meets it if any of the selectors selects it, or if it matches any of the items."""


def matches(items: Items, record: VersionedRecord) -> bool:
    key, headers = record.key, record.headers
    name, its_tags = headers.get(TYPE), None
    for types, tags, wanted_key in items:
        if (not types or name in types) and (wanted_key is None or wanted_key == key):
            if tags and its_tags is None:
                its_tags = set(tags_of(key, headers))
            if key is not None and (its_tags is None or tags <= its_tags):
                return True
    return False


def count_terms(items: Items) -> int:
    return sum([len(item.types) + len(item.tags) + (item.key is not None) for item in items])


def check_size(items: int, terms: int) -> None:
    """Raise InvalidArgument if a query with these numbers is over a limit."""
    if items > MAX_ITEMS:
        raise _over_limit(MAX_ITEMS, "items", items)
    if terms > MAX_TERMS:
        raise _over_limit(MAX_TERMS, "types, tags and streams", terms)


def check_query(items: Items) -> None:
    """Raise InvalidArgument if the query is over a limit."""
    check_size(len(items), count_terms(items))
    for item in items:
        size_bytes = max(map(len, (*item.types, *item.tags, item.key or b"")))
        if size_bytes > MAX_TERM_BYTES:
            raise _over_limit(MAX_TERM_BYTES, "bytes in a type, tag or stream", size_bytes)


def _over_limit(limit: int, what: str, count: int) -> InvalidArgument:
    return InvalidArgument(f"a query may have at most {limit} {what}, not {count}")


def check_witnesses(keys: Sequence[bytes] | Mapping[bytes, int]) -> None:
    """Raise InvalidArgument if there are too many."""
    if len(keys) > MAX_WITNESSES or sum(map(len, keys)) > MAX_WITNESS_BYTES:
        raise InvalidArgument(
            f"a condition may depend on the events of at most {MAX_WITNESSES} streams, whose names "
            f"have {MAX_WITNESS_BYTES} bytes together, but this one has {len(keys)} streams: use a "
            "narrower query, or `append` with a query and a position"
        )


class QueryCondition(NamedTuple):
    """That no record from the offset ``start`` on matches, and that no witness is deleted."""

    items: Items
    start: int = 0
    witnesses: Mapping[bytes, int] = NO_WITNESSES

    @staticmethod
    def of(message: Any) -> "QueryCondition":
        """Convert a ``KeyedQuery``. Raises InvalidArgument."""
        items = items_of(message.items)
        keys, offsets = message.witness_keys, message.witness_offsets
        start = min(message.start_offset, NO_END)
        if len(keys) != len(offsets):
            raise InvalidArgument("a query needs one witness offset for each witness key")
        if not keys:
            return QueryCondition(items, start)
        check_witnesses(keys)
        ordered = zip(keys[:], (min(offset, NO_END) for offset in offsets[:]), strict=True)
        return QueryCondition(items, start, dict(ordered))

    def add_to(self, message: Any) -> None:
        """Fill an empty ``KeyedQuery``."""
        message.start_offset = self.start
        add_items(self.items, message.items)
        if self.witnesses:
            message.witness_keys.extend(self.witnesses)
            message.witness_offsets.extend(self.witnesses.values())


def items_of(messages: Any) -> Items:
    """Convert a repeated ``KeyedQuery.Item``. Raises InvalidArgument."""
    check_size(len(messages), 0)
    messages = messages[:]
    check_size(0, sum([len(each.types) + len(each.tags) for each in messages]))
    items = [
        QueryItem(
            frozenset(each.types[:]),
            frozenset(each.tags[:]),
            each.key if each.HasField("key") else None,
        )
        for each in messages
    ]
    check_query(items)
    return items


def add_items(items: Iterable[QueryItem], messages: Any) -> None:
    for item in items:
        message = messages.add()
        # Sorted, so that equal queries have equal bytes.
        message.types.extend(sorted(item.types))
        message.tags.extend(sorted(item.tags))
        if item.key is not None:
            message.key = item.key


class ReadNeeded(Exception):
    """A signal that nothing was appended, because only a read can decide the condition."""


class QueryRead(NamedTuple):
    """A request for the matching records with offsets in ``[start, stop)`` that are not deleted.

    Attributes:
        max_records: as in ``KeyRead``.
        witnesses: the page tells whether one is deleted.
    """

    items: Items
    start: int = 0
    stop: int = NO_END
    reverse: bool = False
    max_records: int = 0
    witnesses: Mapping[bytes, int] = NO_WITNESSES

    def after(self, page: "QueryPage") -> "QueryRead":
        """The read of what follows ``page``."""
        if self.reverse:
            return self._replace(stop=page.next_offset)
        return self._replace(start=page.next_offset)


@dataclass(slots=True)
class QueryPage(RecordPage):
    """The result of a :class:`QueryRead`, of one moment. It can be empty although it ``has_more``.

    Attributes:
        start_offset, end_offset: those of the log at that moment.
        next_offset: the ``start`` of the next read, or in reverse its ``stop``.
        deleted_key: that of a deleted witness, or None.
        last_index: the last batch at that moment. Only the log itself knows it.
    """

    start_offset: int = 0
    next_offset: int = 0
    deleted_key: bytes | None = None
    last_index: int = 0
