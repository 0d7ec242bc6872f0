"""Measures how long a node's disk takes to make data durable, logs it, and reports it to other
nodes.

All groups of a node report their saves and flushes here. From that the node knows how much longer
than usual an election or a leadership transfer may take (:attr:`RaftCore.disk_delay_s`), whether
the disk of another voter is faster, and when to warn the operator.

The report to other nodes is a message of the reserved group :data:`DISK_GROUP`. Little-endian:

======  ====  =======  ===================================================================
offset  size  field    meaning
======  ====  =======  ===================================================================
0       1     version  1
1       4     delay    milliseconds by which a flush at the sender exceeds a fast one, or 0
======  ====  =======  ===================================================================

A later version may be longer. Its first five bytes have the same meaning.
"""

import asyncio
import struct
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from math import exp
from typing import Final

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.idleness import Idleness
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.metrics import Histogram
from quorumlog._base.runtime.tasks import as_future
from quorumlog.errors import ProtocolError
from quorumlog.types import Buffer, NodeId, RaftGroupId

DISK_GROUP: Final = RaftGroupId((1 << 64) - 3)
"""No group has this number."""

SLOW_S: Final = 0.25
"""Slower flushes are logged. Each write waits for one flush, and each election for two."""

MAX_SLACK_S: Final = 5.0
"""The limit for how much longer a member waits because of slow disks. Waiting longer for a disk
that hangs is not worth it."""

WARNING_INTERVAL_S: Final = 60.0
"""The shortest time between two warnings."""

_DECAY_S: Final = 10.0
"""A measured delay decreases to about a third in this time. A disk that is slow under load is fast
in between, and will probably be slow again."""

_CHECK_INTERVAL_S: Final = 1.0

_PROBE_AFTER_S: Final = 3.0
"""If nothing was flushed for this time, a disk that was slow is probed. Otherwise an idle disk
would look fast, get leaderships, and hang with their first writes."""

_REPORT_LIFE_S: Final = 5.0
"""A report of another node is valid for this time. It is repeated every second."""

_PROBE: Final = bytes(512)
_MAX_DELAY_S: Final = 60.0
_FIELDS = struct.Struct("<BI")
_VERSION: Final = 1

_log = get_logger(__name__)


def encode_delay(delay_s: float) -> bytes:
    return _FIELDS.pack(_VERSION, round(min(delay_s, _MAX_DELAY_S) * 1000))


def decode_delay(payload: Buffer) -> float:
    """The delay in seconds; the inverse of :func:`encode_delay`. Raises ProtocolError for anything
    else."""
    if len(payload) < _FIELDS.size or payload[0] < _VERSION:
        raise ProtocolError(
            f"a disk report must have {_FIELDS.size} bytes or more, not {len(payload)}"
        )
    delay_ms: int = _FIELDS.unpack_from(payload)[1]
    return min(delay_ms / 1000, _MAX_DELAY_S)


@dataclass(frozen=True, slots=True)
class SlowFlushes:
    """The slow flushes since the last warning."""

    count: int
    slowest_s: float


class DiskLatency:
    """One per node. Plain calls; all times are of one clock, in seconds."""

    def __init__(self, normal_s: float) -> None:
        """Flushes of up to ``normal_s`` are fast: every timeout allows for them."""
        self.durations = Histogram()
        self._normal_s = normal_s
        self._worst_s = 0.0
        self._worst_at = 0.0
        self._ended_at = 0.0
        self._under_way: dict[int, float] = {}
        self._count = 0
        self._slow_count = 0
        self._slowest_s = 0.0
        self._warned_at = float("-inf")

    def began(self, now: float) -> int:
        """A save or a flush starts. Returns the argument for :meth:`ended`."""
        self._count += 1
        self._under_way[self._count] = now
        return self._count

    def ended(self, number: int, now: float) -> None:
        """The save or flush has ended, successfully or not."""
        self.record(now - self._under_way.pop(number), now)

    def record(self, took_s: float, now: float) -> None:
        """A flush that took ``took_s`` has ended."""
        self.durations.observe(took_s)
        self._ended_at = now
        if took_s > self._normal_s and took_s >= self._decayed_s(now):
            self._worst_s, self._worst_at = took_s, now
        if took_s >= SLOW_S:
            self._slow_count += 1
            self._slowest_s = max(self._slowest_s, took_s)

    def delay_s(self, now: float) -> float:
        """How much longer than a fast flush one takes at present. A flush in progress counts with
        the time that it has taken so far."""
        began = next(iter(self._under_way.values()), now)
        return max(0.0, max(self._decayed_s(now), now - began) - self._normal_s)

    def is_idle(self, now: float) -> bool:
        """Whether nothing was flushed for ``_PROBE_AFTER_S``."""
        return not self._under_way and now - self._ended_at >= _PROBE_AFTER_S

    def take_warning(self, now: float) -> SlowFlushes | None:
        """The slow flushes to warn about now; None if there were none, or the last warning was
        recent."""
        hanging_s = now - next(iter(self._under_way.values()), now)
        is_hanging = hanging_s >= SLOW_S
        if not (self._slow_count or is_hanging) or now < self._warned_at + WARNING_INTERVAL_S:
            return None
        self._warned_at = now
        found = SlowFlushes(self._slow_count + is_hanging, max(self._slowest_s, hanging_s))
        self._slow_count, self._slowest_s = 0, 0.0
        return found

    def _decayed_s(self, now: float) -> float:
        return self._worst_s * exp((self._worst_at - now) / _DECAY_S)


class DiskLatencyMonitor:
    """Reports a slow disk to the operator and to the nodes that share groups with this one.

    Owned by a :class:`~quorumlog.replication.host.GroupHost`. Called in its event loop.
    """

    def __init__(
        self,
        *,
        directory: str,
        normal_s: float,
        clock: Clock,
        neighbours: Callable[[], Sequence[NodeId]],
        send: Callable[[NodeId, RaftGroupId, bytes], None],
        probe: Callable[[], Awaitable[object]],
        idleness: Idleness,
    ) -> None:
        """``probe`` makes a small write durable on this disk. Its errors are ignored."""
        self.latency = DiskLatency(normal_s)
        self._directory = directory
        self._clock = clock
        self._neighbours = neighbours
        self._send = send
        self._reported: dict[NodeId, tuple[float, float]] = {}
        """For each node its delay, and when it reported that."""
        self._was_slow = False
        self._probe = probe
        self._idleness = idleness
        self._probing: asyncio.Future[object] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    def start(self) -> None:
        """Start to check once a second. Further calls do nothing."""
        if self._timer is None and not self._closed:
            self._timer = asyncio.get_running_loop().call_later(_CHECK_INTERVAL_S, self._check)

    def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()

    def delay_s(self) -> float:
        """The delay of this node's disk: see :meth:`DiskLatency.delay_s`."""
        return self.latency.delay_s(self._clock.monotonic_s())

    def delay_of(self, node: NodeId) -> float:
        """The delay that ``node`` reports for its disk; 0 without a report."""
        delay_s, at = self._reported.get(node, (0.0, 0.0))
        return delay_s if self._clock.monotonic_s() - at <= _REPORT_LIFE_S else 0.0

    def receive(self, sender: NodeId, payload: memoryview) -> None:
        try:
            delay_s = decode_delay(payload)
        except ProtocolError as error:
            _log.warning("peer_disk_report_refused", peer=sender, error=str(error))
            return
        self._reported[sender] = delay_s, self._clock.monotonic_s()

    def _check(self) -> None:
        if self._idleness.is_idle:
            self._timer = None
            self._idleness.call_at_end(self.start)
            return
        self._timer = asyncio.get_running_loop().call_later(_CHECK_INTERVAL_S, self._check)
        now = self._clock.monotonic_s()
        slow = self.latency.take_warning(now)
        if slow is not None:
            _log.warning(
                "disk_slow",
                directory=self._directory,
                slowest_ms=round(slow.slowest_s * 1000),
                slow_flushes=slow.count,
                limit_ms=round(SLOW_S * 1000),
                effect="each write and each election waits for an fdatasync on this disk",
            )
        delay_s = self.latency.delay_s(now)
        if delay_s > 0 and self._probing is None and self.latency.is_idle(now):
            self._begin_probe(now)
        if delay_s > 0 or self._was_slow:
            for peer in self._neighbours():
                self._send(peer, DISK_GROUP, encode_delay(delay_s))
        self._was_slow = delay_s > 0

    def _begin_probe(self, now: float) -> None:
        began = self.latency.began(now)

        def ended(probing: "asyncio.Future[object]") -> None:
            self._probing = None
            self.latency.ended(began, self._clock.monotonic_s())
            if not probing.cancelled():
                probing.exception()

        self._probing = as_future(self._probe())
        self._probing.add_done_callback(ended)


def write_something(disk: Disk, path: str) -> None:
    """Overwrite the first bytes of the file at ``path``, durably. Raises OSError."""
    file = disk.open(path, create=True)
    try:
        file.write_at(0, [_PROBE])
        file.sync()
    finally:
        file.close()
