"""Runs functions when the program ends, after all functions of ``atexit``.

Those may use clients. Their order is the reverse of their registration, so none of them can be sure
to be the last. But ``atexit`` drops its references after the last one, which runs a finalizer.
"""

import atexit
from collections.abc import Callable
from contextlib import suppress
from typing import Final

_functions: Final[list[Callable[[], None]]] = []
_has_come = False


def at_program_end(function: Callable[[], None], *, is_last: bool = False) -> None:
    """Threads and imports still work when ``function`` is called."""
    _functions.insert(len(_functions) if is_last else 0, function)


def is_program_ending() -> bool:
    return _has_come


class _Sentinel:
    """Only ``atexit`` refers to it."""

    def __init__(self) -> None:
        self._is_armed = False

    def arm(self) -> None:
        """``multiprocessing`` drops the functions in its children without running them."""
        self._is_armed = True

    def __del__(self) -> None:
        global _has_come
        if self._is_armed:
            _has_come = True
            for function in _functions:
                with suppress(KeyboardInterrupt):
                    function()


atexit.register(_Sentinel().arm)
