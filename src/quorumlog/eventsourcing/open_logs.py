"""The logs that the applications of this process have open.

A log can be open only once. But a program may construct an application several times, for example
for its web requests and for a projection. All of them use the same log. It is closed when the last
of them is closed or no longer exists.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from threading import Lock
from typing import Final

from quorumlog.eventsourcing.finalizers import CLEANER, is_in_finalizer
from quorumlog.eventstore.ports import EventLog
from quorumlog.runtime.affinity import at_fork

_FINALIZER_WAIT_S: Final = 5.0
"""How long a finalizer waits until logs are closed. It may run in a thread of such a log."""


@dataclass(eq=False, slots=True)
class SharedLog:
    """An open log, and the number of applications that use it."""

    place: str
    log: EventLog
    users: int = 0


class OpenLogs:
    """The open logs of this process, by their places. Any thread may call all methods."""

    def __init__(self) -> None:
        self.forget_all()

    def forget_all(self) -> None:
        """Begin without logs. A forked process cannot use those of its parent, nor the lock."""
        self._lock = Lock()
        self._logs: dict[str, SharedLog] = {}
        self.released: deque[SharedLog] = deque()
        """Append a log here once for each call of ``open`` that returned it. The garbage collector
        does this too. It runs at any point of any thread, where a log cannot be closed."""

    def open(self, place: str, create: Callable[[], EventLog]) -> SharedLog:
        """Return the log at ``place``, which ``create`` opens if it is not open yet."""
        self._close_released()
        with self._lock:
            CLEANER.start()
            shared = self._logs.get(place)
            if shared is None:
                shared = self._logs[place] = SharedLog(place, create())
            shared.users += 1
            return shared

    def close_released(self) -> None:
        """Close the logs that have no users any more."""
        if not is_in_finalizer():
            self._close_released()
        elif self.released:
            # This thread may be the one that holds the lock.
            CLEANER.run(self._close_released, 0.0 if self._lock.locked() else _FINALIZER_WAIT_S)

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
