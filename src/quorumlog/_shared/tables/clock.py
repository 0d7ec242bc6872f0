"""The clock of a table, by which keys and leases expire.

It counts milliseconds, and never runs ahead of real time: between any two records, it advances by
no more than the time that has passed between their appends. The leader writes it into each record.
A replica continues from the newest record that it has read, from the moment of reading.
``TableReplica`` (``replica.py``) owns the clock, and tells it of each batch and each election.

That moment can be much later than the append, as after a restart. So the first record of each batch
also has a *stamp* of its writer's clocks. A machine's monotonic clock runs on while its processes
restart. A new leader compares the stamp with a later reading of the same node's clocks, and so
learns how much time has passed. Little-endian:

======  ====  ============  ====================================================
offset  size  field         meaning
======  ====  ============  ====================================================
0       4     writer        the CRC-32 of the node's id; 0 in an embedded table
4       8     monotonic_ms  its monotonic clock
12      8     wall_ms       its wall clock
======  ====  ============  ====================================================

The wall clock only confirms that both readings are of the same monotonic clock. After a reboot, a
move to another machine or a step of the wall clock, the two differ, and the stamp is not used.
"""

import struct
from collections.abc import Callable
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock, ClockReading

TICK_MS: Final = 10_000
"""While anything can expire, the leader writes the time at this interval. So a leader that cannot
use the stamp loses no more than this, and the time for which no replica was running."""

FIRST_TICK_MS: Final = 1000
"""A new leader begins with this interval, and doubles it. Otherwise the clock would not advance
while no machine runs for longer than ``TICK_MS``, as in a crash loop."""

_STAMP: Final = struct.Struct("<Iqq")
_AGREEMENT_MS: Final = 100
"""Two clocks have measured the same time if they differ by at most this, plus 0.1 %."""
_ROUNDING_MS: Final = 2
"""Stamps and readings are cut to whole milliseconds. This is subtracted from a recovered time, so
that the rounding cannot put the clock ahead."""


class Writers(NamedTuple):
    """The nodes that can lead a table.

    Attributes:
        own: the number of this node in stamps.
        reading_of: returns the newest reading of another node's clocks, by its number.
    """

    own: int
    reading_of: Callable[[int], ClockReading | None]


ONE_WRITER: Final = Writers(0, lambda writer: None)


class TableClock:
    """The table's clock at one replica: a base time, plus the monotonic time since then."""

    def __init__(self, clock: Clock, writers: Writers) -> None:
        self._clock = clock
        self._writers = writers
        self._written_ms = 0
        """The time in the newest record."""
        self._stamp = b""
        """The stamp of the newest record, unless this replica has appended it."""
        self._led_since_ms = 0
        self._base_ms = 0
        self._base_s = clock.monotonic_s()
        """The monotonic time at which the table's clock was ``_base_ms``."""

    def now_ms(self) -> int:
        return self._base_ms + int((self._clock.monotonic_s() - self._base_s) * 1000)

    @property
    def next_tick_ms(self) -> int:
        """When the leader has to write the time, unless it writes another record before."""
        led_ms = self._written_ms - self._led_since_ms
        return self._written_ms + min(max(led_ms, FIRST_TICK_MS), TICK_MS)

    def continue_from(self, time_ms: int, stamp: bytes) -> None:
        """Note the time and the stamp of a batch that was read from the log.

        This may set the clock back: the deadlines of that leader count by its clock.
        """
        self._written_ms = self._base_ms = time_ms
        self._base_s = self._clock.monotonic_s()
        self._stamp = stamp

    def take_over(self) -> None:
        """Note that this replica has become the leader."""
        self._recover_lost_time()
        self._led_since_ms = self.now_ms()

    def time_and_stamp(self) -> tuple[int, bytes]:
        """The time and the stamp for a batch that the leader begins now."""
        if self._stamp:
            self._recover_lost_time()  # a reading may have arrived since the election
        now_ms, clock = self.now_ms(), self._clock
        monotonic_ms = int(clock.monotonic_s() * 1000)
        return now_ms, _STAMP.pack(self._writers.own, monotonic_ms, clock.wall_ms())

    def appended(self, time_ms: int) -> None:
        """Note a batch of this replica. The clock must not jump after it: its deadlines would come
        early."""
        self._written_ms, self._stamp = time_ms, b""

    def _recover_lost_time(self) -> None:
        """Advance the clock by the time that has certainly passed since the newest stamp."""
        if len(self._stamp) != _STAMP.size:
            return
        writer, monotonic_ms, wall_ms = _STAMP.unpack(self._stamp)
        own, reading_of = self._writers
        reading = ClockReading.of(self._clock) if writer == own else reading_of(writer)
        if reading is None:
            return
        # Both clocks of the writer must have measured about the same time. The smaller one counts.
        low_ms, high_ms = sorted((reading.monotonic_ms - monotonic_ms, reading.wall_ms - wall_ms))
        if low_ms > 0 and high_ms - low_ms <= _AGREEMENT_MS + low_ms // 1000:
            base_ms = self._written_ms + low_ms - _ROUNDING_MS
            # Only if that is later than what this clock shows for the moment of the reading.
            # `known_s` is a time of this node's monotonic clock that is not before that moment.
            if base_ms - self._base_ms > (reading.known_s - self._base_s) * 1000:
                self._base_ms, self._base_s = base_ms, reading.known_s


def deadline_ms(now_ms: int, ttl_ms: int) -> int:
    """When something with this time to live expires.

    The margin covers a monotonic clock that runs too fast: by 10 % for up to 10 s, as the leader's
    lease of Raft does, and by 0.1 % after that. The last millisecond covers rounding.
    """
    return now_ms + ttl_ms + min(-(-ttl_ms // 10), 1000 + ttl_ms // 1000) + 1
