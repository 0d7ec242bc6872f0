"""Checks the arguments of the client's public methods, and raises ``InvalidArgument``.

Without it, a wrong type would fail deep inside protobuf, or in a background task. The decorator
:func:`checks_arguments` wraps each public method of a class, and chooses the check of a parameter
by its annotation (``_CHECKS``). A check also converts, for example the numbers of numpy to those of
Python. So every parameter of type ``float`` counts as a duration in seconds.

A parameter with another annotation is not checked here. If that annotation includes a number or a
time, the argument is still converted.
"""

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import wraps
from typing import Any, Final, TypeVar, get_args

from quorumlog._base.runtime import checks
from quorumlog._base.scalars import argument, time_in_ms
from quorumlog.codec import Codec
from quorumlog.errors import InvalidArgument
from quorumlog.log.key_index.conditions import checked_versions
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import Conditions, RecordLike, Start, V

Class = TypeVar("Class", bound=type)
Check = Callable[[str, Any], Any]
"""Gets the name and value of an argument, and returns the value to use."""


def names_offset(start: Start) -> bool:
    """Whether ``start`` is an offset that is valid in one topic only.

    Offset 0 is not: it is the beginning of every topic.
    """
    return isinstance(start, int) and start != 0


def start_message(start: Start) -> pb.Start:
    """Return ``start`` as a message.

    Raises:
        InvalidArgument: an offset out of range, a time without time zone, another word.
    """
    start = argument(start)
    if isinstance(start, datetime):
        return pb.Start(timestamp_ms=time_in_ms(start))
    if isinstance(start, str) and start == "earliest":
        return pb.Start(earliest=True)
    if isinstance(start, str) and start == "latest":
        return pb.Start(latest=True)
    if isinstance(start, int) and not isinstance(start, bool):
        return pb.Start(offset=checked_offset(start))
    raise InvalidArgument(
        f"a start must be 'earliest', 'latest', an offset or a datetime, not {start!r}"
    )


def checked_offset(offset: int, name: str = "offset") -> int:
    """Return an offset or a version if a partition can have it; raises InvalidArgument."""
    offset = argument(offset)
    if isinstance(offset, bool) or not isinstance(offset, int) or not 0 <= offset < 1 << 63:
        raise InvalidArgument(f"{name} must be 0 to 2^63 - 1, not {offset!r}")
    return offset


def checked_auto_commit(auto_commit_s: object) -> float | None:
    """Return the interval, or None for None and the default. Raises InvalidArgument."""
    if auto_commit_s is None or (isinstance(auto_commit_s, str) and auto_commit_s == "default"):
        return None
    interval_s: float = seconds("auto_commit_s", auto_commit_s)
    if not 0.01 <= interval_s <= 3600:
        raise InvalidArgument(f"auto_commit_s must be 0.01 to 3600, or None, not {interval_s}")
    return interval_s


def count_of(number: int, name: str) -> int:
    """Return ``number`` if it fits into its 32-bit field on the wire; raises InvalidArgument."""
    if not isinstance(number, int) or not 0 <= number < 1 << 32:
        raise InvalidArgument(f"{name} must be a number from 0 to 2^32 - 1, not {number!r}")
    return number


def _numbers(name: str, value: object) -> Sequence[int]:
    if isinstance(value, str) or not hasattr(value, "__iter__"):
        raise checks.wrong_type(name, "a list of whole numbers", value)
    return tuple(checks.whole_number(f"each of {name}", each) for each in value)


def _texts(name: str, value: object) -> Sequence[str]:
    if isinstance(value, str) or not hasattr(value, "__iter__"):
        raise checks.wrong_type(name, "a list of str", value)
    return tuple(checks.text(f"each of {name}", each) for each in value)


def _lists_of_texts(name: str, value: object) -> Sequence[Sequence[str]]:
    if isinstance(value, str) or not hasattr(value, "__iter__"):
        raise checks.wrong_type(name, "a list of lists of str", value)
    return tuple(_texts(f"each of {name}", each) for each in value)


def _records(name: str, value: object) -> object:
    if isinstance(value, str | bytes) or not hasattr(value, "__iter__"):
        raise checks.wrong_type(name, "a list of records", value)
    return checks.many_records(value)


def _bytes(name: str, value: object) -> bytes:
    if not isinstance(value, bytes | bytearray | memoryview):
        raise checks.wrong_type(name, "bytes", value)
    return bytes(value)


def _positions(name: str, value: object) -> Mapping[int, int]:
    if not isinstance(value, Mapping):
        raise checks.wrong_type(name, "a dict from partition to offset", value)
    partition, offset = f"each partition in {name}", f"each offset in {name}"
    return {
        checks.whole_number(partition, key): checks.whole_number(offset, each)
        for key, each in value.items()
    }


def _converted(name: str, value: Any) -> Any:
    """For an argument that may be a number or a time, and is checked where it is used."""
    if not isinstance(value, Mapping):
        return argument(value)
    return {key: argument(each) for key, each in value.items()}


def _starts(name: str, value: Any) -> Any:
    if isinstance(value, Mapping):
        partition = f"each partition in {name}"
        value = {checks.whole_number(partition, key): each for key, each in value.items()}
    return _converted(name, value)


def seconds(name: str, value: Any) -> Any:
    # The unary plus turns a bool into an int. These calls have always accepted a bool.
    return checks.seconds(name, +checks.number_of_seconds(name, value))


_CHECKS: Final[dict[Any, Check]] = {
    str: checks.text,
    bytes: _bytes,
    bool: checks.flag,
    int: checks.whole_number,
    float: seconds,
    Sequence[int]: _numbers,
    Sequence[str]: _texts,
    Sequence[Sequence[str]]: _lists_of_texts,
    Sequence[RecordLike]: _records,
    Iterable[RecordLike]: _records,
    Conditions: lambda name, value: checked_versions(value),
    Mapping[int, int]: _positions,
    Start | Mapping[int, Start]: _starts,
    Codec[V]: checks.codec,  # type: ignore[valid-type]  # the annotation is a key here
}
_OPTIONAL: Final = {kind | None: check for kind, check in _CHECKS.items()}


def checks_arguments(kind: Class) -> Class:
    """Decorate a class: its public methods check their arguments by their annotations."""
    for name, method in list(vars(kind).items()):
        if inspect.isfunction(method) and (name == "__init__" or not name.startswith("_")):
            setattr(kind, name, _checked(method))
    return kind


def _checked(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return ``method`` with checks of its arguments, or itself if none of them has a check."""
    signature = inspect.signature(method)
    by_name: dict[str, Check] = {}
    for name, parameter in signature.parameters.items():
        if parameter.kind is inspect.Parameter.VAR_POSITIONAL:
            if parameter.annotation is str:
                by_name[name] = _texts
        elif parameter.annotation in _CHECKS:
            by_name[name] = _CHECKS[parameter.annotation]
        elif parameter.annotation in _OPTIONAL:
            by_name[name] = _unless_none(_OPTIONAL[parameter.annotation])
        elif _has_number_or_time(parameter.annotation):
            by_name[name] = _converted
    if not by_name:
        return method

    # Not `signature.bind`, which takes as long as the rest of an append.
    parameters = signature.parameters.values()
    positional = [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
    rest = next((each.name for each in parameters if each.kind is each.VAR_POSITIONAL), None)

    def check(arguments: tuple[Any, ...], named: dict[str, Any]) -> list[Any]:
        """Return the positional arguments to use, and replace those in ``named``."""
        checked = list(arguments)
        for index, name in enumerate(positional[: len(arguments)]):
            if name in by_name:
                checked[index] = by_name[name](name, arguments[index])
        if rest in by_name:
            checked[len(positional) :] = by_name[rest](rest, arguments[len(positional) :])
        for name, value in named.items():
            if name in by_name:
                named[name] = by_name[name](name, value)
        return checked

    if inspect.iscoroutinefunction(method):

        @wraps(method)
        async def call_async(*arguments: Any, **named: Any) -> Any:
            checked = check(arguments, named)
            return await method(*checked, **named)

        return call_async

    @wraps(method)
    def call(*arguments: Any, **named: Any) -> Any:
        checked = check(arguments, named)
        return method(*checked, **named)

    return call


def _has_number_or_time(annotation: Any) -> bool:
    parts = get_args(annotation)
    return annotation in (int, float, datetime) or any(map(_has_number_or_time, parts))


def _unless_none(check: Check) -> Check:
    return lambda name, value: None if value is None else check(name, value)
