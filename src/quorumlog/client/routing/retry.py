"""What the failures of a client's requests mean: for a retry, for its time limit, and for the
handlers that wait."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager
from copy import copy
from math import inf
from typing import Final

from quorumlog._base.runtime.calling_thread import client_time_s
from quorumlog._base.runtime.tasks import Tasks
from quorumlog.errors import (
    InvariantViolation,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    OutOfOrderSequence,
    QuorumlogError,
    StorageError,
    Unavailable,
)

LATE_S: Final = 0.5

PROBE_S: Final = 2.0
"""The usual time limit of a request for metadata, which a node answers at once."""

_LONGEST_DELAY_S: Final = 20.0
"""A node that takes longer is not slow, but silent."""
_UNUSED_S: Final = 60.0
_REFUSED_PAUSE_S: Final = 0.25


def can_retry(error: QuorumlogError) -> bool:
    """Whether an idempotent request may succeed later or at another node.

    This includes disk errors of a replica, because another replica will become leader. It excludes
    errors in the request itself.
    """
    if error._prevents_connection:
        return False
    return error.retryable or isinstance(error, OutcomeUnknown | StorageError)


def is_from_leader(error: QuorumlogError) -> bool:
    """Whether only a leader returns ``error``, so that asking another node would not help."""
    return error._signals_overload or isinstance(error, OutOfOrderSequence | OffsetOutOfRange)


def gave_up(error: QuorumlogError, timeout_s: float) -> QuorumlogError:
    """Return ``error``, that of the last attempt, with the time limit of the whole call. Errors of
    attempts name no time, because an attempt only gets what is left."""
    final = copy(error)
    final.args = (f"{error} (gave up after {timeout_s:g} s)",)
    return final


def naming(where: str, error: QuorumlogError) -> QuorumlogError:
    """Return the last attempt's ``error`` with a message that names the partition ``where``."""
    if isinstance(error, NotLeader):
        if error.leader is None:
            return NotLeader(f"{where} has no leader: check that a majority of its replicas is up")
        return NotLeader(f"the leader of {where} cannot be reached", error.leader)
    return (
        Unavailable(f"{where} cannot be reached: {error}") if type(error) is Unavailable else error
    )


class Patience:
    """Extends a client's time limits while a node is slow (docs/design/overload.md#timers).

    A timeout does not tell a slow node from a silent one. So it starts a *measurement*: one probe
    after the other, each with much more time, until they are prompt or fail. Only their answers
    extend the limits, so a silent node extends none.
    """

    def __init__(self) -> None:
        self._delays_s: dict[Hashable, float] = {}
        """By path, for the measurements that run."""
        self._used_s = 0.0
        self._tasks = Tasks()

    def limit_s(self, usual_s: float = PROBE_S) -> float:
        """Return the time after which to give up on a node. Any thread may call this."""
        if not self._delays_s:
            return usual_s
        self._used_s = client_time_s()
        return max(usual_s, 2 * max(self._delays_s.copy().values(), default=0.0))

    def note_failure(
        self, error: QuorumlogError, path: Hashable, probe: Callable[[float], Awaitable[object]]
    ) -> None:
        """Measure ``path`` if ``error`` may be a timeout. ``probe`` takes a time limit."""
        is_silence = isinstance(error, OutcomeUnknown) and not (
            error.is_answer or error._signals_overload
        )
        if is_silence and path not in self._delays_s and not self._tasks.was_closed:
            self._delays_s[path] = 0.0
            self._used_s = client_time_s()
            task = self._tasks.start(self._measure(path, probe), f"measure-{path}")
            task.add_done_callback(lambda _: self._delays_s.pop(path))

    async def _measure(self, path: Hashable, probe: Callable[[float], Awaitable[object]]) -> None:
        while (began_s := client_time_s()) < self._used_s + _UNUSED_S:
            try:
                await probe(_LONGEST_DELAY_S)
            except InvariantViolation:
                raise
            except QuorumlogError as error:
                if error._signals_overload:
                    await asyncio.sleep(_REFUSED_PAUSE_S)
                    continue
                if not error.is_answer:
                    return
            # One quick answer may have been luck.
            self._delays_s[path] = max(client_time_s() - began_s, self._delays_s[path] / 2)
            if 2 * self._delays_s[path] <= PROBE_S:
                return

    async def close(self) -> None:
        await self._tasks.close()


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
