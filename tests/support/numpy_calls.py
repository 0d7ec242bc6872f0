"""Calls the public API with the numbers and times of numpy and pandas instead of Python's."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import UTC, datetime
from typing import Any, get_args, get_origin

import numpy
import pandas

from quorumlog import CheckpointMove


def _refuse_arithmetic(*operands: object) -> None:
    raise AssertionError("a number of numpy was not converted: it may overflow or lose precision")


_ARITHMETIC = {
    f"__{side}{name}__": _refuse_arithmetic
    for name in ("add", "sub", "mul", "truediv", "floordiv", "mod", "lshift")
    for side in ("", "r")
}
_Int64 = type("int64", (numpy.int64,), _ARITHMETIC)
_Float32 = type("float32", (numpy.float32,), _ARITHMETIC)

Flavour = dict[type, Callable[[Any], Any]]

NUMPY: Flavour = {
    int: _Int64,
    float: _Float32,
    datetime: lambda time: numpy.datetime64(time.astimezone(UTC).replace(tzinfo=None), "ns"),
}
"""A calculation with one of these numbers fails the test."""

PANDAS: Flavour = {
    int: lambda number: pandas.to_numeric(pandas.Series([number]), downcast="unsigned").iloc[0],
    float: lambda number: pandas.Series([number]).iloc[0],
    datetime: lambda time: pandas.Timestamp(time).tz_convert("Asia/Tokyo"),
}
"""Its integers have the smallest type that holds them."""


def numeric_parameters(function: Any) -> set[str]:
    """The parameters that take a number or a time, also inside of a union, a list or a dict."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # built in
        return set()
    return {each.name for each in parameters if _is_numeric(each.annotation)}


def _is_numeric(annotation: Any) -> bool:
    if isinstance(annotation, str):
        return not {"int", "float", "datetime"}.isdisjoint(annotation.split())
    if get_origin(annotation) is Callable:
        return False
    return annotation in (int, float, datetime) or any(map(_is_numeric, get_args(annotation)))


class Sweep:
    """``sweep(target)`` behaves like ``target``, but converts all numbers and times in calls.

    That includes default values, and calls of the objects that are returned. Coroutines are run to
    their end, so one program serves the classes for threads and those for asyncio.

    Attributes:
        converted: each parameter that has got a converted value, as ``Class.method(name)``.
        classes: those of the objects that were returned.
    """

    def __init__(self, flavour: Flavour, runner: asyncio.Runner) -> None:
        self.converted: set[str] = set()
        self.classes: set[type] = set()
        self._flavour = flavour
        self.runner = runner

    def __call__(self, target: Any) -> Any:
        if inspect.isroutine(target) or inspect.isclass(target):
            return lambda *arguments, **named: self._call(target, arguments, named)
        if asyncio.isfuture(target):  # a producer's is a subclass
            return target
        if type(target).__module__.startswith("quorumlog") and not isinstance(target, tuple | list):
            self.classes.add(type(target))
            return _Swept(self, target)
        if isinstance(target, AsyncIterator):
            return _Swept(self, target)
        assert not isinstance(target, numpy.generic), "a number of numpy was kept"
        return target

    def _call(self, function: Any, arguments: Any, named: Any) -> Any:
        bound = inspect.signature(function).bind(*arguments, **named)
        numeric = numeric_parameters(function)
        bound.apply_defaults()
        for name, value in bound.arguments.items():
            parameter = bound.signature.parameters[name]
            is_swept = name in numeric or parameter.kind is parameter.VAR_KEYWORD
            bound.arguments[name] = self._converted(
                value, f"{function.__qualname__}({name})" if is_swept else None
            )
        owner = getattr(function, "__self__", None)
        if not (_is_for_asyncio(owner) or _is_for_asyncio(function)):
            return self(function(*bound.args, **bound.kwargs))

        async def call() -> Any:
            result = function(*bound.args, **bound.kwargs)
            is_a_call = inspect.iscoroutine(result) or asyncio.isfuture(result)
            return await result if is_a_call else result

        return self(self.runner.run(call()))

    def _converted(self, value: Any, parameter: str | None) -> Any:
        if isinstance(value, _Swept):
            return value.target
        if type(value) in (list, tuple):
            return type(value)(self._converted(each, parameter) for each in value)
        if isinstance(value, CheckpointMove):
            return value._make(self._converted(list(value), "CheckpointMove"))
        if type(value) is dict:
            return dict(self._converted(list(value.items()), parameter))
        if parameter is None or type(value) not in self._flavour:
            return value
        self.converted.add(parameter)
        return self._flavour[type(value)](value)

    def next_of(self, items: AsyncIterator[Any]) -> Any:
        async def take() -> Any:
            return await anext(items, None)

        return self.runner.run(take())


def _is_for_asyncio(thing: Any) -> bool:
    cls = thing if inspect.isclass(thing) else type(thing)
    has_coroutines = any(
        inspect.iscoroutinefunction(member) and not name.endswith("_async")
        for name, member in inspect.getmembers_static(cls)
        if name == "__aenter__" or not name.startswith("_")
    )
    return has_coroutines or inspect.iscoroutinefunction(thing)


class _Swept:
    def __init__(self, sweep: Sweep, target: Any) -> None:
        self._sweep = sweep
        self.target = target

    def __getattr__(self, name: str) -> Any:
        return self._sweep(getattr(self.target, name))

    def __enter__(self) -> Any:
        return self.__aenter__() if hasattr(self.target, "__aenter__") else self._enter()

    def _enter(self) -> Any:
        return self._sweep(self.target.__enter__())

    def __exit__(self, *error: object) -> None:
        if hasattr(self.target, "__aexit__"):
            self.__aexit__(*error)
        else:
            self.target.__exit__(*error)

    def __iter__(self) -> Iterator[Any]:
        if hasattr(self.target, "__aiter__"):
            items = aiter(self.target)
            return iter(lambda: self._sweep.next_of(items), None)
        return iter(self.target)
