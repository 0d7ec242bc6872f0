"""An event loop in virtual time that synchronous code advances, in any thread or other loop."""

import asyncio
import sys
import threading
from contextlib import ExitStack, contextmanager
from contextvars import Context

from quorumlog._base.runtime.logger import Logger
from sim.loop import SimLoop

_LIMIT_S = 60.0


class SteppedLoop(SimLoop):
    """What runs in it logs nothing, because tests check the output of their own process."""

    def __init__(self):
        super().__init__(end_s=float("inf"))
        self._lock = threading.RLock()

    def step(self, function, *arguments):
        """Call ``function`` in this loop, and run until everything waits. No time passes."""
        with self._entered():
            result = Context().run(function, *arguments)
            self._turns_at_once = 0
            while self._ready or self.next_timer_s() <= self.time():
                self._run_once()
            return result

    def complete(self, coroutine):
        """Return the result of ``coroutine``. As much time passes as it needs."""
        with self._lock:
            task, end_s = self.step(self.create_task, coroutine), self.time() + _LIMIT_S
            while not task.done():
                assert self.time() < end_s, task
                self.advance_to(self.next_timer_s())
            return task.result()

    def advance_to(self, when_s):
        self.step(self._jump, when_s)

    def next_timer_s(self):
        with self._lock:
            self._drop_cancelled()
            return self._timers[0][0] if self._timers else self.end_s

    def dispose(self):
        with self._entered():
            super().dispose()

    @contextmanager
    def _entered(self):
        with self._lock, ExitStack() as undo:
            outer = asyncio._get_running_loop()
            if outer and (task := asyncio.current_task()):
                asyncio._leave_task(outer, task)
                undo.callback(asyncio._enter_task, outer, task)
            undo.callback(asyncio._set_running_loop, outer)
            undo.callback(sys.set_asyncgen_hooks, *sys.get_asyncgen_hooks())
            undo.callback(setattr, Logger, "_write", Logger._write)
            asyncio._set_running_loop(self)
            sys.set_asyncgen_hooks(self._asyncgen_firstiter_hook, self._asyncgen_finalizer_hook)
            Logger._write = lambda *line: None
            yield
