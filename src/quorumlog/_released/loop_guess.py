"""Decides whether a program that closes its consumer has finished the records that it got last.

``close()`` after ``break`` must commit them. ``close()`` in a ``finally`` block after an error, or
in a signal handler, must not. The call looks the same, so this module looks at its circumstances.
In doubt the records are delivered again.

This inspection is deprecated and frozen. It exists for the loops of released programs: change it
only to keep those working. A program says what it has finished with ``commit(record)``.
It reads bytecode, because Python does not tell an iterator why its loop has ended. On an
interpreter where that fails, it watches no loop, and every close is in doubt. A consumer whose
close cannot commit is not inspected.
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

from quorumlog._base.program_warnings import warn_of_deprecation
from quorumlog._base.signal_handlers import has_interrupted, reraise_interruption
from quorumlog.client.output_barrier import current_feed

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

_YAML_MODULES: Final = ("yaml.representer", "ruamel.yaml.representer")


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

    def __init__(self, *, may_commit: bool = True) -> None:
        """``may_commit``: a close can commit, by itself or in a callback."""
        self._may_commit = may_commit
        self._is_watching = may_commit and _sees_loops()
        self._reader: object = None
        self._outer_error: BaseException | None = None
        """The exception that the program was handling during its last read."""
        self._loops: list[_Loop] = []
        self.batch_count = 0
        self._has_plain_values = False
        """``values`` has returned a plain list since the last read, whose loops are not seen."""
        self._has_unseen_values = False
        """It has returned any list, and no ``for`` statement has read one since."""
        self._values_rest: object = ()
        """What the last other iteration over such a list has not reached."""
        self._values_batch: int | None = None
        """``batch_count`` at the last call of ``values``."""
        self._has_block_finished = False

    def note_read(self, reader: object) -> None:
        """The task or thread ``reader`` asks for more records, so it has finished the others."""
        self._reader = reader
        self._has_plain_values = self._has_unseen_values = False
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
        if not self._is_watching:
            return []
        records: _WatchedList[Any] = _WatchedList()
        records.watch(self, source or object())
        return records

    def values_list(self, values: list[T], source: object) -> list[T]:
        """Return the result for ``values``, which must call this directly."""
        self._values_batch = self.batch_count
        self._has_unseen_values, self._values_rest = True, ()
        frame = sys._getframe(1).f_back if self._is_watching else None
        # The loop over `batches()` shows an error that ends it, and continues after any other.
        is_in_loop = any(loop.source is None and not loop.exit for loop in self._loops)
        if frame is None or (
            not _loops_over_result(frame) and (is_in_loop or _needs_plain_list(frame.f_code))
        ):
            self._has_plain_values = True
            return values
        for name in _YAML_MODULES:
            if (representer := getattr(sys.modules.get(name), "SafeRepresenter", None)) is not None:
                _represent_as_list(representer)
        watched = _WatchedValues(values)
        watched.watch(self, source)
        return watched

    def _note_pass(self, source: object, rest: object) -> None:
        """A loop reads ``source`` again, and has not reached ``rest``. If that becomes empty,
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
        has_omitted_values = self._values_batch not in (None, self.batch_count)
        has_left_values = has_omitted_values or any(loop.is_over_values for loop in unread)
        has_left_values |= self._has_unseen_values and length_hint(self._values_rest) > 0
        is_blind = self._may_commit and not self._is_watching
        is_in_doubt = is_interrupted or is_blind or any(not it.is_over_values for it in unread)
        if self._has_block_finished:
            may_lose = has_left_values
        else:
            # The values of an only batch count, or a job that passes them to a database would never
            # advance. But a stop makes it likely that the program has left some.
            may_lose = self._has_unseen_values
            is_in_doubt |= has_left_values or self._has_plain_values
            is_in_doubt |= may_lose and (is_stopped or self.batch_count > 1)
        # A loop that was left for good looks like a search if another loop follows it.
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
            or (self._may_commit and has_interrupted(""))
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
        if source is not None and self._values_batch is not None:
            self._values_batch = self.batch_count  # it reads this batch in another way
        frame = sys._getframe(1).f_back if self._is_watching else None
        loop_at = None if frame is None else _loop_after(frame)
        if frame is None or loop_at is None:
            if is_over_values:
                self._values_rest = iterator
            return iterator
        if source is not None:
            self._has_unseen_values = False
            self._note_pass(source, iterator)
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
    """The result of ``values``."""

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
    handling = Handling(may_commit=False)
    handling._is_watching = True
    records = handling.new_list()
    records.append(None)
    try:
        with suppress(_TrialError):
            for _ in records:
                raise _TrialError
        return any(loop.has_failed for loop in handling._loops)
    except Exception as error:
        reraise_interruption(error)
        return False


def _needs_plain_list(caller: CodeType) -> bool:
    """Whether ``caller`` names something that refuses a subclass of list."""
    names = set(caller.co_names)
    imports_yaml_later = "yaml" in names and sys.modules.keys().isdisjoint(_YAML_MODULES)
    return imports_yaml_later or bool(names & {"marshal", "xmlrpc"}) or names >= {"type", "list"}


@cache
def _represent_as_list(representer: Any) -> None:
    """Register the result of ``values`` with a YAML library, which looks up exact types."""
    own_table = vars(representer).get("yaml_representers", {})
    if list in own_table:
        representer.add_representer(
            _WatchedValues, lambda dumper, values: dumper.represent_data(values.copy())
        )
    for subclass in representer.__subclasses__():
        _represent_as_list(subclass)


def _loops_over_result(frame: FrameType) -> bool:
    """Whether a ``for`` statement, and nothing else, gets the result of the call in ``frame``."""
    instructions, at = frame.f_code.co_code, frame.f_lasti + 2
    while opname[instructions[at]] in ("CACHE", "EXTENDED_ARG"):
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
