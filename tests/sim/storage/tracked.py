"""A log with the list of all contents that it may have after a crash."""

from collections.abc import Callable, Sequence
from typing import TypeVar

from quorumlog.errors import DiskFull, StorageError
from quorumlog.log.config import FSYNC_ALWAYS, LogConfig
from quorumlog.log.format.batch import Batch, decode_header
from quorumlog.log.log import Log
from sim.disk import SimDisk
from sim.storage.batches import SMALL, FixedClock, append, content, open_complete, open_log, plain

T = TypeVar("T")

Plain = list[tuple[bytes, bytes]]


class Discarded(Exception):
    """The disk was full, and unwritten batches were truncated. So the scenario cannot continue."""


class TrackedLog:
    """A log, and its possible contents after a crash.

    Attributes:
        state: all batches of the log from index 1 on, including deleted ones.
        after_kill: the possible contents after the process was killed.
        after_power_cut: the possible contents after a power cut.
        starts: the possible start offsets.
        floor: the highest committed index.
        removed_to: the first index after the segments that were removed.
        freed: the number of times that the disk was full, and then got more space.
        discards: if the disk is full, truncate the unwritten batches and end the scenario.
    """

    def __init__(self, disk: SimDisk, config: LogConfig = SMALL, *, discards: bool = False) -> None:
        self.disk = disk
        self.config = config
        self.clock = FixedClock()
        self._open = open_complete if disk.rng.getrandbits(1) else open_log
        """Half of the logs have no list of segments, like those of release 0.1."""
        self.log: Log = self._open(disk, config, self.clock)
        self.state: Plain = content(self.log)
        self.after_kill: list[Plain] = [self.state]
        self.after_power_cut: list[Plain] = [self.state]
        self.starts = {int(self.log.start_offset)}
        self.floor = 0
        self.removed_to = 1
        self.freed = 0
        self.discards = discards
        self._last_values: Sequence[bytes] = ()

    def append(self, count: int = 1, term: int = 1, values: Sequence[bytes] = (b"value",)) -> None:
        self._last_values = values
        base = len(self.state)
        batches: list[Batch] = append(self.log, count, term, values)
        self.state = self.state + plain(batches)
        self._add_possible([self.state[:length] for length in range(base + 1, len(self.state) + 1)])

    def truncate(self, from_index: int) -> None:
        """Truncate the log. It removes segments one by one from the end, so every length in between
        is possible after a crash."""
        old = self.state
        self.log.truncate(from_index)
        self.state = old[: from_index - 1]
        self._add_possible([old[:length] for length in range(from_index - 1, len(old))])

    def commit(self, index: int) -> None:
        self.log.advance_commit_floor(index)
        self.floor = max(self.floor, index)

    def roll(self) -> None:
        self.log.roll()

    def delete_before(self, offset: int) -> None:
        self.log.advance_start(offset)
        self.starts.add(offset)

    def remove_deleted(self) -> None:
        try:
            self.log.remove_deleted()
        except StorageError:
            # After an injected error, the next call removes the remaining segments.
            self.log.remove_deleted()
        self.removed_to = self.log.start_index

    def flush(self) -> None:
        """Flush the log. After this, only its present content is possible."""
        try:
            flushed = self._with_space(self.log.flush)
        except DiskFull:
            self._discard_unwritten()
            raise Discarded from None
        assert flushed.last_index == len(self.state)
        self.after_kill = [self.state]
        if self.config.fsync == FSYNC_ALWAYS:
            self.after_power_cut = [self.state]
        self.starts = {int(self.log.start_offset)}

    def sync(self) -> None:
        try:
            self._with_space(self.log.sync)
        except DiskFull:
            self._discard_unwritten()
            raise Discarded from None
        self._set_durable()

    def reopen(self) -> None:
        """Close the log and open it again."""
        try:
            self.log.close()
        except DiskFull:
            # The batches that waited for space are lost, but not those that were written.
            self._free()
            self.kill()
            return
        self._set_durable()
        self.log = self._open(self.disk, self.config, self.clock)
        assert self.log.recovery.was_closed
        assert content(self.log) == self.state[self.log.start_index - 1 :]

    def kill(self) -> None:
        """Kill the process and open the log in another one. Everything that it finds is durable."""
        self.log = self._open(self.disk, self.config, self.clock)
        check_found(self.log, self, power_cut=False)
        self.state = self.state[: self.log.start_index - 1] + content(self.log)
        self.floor = self.log.commit_floor
        # The log may have a start that was never synced, and may still lose it.
        starts = self.starts
        self._set_durable()
        self.starts |= starts

    def _add_possible(self, states: list[Plain]) -> None:
        self.after_kill = self.after_kill + states
        self.after_power_cut = self.after_power_cut + states

    def _set_durable(self) -> None:
        self.after_kill = self.after_power_cut = [self.state]
        self.starts = {int(self.log.start_offset)}

    def _with_space(self, action: Callable[[], T]) -> T:
        """Run ``action``. If the disk is full, add space and run it again."""
        try:
            return action()
        except DiskFull:
            self._free()
            if self.discards:
                raise
            return action()

    def _discard_unwritten(self) -> None:
        """Truncate unwritten batches as an embedded log does on a full disk, and append one
        again."""
        self.discards = False
        kept = max(self.log.durable_index, self.log.commit_floor)
        if kept < len(self.state):
            self.truncate(self.disk.rng.randrange(kept, len(self.state)) + 1)
        self.append(1, max(self.log.last_term, 1), self._last_values)
        self.flush()

    def _free(self) -> None:
        self.disk.capacity_bytes = None
        self.freed += 1


def check_found(log: Log, tracked: TrackedLog, *, power_cut: bool) -> None:
    """Check that ``log``, which was opened after a crash, has one of the possible contents."""
    first = log.start_index
    found = content(log)
    states = tracked.after_power_cut if power_cut else tracked.after_kill
    reaching = [state for state in states if len(state) >= first - 1]
    matching = [state for state in reaching if state[first - 1 :] == found]
    assert matching, f"{len(found)} batches from {first} on match none of {len(states)} states"
    assert log.start_offset in tracked.starts, f"{log.start_offset} not in {tracked.starts}"
    assert first >= tracked.removed_to
    if first > 1:
        removed = decode_header(matching[0][first - 2][0])
        assert removed.next_offset <= log.start_offset
    assert log.commit_floor <= max(tracked.floor, first - 1)
    # Truncated batches may be there again, but must not count as committed or deleted.
    for header, batch in zip(log.headers(first), found, strict=True):
        if header.index <= log.commit_floor or header.base_offset < log.start_offset:
            assert batch == tracked.state[header.index - 1], f"{header.index} was truncated"
    assert [header.index for header in log.headers(first)] == list(range(first, first + len(found)))


def check_usable(disk: SimDisk, log: Log, config: LogConfig = SMALL) -> None:
    """Check that ``log`` accepts more batches, and has them after a kill and after a clean stop."""
    found = content(log) + plain(append(log, 3, term=99, values=[b"after" * 20]))
    start_offset = log.start_offset
    log.flush()
    disk.kill()
    again = open_complete(disk, config)
    assert content(again) == found
    assert again.recovery.cut_bytes == 0
    again.close()
    again = open_complete(disk, config)
    assert again.recovery.was_closed
    assert content(again) == found
    assert again.start_offset == start_offset
    again.close()
