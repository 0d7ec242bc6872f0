"""Decides whether a program that closes its consumer has finished the records that it got last.

``close()`` after ``break`` must commit them. ``close()`` in a ``finally`` block after an error, or
in a signal handler, must not. The call looks the same, so this module looks at its circumstances.
In doubt the records are delivered again.

This inspection is deprecated and frozen. It exists for the loops of released programs: change it
only to keep those working. A program says what it has finished with ``commit(record)``.
It reads bytecode, because Python does not tell an iterator why its loop has ended. On an
interpreter where that fails, every close is in doubt.
"""

import asyncio
import dis
import inspect
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from itertools import pairwise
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
_AFTER_CALL: Final = frozenset({"CACHE", "EXTENDED_ARG"})
_RETURN: Final = frozenset({"RETURN_VALUE", "RETURN_CONST"})
_NO_NEXT: Final = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_", "RAISE_", "RERAISE")
"""The prefixes of those that never continue with the next one."""

_EMPTY_READ: Final = ("TimedOut", "Closed")
"""A program catches these errors because ``next_batch`` raises them."""


class Ending(NamedTuple):
    """The circumstances of a ``close``.

    Attributes:
        is_interrupted: an exception or a signal has ended the program's work.
        has_finished: the last records that were returned count as processed.
        is_guess: the inspection decides what is committed.
        may_lose: it counts records of which it cannot see whether the program has left some.
    """

    is_interrupted: bool
    has_finished: bool
    is_guess: bool
    may_lose: bool = False

    def warn_of_guess(self) -> None:
        if self.is_guess:
            verdict = "finished" if self.has_finished else "not finished, so they will repeat"
            if self.has_finished and self.may_lose:
                verdict += ", so any that the program has skipped are lost"
            warn_of_deprecation(
                f"close() has guessed that the last records were {verdict}. This is deprecated: "
                "use `consumer.work(handler)`, or pass `auto_commit_s=None` and call "
                "`consumer.commit(record)`",
                is_urgent=self.may_lose or not self.has_finished,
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
        self._values_calls: list[_Call] | None = None
        """Not None if ``values`` has returned a plain list since the last read, whose loops are not
        seen. For the first batch, it has the calls that led there."""
        self._values_batch: int | None = None
        """``batch_count`` at the last call of ``values``."""
        self._has_block_finished = False

    def note_read(self, reader: object) -> None:
        """The task or thread ``reader`` asks for more records, so it has finished the others."""
        self._reader = reader
        self._values_calls = None
        if (feed := current_feed.get()) is not None:
            feed.note_input()
        self._outer_error = sys.exception()
        if self._loops:
            self._loops = [loop for loop in self._loops if not loop.exit]

    def note_block_end(self, *, is_stopped: bool) -> None:
        """The ``with`` block ends without an exception. That finishes the values of an only batch,
        or a job that takes one in each run would never advance."""
        self._has_block_finished = self.batch_count == 1 and not is_stopped

    def new_list(self, source: object = None) -> list[Any]:
        """An empty list that notes how loops over it end. Lists and batches with an equal
        ``source`` have the same records."""
        records: _WatchedList[Any] = _WatchedList()
        records.watch(self, source or object())
        return records

    def values_list(self, values: list[T], source: object) -> list[T]:
        """Return the result for ``values``, which must call this directly. Serializers such as
        PyYAML refuse a subclass of list, so only a ``for`` statement gets one."""
        self._values_batch = self.batch_count
        frame = sys._getframe(1).f_back
        if frame is not None and _loops_over_result(frame):
            watched = _WatchedValues(values)
            watched.watch(self, source)
            return watched
        self.note_pass(source, ())
        if self.batch_count == 1:
            self._values_calls = self._values_calls or _calls(frame)
        else:
            self._values_calls = []
        return values

    def note_pass(self, source: object, rest: Iterable[object]) -> None:
        """The program reads ``source`` again, and has not reached ``rest``. If that becomes empty,
        the loops that it has left before were only searching."""
        for loop in self._loops:
            if loop.exit and loop.source == source and length_hint(loop.unread):
                loop.unread = rest

    def is_reader(self, caller: object) -> bool:
        return caller == self._reader

    @property
    def has_reader_ended(self) -> bool:
        """Whether the last reader has ended, so that it handles no record now."""
        if isinstance(self._reader, threading.Thread):
            return self._reader not in threading.enumerate()
        return isinstance(self._reader, asyncio.Task) and self._reader.done()

    def ending(self, caller: object, *, is_stopped: bool, is_commit_due: bool) -> Ending:
        """Judge a ``close`` in the task or thread ``caller``.

        Args:
            is_commit_due: commits are automatic, and the program has not asked for more since it
                got its last records.
        """
        is_reader = self.is_reader(caller)
        is_interrupted = self.is_interrupted(is_stopped)
        unread = [loop for loop in self._loops if length_hint(loop.unread)]
        may_have_left = any(loop.is_over_values for loop in unread) or self._may_have_left_values()
        is_in_doubt = (
            is_interrupted or not _sees_loops() or any(not it.is_over_values for it in unread)
        )
        if self._has_block_finished:
            may_lose = may_have_left
        else:
            # Other code may have left the list unseen. It counts, or a job that passes the values
            # of one batch to a function would never advance. But a stop makes leaving likely.
            may_lose = self._has_passed_values()
            is_in_doubt |= may_have_left or (may_lose and is_stopped)
        # A loop that was left for good looks like a search if any other pass follows it.
        may_lose |= any(length_hint(loop.rest) for loop in self._loops if loop not in unread)
        has_left_loop = any(
            loop.exit and (loop.rest == () or length_hint(loop.rest)) for loop in self._loops
        )
        return Ending(
            is_interrupted,
            has_finished=is_reader and not is_in_doubt,
            is_guess=is_commit_due and is_reader and (is_in_doubt or has_left_loop or may_lose),
            may_lose=may_lose,
        )

    def _may_have_left_values(self) -> bool:
        """Whether the program has omitted ``values`` for its last batch, or may have abandoned a
        plain list in a function between that call and this close."""
        if self._values_calls is None:
            return self._values_batch not in (None, self.batch_count)
        if self.batch_count > 1:
            return True
        closing = _running_offsets()
        for call in self._values_calls:
            if _has_shortcut(call, closing.get(call.code)):
                return True
            if call.code in closing:
                return False
        return True

    def _has_passed_values(self) -> bool:
        if not self._values_calls:
            return False
        call = self._values_calls[0]
        return _passes_result_on(call, _running_offsets().get(call.code))

    def is_interrupted(self, is_stopped: bool) -> bool:
        """Whether the caller runs because of an exception or a signal, or after one has ended a
        loop over the records. After a stop, leaving a list or a batch early counts too."""
        error = sys.exception()
        is_crash = hasattr(sys, "last_value") and not threading.main_thread().is_alive()
        return (
            (error is not None and error is not self._outer_error)
            or is_crash
            or any(loop.has_failed for loop in self._loops)
            or (is_stopped and any(length_hint(loop.rest) for loop in self._loops))
            or has_interrupted("")
        )

    def watched(
        self,
        iterator: T,
        next_item: Callable[[], object],
        source: object = None,
        *,
        is_over_values: bool = False,
    ) -> T:
        """Return ``iterator``, or for a ``for`` statement one that notes how the loop ends. Call
        this directly from ``__iter__`` or ``__aiter__``."""
        if source is not None:
            if self._values_batch is not None:
                self._values_batch = self.batch_count  # it reads this batch in another way
            self.note_pass(source, cast("Iterable[object]", iterator))
        frame = sys._getframe(1).f_back
        loop_at = None if frame is None else _loop_after(frame)
        if frame is None or loop_at is None:
            return iterator
        watched = _LoopIterator(next_item)
        rest = iterator if length_hint(iterator) else ()  # a consumer must not refer to itself
        self._loops = [loop for loop in self._loops if not loop.is_complete][-_MAX_LOOPS:]
        self._loops.append(_Loop(watched, rest, frame.f_code, loop_at, source, is_over_values))
        return cast(T, watched)


class _WatchedList(list[T]):
    """The result of ``getmany``: a list that notes if an exception ends a loop over it."""

    __slots__ = ("_source", "handling")

    def watch(self, handling: Handling, source: object) -> None:
        self.handling = handling
        self._source = source

    def __iter__(self) -> Iterator[T]:
        iterator = super().__iter__()
        if not hasattr(self, "handling"):  # a library has made a list of the same class
            return iterator
        is_over_values = isinstance(self, _WatchedValues)
        return self.handling.watched(
            iterator, iterator.__next__, self._source, is_over_values=is_over_values
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self.copy(),)


class _WatchedValues(_WatchedList[T]):
    """The result of ``values`` in a ``for`` statement."""

    __slots__ = ()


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
        unread: as ``rest``, but for the latest pass over the same ``source``.
        exit: empty while the loop runs, then the code and the instruction that have ended it.
    """

    def __init__(
        self,
        iterator: _LoopIterator,
        rest: object,
        code: CodeType,
        loop_at: int,
        source: object,
        is_over_values: bool,
    ) -> None:
        self.rest = self.unread = rest
        self.source = source
        self.is_over_values = is_over_values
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


class _Call(NamedTuple):
    """A function of the program, and the offset of the instruction that it runs."""

    code: CodeType
    at: int


def _calls(frame: FrameType | None) -> list[_Call]:
    """The stack from ``frame`` outwards."""
    calls = []
    while frame is not None:
        calls.append(_Call(frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return calls


def _running_offsets() -> dict[CodeType, int]:
    return dict(reversed(_calls(sys._getframe())))


def _passes_result_on(call: _Call, close_at: int | None) -> bool:
    """Whether the function does more with the result of ``call`` than to keep it in a local
    variable and loop over that, up to the offset ``close_at``."""
    store, *steps = [it for it in dis.get_instructions(call.code) if it.offset > call.at]
    if store.opname != "STORE_FAST":
        return True
    for step, following in pairwise(steps):
        if close_at is not None and call.at < close_at < step.offset:
            break
        names = step.argval if isinstance(step.argval, tuple) else (step.argval,)
        if "LOAD_FAST" in step.opname and store.argval in names and following.opname != "GET_ITER":
            return True
    return False


def _has_shortcut(call: _Call, close_at: int | None) -> bool:
    """Whether the function can get from ``call`` to the offset ``close_at``, or with None to its
    end, by leaving a ``for`` loop early or by catching an exception."""
    code = call.code
    is_generator = code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
    if is_generator or "suppress" in code.co_names:
        return True
    steps = list(dis.get_instructions(code))
    if close_at is None:
        goals = {at for at, step in enumerate(steps) if step.opname in _RETURN}
    else:
        goals = {max(at for at, step in enumerate(steps) if step.offset <= close_at)}
    later = [at for at, step in enumerate(steps) if step.offset > call.at]
    loops = [at for at in later if steps[at].opname in _LOOP]
    starts = [at + 1 for at in loops]
    for at in later:
        if steps[at].opname == "PUSH_EXC_INFO" and steps[at + 1].opname == "POP_TOP":
            starts.append(at + 1)  # a bare `except`
        elif steps[at].opname.endswith("_MATCH") and steps[at - 1].argval not in _EMPTY_READ:
            starts.append(at + 2)  # after the jump to the next clause
    for start in starts:
        # A path that continues with the next item of an enclosing loop is no shortcut.
        enclosing = {at for at in loops if _line_of(steps[at]) <= _line_of(steps[start])}
        if goals & _reachable(steps, start, enclosing):
            return True
    return False


def _line_of(step: dis.Instruction) -> int:
    return 0 if step.positions is None else step.positions.lineno or 0


def _reachable(steps: list[dis.Instruction], start: int, blocked: set[int]) -> set[int]:
    """The indexes of the instructions that can follow ``start`` without an exception."""
    index_of = {step.offset: at for at, step in enumerate(steps)}
    reached: set[int] = set()
    pending = [start]
    while pending:
        at = pending.pop()
        if at in reached or at in blocked or at == len(steps):
            continue
        reached.add(at)
        if steps[at].opcode in dis.hasjrel:
            pending.append(index_of[steps[at].argval])
        if not steps[at].opname.startswith(_NO_NEXT):
            pending.append(at + 1)
    return reached


def _loops_over_result(frame: FrameType) -> bool:
    """Whether a ``for`` statement, and nothing else, gets the result of the call in ``frame``."""
    instructions, at = frame.f_code.co_code, frame.f_lasti + 2
    while opname[instructions[at]] in _AFTER_CALL:
        at += 2
    return opname[instructions[at]] == "GET_ITER" and _loop_after(frame) is not None


def _loop_after(frame: FrameType) -> int | None:
    """The first instruction of the loop that ``frame`` is about to begin, if it is."""
    code = frame.f_code
    if code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        return None  # there, `break` in the caller's loop is an exception too
    instructions, at = code.co_code, frame.f_lasti
    while opname[instructions[at]] in _BEFORE_LOOP:
        at += 2
    return at if at > frame.f_lasti and opname[instructions[at]] in _LOOP else None
