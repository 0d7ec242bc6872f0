"""What a projection does: its tables, and its handlers for the types of events."""

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeVar, overload

from quorumlog._base.runtime.callables import check_plain, ran
from quorumlog._base.scalars import argument
from quorumlog.errors import ConfigError
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import STREAM_DELETED, Event
from quorumlog.eventstore.selection import filter_items, type_selectors
from quorumlog.log.key_index.queries import AnyItem, QueryItem, SearchCondition, matches
from quorumlog.tracing import hooks

if TYPE_CHECKING:
    from quorumlog.eventstore.queries import Query

Handler = Callable[[Event, Any], object]
"""Applies an event to the read model. The second argument is the connection or session."""

H = TypeVar("H", bound=Handler)
S = TypeVar("S", bound=Callable[[Any], object])
D = TypeVar("D")
D_co = TypeVar("D_co", covariant=True)
R = TypeVar("R")

_DELETIONS: Final = QueryItem(frozenset([STREAM_DELETED.encode()]))
"""They have no tags, but a read model must not keep what was deleted."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}")
_TABLE: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,49}")
"""PostgreSQL allows 63 bytes, which have to be enough for the suffix and the names of indexes."""
_SETUP: Final = "the function for `setup`"


class Table(NamedTuple):
    """A table of a read model.

    Attributes:
        name: the name for readers, which is a view of the current version.
        stored: the name of the table that this version writes to.
        columns: the definitions of the columns. None: the program creates the table.
    """

    name: str
    stored: str
    columns: str | None


class _Decorator(Protocol[D_co]):
    """Takes only handlers that accept the class. Further decorators can take its result."""

    def __call__(self, handler: Callable[[Event[D_co], Any], R], /) -> Callable[..., R]: ...


class _Registered(NamedTuple):
    """The handler of one type of events, and whether it also gets those whose data was erased."""

    handler: Handler
    takes_erased: bool


class Projection:
    """Builds a read model from events.

    ::

        orders = Projection("orders")
        table = orders.table("orders_by_customer", "customer TEXT PRIMARY KEY, orders INTEGER")

        @orders.on("order-placed")
        def count(event, db):
            db.execute(f"INSERT INTO {table} ...")

    A :class:`ProjectionRunner` applies the events.

    Args:
        name: identifies the projection in its database: letters, digits, ``-``, ``_`` and
            ``.``, at most 100.
        version: increase it after a change of the tables, handlers or query. The runner then
            applies all events again to new tables, which replace the earlier ones at the end.
        types: the registered classes of the event store, so that handlers can name them.
        query: the handlers get only the events that match it, and every ``STREAM_DELETED``.
    """

    def __init__(
        self,
        name: str,
        *,
        version: int = 1,
        types: EventTypes | None = None,
        query: "Query | None" = None,
    ) -> None:
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise ConfigError(
                "the name of a projection must have 1 to 100 letters, digits, '-', '_' and '.', "
                f"and begin with a letter or digit, not {name!r}"
            )
        version = argument(version)
        if type(version) is not int or not 0 < version < 2**31:
            raise ConfigError(f"version must be a number from 1 on, not {version!r}")
        self.name: Final = name
        self.version: Final = version
        self._tables: dict[str, Table] = {}
        self._types = types or EventTypes()
        items = filter_items(self._types, query)
        self._items = None if items is None else [*items, _DELETIONS]
        self._handlers: dict[str, _Registered] = {}
        self._setup: list[Callable[[Any], object]] = []

    @property
    def tables(self) -> tuple[Table, ...]:
        return tuple(self._tables.values())

    def apply(self, event: Event, handle: Any) -> None:
        """Call the handler of ``event``, if there is one, with the connection or session."""
        check_result(event, self._call(event, handle))

    def _call(self, event: Event, handle: Any) -> object:
        """Return the result of the handler, for :func:`check_result`."""
        found = self._handlers.get(event.type)
        if found is None or (event.is_erased and not found.takes_erased):
            return None
        if self._items is not None and not matches(self._items, event.record):
            return None
        if hooks.tracer is hooks.NO_TRACER:  # an empty span takes a tenth of the time of an event
            return found.handler(event, handle)
        with hooks.tracer.process(event, self.name):
            return found.handler(event, handle)

    def _conditions(self) -> list[SearchCondition]:
        """Each event that a handler gets meets these."""
        handled = type_selectors(map(str.encode, self._handlers))
        return [handled] if self._items is None else [AnyItem(self._items), handled]

    def table(self, name: str, columns: str | None = None) -> str:
        """Declare a table, and return its name for handlers, such as ``orders_v1``.

        Readers use ``name``, which is a view of the table.

        Args:
            columns: their definitions in SQL, as in ``CREATE TABLE``. None: a function that is
                decorated with :meth:`setup` creates the table.
        """
        if not isinstance(name, str) or not _TABLE.fullmatch(name):
            raise ConfigError(
                "the name of a table must have 1 to 50 letters, digits and '_', and not begin with "
                f"a digit, not {name!r}"
            )
        stored = f"{name}_v{self.version}"
        if name in self._tables:
            raise ConfigError(f"the table {name!r} is declared already")
        self._tables[name] = Table(name, stored, columns)
        return stored

    def setup(self, function: S) -> S:
        """A decorator for a function that creates tables, indexes and first rows.

        It gets the connection or session, once for each version, after the declared tables exist.
        """
        check_plain(_SETUP, function)
        self._setup.append(function)
        return function

    def create(self, handle: Any) -> None:
        """Call the functions that are decorated with :meth:`setup`."""
        for function in self._setup:
            ran(_SETUP, function(handle))

    @overload
    def on(self, cls: type[D], /, *, erased: bool = False) -> _Decorator[D]: ...  # type: ignore[overload-overlap]  # stricter for one class

    @overload
    def on(self, *types: str | type, erased: bool = False) -> Callable[[H], H]: ...

    def on(self, *types: str | type, erased: bool = False) -> Callable[..., Any]:
        """A decorator for the handler of all events of ``types``: names, or registered classes.

        The handler gets the event and the connection or session. It must not commit or roll back.
        It can be called again for an event, after its earlier changes were rolled back.

        Args:
            erased: also call it for events whose data was erased, see
                :attr:`quorumlog.eventstore.Event.is_erased`.

        Raises:
            UnknownEventType: a class, or a name, is not one of the registered ``types``.
            ConfigError: a type has a handler already.
        """
        names = [name.decode() for name in self._types._names_of(types)]
        if not names:
            raise ConfigError("a handler needs the type of its events: @projection.on('NAME')")

        def register(handler: H) -> H:
            check_plain(f"the handler of {names[0]!r}", handler)
            for name in names:
                if name in self._handlers:
                    raise ConfigError(f"events of type {name!r} have a handler already")
                self._handlers[name] = _Registered(handler, erased)
            return handler

        return register


def check_result(event: Event, result: object) -> None:
    """Raise ConfigError if ``result`` shows that the handler of ``event`` has not run."""
    ran(f"the handler of {event.type!r}", result)
