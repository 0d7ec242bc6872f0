"""Measures how late the event loop of a node runs its timers, and names the code that blocks it."""

import asyncio
import gc
import sys
import threading
import time
from itertools import islice
from traceback import walk_stack
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.metrics import Histogram
from quorumlog._base.runtime.rate_limit import RateLimit

_log = get_logger(__name__)

_INTERVAL_S: Final = 0.1
_BLOCKED_S: Final = 0.1
_LOG_INTERVAL_S: Final = 10.0
_NAMED_FUNCTIONS: Final = 6

_reading_stacks: Final = threading.Lock()


class LoopWatch:
    """A timer in the running event loop. ``delays`` has the time by which each run was late."""

    def __init__(self) -> None:
        self.delays = Histogram()
        self._loop = asyncio.get_running_loop()
        self._closed = threading.Event()
        self._set_timer()

    def close(self) -> None:
        self._timer.cancel()
        self._closed.set()

    def log_blocking_steps(self) -> None:
        """Start a thread that logs where the loop is while the timer is overdue, so that even a
        step that never ends has a name. It reads the stack: only for a process of the node's own.
        """
        threading.Thread(
            target=self._watch, args=[threading.get_ident()], name="quorumlog-watch", daemon=True
        ).start()

    def _set_timer(self) -> None:
        self._due_s = time.monotonic() + _INTERVAL_S
        """For the thread, because the clock of a blocked loop may stand still."""
        due_s = self._loop.time() + _INTERVAL_S
        self._timer = self._loop.call_at(due_s, self._note_delay, due_s)

    def _note_delay(self, due_s: float) -> None:
        self.delays.observe(max(self._loop.time() - due_s, 0.0))
        self._set_timer()

    def _watch(self, loop_thread: int) -> None:
        limit = RateLimit(_LOG_INTERVAL_S)
        wait_s = _BLOCKED_S
        while not self._closed.wait(wait_s) and not self._loop.is_closed():
            now_s = time.monotonic()
            late_s = now_s - self._due_s
            if late_s < _BLOCKED_S:
                wait_s = _BLOCKED_S - late_s
                continue
            wait_s = _BLOCKED_S
            if limit.allows(now_s):
                _log.warning("loop_blocked", late_s=round(late_s, 3), step=_step_of(loop_thread))


def _step_of(thread: int) -> str:
    """The innermost functions that ``thread`` is in, each before its caller."""
    # Python 3.11 may collect garbage while it holds the lock of its list of threads. A thread that
    # starts or ends meanwhile waits for that lock with the GIL, which stops the process for ever.
    with _reading_stacks:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            stack = walk_stack(sys._current_frames().get(thread))
        finally:
            if was_enabled:
                gc.enable()
    return " < ".join(
        f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}:{line}"
        for frame, line in islice(stack, _NAMED_FUNCTIONS)
    )
