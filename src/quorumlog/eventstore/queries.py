"""``Query``, and what a program gets from it: a ``Fold`` and a ``LoadedQuery``.

A query names classes and texts. The store translates it into the items of its log
(``log/key_index/queries.py``), whose words these functions use too.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from types import UnionType
from typing import Any, Generic, NamedTuple, TypeVar

from quorumlog._base.runtime.checks import number, wrong_type
from quorumlog.errors import InvalidArgument
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.limits import MAX_TYPE_BYTES, encoded_name
from quorumlog.eventstore.models import D_co, Event
from quorumlog.eventstore.tags import tag_list
from quorumlog.eventstore.translation import stream_key
from quorumlog.log.key_index.queries import (
    NO_END,
    Items,
    QueryCondition,
    QueryItem,
    check_size,
    check_witnesses,
)
from quorumlog.types import subscriptable

S = TypeVar("S")
D = TypeVar("D")


class _Item(NamedTuple):
    types: frozenset[str | type]
    tags: frozenset[bytes]
    key: bytes | None

    @property
    def terms(self) -> int:
        return len(self.types) + len(self.tags) + (self.key is not None)


class Query:
    """The events that have one of ``types`` and all of ``tags``. Pass it to ``load``, ``read`` and
    ``subscribe`` of a store, or as ``unless`` to ``append``. For a decision, add a :meth:`fold`.

    ``a | b`` has the events of both queries. ``Query()`` has all events. A query costs as much as
    its rarest type, tag or stream has events, in any order.

    Args:
        types: names, or registered classes. Empty: any type.
        stream: only events of this stream.

    Raises:
        InvalidArgument: a union has over 1,000 queries, or 4,000 types, tags and streams.
    """

    __slots__ = ("_items", "_terms", "_translated")

    def __init__(
        self,
        types: Iterable[str | type] = (),
        tags: Iterable[str] = (),
        *,
        stream: str | None = None,
    ) -> None:
        if isinstance(types, str | type) or not isinstance(types, Iterable):
            raise InvalidArgument(f"types must be a list of names or classes, not {types!r:.100}")
        kinds = list(types)
        for kind in kinds:
            if not isinstance(kind, type):
                encoded_name("the type of an event", kind, MAX_TYPE_BYTES)
        encoded = frozenset([tag.encode() for tag in tag_list(tags)])
        item = _Item(frozenset(kinds), encoded, None if stream is None else stream_key(stream))
        self._set({item: None}, item.terms)

    def _set(self, items: dict[_Item, None], terms: int) -> None:
        check_size(len(items), terms)
        self._items = items
        self._terms = terms
        self._translated: tuple[EventTypes, Items] | None = None

    def __or__(self, other: "Query") -> "Query":
        if not isinstance(other, Query):
            return NotImplemented
        terms = self._terms + sum([item.terms for item in other._items if item not in self._items])
        union = Query.__new__(Query)
        union._set(self._items | other._items, terms)
        return union

    def fold(self, cls: type[S], fold: Callable[[S, Event], S | None]) -> "Fold[S]":
        """Return a state that ``store.decide`` builds from the events of this query.

        Args:
            cls: ``cls()`` is the state before the first event. It can be ``int`` or ``set[str]``.
            fold: gets the state and an event. It changes the state, or returns a new one. It always
                has to return a state that cannot be changed, such as an ``int``.
        """
        if not isinstance(cls, type):
            origin = getattr(cls, "__origin__", None)  # as of `set[str]`
            # From Python 3.14 on, the origin of `int | None` is a class too.
            if not isinstance(origin, type) or origin is UnionType:
                raise wrong_type("cls", "the class of the state", cls)
            cls = origin
        if not callable(fold):
            raise wrong_type("fold", "a function of the state and an event", fold)
        return Fold(self, cls, fold)

    def _items_for(self, types: EventTypes) -> Items:
        """Raises UnknownEventType."""
        known = self._translated
        if known is None or known[0] is not types:
            items = [
                QueryItem(types._names_of(kinds), tags, key) for kinds, tags, key in self._items
            ]
            known = self._translated = types, items
        return known[1]

    def __getstate__(self) -> tuple[None, dict[str, object]]:
        return None, {"_items": self._items, "_terms": self._terms, "_translated": None}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Query) and self._items == other._items

    def __hash__(self) -> int:
        return hash(frozenset(self._items))

    def __repr__(self) -> str:
        return " | ".join(map(_shown, self._items))


def _shown(item: _Item) -> str:
    names = sorted(each.__name__ if isinstance(each, type) else repr(each) for each in item.types)
    arguments = [f"types=[{', '.join(names)}]"] if names else []
    if item.tags:
        arguments.append(f"tags={sorted(tag.decode() for tag in item.tags)}")
    if item.key is not None:
        arguments.append(f"stream={item.key.decode()!r}")
    return f"Query({', '.join(arguments)})"


class Fold(Generic[S]):
    """A query, and the way from its events to a state. Get it from ``Query.fold``, and pass it to
    ``store.decide``.

    Attributes:
        query: the events that the state depends on.
    """

    __slots__ = ("_cls", "_fold", "query")

    def __init__(self, query: Query, cls: type[S], fold: Callable[[S, Event], S | None]) -> None:
        """Use :meth:`Query.fold`."""
        self.query = query
        self._cls = cls
        self._fold = fold


@subscriptable
@dataclass(frozen=True, slots=True)
class LoadedQuery(Generic[D_co]):
    """The result of ``store.load`` for a ``Query``: its events, oldest first. Pass it as ``unless``
    to an append that depends on them, which then fails if the query has other events by now. Only
    the store object that has loaded it takes it.

    Attributes:
        position: the last one of the whole store at the load, or -1 if it was empty.
    """

    query: Query
    events: Sequence[Event[D_co]]
    position: int
    _origin: object = field(default=None, kw_only=True, repr=False, compare=False)

    def of(self, cls: type[D]) -> list[Event[D]]:
        """As :meth:`LoadedStream.of`."""
        events: Sequence[Event] = self.events
        return [event for event in events if isinstance(event.data, cls)]

    def __iter__(self) -> Iterator[Event[D_co]]:
        return iter(self.events)

    def __len__(self) -> int:
        return len(self.events)


def items_to_read(types: EventTypes, query: object) -> Items:
    """For an argument that is a stream or a query. Raises InvalidArgument and UnknownEventType."""
    if not isinstance(query, Query):
        raise InvalidArgument(
            f"the name of a stream must be a str, not {type(query).__name__}: pass one, or a Query"
        )
    return query._items_for(types)


def witnesses_of(events: Sequence[Event[Any]]) -> dict[bytes, int]:
    """The first of ``events`` in each stream. Events without a stream cannot be deleted."""
    records = [event._record for event in reversed(events)]
    return {record.key: record.offset for record in records if record.key}


def condition_of(
    types: EventTypes, unless: object, after: object, origin: object
) -> QueryCondition:
    """The condition for the arguments of an append to the store with this ``origin``. Raises
    InvalidArgument and UnknownEventType."""
    if isinstance(unless, Query):
        start = 0 if after is None else number("after", after, lowest=-1) + 1
        return QueryCondition(unless._items_for(types), min(start, NO_END))
    if not isinstance(unless, LoadedQuery):
        raise wrong_type("unless", "a Query, or the result of loading one", unless)
    if after is not None:
        raise InvalidArgument("a loaded query has its position already: omit `after`")
    if unless._origin is not origin:
        raise InvalidArgument(
            "this query was loaded by another store object, whose positions may be others: load it "
            "with this one, or pass unless=loaded.query, after=loaded.position"
        )
    witnesses = witnesses_of(unless.events)
    check_witnesses(witnesses)
    return QueryCondition(unless.query._items_for(types), unless.position + 1, witnesses)
