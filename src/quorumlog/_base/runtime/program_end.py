"""Runs functions when the program ends, after all functions of ``atexit``.

The library closes directories and pauses its threads at the end. It must do so last, because
clients work in every ``atexit`` function. These run in the reverse order of their registration, so
one of ours would run before all that are older than ``import quorumlog``. Among them is
``logging.shutdown``, which flushes handlers that may write to a topic.

Python has no later hook. But CPython's ``atexit`` drops its references after the last function, and
that runs the finalizer of an object to which nothing else refers. If an interpreter did not, the
program would end as with ``os._exit``, which loses no acknowledged write.
"""

import atexit
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final

_functions: Final[list[Callable[[], None]]] = []
_preparations: Final[list[Callable[[], None]]] = []
_has_come = False


def before_program_end(function: Callable[[], None]) -> None:
    """Call ``function`` after all functions of ``atexit``, while clients still work fully."""
    _preparations.append(function)


def at_program_end(function: Callable[[], None], *, is_last: bool = False) -> None:
    """Call ``function`` at the end: before those that were registered earlier, or with ``is_last``
    after them. Threads and imports still work then."""
    _functions.insert(len(_functions) if is_last else 0, function)


def is_program_ending() -> bool:
    """Return whether these functions have begun to run."""
    return _has_come


def is_failure(error: BaseException | None) -> bool:
    """Whether a block or a program that ends with ``error`` shows that it is incomplete."""
    if isinstance(error, SystemExit):
        return error.code not in (None, 0)
    return error is not None


class _Sentinel:
    """The object whose finalizer calls the functions. Only ``atexit`` refers to it."""

    def __init__(self) -> None:
        self._is_armed = False

    def arm(self) -> None:
        """Note that ``atexit`` has really run. In its children, ``multiprocessing`` drops the
        functions of ``atexit`` without running them, and that is not the end of the program."""
        self._is_armed = True

    def __del__(self) -> None:
        global _has_come
        if self._is_armed and not sys.is_finalizing():  # the functions need threads
            try:
                _call_all(_preparations)
            finally:
                _has_come = True
                _call_all(_functions)


def _call_all(functions: list[Callable[[], None]]) -> None:
    for function in functions:
        with suppress(KeyboardInterrupt, SystemExit):  # from a signal handler
            function()


atexit.register(_Sentinel().arm)
