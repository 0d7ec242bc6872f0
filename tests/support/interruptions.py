"""Interrupts a call at each point where a signal handler or a cancellation can reach it.

A *sweep* is a loop whose body runs once for each point::

    for point in signal_points(KeyboardInterrupt):      for point in await_points():
        reader = ...                                        reader = ...
        with point:                                         await point.run(read(reader, ledger))
            read(reader, ledger)
        read(reader, ledger)                                await read(reader, ledger)
        ledger.check()                                      ledger.check()

The point fails the test unless the program gets the very exception that was raised, and suppresses
that exception. Instead of raising, it can call a function: ``with point.calling(consumer.stop)``.
A watchdog fails a body that hangs. The output of a failed test has the stack of its point.

The first two runs are not interrupted: one warms up, and one counts the points. If there are more
than ``sample``, a seeded sample of them follows, and all of them with ``THOROUGH=1``.
"""

import _thread
import asyncio
import dis
import faulthandler
import gc
import itertools
import os
import random
import signal
import sys
import threading
import time
import traceback
import types
import warnings
from collections.abc import Awaitable, Callable, Generator, Hashable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, Self, TypeVar

import pytest

import quorumlog
from support.thorough import IS_THOROUGH


class SoftTimeLimit(Exception):
    """An ordinary exception from a signal handler, as Celery raises."""


class Alarm(TimeoutError):
    """What handlers of SIGALRM raise. It is also an ``OSError``."""


ERRORS: Final = (KeyboardInterrupt, SoftTimeLimit, Alarm)

_SAMPLE: Final = 30
_LAST_POINTS: Final = 5
"""Each sample has the last points, at which a call hands over its result."""
_HANG_S: Final = 20.0

_PRODUCT: Final = f"{Path(quorumlog.__file__).parent}{os.sep}"
_NOT_PRODUCT: Final = (f"{Path(__file__).parents[1]}{os.sep}", "<frozen importlib")
_NOT_INTERRUPTIBLE: Final = {"Thread.start"}
"""Code of Python that does not survive an exception at each point, and has no replacement."""
_WAITS: Final = {"sleep", "select", "poll.poll", "epoll.poll", "SimpleQueue.get"}
_RESUME: Final = dis.opmap["RESUME"]
_CHECKS_ENTRY_TWICE: Final = sys.version_info < (3, 12)
"""Python 3.11 handles signals before and after it reports the entry of a function to the profile
function, and repeats the first check for as long as a signal is pending."""


def signal_points(
    *errors: type[BaseException], sample: int = _SAMPLE, seed: int = 0
) -> Iterator["SignalPoint"]:
    """Sweep a synchronous call in the main thread, with each of ``errors``: by default with all
    ``ERRORS``. In a sample, they take turns."""
    return _sweep(SignalPoint, errors or ERRORS, sample, seed)


def await_points(*, sample: int = _SAMPLE, seed: int = 0) -> Iterator["AwaitPoint"]:
    """Sweep a coroutine. Each await that suspends it has two points: while it waits, and when its
    result has just arrived."""
    return _sweep(AwaitPoint, (asyncio.CancelledError,), sample, seed)


class Ledger:
    """Compares what a program has got with the distinct items that it should get, in order."""

    def __init__(self, expected: Iterable[Hashable]) -> None:
        self.expected = list(expected)
        self.seen: list[Hashable] = []

    def add(self, *items: Hashable) -> None:
        self.seen.extend(items)

    @property
    def is_complete(self) -> bool:
        """Whether the last item has arrived."""
        return not self.expected or self.expected[-1] in self.seen

    def check(self, *, may_repeat: bool = False) -> None:
        """Fail if an item was skipped, reordered or, without ``may_repeat``, repeated."""
        seen = list(dict.fromkeys(self.seen)) if may_repeat else self.seen
        for index, (got, expected) in enumerate(itertools.zip_longest(seen, self.expected)):
            assert got == expected, f"item {index} is {got!r} instead of {expected!r}: {self.seen}"


class _Point:
    """One run of a sweep, which is interrupted at its ``number``-th point. 0: at none."""

    def __init__(self, number: int, error_type: type[BaseException]) -> None:
        self.number = number
        self.error = error_type()
        self.was_reached = False
        self.locations: list[Hashable] = []
        """The points that the run has passed."""
        self.stack = ""
        self._entered_function = ""
        self._handler: Callable[[], object] | None = None

    def calling(self, handler: Callable[[], object]) -> Self:
        """Call ``handler`` at the point, instead of raising. It may raise :attr:`error` itself."""
        self._handler = handler
        return self

    def was_at_entry_of(self, *names: str) -> bool:
        """Whether the exception came before the first statement of such a function, which the test
        itself has called. No ``__exit__`` that is written in Python can clean up then."""
        return self._entered_function in names

    def _is_next(self, location: Hashable) -> bool:
        self.locations.append(location)
        return len(self.locations) == self.number


class _PendingSignals:
    """``_PendingSignals()[number]`` makes a signal pending. After a call, the interpreter would run
    its handler at once. After a subscript, it does not."""

    __getitem__ = staticmethod(_thread.interrupt_main)


class SignalPoint(_Point):
    """Interrupts the product's code in a ``with`` block, but not the code of the test.

    The points are not modelled. A real handler makes its own signal pending again as its last
    step, so the interpreter runs it wherever it can: at the entry of a function, after a ``yield``,
    at a backward jump, and after a call of a C function. Only a blocking wait needs a signal from
    the system, so a profile function stands in for that.
    """

    def __enter__(self) -> Self:
        self._has_raised = False
        self._is_active = True
        self._is_deferred = False
        """The signal has arrived in the profile function, which makes it pending at its end."""
        self._entering: types.FrameType | None = None
        self._undo = undo = ExitStack()
        if gc.isenabled():  # finalizers would add points at random
            gc.disable()
            undo.callback(gc.enable)
        self._unraisable_hook = sys.unraisablehook
        undo.callback(setattr, sys, "unraisablehook", sys.unraisablehook)
        sys.unraisablehook = self._on_unraisable
        undo.callback(signal.signal, signal.SIGUSR2, signal.signal(signal.SIGUSR2, self._on_signal))
        undo.callback(sys.setprofile, sys.getprofile())
        sys.setprofile(self._on_profile_event)
        _thread.interrupt_main(signal.SIGUSR2)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        self._is_active = False
        self._undo.close()
        if error is self.error:
            error.__traceback__ = None  # frees the frames, as the end of an `except` block does
            return True
        if self._has_raised:
            raise AssertionError(f"the program got {error!r} instead of {self.error!r}") from error
        return False

    def _on_signal(self, number: int, frame: types.FrameType | None) -> None:
        if not self._is_active or frame is None:
            return
        if frame.f_code is self._on_profile_event.__code__:
            self._is_deferred = True
            return
        if _CHECKS_ENTRY_TWICE and frame.f_code.co_code[frame.f_lasti] == _RESUME:
            self._entering = None if self._entering is frame else frame
            if self._entering is frame:
                return
        if _is_in_product(frame) and self._is_next((frame.f_code, frame.f_lasti)):
            self._interrupt(frame)
        else:
            _PendingSignals()[number]

    def _on_profile_event(self, frame: types.FrameType, event: str, function: Any) -> None:
        if self._is_deferred or self._entering is frame:
            self._is_deferred = False
            if event == "c_call":
                self._before_call(frame, function)
            if self._is_active:
                _PendingSignals()[signal.SIGUSR2]

    def _before_call(self, frame: types.FrameType, function: Any) -> None:
        if _would_wait(function) and _is_in_product(frame):
            # Two points: before the other threads have begun their part, and in the middle of it.
            if self._is_next((frame.f_code, frame.f_lasti, "begins to wait")):
                self._interrupt(frame)
            elif self._is_next((frame.f_code, frame.f_lasti, "waits")):
                time.sleep(0.0002)
                self._interrupt(frame)

    def _interrupt(self, frame: types.FrameType) -> None:
        self._is_active = False
        self.was_reached = True
        self.stack = _format_stack(traceback.walk_stack(frame))
        if frame.f_code.co_code[frame.f_lasti] == _RESUME and not _is_in_product(frame.f_back):
            self._entered_function = frame.f_code.co_name
        try:
            if self._handler is None:
                raise self.error
            self._handler()
        except BaseException as error:
            self._has_raised = error is self.error
            raise

    def _on_unraisable(self, unraisable: Any) -> None:
        if unraisable.exc_value is self.error:
            self._has_raised = False  # Python itself drops what is raised in a finalizer
        else:
            self._unraisable_hook(unraisable)


class AwaitPoint(_Point):
    """Cancels the task that runs a call."""

    async def run(self, call: Awaitable[Any]) -> Any:
        """Await ``call`` in a new task. Return its result, or None if it was cancelled."""

        async def stepped() -> Any:
            return await self._step_through(awaited())

        async def awaited() -> Any:
            return await call

        self._task = task = asyncio.create_task(stepped())
        await asyncio.wait([task])
        if not self.was_reached or self._handler is not None:
            return task.result()
        assert task.cancelled(), f"the cancelled call has returned {task.result()!r}"
        return None

    @types.coroutine
    def _step_through(self, coroutine: Any) -> Generator[Any, None, Any]:
        thrown: BaseException | None = None
        while True:
            try:
                future = coroutine.send(None) if thrown is None else coroutine.throw(thrown)
            except StopIteration as end:
                return end.value
            self._before_wait(coroutine, future)
            try:
                thrown = yield future
            except BaseException as error:
                thrown = error

    def _before_wait(self, coroutine: Any, future: "asyncio.Future[Any] | None") -> None:
        frames = []
        while frame := getattr(coroutine, "cr_frame", None):
            frames.insert(0, (frame, frame.f_lineno))
            coroutine = coroutine.cr_await
        location = tuple((frame.f_code, line) for frame, line in frames)
        if self._is_next((location, "waits")):
            self.stack = f"{_format_stack(frames)}while it waits"
            asyncio.get_running_loop().call_soon(self._interrupt)
        elif future is not None and self._is_next((location, "has its result")):
            self.stack = f"{_format_stack(frames)}when the result has arrived"
            # This callback precedes the one that wakes the task.
            future.add_done_callback(lambda _: self._interrupt())

    def _interrupt(self) -> None:
        self.was_reached = True
        (self._handler or self._task.cancel)()


P = TypeVar("P", bound=_Point)


def _sweep(
    kind: type[P], errors: tuple[type[BaseException], ...], sample: int, seed: int
) -> Iterator[P]:
    yield from _run(kind(0, errors[0]))
    counted = yield from _run(kind(0, errors[0]))
    assert counted.locations, "the call has no point at which it could be interrupted"
    if IS_THOROUGH or len(counted.locations) * len(errors) <= sample:
        for error in errors:
            for number in itertools.count(1):
                point = yield from _run(kind(number, error))
                if not point.was_reached:
                    break
    else:
        numbers = _sample(counted.locations, sample, random.Random(seed))
        for number, error in zip(numbers, itertools.cycle(errors)):
            yield from _run(kind(number, error))


def _sample(locations: list[Hashable], size: int, rng: random.Random) -> list[int]:
    """Choose points at different locations first, so that a loop does not fill the sample."""
    numbers = list(range(1, len(locations) + 1))
    last = numbers[::-1][: min(_LAST_POINTS, size // 2)]
    rng.shuffle(numbers)
    distinct = list({locations[number - 1]: number for number in numbers}.values())
    rng.shuffle(distinct)
    return sorted(list(dict.fromkeys(last + distinct + numbers))[:size])


def _run(point: P) -> Generator[P, None, P]:
    with watchdog(), warnings.catch_warnings():
        # No code can prevent an exception between the creation of a coroutine and its first use.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        try:
            yield point
        except GeneratorExit:  # the body of the loop has failed
            print(f"{point.error!r} at point {point.number}:\n{point.stack}")
            raise
    return point


@contextmanager
def watchdog(timeout_s: float = _HANG_S) -> Iterator[None]:
    """Fail with the stacks of all threads if the block hangs, and again if its cleanup does."""
    has_ended = threading.Event()
    watched = threading.get_ident()

    def watch() -> None:
        while not has_ended.wait(timeout_s):
            signal.pthread_kill(watched, signal.SIGUSR1)

    def fail(number: int, frame: object) -> None:
        faulthandler.dump_traceback(2)
        pytest.fail(f"the program hangs: it has not finished in {timeout_s} s")

    previous = signal.signal(signal.SIGUSR1, fail)
    thread = threading.Thread(target=watch, name="watchdog", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
        signal.signal(signal.SIGUSR1, previous)


def _is_in_product(frame: types.FrameType | None) -> bool:
    """Whether ``frame`` runs the product's code, or a library that the product has called."""
    while frame is not None and not frame.f_code.co_filename.startswith(_NOT_PRODUCT):
        if frame.f_code.co_filename.startswith(_PRODUCT):
            return True
        if frame.f_code.co_qualname in _NOT_INTERRUPTIBLE:
            return False
        frame = frame.f_back
    return False


def _would_wait(function: Any) -> bool:
    if function.__qualname__ == "lock.acquire":
        return bool(function.__self__.locked())
    return function.__qualname__ in _WAITS


def _format_stack(innermost_first: Iterable[tuple[types.FrameType, int]]) -> str:
    lines = [
        f"  {frame.f_code.co_filename}:{line} in {frame.f_code.co_qualname}\n"
        for frame, line in itertools.islice(innermost_first, 10)
    ]
    return "".join(reversed(lines))
