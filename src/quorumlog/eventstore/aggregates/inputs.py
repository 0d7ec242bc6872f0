"""Gives each attempt of a command the same arguments, although a decision may consume them.

Only the arguments count, and the items of those that are plain lists, tuples or dicts. After a
conflict, ``_released/retry_check.py`` looks for other inputs that the decision has consumed.
"""

import operator
from collections.abc import Iterator
from contextlib import AbstractContextManager
from copy import copy
from dataclasses import dataclass, field
from functools import lru_cache
from threading import RLock
from typing import Any, Final

from quorumlog._base.program_warnings import warn_of_loss
from quorumlog._base.signal_handlers import reraise_interruption

REMEDY: Final = "read its data before `execute`, pass that, and do not change it in the decision"

_MORE_THAN_ITEMS: Final = (
    *("execute", "__call__", "__enter__", "__getitem__", "__len__", "__contains__"),
    *("__reversed__", "__int__", "__index__", "__add__", "__or__", "__aiter__"),
)
"""A buffer cannot stand in for an iterator with one of these methods, such as a database cursor."""


@dataclass(slots=True)
class Recording:
    """What the decisions of a command have taken from an iterator.

    Attributes:
        errors: what ``next`` has raised in place of an item, by the index in ``items``.
        is_bypassed: a decision has used more of ``source`` than its items, which no replay repeats.
        lock: a decision may share the iterator among threads.
    """

    source: Any
    items: list[object] = field(default_factory=list)
    errors: dict[int, Exception] = field(default_factory=dict)
    is_bypassed: bool = False
    lock: AbstractContextManager[object] = field(default_factory=RLock)

    def take(self) -> None:
        try:
            self.items.append(next(self.source))
        except Exception as error:
            reraise_interruption(error)
            self.errors[len(self.items)] = copy(error) if type(error) is StopIteration else error
            self.items.append(None)


class Inputs:
    """The arguments of one command. Iterators are buffered as they are read, so they may be
    endless. Files are rewound. Each decision runs in ``with inputs as arguments``."""

    def __init__(self, arguments: tuple[Any, ...]) -> None:
        self.arguments = arguments
        self.recordings: dict[int, Recording] = {}
        """By the id of the iterator."""
        self._containers: dict[int, _Container] = {}
        self._files: list[tuple[Any, int]] = []
        self._unbuffered: list[object] = []
        self._is_retry = False
        for argument in arguments:
            cls = type(argument)  # a lazy object would run code at any access
            if cls in (list, tuple, dict):
                if self._add_iterators(list(argument.values()) if cls is dict else argument):
                    self._containers[id(argument)] = _Container(argument)
            elif hasattr(cls, "readable") and hasattr(cls, "seek"):
                self._add_file(argument)
            else:
                self._add_iterators([argument])

    def __enter__(self) -> tuple[object, ...]:
        if self._is_retry:
            self._files = [each for each in self._files if _rewind(*each)]
        self._is_retry = True
        if not self.recordings:
            return self.arguments
        replays: dict[int, object] = {key: Replay(each) for key, each in self.recordings.items()}
        replays |= {key: each.lend(replays) for key, each in self._containers.items()}
        return tuple(replays.get(id(each), each) for each in self.arguments)

    def __exit__(self, *exception: object) -> None:
        for container in self._containers.values():
            container.write_back()

    def is_restored(self, value: object) -> bool:
        """Whether each decision has found ``value`` as the first one did."""
        if id(value) in self.recordings:
            return not self.recordings[id(value)].is_bypassed
        if any(value is file for file, _ in self._files):
            return not getattr(value, "closed", False)
        return id(value) in self._containers

    def warn_of_unbuffered(self) -> None:
        for iterator in self._unbuffered:
            warn_of_loss(
                f"a command is retried after a conflict, but its {type(iterator).__name__} cannot "
                f"be rewound. If the decision needs the same items again, {REMEDY}",
                may_raise=False,
            )

    def _add_iterators(self, values: list[Any]) -> bool:
        """Return whether one of ``values`` is buffered."""
        is_buffered = False
        for cls in set(map(type, values)):  # a long list has few classes
            if not issubclass(cls, Iterator):
                continue
            iterators = [each for each in values if type(each) is cls]
            if _has_only_items(cls):
                self.recordings |= {id(each): Recording(each) for each in iterators}
                is_buffered = True
            else:
                self._unbuffered += iterators
        return is_buffered

    def _add_file(self, file: Any) -> None:
        try:
            if file.readable() and file.seekable():
                self._files.append((file, file.tell()))
        except Exception as error:  # it is closed, only partly a file, or a text being iterated
            reraise_interruption(error)


class Replay:
    """The items of an iterator from its beginning. Everything else is the iterator's own, including
    ``__class__`` for ``isinstance``."""

    __slots__ = ("__index", "__recording", "__weakref__")

    __index: list[int]
    """Of the next item. It is in a list, because assignments go to the iterator."""
    __recording: Recording

    def __init__(self, recording: Recording, index: int = 0) -> None:
        object.__setattr__(self, "_Replay__recording", recording)
        object.__setattr__(self, "_Replay__index", [index])

    def __iter__(self) -> Iterator[object]:
        recording = self.__recording
        # The iterator's own `__iter__` may start it again, which the buffered items include.
        if self.__index[0] == len(recording.items):
            iterator: Iterator[object] = iter(recording.source)
            if iterator is not recording.source:
                recording.is_bypassed = True
                return iterator
        return self

    def __next__(self) -> object:
        recording, position = self.__recording, self.__index
        with recording.lock:
            index = position[0]
            if index == len(recording.items):
                recording.take()
            position[0] += 1
        if index not in recording.errors:
            return recording.items[index]
        error = recording.errors[index]
        # The traceback of a stored error is a cycle, which would keep all items in memory.
        raise copy(error) if type(error) is StopIteration else error

    def __copy__(self) -> "Replay":
        return Replay(self.__recording, self.__index[0])

    def __source(self) -> Any:
        self.__recording.is_bypassed = True
        return self.__recording.source

    @property  # type: ignore[misc]  # `object` allows an assignment, which `__setattr__` handles
    def __class__(self) -> type:
        return type(self.__recording.source)

    def __getattr__(self, name: str) -> object:
        return getattr(self.__source(), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.__source(), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self.__source(), name)

    def __reduce_ex__(self, protocol: object) -> Any:
        return self.__source().__reduce_ex__(protocol)

    def __bool__(self) -> bool:
        return bool(self.__source())

    def __eq__(self, other: object) -> bool:
        return self is other or bool(self.__source() == other)

    def __hash__(self) -> int:
        return hash(self.__source())

    def __repr__(self) -> str:
        return repr(self.__source())

    def __str__(self) -> str:
        return str(self.__source())


class _Container:
    """A list, tuple or dict with an iterator. Each decision gets a copy with a replay in its place,
    and the caller gets the changes that the last decision has made to that copy."""

    def __init__(self, original: Any) -> None:
        self._original = original
        self._initial = self._written = self._lent = copy(original)
        self._sources: dict[int, object] = {}
        self._replays: dict[int, object] = {}

    def lend(self, replays: dict[int, object]) -> object:
        self._replays = dict(replays)  # keeps their ids taken
        values = self._initial.values() if type(self._initial) is dict else self._initial
        self._sources = {id(replays[id(each)]): each for each in values if id(each) in replays}
        self._lent = _replaced(self._initial, replays)
        return self._lent

    def write_back(self) -> None:
        before, after = self._written, _replaced(self._lent, self._sources)
        self._written = after
        if type(after) is dict:
            for key in before.keys() - after.keys():
                self._original.pop(key, None)
            for key, value in after.items():
                if key not in before or before[key] is not value:
                    self._original[key] = value
        elif len(before) != len(after) or any(map(operator.is_not, before, after)):
            self._original[:] = after


@lru_cache(256)
def _has_only_items(cls: type) -> bool:
    return set(dir(cls)).isdisjoint(_MORE_THAN_ITEMS)


def _rewind(file: Any, position: int) -> bool:
    try:
        file.seek(position)
    except (OSError, ValueError) as error:  # the decision may have closed it
        reraise_interruption(error)
        return False
    return True


def _replaced(container: Any, by_id: dict[int, object]) -> Any:
    if type(container) is dict:
        return {key: by_id.get(id(each), each) for key, each in container.items()}
    return type(container)(by_id.get(id(each), each) for each in container)
