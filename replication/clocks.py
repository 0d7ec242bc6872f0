"""Compares the wall clocks of a cluster's nodes, and defines the message for that.

A node regularly asks each neighbour for its time. The answer has the token of the question, so the
offset is known within half a round trip, as in NTP (RFC 5905, section 8). The messages use the
reserved group number :data:`CLOCK_GROUP`. Little-endian. Additional
bytes and other versions are ignored:

======  ====  ============  ===================================================================
offset  size  field         meaning
======  ====  ============  ===================================================================
0       1     version       1
1       1     kind          0: a question; 1: the answer to one
2       8     token         of the question: the asking node's monotonic clock, in microseconds
10      8     wall_ms       the wall clock of the sender, milliseconds since 1970
18      8     monotonic_ms  its monotonic clock at the same moment
======  ====  ============  ===================================================================
"""

import struct
from enum import Enum
from typing import Final, NamedTuple

from quorumlog.errors import ProtocolError
from quorumlog.types import Buffer, NodeId, RaftGroupId

CLOCK_GROUP: Final = RaftGroupId((1 << 64) - 2)
"""No group has this number."""

_VERSION: Final = 1
_MESSAGE: Final = struct.Struct("<BBQQq")


class ClockMessage(NamedTuple):
    """A question for the time of a node, or its answer with the same ``token``."""

    is_answer: bool
    token: int
    wall_ms: int
    monotonic_ms: int

    def encode(self) -> bytes:
        wall_ms = max(0, self.wall_ms)
        return _MESSAGE.pack(_VERSION, self.is_answer, self.token, wall_ms, self.monotonic_ms)

    @staticmethod
    def decode(payload: Buffer) -> "ClockMessage | None":
        """Decode a message; None: its version is newer than this release.

        Raises ProtocolError for anything that no peer sends.
        """
        if len(payload) and payload[0] > _VERSION:
            return None
        if len(payload) < _MESSAGE.size:
            raise ProtocolError(
                f"a clock message must have {_MESSAGE.size} bytes, not {len(payload)}"
            )
        version, kind, token, wall_ms, monotonic_ms = _MESSAGE.unpack_from(payload)
        if version != _VERSION or kind > 1:
            raise ProtocolError(f"a clock message begins with version {version} and kind {kind}")
        return ClockMessage(bool(kind), token, wall_ms, monotonic_ms)


class ClockTrust(Enum):
    """How this node's wall clock compares with those of other nodes."""

    CONFIRMED = "confirmed"
    """It agrees with a majority of the nodes whose clocks are known, including this node."""
    ALONE = "alone"
    """There is no clock to compare with, because there is no other node."""
    UNKNOWN = "unknown"
    """There are other nodes, but none has answered lately."""
    DISPUTED = "disputed"
    """It disagrees with a majority. Of two nodes that disagree, both are disputed."""


class ClusterTime(NamedTuple):
    """The time according to the known wall clocks; see :meth:`ClockOffsets.cluster_time`."""

    wall_ms: int
    is_agreed: bool


class _Estimate(NamedTuple):
    """A peer's wall clock relative to this node's monotonic clock, so that a step of this node's
    own wall clock is noticed at once."""

    ahead_ms: float
    error_ms: float
    measured_s: float


class ClockOffsets:
    """The newest estimate for every peer. All times are arguments.

    ``now_s`` is always this node's monotonic clock, and ``wall_ms`` its wall clock at the same
    moment.
    """

    def __init__(self, tolerance_s: float, max_age_s: float) -> None:
        """Two clocks agree if they differ by at most ``tolerance_s`` plus the error of the
        measurement. An estimate is valid for ``max_age_s``."""
        self._tolerance_ms = tolerance_s * 1000
        self._max_age_s = max_age_s
        self._estimates: dict[NodeId, _Estimate] = {}
        self._usual_ms: float | None = None
        """The median of the estimates; None: there are none."""
        self._agreed_ms: float | None = None
        """The last time that a majority agreed on, relative to this node's monotonic clock."""

    def measured(self, peer: NodeId, peer_wall_ms: int, asked_s: float, now_s: float) -> None:
        """``peer`` has answered a question that was sent at ``asked_s``. If the answer took so long
        that its error exceeds the tolerance, it is ignored."""
        error_ms = max(0.0, now_s - asked_s) * 500
        if error_ms > self._tolerance_ms:
            return
        ahead_ms = peer_wall_ms - (asked_s + now_s) * 500
        self._estimates[peer] = _Estimate(ahead_ms, error_ms, now_s)
        self._update()

    def expire(self, now_s: float) -> None:
        """Remove estimates that are too old."""
        oldest_s = now_s - self._max_age_s
        kept = {peer: each for peer, each in self._estimates.items() if each.measured_s >= oldest_s}
        if len(kept) < len(self._estimates):
            self._estimates = kept
            self._update()

    def _update(self) -> None:
        estimates = [each.ahead_ms for each in self._estimates.values()]
        # The low median. Importing `statistics` would add a hundredth to the time of a script.
        self._usual_ms = sorted(estimates)[(len(estimates) - 1) // 2] if estimates else None

    def offsets_s(self, now_s: float, wall_ms: int) -> dict[NodeId, float]:
        """How many seconds the clock of each known peer is ahead of this node's clock."""
        own_ms = wall_ms - now_s * 1000
        return {peer: (each.ahead_ms - own_ms) / 1000 for peer, each in self._estimates.items()}

    def disagreeing(self, now_s: float, wall_ms: int) -> dict[NodeId, float]:
        """The entries of :meth:`offsets_s` that exceed the tolerance."""
        own_ms = wall_ms - now_s * 1000
        return {
            peer: (each.ahead_ms - own_ms) / 1000
            for peer, each in self._estimates.items()
            if abs(each.ahead_ms - own_ms) > self._tolerance_ms + each.error_ms
        }

    def trust(self, now_s: float, wall_ms: int) -> ClockTrust:
        """How this node's clock compares with the others; never ``ALONE``."""
        if not self._estimates:
            return ClockTrust.UNKNOWN
        nodes = len(self._estimates) + 1
        agreeing = nodes - len(self.disagreeing(now_s, wall_ms))
        return ClockTrust.CONFIRMED if 2 * agreeing > nodes else ClockTrust.DISPUTED

    def remember(self, now_s: float, wall_ms: int) -> None:
        """Remember the time that a majority agrees on now. Later, clocks may be changed and nodes
        may fail."""
        majority_ms = self._majority_ms(now_s, wall_ms)
        if majority_ms is not None:
            self._agreed_ms = majority_ms - now_s * 1000

    def corrected_ms(self, now_s: float, wall_ms: int) -> int:
        """This node's time, or that of the majority if that contradicts it.

        If no majority agrees, the last agreed time continues. Before the first agreement, the
        latest of the known clocks is used: records with a timestamp in the future are kept longer,
        but those with one in the past would be deleted too early.
        """
        usual_ms = self._usual_ms
        if usual_ms is None or abs(usual_ms - wall_ms + now_s * 1000) <= self._tolerance_ms:
            return wall_ms
        majority_ms = self._majority_ms(now_s, wall_ms)
        if majority_ms is not None:
            return majority_ms
        if self._agreed_ms is not None:
            return round(self._agreed_ms + now_s * 1000)
        latest_ms = max(each.ahead_ms for each in self._estimates.values()) + now_s * 1000
        return max(wall_ms, round(latest_ms))

    def cluster_time(self, now_s: float, wall_ms: int) -> ClusterTime | None:
        """The time for computing the age of records: the one that a majority agrees on, including
        this node.

        Without a majority, it is that of the earliest clock. Then no record looks older than it is,
        as long as one of the clocks is right. None: no other clock is known.
        """
        if not self._estimates:
            return None
        majority_ms = self._majority_ms(now_s, wall_ms)
        if majority_ms is not None:
            return ClusterTime(majority_ms, is_agreed=True)
        earliest_ms = min(each.ahead_ms for each in self._estimates.values()) + now_s * 1000
        return ClusterTime(min(wall_ms, round(earliest_ms)), is_agreed=False)

    def _majority_ms(self, now_s: float, wall_ms: int) -> int | None:
        usual_ms = self._usual_ms
        if usual_ms is None:
            return None
        if self.trust(now_s, wall_ms) is ClockTrust.CONFIRMED:
            return wall_ms
        estimates = self._estimates.values()
        agreeing = sum(
            abs(each.ahead_ms - usual_ms) <= self._tolerance_ms + each.error_ms
            for each in estimates
        )
        is_majority = 2 * agreeing > len(estimates) + 1
        return round(usual_ms + now_s * 1000) if is_majority else None
