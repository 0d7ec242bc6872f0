"""Lets threads wait for something that happens once."""

import threading


class Latch:
    """As ``threading.Event``, but safe for a thread that a signal handler may interrupt.

    The exception of a handler can leave the inner lock of an ``Event`` or a ``Future`` held, and
    the thread that sets it would then block forever. :meth:`set` never blocks.
    """

    __slots__ = ("_lock", "is_set")

    def __init__(self) -> None:
        self.is_set = False
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        """Call this only once."""
        self.is_set = True
        self._lock.release()

    def wait(self, timeout_s: float) -> bool:
        """Return whether the latch was set in time."""
        if not self.is_set and self._lock.acquire(timeout=timeout_s):
            self._lock.release()  # for the next thread that waits
        return self.is_set
