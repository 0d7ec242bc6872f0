"""Runs the test of tests/discovery that must find a known bug of gossip."""

import inspect
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from importlib.util import module_from_spec, spec_from_file_location
from itertools import product
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import pytest

from sim.gossip.runs import formed

_PARAM: Final = type(pytest.param())
_TESTS: Final = Path(__file__).parents[2] / "discovery"


def found_by(path: str) -> Callable[[Mapping[str, Any]], None]:
    """Return a check that takes fixtures, and runs a test for each of its parameters.

    ``path`` is ``module.test`` or ``module.Class.test``.
    """

    def check(fixtures: Mapping[str, Any]) -> None:
        test = _test_at(path)
        known = {key: fixtures[key] for key in inspect.signature(test).parameters.keys() & fixtures}
        # Do not reuse networks that were formed without the bug, or later those with it.
        formed.cache_clear()
        try:
            for arguments in _parameters(test):
                test(**known, **arguments)
        finally:
            formed.cache_clear()

    return check


def _test_at(path: str) -> Any:
    module, *owners, name = path.split(".")
    owner: Any = _loaded(module)
    for each in owners:
        owner = getattr(owner, each)()
    return getattr(owner, name)


def _parameters(test: Any) -> Iterator[dict[str, Any]]:
    """Every combination of arguments with which pytest runs ``test``."""
    marks = [mark for mark in getattr(test, "pytestmark", ()) if mark.name == "parametrize"]
    for cases in product(*map(_cases, marks)):
        yield {name: value for case in cases for name, value in case.items()}


def _cases(mark: Any) -> Iterator[dict[str, Any]]:
    names, cases = mark.args
    names = names.split(", ") if isinstance(names, str) else names
    for case in cases:
        values = case if len(names) > 1 else [case]
        yield dict(zip(names, case.values if isinstance(case, _PARAM) else values, strict=True))


@lru_cache
def _loaded(module: str) -> ModuleType:
    spec = spec_from_file_location(module, _TESTS / f"{module}.py")
    if spec is None or spec.loader is None:
        raise ValueError(f"{module}.py is not in tests/discovery")
    loaded = module_from_spec(spec)
    spec.loader.exec_module(loaded)
    return loaded
