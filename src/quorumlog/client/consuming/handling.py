"""Decides whether a program that closes its consumer has finished the records that it got last.

``close()`` after ``break`` must commit them. ``close()`` in a ``finally`` block after an error, or
in a signal handler, must not. The call looks the same, so this module looks at its circumstances.
In doubt the records are delivered again.

This inspection is deprecated and frozen. It exists for the loops of released programs: add no
pattern, and use it for nothing new. A program says what it has finished with ``commit(record)``.
It reads bytecode, because Python does not tell an iterator why its loop has ended. On an
interpreter where that fails, every close is in doubt.
"""

import asyncio
import inspect
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from opcode import opname
from operator import attrgetter, length_hint
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple, TypeVar, cast

from quorumlog.client.output_barrier import current_feed
from quorumlog.program_warnings import warn_of_deprecation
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


class Ending(NamedTuple):
    """The circumstances of a ``close``.

    Attributes:
        is_interrupted: an exception or a signal has ended the program's work.
        has_finished: the last records that were returned count as processed.
        is_guess: the inspection decides what is committed.
    """

    is_interrupted: bool
    has_finished: bool
    is_guess: bool

    def warn_of_guess(self) -> None:
        if self.is_guess:
            verdict = "finished" if self.has_finished else "not finished"
            warn_of_deprecation(
                f"close() has guessed that the last records were {verdict}. This is deprecated: "
                "use `consumer.work(handler)`, or pass `auto_commit_s=None` and call "
                "`consumer.commit(record)`"
            )


UNFINISHED: Final = Ending(is_interrupted=True, has_finished=False, is_guess=False)
"""For a close that needs no inspection, because it commits nothing."""


class Handling:
    """What a consumer knows about the code that handles its records."""

    def __init__(self) -> None:
        self._reader: object = None
        self._outer_error: BaseException | None = None
        """The exception that the program was handling during its last read."""
        self._loops: list[_Loop] = []
        self.batch_count = 0
        self.has_plain_list = False
        """The program has called ``values`` since its last read. Loops over those are not seen."""

    def note_read(self, reader: object) -> None:
        """The task or thread ``reader`` asks for more records, so it has finished the others."""
        self._reader = reader
        self.has_plain_list = False
        if (feed := current_feed.get()) is not None:
            feed.note_input()
        self._outer_error = sys.exception()
        if self._loops:
            self._loops = [loop for loop in self._loops if not loop.exit]

    def note_block_end(self, *, is_stopped: bool) -> None:
        """The ``with`` block ends without an exception. That finishes the values of an only batch,
        or a job that takes one in each run would never advance."""
        if self.batch_count == 1 and not is_stopped:
            self.has_plain_list = False

    def new_list(self) -> list[Any]:
        """An empty list that notes how loops over it end."""
        records: _WatchedList[Any] = _WatchedList()
        records.handling = self
        return records

    def is_reader(self, caller: object) -> bool:
        return caller == self._reader

    @property
    def has_task_ended(self) -> bool:
        """Whether the last reader was a task that has ended, so that it handles no record now."""
        return isinstance(self._reader, asyncio.Task) and self._reader.done()

    def ending(self, caller: object, *, is_stopped: bool, is_commit_due: bool) -> Ending:
        """Judge a ``close`` in the task or thread ``caller``.

        Args:
            is_commit_due: commits are automatic, and the program has not asked for more since it
                got its last records.
        """
        is_reader = self.is_reader(caller)
        is_interrupted = self.is_interrupted(is_stopped)
        is_unseen = self.has_plain_list or not _sees_loops()
        is_in_doubt = is_interrupted or is_unseen or self._has_unread
        has_left_loop = any(loop.exit and loop.rest == () for loop in self._loops)
        return Ending(
            is_interrupted,
            has_finished=is_reader and not is_in_doubt,
            is_guess=is_commit_due and is_reader and (is_in_doubt or has_left_loop),
        )

    @property
    def _has_unread(self) -> bool:
        return any(length_hint(loop.rest) for loop in self._loops)

    def is_interrupted(self, is_stopped: bool) -> bool:
        """Whether the caller runs because of an exception or a signal, or after one has ended a
        loop over the records. After a stop, leaving a list or a batch early counts too."""
        error = sys.exception()
        is_crash = hasattr(sys, "last_value") and not threading.main_thread().is_alive()
        return (
            (error is not None and error is not self._outer_error)
            or is_crash
            or any(loop.has_failed for loop in self._loops)
            or (is_stopped and self._has_unread)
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
        rest = iterator if length_hint(iterator) else ()  # a consumer must not refer to itself
        self._loops = [loop for loop in self._loops if not loop.is_complete][-_MAX_LOOPS:]
        self._loops.append(_Loop(watched, rest, frame.f_code, loop_at))
        return cast(T, watched)


class _WatchedList(list[T]):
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
        rest: the records of its list or batch that the loop has not reached. ``()`` for a
            loop over the consumer.
        exit: empty while the loop runs, then the code and the instruction that have ended it.
    """

    def __init__(self, iterator: _LoopIterator, rest: object, code: CodeType, loop_at: int) -> None:
        self.rest = rest
        self._code = code
        self._loop_at = loop_at
        self.exit: list[tuple[CodeType, int]] = []
        # The callback consists of C functions. In Python code a signal handler could run, and the
        # interpreter would swallow its exception.
        instruction = map(attrgetter("f_code", "f_lasti"), map(sys._getframe, [0]))
        self._reference = weakref.ref(iterator, partial(next, map(self.exit.append, instruction)))

    @property
    def is_complete(self) -> bool:
        return bool(self.exit) and not self.has_failed and not length_hint(self.rest)

    @property
    def has_failed(self) -> bool:
        return any(
            code is self._code
            and at > self._loop_at
            and opname[code.co_code[at]] not in _LEAVE_LOOP
            for code, at in self.exit
        )


class _TrialError(Exception):
    """Ends the loop of :func:`_sees_loops`."""


@cache
def _sees_loops() -> bool:
    """Whether the inspection finds a failed loop in the bytecode of this interpreter."""
    handling = Handling()
    records = handling.new_list()
    records.append(None)
    with suppress(_TrialError):
        for _ in records:
            raise _TrialError
    return any(loop.has_failed for loop in handling._loops)


def _loop_after(frame: FrameType) -> int | None:
    """The first instruction of the loop that ``frame`` is about to begin, if it is."""
    code = frame.f_code
    if code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        return None  # there, `break` in the caller's loop is an exception too
    instructions, at = code.co_code, frame.f_lasti
    while opname[instructions[at]] in _BEFORE_LOOP:
        at += 2
    return at if at > frame.f_lasti and opname[instructions[at]] in _LOOP else None
