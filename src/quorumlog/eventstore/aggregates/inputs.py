"""Gives each attempt of a command the same arguments, although a decision may consume them.

Only the arguments count, and the items of those that are plain lists, tuples or dicts. What lies
deeper, and what the decision captures, is the program's concern.
"""

from collections.abc import Iterator, Mapping
from copy import copy
from itertools import tee
from typing import Any, Final

from quorumlog.errors import WrongExpectedVersion
from quorumlog.program_warnings import warn_of_loss
from quorumlog.signal_handlers import reraise_interruption

_MORE_THAN_ITEMS: Final = ("execute", "__call__", "__enter__", "__getitem__", "__len__")
"""A buffer cannot stand in for an iterator with one of these methods, such as a database cursor."""

_REMEDY: Final = "read its data before `execute`, and pass that"


class Inputs:
    """The arguments of one command. Iterators are buffered as they are read, so they may be
    endless. Files are rewound."""

    def __init__(self, arguments: tuple[Any, ...]) -> None:
        self._arguments = arguments
        self._buffers: dict[int, _Replay] = {}
        """By the id of the iterator. They stay at the beginning, and each decision gets copies."""
        self._files: list[tuple[Any, int | None]] = []
        self._unbuffered: list[object] = []
        for argument in arguments:
            cls = type(argument)  # a lazy object would run code at any access
            if hasattr(cls, "readable") and hasattr(cls, "seek"):
                self._add_file(argument)
            else:
                self._add_iterators([argument, *_items_of(argument)])

    def arguments(self) -> tuple[object, ...]:
        """Return the arguments for the next decision."""
        if not self._buffers:
            return self._arguments
        replays = {key: copy(buffer) for key, buffer in self._buffers.items()}
        return tuple(_with_replays(each, replays) for each in self._arguments)

    def rewind(self, conflict: WrongExpectedVersion) -> None:
        """Prepare a retry. Raises ``conflict`` if a file cannot be read again."""
        for file, position in self._files:
            if position is None or file.closed:
                conflict.args = (
                    f"{conflict}. The command is not retried, because its {type(file).__name__} "
                    f"cannot be rewound: {_REMEDY}",
                )
                raise conflict
            file.seek(position)
        for iterator in self._unbuffered:
            warn_of_loss(
                f"a command is retried after a conflict, but its {type(iterator).__name__} cannot "
                f"be rewound. If the decision needs the same items again, {_REMEDY}",
                may_raise=False,
            )

    def _add_iterators(self, values: list[Any]) -> None:
        for cls in set(map(type, values)):  # a long list has few classes
            if not issubclass(cls, Iterator):
                continue
            iterators = [each for each in values if type(each) is cls]
            if set(dir(cls)).isdisjoint(_MORE_THAN_ITEMS):
                self._buffers |= {id(each): _Replay(each, tee(each, 1)[0]) for each in iterators}
            else:
                self._unbuffered += iterators

    def _add_file(self, file: Any) -> None:
        try:
            if not file.closed and file.readable():
                self._files.append((file, file.tell() if file.seekable() else None))
        except OSError as error:  # a text file has no position while it is iterated
            reraise_interruption(error)
            self._files.append((file, None))


class _Replay:
    """The items of an iterator from its beginning, with its other methods, such as ``close``."""

    def __init__(self, source: object, items: Iterator[object]) -> None:
        self._source = source
        self._items = items

    def __copy__(self) -> "_Replay":
        return _Replay(self._source, copy(self._items))

    def __iter__(self) -> Iterator[object]:
        return self

    def __next__(self) -> object:
        return next(self._items)

    def __getattr__(self, name: str) -> object:
        return getattr(object.__getattribute__(self, "_source"), name)


def _items_of(argument: Any) -> list[object]:
    if type(argument) is dict:
        return list(argument.values())
    return list(argument) if type(argument) in (list, tuple) else []


def _with_replays(argument: Any, replays: Mapping[int, object]) -> object:
    """What a decision gets for ``argument``. A container is copied only if it has an iterator."""
    if replays.keys().isdisjoint(map(id, _items_of(argument))):
        return replays.get(id(argument), argument)
    if type(argument) is dict:
        return {key: replays.get(id(each), each) for key, each in argument.items()}
    return type(argument)(replays.get(id(each), each) for each in argument)
