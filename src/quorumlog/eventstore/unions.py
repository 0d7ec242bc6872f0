"""Converts the values of a union, such as ``int | str``, in the dataclass of an event.

The plain data does not name its member. A reader takes the member that it fits best:

1. one that writes just such data: a dataclass with these keys, an enum, the text of a UUID;
2. one that takes any data of this type: str, int, dict, Any;
3. one that can read it: a float for an int, a dataclass whose fields have changed since.

If several fit equally well and return different values, the data is refused. So the order of the
members decides nothing. A writer asks the reader, and refuses a value that would come back as
another member.

Members may have the same parts, as the nodes of a tree do. Each member that is tried reads these
again, which would double the time with each level. So the outermost union remembers the choices of
all unions within it. It keeps no values, because a class that is only tried may change its parts.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import fields, is_dataclass
from enum import Enum
from itertools import groupby
from typing import Any, Final, Literal, NamedTuple, get_args, get_origin, get_type_hints

from quorumlog._base.read_back import Misfit
from quorumlog._base.scalars import builtin
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.eventstore.pydantic_input import Convert

# The ranks of the list above. A dataclass adds the number of missing and unknown keys to the last.
_SPECIFIC: Final = 0
_GENERAL: Final = 1
_READABLE: Final = 2

_GENERAL_CLASSES: Final = (str, int, float, bool, dict, Mapping, Any, object)


class Member:
    """One member of a union. ``plain_types`` are the types that ``to_plain`` returns."""

    def __init__(
        self, hint: Any, to_plain: Convert, from_plain: Convert, plain_types: tuple[type, ...]
    ) -> None:
        self.cls = get_origin(hint) or hint
        self.name: str = getattr(self.cls, "__name__", "Union")
        self.to_plain = to_plain
        self.from_plain = from_plain
        self._plain_types = plain_types
        self.is_enum = isinstance(self.cls, type) and issubclass(self.cls, Enum)
        self._keys: set[str] | None = None
        self._tags: dict[str, tuple[Any, ...]] = {}
        """The plain values of the ``Literal`` fields of a dataclass."""
        if is_dataclass(self.cls):
            self._keys = {each.name for each in fields(self.cls)}
            for name, field_hint in get_type_hints(self.cls).items():
                if get_origin(field_hint) is Literal:
                    self._tags[name] = tuple(
                        it.value if isinstance(it, Enum) else it for it in get_args(field_hint)
                    )

    def rank(self, plain: Any) -> int | None:
        """How well ``plain`` fits, without its parts. Less is better, and None is not at all."""
        if type(plain) not in self._plain_types and object not in self._plain_types:
            return _READABLE if self.cls is float and type(plain) is int else None
        if self._keys is not None:
            # Checked first, or each level of a tree would be read once for each member.
            if any(name in plain and plain[name] not in tags for name, tags in self._tags.items()):
                return None
            difference = len(plain.keys() ^ self._keys)
            return _READABLE + difference if difference else _SPECIFIC
        if self.cls in _GENERAL_CLASSES:
            return _GENERAL
        if type(plain) is str or self.is_enum:
            # For example, `datetime` also reads the text of a date.
            return _SPECIFIC if self.would_write(plain) else _READABLE
        return _SPECIFIC

    def would_write(self, plain: Any) -> bool:
        """Whether ``plain`` is just what this member writes for the value that it reads from it."""
        try:
            # Not `==`, for which 1 is the same as 1.0.
            return repr(self.to_plain(self.from_plain(plain))) == repr(plain)
        except Exception as error:
            reraise_interruption(error)
            return False


class _Converted(NamedTuple):
    member: Member
    result: Any


_Choices = dict[tuple["UnionConverter", str], list[Member] | Exception]
"""The members that fit best, or the failure, by the union and the ``repr`` of the plain data."""

_choices: Final[ContextVar[_Choices | None]] = ContextVar("choices", default=None)


@contextmanager
def _remembering() -> Iterator[_Choices]:
    if (choices := _choices.get()) is not None:
        yield choices
        return
    choices = {}
    try:
        _choices.set(choices)
        yield choices
    finally:
        _choices.set(None)


class UnionConverter:
    """The two functions for a union. Both raise an exception if the data does not fit."""

    def __init__(self, members: Sequence[Member]) -> None:
        self._members = members
        self._misfit = f"not {_names(members)}"

    def to_plain(self, value: Any) -> Any:
        with _remembering():
            for member, plain in self._written(value):
                readers = [each.member for each in self._read(plain, needs_value=False)]
                if member in readers:
                    return plain
        raise Misfit(f"the {member.name} would be read back as {_names(readers)}")

    def from_plain(self, plain: Any) -> Any:
        return self._read(plain)[0].result

    def _written(self, value: Any) -> list[_Converted]:
        """The plain data of the members that ``value`` belongs to. There is at least one."""
        written = []
        failure: Exception = Misfit(self._misfit)
        for member in self._members:
            if member.is_enum and not isinstance(value, member.cls):
                continue  # it would take its values too
            try:
                written.append(_Converted(member, member.to_plain(value)))
            except Exception as error:
                reraise_interruption(error)
                if type(value) is member.cls:
                    failure = error  # it names the part that does not fit
        if not written:
            raise failure
        # Some members take more than their own class: float takes an int, and list a tuple.
        for cls in (type(value), type(builtin(value))):
            if own := [each for each in written if each.member.cls is cls]:
                if len(own) > 1:  # such as `list[float]` and `list[int]`
                    own.sort(key=lambda it: repr(it.member.from_plain(it.result)) != repr(value))
                return own + [each for each in written if each.member.cls is Literal]
        return written

    def _read(self, plain: Any, *, needs_value: bool = True) -> list[_Converted]:
        """The values of the members that ``plain`` fits best. There is at least one, and they are
        all the same. Without ``needs_value``, they may be None."""
        ranks = {each: rank for each in self._members if (rank := each.rank(plain)) is not None}
        if len(ranks) < 2 or type(plain) not in (dict, list):
            return self._try_members(plain, ranks)
        with _remembering() as choices:
            key = self, repr(plain)
            choice = choices.get(key)
            if isinstance(choice, Exception):
                raise choice
            if choice is not None:
                value = choice[0].from_plain(plain) if needs_value else None
                return [_Converted(member, value) for member in choice]
            try:
                read = self._try_members(plain, ranks)
            except Exception as error:
                choices[key] = error
                raise
            choices[key] = [each.member for each in read]
            return read

    def _try_members(self, plain: Any, ranks: Mapping[Member, int]) -> list[_Converted]:
        failure: Exception | None = None
        for _, members in groupby(sorted(ranks, key=ranks.__getitem__), ranks.__getitem__):
            read = []
            for member in members:
                try:
                    read.append(_Converted(member, member.from_plain(plain)))
                except Exception as error:
                    reraise_interruption(error)
                    failure = failure or error
            if read:
                return read if len(read) == 1 else _agreeing(read, plain)
        raise failure or Misfit(self._misfit)


def _agreeing(read: list[_Converted], plain: Any) -> list[_Converted]:
    """Decide between members with the same rank, such as ``list[int]`` and ``list[float]``."""
    read = [each for each in read if each.member.would_write(plain)] or read
    first = read[0].result
    # `==` alone would take the member of an IntEnum for its number.
    if all(each.result == first and repr(each.result) == repr(first) for each in read[1:]):
        return read
    raise Misfit(
        f"it could be read as {_names([each.member for each in read])}: tell them apart, for "
        "example as dataclasses with a Literal field"
    )


def _names(members: Sequence[Member]) -> str:
    return " or ".join(member.name for member in members)
