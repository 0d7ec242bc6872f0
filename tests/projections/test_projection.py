"""Declaring tables and handlers."""

from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from quorumlog import ConfigError
from quorumlog.errors import UnknownEventType
from quorumlog.eventstore import Event, EventStore, EventTypes, NewEvent
from quorumlog.projections import Projection, ProjectionRunner, ReadModel


@pytest.mark.parametrize(
    ("name", "version"), [("", 1), ("a b", 1), ("a" * 101, 1), (None, 1), ("a", 0), ("a", True)]
)
def test_a_wrong_name_or_version_is_refused(name: Any, version: Any) -> None:
    with pytest.raises(ConfigError):
        Projection(name, version=version)


def test_a_table_has_a_name_for_each_version() -> None:
    assert Projection("a").table("orders") == "orders_v1"
    projection = Projection("a", version=12)
    assert projection.table("orders") == "orders_v12"
    with pytest.raises(ConfigError, match="'orders' is declared already"):
        projection.table("orders")
    with pytest.raises(ConfigError, match="not 'x; DROP TABLE orders'"):
        projection.table("x; DROP TABLE orders")


def test_a_handler_must_be_a_plain_function_for_its_own_types() -> None:
    projection = Projection("a")

    async def handle(event: Event, db: object) -> None: ...

    with pytest.raises(ConfigError, match="handler of 'x' must be a plain function"):
        projection.on("x")(handle)
    with pytest.raises(ConfigError, match="must be a function, not 'x'"):
        projection.on("x")("x")  # type: ignore[type-var]
    with pytest.raises(ConfigError, match="needs the type"):
        projection.on()
    projection.on("x", "y")(print)
    with pytest.raises(ConfigError, match="'y' have a handler already"):
        projection.on("y")(print)


async def coroutine(*_: object) -> None: ...


def generator(*_: object) -> Any:
    yield


async def async_generator(*_: object) -> Any:
    yield


class AsyncCall:
    async def __call__(self, *_: object) -> None: ...


@pytest.mark.parametrize(
    "function", [coroutine, generator, async_generator, AsyncCall(), contextmanager(generator)]
)
@pytest.mark.parametrize("is_decorated", [False, True])
@pytest.mark.parametrize("is_setup", [False, True])
def test_a_function_that_its_call_does_not_run_is_refused(
    store: EventStore, path: Path, function: Callable[..., Any], is_decorated: bool, is_setup: bool
) -> None:
    projection = Projection("a")
    store.append("orders", NewEvent({}, "x"))

    def register_and_run() -> None:
        register = projection.setup if is_setup else projection.on("x")
        register((lambda *arguments: function(*arguments)) if is_decorated else function)
        ProjectionRunner(projection, store, path, set_aside=True).catch_up()

    with pytest.raises(ConfigError, match=r"must be a plain function|is a generator"):
        register_and_run()
    with ReadModel(projection, path) as model:
        assert not any(row.position for row in model.versions())


def test_handlers_can_name_registered_classes(store: EventStore) -> None:
    types = EventTypes()

    @types.event("order-placed")
    @dataclass
    class OrderPlaced:
        customer: str

    projection = Projection("a", types=types)
    handled: list[Event] = []
    projection.on(OrderPlaced)(lambda event, db: db.append(event))
    with pytest.raises(UnknownEventType, match="'order-palced' is not registered"):
        projection.on("order-palced")
    store.append("orders", NewEvent({"customer": "Ada"}, "order-placed"), NewEvent({}, "other"))
    for event in store.read_all():
        projection.apply(event, handled)
    assert [event.type for event in handled] == ["order-placed"]
