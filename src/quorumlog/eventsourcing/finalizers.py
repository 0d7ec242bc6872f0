"""Moves the work of the library's finalizers to a thread that holds no locks.

The eventsourcing library closes applications and stops subscriptions in ``__del__``. The garbage
collector calls that at any point of any thread, also while the thread holds the lock that the work
needs.

So the adapters in this package ask :func:`is_in_finalizer` before they close a log or stop a
reader. If it is true, they pass that work to ``CLEANER.run``. They call ``CLEANER.start`` earlier,
when they open a log.
"""

import inspect
import sys
from collections.abc import Callable
from threading import Lock, Thread

from quorumlog.runtime.affinity import at_fork
from quorumlog.runtime.logger import get_logger
from quorumlog.runtime.unpatched import SimpleQueue

_log = get_logger(__name__)


def is_in_finalizer() -> bool:
    """Whether a ``__del__`` has called the caller."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "__del__":
        frame = frame.f_back
    return frame is not None


class Cleaner:
    """A thread that runs functions for finalizers, one after the other."""

    def __init__(self) -> None:
        self.forget_all()

    def forget_all(self) -> None:
        """Begin without a thread, as a forked process must."""
        # Unlike that of other queues, its ``put`` may be called in a finalizer.
        self._jobs: SimpleQueue[tuple[Callable[[], None], Lock]] = SimpleQueue()
        self._thread: Thread | None = None

    def start(self) -> None:
        """Start the thread, unless it runs. A finalizer cannot do that safely."""
        if self._thread is None:
            self._thread = Thread(target=self._work, name="quorumlog-cleaner", daemon=True)
            self._thread.start()

    def run(self, function: Callable[[], None], wait_s: float = 0.0) -> None:
        """Let the thread call ``function``, and wait at most ``wait_s`` for its end.

        Does nothing while the interpreter shuts down: threads do not run then, and may have stopped
        with a lock.
        """
        if self._thread is None or sys.is_finalizing():
            return
        # The thread releases this lock after the call, which ends the second `acquire`.
        running = Lock()
        running.acquire()
        self._jobs.put((function, running))
        running.acquire(timeout=wait_s)

    def _work(self) -> None:
        while True:
            function, running = self._jobs.get()
            try:
                function()
            except Exception as error:
                _log.error("cleanup_failed", error=str(error), exc_info=error)
            finally:
                del function  # It may refer to a log.
                running.release()


CLEANER = Cleaner()
at_fork(after_in_child=CLEANER.forget_all)
