"""Decides whether a program that closes its consumer has finished the records that it got last.

``close()`` after ``break`` must commit them. ``close()`` in a ``finally`` block after an error, or
in a signal handler, must not. The call looks the same, so this module looks at its circumstances.
In doubt the records are delivered again.
"""

import inspect
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from opcode import opname
from operator import attrgetter
from types import CodeType, FrameType
from typing import Any, Final, TypeVar, cast

from quorumlog.client.output_barrier import current_feed
from quorumlog.signal_handlers import has_interrupted

T = TypeVar("T")

_MAX_LOOPS: Final = 16

# Instructions of CPython.
_BEFORE_LOOP: Final = frozenset(
    {"GET_ITER", "GET_AITER", "PRECALL", "CALL", "CALL_KW", "CACHE", "EXTENDED_ARG"}
)
"""They can be between ``__iter__`` and the loop. The calls are those of ``enumerate`` and such."""
_LOOP: Final = frozenset({"FOR_ITER", "GET_ANEXT"})
_LEAVE_LOOP: Final = frozenset({"POP_TOP", "POP_ITER", "END_FOR", "END_ASYNC_FOR"})
"""They drop the iterator at ``break``, at ``return`` and at the end."""


class Handling:
    """What a consumer knows about the code that handles its records."""

    def __init__(self) -> None:
        self._reader: object = None
        self._outer_error: BaseException | None = None
        """The exception that the program was handling during its last read."""
        self._loops: list[_Loop] = []

    def note_read(self, reader: object) -> None:
        """The task or thread ``reader`` asks for more records, so it has finished the others."""
        self._reader = reader
        if (feed := current_feed.get()) is not None:
            feed.note_input()
        self._outer_error = sys.exception()
        if self._loops:
            self._loops = [loop for loop in self._loops if not loop.exit]

    def is_reader(self, caller: object) -> bool:
        return caller == self._reader

    def is_interrupted(self) -> bool:
        """Whether the caller runs because of an exception or a signal, or after one has ended a
        loop over the records."""
        error = sys.exception()
        is_crash = hasattr(sys, "last_value") and not threading.main_thread().is_alive()
        return (
            (error is not None and error is not self._outer_error)
            or is_crash
            or any(loop.has_failed for loop in self._loops)
            or has_interrupted("")
        )

    def watched(self, iterator: T, next_item: Callable[[], object]) -> T:
        """Return ``iterator``, or for a ``for`` statement one that notes how the loop ends. Call
        this directly from ``__iter__`` or ``__aiter__``."""
        frame = sys._getframe(1).f_back
        loop_at = None if frame is None else _loop_after(frame)
        if frame is None or loop_at is None:
            return iterator
        watched = _LoopIterator(next_item)
        self._loops = [loop for loop in self._loops if not loop.exit or loop.has_failed][
            -_MAX_LOOPS:
        ]
        self._loops.append(_Loop(watched, frame.f_code, loop_at))
        return cast(T, watched)


class WatchedRecords(list[T]):
    """The result of ``getmany``: a list that notes if an exception ends a loop over it."""

    __slots__ = ("handling",)
    handling: Handling

    def __iter__(self) -> Iterator[T]:
        iterator = super().__iter__()
        if not hasattr(self, "handling"):  # a library has made a list of the same class
            return iterator
        return self.handling.watched(iterator, iterator.__next__)

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self[:],)

    @classmethod
    def of(cls, handling: Handling) -> list[T]:
        records: WatchedRecords[T] = cls()
        records.handling = handling
        return records


class _LoopIterator:
    """An iterator that only its loop refers to. Its methods are slots, so it adds no call."""

    __slots__ = ("__anext__", "__next__", "__weakref__")

    def __init__(self, next_item: Callable[[], object]) -> None:
        self.__next__ = self.__anext__ = next_item

    def __iter__(self) -> Any:
        return self

    __aiter__ = __iter__


class _Loop:
    """A ``for`` statement of the program.

    After ``except KeyboardInterrupt: pass``, the only trace of the exception is the instruction at
    which the loop has dropped its iterator.

    Attributes:
        exit: empty while the loop runs, then the code and the instruction that have ended it.
    """

    def __init__(self, iterator: _LoopIterator, code: CodeType, loop_at: int) -> None:
        self._code = code
        self._loop_at = loop_at
        self.exit: list[tuple[CodeType, int]] = []
        # The callback consists of C functions. In Python code a signal handler could run, and the
        # interpreter would swallow its exception.
        instruction = map(attrgetter("f_code", "f_lasti"), map(sys._getframe, [0]))
        self._reference = weakref.ref(iterator, partial(next, map(self.exit.append, instruction)))

    @property
    def has_failed(self) -> bool:
        return any(
            code is self._code
            and at > self._loop_at
            and opname[code.co_code[at]] not in _LEAVE_LOOP
            for code, at in self.exit
        )


def _loop_after(frame: FrameType) -> int | None:
    """The first instruction of the loop that ``frame`` is about to begin, if it is."""
    code = frame.f_code
    if code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        return None  # there, `break` in the caller's loop is an exception too
    instructions, at = code.co_code, frame.f_lasti
    while opname[instructions[at]] in _BEFORE_LOOP:
        at += 2
    return at if at > frame.f_lasti and opname[instructions[at]] in _LOOP else None
