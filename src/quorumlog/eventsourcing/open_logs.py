"""The logs that the applications of this process have open.

A log can be open only once. But a program may construct an application several times, for example
for its web requests and for a projection. All of them use the same log. It is closed when the last
of them is closed or no longer exists.

The eventsourcing library also closes an application in ``__del__``. The garbage collector calls
that at any point of any thread, even while the thread holds a lock that the close needs. So a
*cleaner* thread does every close, and the caller waits for it with a timeout.
"""

import sys
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from threading import Lock, Thread, get_ident
from typing import Final

from quorumlog._base.runtime.affinity import at_fork
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.unpatched import Empty, SimpleQueue, thread_queue
from quorumlog.eventstore.ports import EventLog

_log = get_logger(__name__)

_CLOSE_WAIT_S: Final = 5.0
"""After this time, a close continues without its caller, which may be what it waits for."""


@dataclass(eq=False, slots=True)
class SharedLog:
    """An open log, and the number of applications that use it."""

    place: str
    log: EventLog
    users: int = 1


class OpenLogs:
    """The open logs of this process, by their places. Any thread may call all methods."""

    def __init__(self) -> None:
        self.forget_all()

    def forget_all(self) -> None:
        """Begin without logs. A forked process cannot use those of its parent, nor the locks."""
        self._lock = Lock()
        """Held while users are counted, and until a log without users is closed."""
        self._opening = Lock()
        """The cleaner does not need this lock, so a finalizer can wait for it during an open."""
        self._cleaner: Thread | None = None
        # Unlike other queues, this one may be used in a finalizer.
        self._requests: SimpleQueue[SimpleQueue[Exception | None]] = thread_queue()
        """For each request to close, the queue for its outcome."""
        self._logs: dict[str, SharedLog] = {}
        self.released: deque[SharedLog] = deque()
        """Append a log here once for each call of ``open`` that returned it. The garbage collector
        does this too. It runs at any point of any thread, where a log cannot be closed."""

    def open(self, place: str, create: Callable[[], EventLog]) -> SharedLog:
        """Return the log at ``place``, which ``create`` opens if it is not open yet."""
        if self.released:
            self.close_released()
        with self._opening:
            if self._cleaner is None:  # now, because a finalizer cannot start a thread safely
                cleaner = Thread(target=self._clean, name="quorumlog-cleaner", daemon=True)
                cleaner.start()
                self._cleaner = cleaner
            with self._lock:
                if place in self._logs:
                    self._logs[place].users += 1
                    return self._logs[place]
            shared = self._logs[place] = SharedLog(place, create())
            return shared

    def close_released(self) -> None:
        """Close the logs that have no users any more."""
        # During the interpreter's shutdown, threads do not run, and may have stopped with a lock.
        if self._cleaner is None or sys.is_finalizing():
            return
        outcome: SimpleQueue[Exception | None] = thread_queue()
        self._requests.put(outcome)
        if get_ident() == self._cleaner.ident:
            return
        try:
            error = outcome.get(timeout=_CLOSE_WAIT_S)
        except Empty:
            return
        if error is not None:
            raise error

    def _clean(self) -> None:
        while True:
            outcome = self._requests.get()
            try:
                self._close_released()
            except Exception as error:
                _log.error("cleanup_failed", error=str(error), exc_info=error)
                outcome.put(error)
            else:
                outcome.put(None)

    def _close_released(self) -> None:
        with self._lock:
            while self.released:
                shared = self.released.popleft()
                shared.users -= 1
                if not shared.users:
                    del self._logs[shared.place]
                    shared.log.close()


OPEN_LOGS = OpenLogs()
at_fork(after_in_child=OPEN_LOGS.forget_all)
