"""Which decisions ``execute`` and ``decide`` retry after a conflict."""

import io
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import count
from uuid import UUID, uuid4

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent, Query
from quorumlog.eventstore.translation import new_records


@dataclass
class Cart:
    items: list = field(default_factory=list)

    def apply(self, event):
        # The state has the event's own list, which a decision can change.
        self.items = self.items + event.data if self.items else event.data

    def add(self, items, **options):
        return NewEvent(list(items), "added", **options)

    def take(self, items):
        return self.add([items.pop() for _ in range(len(items))])


class Shop:
    """A cart with the item a. Another writer adds b before each of the next ``races`` appends."""

    def __init__(self, store, call, monkeypatch):
        self.store, self.call, self.races, self.seen = store, call, 0, []
        self.conflict = {"execute": quorumlog.WrongExpectedVersion}.get(
            call, quorumlog.QueryConflict
        )
        store.append("cart", Cart().add("a"))
        target = getattr(store, "_target", store)  # the store for asyncio behind a `Blocking`
        append = target._append

        def appends(arguments):
            if self.races:
                self.races -= 1
                yield append(
                    new_records(target._types, [("cart", Cart().add("b"))], None, None), {}
                )
            yield append(*arguments)

        async def append_in_task(*arguments):
            return [await each for each in appends(arguments)][-1]

        def append_in_thread(*arguments):
            return [*appends(arguments)][-1]

        monkeypatch.setattr(
            target, "_append", append_in_thread if target is store else append_in_task
        )

    def run(self, decide, *arguments, command_id=None, **options):
        def watched(cart, *arguments):
            self.seen.append("".join(cart.items))
            events = decide(cart, *arguments)
            events = [events] if isinstance(events, NewEvent) else events
            return events if self.call == "execute" else (("cart", each) for each in events)

        if self.call == "execute":
            carts = self.store.aggregates(Cart, Cart.apply, **options)
            carts.execute("cart", watched, *arguments, command_id=command_id)
        else:
            fold = Query(stream="cart").fold(Cart, Cart.apply)
            self.store.decide(fold, watched, *arguments, command_id=command_id, **options)

    def events(self):
        return ["".join(event.data) for event in self.store.load("cart")]


@pytest.fixture(params=["execute", "decide"])
def shop(request, store, monkeypatch):
    return Shop(store, request.param, monkeypatch)


def captured(method, items):
    return [lambda cart: method(cart, items)]


def with_changing(option, values):
    return [lambda cart: cart.add("x", **{option: next(values)})]


def return_the_argument(cart, order):
    order.append("x")
    return NewEvent(order, "added")


def not_repeatable():
    """Commands, each with what the error says of it."""
    seats = (seat for seat in "xy")
    times = (datetime(2030, 1, 1, tzinfo=UTC) + timedelta(days) for days in count())
    return [
        (captured(Cart.add, iter("xy")), "differs in its data"),
        ([Cart.take, ["y", "x"]], "differs in its data"),
        ([return_the_argument, []], "differs in its data"),
        ([lambda cart, order: cart.add(order["a"]), {"a": iter("xy")}], "differs in its data"),
        ([lambda cart: (cart.add(seat) for seat in seats)], "gave 0 events instead of 2"),
        ([lambda cart, order: cart.add(order.pop("a")), {"a": "xy"}], "raised KeyError"),
        ([lambda cart: cart.add([uuid4().hex])], "differs in its data"),
        (with_changing("id", (UUID(int=number) for number in count(1))), "quorumlog-id"),
        (with_changing("timestamp", times), "differs in its timestamp"),
        (with_changing("metadata", ({"n": str(number)} for number in count())), "meta-n"),
        (with_changing("tags", ([str(number)] for number in count())), "tags"),
    ]


def test_a_decision_that_is_not_repeatable_stores_nothing_and_learns_why(shop):
    commands = not_repeatable()
    for command, reason in commands:
        shop.races = 1
        with pytest.raises(shop.conflict, match=f"not repeatable.*{reason}.*max_attempts=50"):
            shop.run(*command)
    assert shop.events() == ["a", *"b" * len(commands)]


def test_without_a_conflict_every_decision_is_called_once(shop):
    commands = not_repeatable()
    for command, _ in commands:
        shop.run(*command)
    assert len(shop.seen) == len(commands)


def test_the_error_of_the_second_call_is_the_cause(shop):
    shop.races = 1
    with pytest.raises(shop.conflict) as raised:
        shop.run(lambda cart, items: cart.add(items.pop()), ["x"])
    assert type(raised.value.__cause__) is IndexError


@pytest.mark.parametrize("command_id", [None, "request-1"])
def test_a_repeatable_decision_is_confirmed_after_each_conflict(shop, command_id):
    def decide(cart):
        time.sleep(0.002)  # so that the ids which the library makes differ in their times too
        cart.items.append("x")
        yield cart.add(cart.items)
        yield made_before

    made_before = Cart().add("y")
    shop.races = 2
    shop.run(decide, command_id=command_id)
    assert shop.seen == ["a", "a", "ab", "ab", "abb"]
    assert shop.events() == ["a", "b", "b", "abbx", "y"]


def test_an_input_that_only_the_retry_consumes_is_noticed(shop):
    shop.races = 2
    with pytest.raises(shop.conflict, match="not repeatable"):
        shop.run(lambda cart, items: cart.take(items if "b" in cart.items else []), ["x"])
    assert shop.events() == ["a", "b", "b"]


def test_a_program_vouches_for_its_decision_with_max_attempts(shop):
    numbers = count()
    shop.races = 2
    shop.run(lambda cart: cart.add(str(next(numbers))), max_attempts=3)
    assert (shop.seen, shop.events()) == (["a", "ab", "abb"], ["a", "b", "b", "2"])


def test_max_attempts_does_not_vouch_for_an_iterator_among_the_arguments(shop):
    commands = [[lambda cart, order: cart.add(order["a"]), {"a": iter("xy")}]]
    if shop.call == "execute":  # `decide` refuses these at once
        commands += [[Cart.add, iter("xy")], [lambda c, file: c.add(file.read()), io.StringIO("x")]]
    for command in commands:
        shop.races = 1
        with pytest.raises(shop.conflict, match="Pass the contents"):
            shop.run(*command, max_attempts=5)
    assert shop.events() == ["a", *"b" * len(commands)]


def test_an_outdated_state_in_memory_is_no_conflict(store):
    carts = store.aggregates(Cart, Cart.apply)
    carts.execute("cart", Cart.add, "a")
    store.append("cart", Cart().add("b"))
    assert carts.execute("cart", Cart.add, iter("xy")).state.items == list("abxy")
