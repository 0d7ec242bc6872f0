"""Dataclasses whose methods are compiled late behave as those of the standard library."""

import copy
import dataclasses
import inspect
import pickle
from typing import ClassVar, get_type_hints

import pytest

from quorumlog import TopicConfig, _dataclasses

OPTIONS = [
    {"slots": True},
    {"slots": True, "frozen": True},
    {"slots": True, "eq": False},
    {"slots": True, "frozen": True, "eq": False},
    {"slots": True, "kw_only": True},
    {"slots": True, "frozen": True, "order": True},
    {"frozen": True},
]


def define(dataclass, options):
    @dataclass(**options)
    class Order:
        """An order."""

        unit: ClassVar[str] = "piece"
        number: int
        items: tuple[str, ...] = dataclasses.field(default_factory=tuple)
        secret: str = dataclasses.field(default="", repr=False, compare=False)
        state: str = dataclasses.field(default="new", init=False)
        note: "str | TopicConfig" = dataclasses.field(default="", kw_only=True)

        def __post_init__(self):
            if self.number < 0:
                raise ValueError("negative")

    return Order


def subclass_of(kind):
    @dataclasses.dataclass(frozen=kind.__dataclass_params__.frozen)
    class Urgent(kind):
        days: int = 1

    return Urgent


USES = {
    "signature": lambda kind: str(inspect.signature(kind)),
    "types": lambda kind: get_type_hints(kind.__init__),
    "repr": lambda kind: repr(kind(number=1, secret="s")),
    "positions": lambda kind: (repr(kind(1, ("a",))), kind.__match_args__),
    "missing argument": lambda kind: kind(),
    "post init": lambda kind: kind(number=-1),
    "equal": lambda kind: [kind(number=1, secret="s") == kind(number=it) for it in (1, 2)],
    "order": lambda kind: kind(number=1) < kind(number=2),
    "hash": lambda kind: len({kind(number=1), kind(number=1), kind(number=2)}),
    "assign": lambda kind: setattr(kind(number=1), "number", 2),
    "delete": lambda kind: delattr(kind(number=1), "number"),
    "replace": lambda kind: dataclasses.asdict(dataclasses.replace(kind(number=1), note="n")),
    "copy": lambda kind: repr(copy.deepcopy(kind(number=1))),
    "pickled state": lambda kind: kind(number=1).__getstate__(),
    "options": lambda kind: repr(kind.__dataclass_params__),
    "subclass": lambda kind: repr(subclass_of(kind)(number=1, days=2)),
    "plain subclass": lambda kind: repr(type("Plain", (kind,), {})(number=1)),
}


def outcome(use, kind):
    try:
        return use(kind)
    except (TypeError, ValueError, AttributeError) as error:
        return type(error), str(error)


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_each_first_use_of_a_class_has_the_standard_result(options):
    for name, use in USES.items():
        own, standard = (define(it.dataclass, options) for it in (_dataclasses, dataclasses))
        assert outcome(use, own) == outcome(use, standard), name


def test_methods_of_the_class_itself_stay():
    @_dataclasses.dataclass(frozen=True, slots=True)
    class Token:
        secret: str

        def __repr__(self):
            return "Token(...)"

        def __hash__(self):
            return 7

    assert (repr(Token("s")), hash(Token("s"))) == ("Token(...)", 7)


def test_a_frozen_value_is_pickled():
    config = TopicConfig(retention_records=2)
    assert pickle.loads(pickle.dumps(config)) == config
