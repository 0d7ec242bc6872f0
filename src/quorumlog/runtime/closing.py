"""Lets a signal handler close what the interrupted program is using."""

from collections.abc import Callable
from threading import Thread
from typing import Final

from quorumlog.signal_handlers import has_interrupted

_WAIT_S: Final = 1.0


def close_safely(close: Callable[[], None]) -> None:
    """Call ``close``, which takes locks.

    In a signal handler, the interrupted call may hold them. Then another thread closes, and if that
    takes more than a moment, it finishes after the handler. The program's exit waits for it.
    """
    if not has_interrupted("quorumlog."):
        close()
        return
    errors: list[Exception] = []
    is_awaited = True

    def run() -> None:
        try:
            close()
        except Exception as error:
            errors.append(error)
            if not is_awaited:
                raise

    thread = Thread(target=run, name="quorumlog-close", daemon=False)
    thread.start()
    thread.join(_WAIT_S)
    is_awaited = False
    if errors:
        raise errors[0]
