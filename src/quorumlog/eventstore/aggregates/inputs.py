"""Gives each attempt of a command the same arguments, although a decision may consume them.

Only the arguments themselves count, by the protocols of their classes. What they contain, and what
the decision captures, is the program's concern.
"""

from collections.abc import Iterator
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
        self._buffers: dict[int, Iterator[object]] = {}
        self._files: list[tuple[Any, int | None]] = []
        self._unbuffered: list[object] = []
        for argument in arguments:
            cls = type(argument)  # a lazy object would run code at any access
            if hasattr(cls, "readable") and hasattr(cls, "seek"):
                self._add_file(argument)
            elif issubclass(cls, Iterator):
                if set(dir(cls)).isdisjoint(_MORE_THAN_ITEMS):
                    self._buffers[id(argument)] = tee(argument, 1)[0]
                else:
                    self._unbuffered.append(argument)

    def arguments(self) -> tuple[object, ...]:
        """Return the arguments for the next decision."""
        if not self._buffers:
            return self._arguments
        replays = {
            id(each): _Replay(each, copy(self._buffers[id(each)]))
            for each in self._arguments
            if id(each) in self._buffers
        }
        return tuple(replays.get(id(each), each) for each in self._arguments)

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

    def __iter__(self) -> Iterator[object]:
        return self

    def __next__(self) -> object:
        return next(self._items)

    def __getattr__(self, name: str) -> object:
        return getattr(object.__getattribute__(self, "_source"), name)
