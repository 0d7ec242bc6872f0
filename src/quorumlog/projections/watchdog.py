"""Ends a connection whose database does not answer.

Most drivers wait forever on a silent connection, and the runner of a projection would wait with
them. So a second thread watches each transaction. If no event begins for too long, it shuts the
socket down. The driver then raises an error, and the runner connects again.

The runner of a projection is a thread (``projection_loop.py``, ``session.py``). The watchdog's
thread takes no lock: it only checks ``has_progress`` and the socket, ten times in each time limit
and at least once a second.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.backoff import doubled
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.sql_drivers import DriverSocket

_log = get_logger(__name__)

MAX_TIMEOUT_S: Final = 86_400


class Watchdog:
    """The time limit for the transactions of one runner, and the thread that enforces it.

    Attributes:
        timeout_s: how long a transaction may make no progress. A slow statement or handler looks
            like a silent database. So this doubles each time that it is reached, until they have
            enough time.
        has_progress: the runner sets this when it begins the next event.
    """

    def __init__(self, projection: str, timeout_s: float, clock: Clock) -> None:
        self.timeout_s = timeout_s
        self.has_progress = False
        self._projection = projection
        self._least_s = timeout_s
        self._clock = clock
        self._socket: DriverSocket | None = None
        self._is_closed = threading.Event()
        self._thread: threading.Thread | None = None

    @contextmanager
    def watching(self, socket: DriverSocket | None) -> Iterator[None]:
        """Watch the block, which runs a transaction on ``socket``, and release the socket after it.
        None: the database has no server, so there is nothing to shut down. If the block fails
        after ``timeout_s`` or more, that limit doubles."""
        begin_s = self._clock.monotonic_s()
        try:
            if socket is not None:
                self._start()
                # The progress first, so that the thread never sees the new socket without it.
                self.has_progress = True
                self._socket = socket
            yield
        except Exception:
            if self._clock.monotonic_s() - begin_s >= self.timeout_s:
                self.timeout_s = doubled(self.timeout_s, MAX_TIMEOUT_S)
            raise
        finally:
            self._socket = None
            if socket is not None:
                socket.release()

    def applied(self, elapsed_s: float) -> None:
        """A transaction has applied events in this time. Lower a doubled limit to twice that time,
        but not below the first limit."""
        self.timeout_s = max(self._least_s, min(self.timeout_s, 2 * elapsed_s))

    def close(self) -> None:
        self._is_closed.set()
        if self._thread is not None:
            self._thread.join()

    def _start(self) -> None:
        if self._thread is None:
            thread = threading.Thread(target=self._watch, name="quorumlog-watchdog", daemon=True)
            thread.start()
            self._thread = thread

    def _watch(self) -> None:
        since_s = self._clock.monotonic_s()
        while not self._is_closed.wait(min(1.0, self._least_s / 10)):
            # In this order, a socket is not taken with the time of an earlier transaction.
            socket = self._socket
            now_s = self._clock.monotonic_s()
            timeout_s = self.timeout_s
            if self.has_progress or socket is None:
                self.has_progress = False
                since_s = now_s
            elif now_s - since_s >= timeout_s and socket.shut_down():
                _log.warning(
                    "projection_timed_out", projection=self._projection, timeout_s=timeout_s
                )
