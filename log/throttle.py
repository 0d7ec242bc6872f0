"""Limits the rate of background work, which can be stopped at any time."""

from typing import Final, Protocol

from quorumlog._base.ports import Clock

MIN_BYTES_S: Final = 4096
"""The lowest rate that settings accept: one page per second."""

_SHORTEST_WAIT_S: Final = 0.02
"""Shorter waits are accumulated, because waking a thread costs more than they are worth."""


class StopSignal(Protocol):
    """Tells background work to end. ``threading.Event`` implements it."""

    def is_set(self) -> bool: ...

    def wait(self, timeout: float) -> bool:
        """Return True as soon as the signal is set, else False after ``timeout`` seconds."""
        ...


class Stopped(Exception):
    """The signal is set, so the work ends at this point."""


class Throttle:
    """Limits input and output together to ``bytes_s`` bytes per second."""

    def __init__(self, bytes_s: int, clock: Clock, stop: StopSignal) -> None:
        self._bytes_s = bytes_s
        self._clock = clock
        self._stop = stop
        self._paid_until_s = 0.0
        self.spent_bytes = 0

    def spend(self, size_bytes: int) -> None:
        """Count bytes that were read or written, and wait until they are within the rate.

        Raises:
            Stopped
        """
        self.spent_bytes += size_bytes
        now_s = self._clock.monotonic_s()
        self._paid_until_s = max(self._paid_until_s, now_s) + size_bytes / self._bytes_s
        wait_s = self._paid_until_s - now_s
        if wait_s < _SHORTEST_WAIT_S:
            wait_s = 0.0
        if self._stop.is_set() or (wait_s and self._stop.wait(wait_s)):
            raise Stopped
