"""Wakes the producers that hang between AddOffsetsToTxn and the end of their transaction.

librdkafka caches the coordinator of a group, and keeps that entry when it drops the broker. It
drops one that Metadata does not list, and all of them when it reaches none. It then waits without a
timeout, and looks for the coordinator only when one of its connections opens or closes
(docs/design/metadata.md). So the coordinator of transactions closes one.

That is first the connection on which the producer has named the group. Its next one carries no
request that would identify it. So later rounds close the connections that are *unused*: they have
had only a handshake. librdkafka connects again, but another client may fail its next call. So only
those with the producer's client id close, unless an earlier coordinator has heard that id.
"""

import asyncio
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from quorumlog.server.transactions.limits import MAX_UNFINISHED

FIRST_S: Final = 2.0
"""Until the first round. librdkafka looks for a coordinator at most once a second."""
LAST_S: Final = 300.0
"""The pause between rounds doubles up to this. Then a node closes idle connections anyway."""
_UNUSED_S: Final = 1.0
"""A connection that has been silent for less time may be in the middle of its handshake."""

Close = Callable[[], None]
"""Closes a connection, after the responses that it owes."""


@dataclass(slots=True)
class _Watched:
    """A transaction with a group.

    Attributes:
        since_s: older unused connections are not those of its producer.
        client_id: nor are those with another one. None: it is not known.
        close: for the connection that has named the group, until the offsets have arrived.
    """

    since_s: float
    client_id: str | None
    close: Close | None
    timer: asyncio.TimerHandle


class WakeUps:
    """The transactions whose producers may hang, and the unused connections of one node."""

    def __init__(self) -> None:
        self._watched: dict[str, _Watched] = {}
        self._unused: dict[Close, tuple[float, str]] = {}
        """The time and the client id of each one's last request. The newest comes last."""

    # -- connections ---------------------------------------------------------------------------

    def note_handshake(self, close: Close, client_id: str) -> None:
        """An unused connection has sent a request of its handshake."""
        self.forget_connection(close)
        self._unused[close] = _now_s(), client_id

    def forget_connection(self, close: Close) -> None:
        """The connection is used, or has ended."""
        self._unused.pop(close, None)

    # -- transactions --------------------------------------------------------------------------

    def expect_offsets(self, transactional_id: str, close: Close, client_id: str) -> None:
        """The producer has named a group on this connection, and sends its offsets next."""
        self._watch(transactional_id, _now_s(), client_id, close)

    def take_over(self, transactional_ids: Iterable[str]) -> None:
        """These transactions have named a group to an earlier coordinator."""
        for transactional_id in transactional_ids:
            self._watch(transactional_id, -math.inf, None, None)

    def note_offsets(self, transactional_id: str) -> None:
        """The offsets have reached their group. The producer can still lose the response."""
        watched = self._watched.get(transactional_id)
        if watched is not None:
            watched.close = None

    def forget(self, transactional_id: str) -> None:
        """The producer has gone on, or has a successor. A timeout is no reason to call this,
        because a producer that hangs does not notice it."""
        watched = self._watched.pop(transactional_id, None)
        if watched is not None:
            watched.timer.cancel()

    def hand_over(self) -> None:
        """Make a last round, so that the producers connect to the next coordinator."""
        for transactional_id, watched in list(self._watched.items()):
            self.forget(transactional_id)
            self._wake(watched)

    def _watch(
        self, transactional_id: str, since_s: float, client_id: str | None, close: Close | None
    ) -> None:
        self.forget(transactional_id)
        if len(self._watched) >= MAX_UNFINISHED:
            self.forget(next(iter(self._watched)))
        timer = self._next_round(transactional_id, FIRST_S)
        self._watched[transactional_id] = _Watched(since_s, client_id, close, timer)

    def _next_round(self, transactional_id: str, pause_s: float) -> asyncio.TimerHandle:
        loop = asyncio.get_running_loop()
        return loop.call_later(pause_s, self._make_round, transactional_id, pause_s)

    def _make_round(self, transactional_id: str, pause_s: float) -> None:
        watched = self._watched[transactional_id]
        self._wake(watched)
        if 2 * pause_s <= LAST_S:
            watched.timer = self._next_round(transactional_id, 2 * pause_s)
        else:
            self.forget(transactional_id)

    def _wake(self, watched: _Watched) -> None:
        if watched.close is not None:
            watched.close()
            watched.close = None
        latest_s = _now_s() - _UNUSED_S
        due = []
        for close, (since_s, client_id) in reversed(self._unused.items()):
            if since_s < watched.since_s:
                break
            if since_s <= latest_s and watched.client_id in (None, client_id):
                due.append(close)
        for close in due:
            self.forget_connection(close)
            close()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
