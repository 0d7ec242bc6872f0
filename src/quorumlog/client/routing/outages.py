"""Whether the cluster is failing to serve a client, so that no record is blamed for a timeout."""

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import Final

from quorumlog.runtime.calling_thread import client_time_s

LATE_S: Final = 0.5


class Outages:
    """The requests of a client that are late or have failed. Any thread may use this."""

    def __init__(self) -> None:
        self._late_at_s: dict[object, float] = {}
        self._failed_at_s = -inf

    def begin(self, request: object, held_s: float = 0.0) -> None:
        """The node may hold its response for ``held_s``."""
        self._late_at_s[request] = client_time_s() + held_s + LATE_S

    def end(self, request: object) -> None:
        """It is answered, has failed, or was cancelled."""
        if self._late_at_s.pop(request, inf) <= client_time_s():
            self.note_failure()

    @contextmanager
    def waiting(self, held_s: float = 0.0) -> Iterator[None]:
        request = object()
        self.begin(request, held_s)
        try:
            yield
        finally:
            self.end(request)

    def note_failure(self) -> None:
        self._failed_at_s = client_time_s()

    def any_within(self, last_s: float) -> bool:
        now_s = client_time_s()
        is_late = min(self._late_at_s.copy().values(), default=inf) <= now_s
        return is_late or now_s - self._failed_at_s < last_s
