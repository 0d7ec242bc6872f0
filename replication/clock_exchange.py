"""Compares this node's wall clock with those of its neighbours, and logs disagreements.

Batches get timestamps, and retention deletes by them. One wrong clock must not delete records. So
each node asks its *neighbours*, the nodes that share a Raft group with it, for their time:

1. A question has a token: the time of the asking node's monotonic clock, in microseconds.
2. The answer repeats the token, and has the wall clock of the neighbour.
3. The neighbour read its clock between the question and the answer. From that, ``ClockOffsets``
   estimates how far it is ahead, and which time the majority has.
"""

import asyncio
from collections.abc import Callable, Sequence
from math import inf
from typing import Final

from quorumlog._base.ports import Clock, ClockReading
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import ProtocolError
from quorumlog.protocol.workers import machine_of
from quorumlog.replication.clocks import (
    CLOCK_GROUP,
    ClockMessage,
    ClockOffsets,
    ClockTrust,
    ClusterTime,
)
from quorumlog.types import NodeId, RaftGroupId

_log = get_logger(__name__)

WARNING_INTERVAL_S: Final = 600.0
"""A lasting disagreement is logged again after this time."""

_FIRST_QUESTIONS: Final = 10
"""A neighbour that has never answered is asked this many times in quick succession, because a
leader should know the time of the others before it stamps its first batch."""

_COUNTED_INTERVALS: Final = 3.5
"""An estimate is valid until three questions in a row were not answered."""


class MajorityClock:
    """This node's clock. If a majority of the nodes contradicts its wall clock, it returns the time
    of the majority. See :meth:`ClockOffsets.corrected_ms`."""

    def __init__(self, clock: Clock, offsets: ClockOffsets) -> None:
        # Use the function of the clock directly, because it is called very often.
        self.monotonic_s: Callable[[], float] = clock.monotonic_s
        self._own_wall_ms = clock.wall_ms
        self._offsets = offsets

    def wall_ms(self) -> int:
        return self._offsets.corrected_ms(self.monotonic_s(), self._own_wall_ms())


class ClockExchange:
    """The part of a node that asks its neighbours for their time, and answers them. Owned by a
    :class:`~quorumlog.replication.host.GroupHost`. Called in its event loop.

    ``clock`` is the clock for the timestamps of batches.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        clock: Clock,
        interval_s: float,
        tolerance_s: float,
        first_interval_s: float,
        neighbours: Callable[[], Sequence[NodeId]],
        send: Callable[[NodeId, RaftGroupId, bytes], None],
    ) -> None:
        """Sends nothing before :meth:`start`.

        Args:
            interval_s: between two questions to a neighbour that has answered.
            tolerance_s: clocks that differ by more than this disagree.
            first_interval_s: between the first questions.
            neighbours: returns the nodes that share groups with this one.
        """
        self._machine = machine_of(node_id)
        self._own = clock
        self._interval_s = interval_s
        self._tolerance_s = tolerance_s
        self._first_interval_s = min(first_interval_s, interval_s)
        self._neighbours = neighbours
        self._send = send
        self._offsets = ClockOffsets(tolerance_s, _COUNTED_INTERVALS * interval_s)
        self.clock = MajorityClock(clock, self._offsets)
        self.readings: dict[NodeId, ClockReading] = {}
        """From the newest message of each node."""
        self._unanswered: dict[NodeId, int] = {}
        """Questions since the last answer."""
        self._warned_at: dict[NodeId, float] = {}
        """For each neighbour that disagrees, when that is logged again."""
        self._before: tuple[float, int] | None = None
        """The monotonic and the wall clock at the last exchange."""
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = inf
        self._closed = False

    def start(self) -> None:
        """Start to ask all neighbours regularly. Call it again if there may be new neighbours."""
        if not self._closed and self._due_s > self._own.monotonic_s() + self._first_interval_s:
            self._arm(self._first_interval_s if self._timer is not None else 0.0)

    def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _arm(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._due_s = self._own.monotonic_s() + delay_s
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._exchange)

    @property
    def trust(self) -> ClockTrust:
        """How this node's wall clock compares with those of other nodes."""
        trust = self._offsets.trust(self._own.monotonic_s(), self._own.wall_ms())
        others = (peer for peer in self._neighbours() if machine_of(peer) != self._machine)
        if trust is ClockTrust.UNKNOWN and not any(others):
            return ClockTrust.ALONE
        return trust

    @property
    def cluster_time(self) -> ClusterTime | None:
        """See :meth:`ClockOffsets.cluster_time`."""
        return self._offsets.cluster_time(self._own.monotonic_s(), self._own.wall_ms())

    @property
    def offsets_s(self) -> dict[NodeId, float]:
        """How many seconds the clock of each neighbour that answers is ahead of this node's
        clock."""
        return self._offsets.offsets_s(self._own.monotonic_s(), self._own.wall_ms())

    def receive(self, sender: NodeId, payload: memoryview) -> None:
        """Handle a question or an answer."""
        try:
            message = ClockMessage.decode(payload)
        except ProtocolError as error:
            _log.warning("peer_clock_refused", peer=sender, error=str(error))
            return
        if message is None:
            return
        own = ClockReading.of(self._own)
        self.readings[sender] = ClockReading(message.monotonic_ms, message.wall_ms, own.known_s)
        if not message.is_answer:
            answer = ClockMessage(True, message.token, own.wall_ms, own.monotonic_ms)
            self._send(sender, CLOCK_GROUP, answer.encode())
            return
        now_s = own.known_s
        asked_s = message.token / 1e6
        # A token from the future is not of this run. The microsecond allows for rounding.
        if asked_s <= now_s + 1e-6:
            self._unanswered[sender] = 0
            # The workers of a machine share one clock, which must not count several times.
            machine = machine_of(sender)
            if machine != self._machine:
                self._offsets.measured(machine, message.wall_ms, min(asked_s, now_s), now_s)

    def _exchange(self) -> None:
        now_s, wall_ms = self._own.monotonic_s(), self._own.wall_ms()
        self._offsets.expire(now_s)
        self._offsets.remember(now_s, wall_ms)
        self._log_disagreement(now_s, wall_ms)
        neighbours = self._neighbours()
        question = ClockMessage(False, int(now_s * 1e6), wall_ms, int(now_s * 1000)).encode()
        is_new = any(0 < self._unanswered.get(peer, 1) < _FIRST_QUESTIONS for peer in neighbours)
        for peer in neighbours:
            self._unanswered[peer] = self._unanswered.get(peer, 0) + 1
            self._send(peer, CLOCK_GROUP, question)
        self._arm(self._first_interval_s if is_new else self._interval_s)

    def _log_disagreement(self, now_s: float, wall_ms: int) -> None:
        """Log steps of this node's wall clock, and disagreements with other clocks, at a limited
        rate."""
        before, self._before = self._before, (now_s, wall_ms)
        if before is not None:
            before_s, before_wall_ms = before
            step_s = (wall_ms - before_wall_ms) / 1000 - (now_s - before_s)
            if abs(step_s) > self._tolerance_s:
                _log.warning("wall_clock_stepped", by_s=round(step_s, 3))
        disagreeing = self._offsets.disagreeing(now_s, wall_ms)
        for peer, ahead_s in disagreeing.items():
            if now_s >= self._warned_at.get(peer, now_s):
                self._warned_at[peer] = now_s + WARNING_INTERVAL_S
                _log.warning(
                    "clocks_disagree",
                    peer=peer,
                    peer_ahead_s=round(ahead_s, 3),
                    own_clock=self._offsets.trust(now_s, wall_ms).value,
                )
        for peer in self._warned_at.keys() - disagreeing.keys():
            del self._warned_at[peer]
            _log.info("clocks_agree_again", peer=peer)
