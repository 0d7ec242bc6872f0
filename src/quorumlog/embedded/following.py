"""``quorumlog.follow``: reads a log that another process may be writing.

Only one process can open a log. Any number of others can follow it, also the replica of a running
node. The writer does not know of them, so a follower polls: ``FollowedLog.refresh`` reads how far
the writer has synced its files. This module is the public interface around that class.
"""

import os
from collections.abc import Iterator
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic

from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog._base.runtime.system import PathArgument, SystemClock, SystemDisk, absolute_path
from quorumlog._base.scalars import argument, time_in_ms
from quorumlog._base.signal_handlers import close_safely
from quorumlog.embedded.background import Stop
from quorumlog.embedded.log_read import LogRead, log_read, parts
from quorumlog.embedded.options import coder_of, key_ring
from quorumlog.embedded.reading import Cursor, backward, checked_range, resolved
from quorumlog.embedded.stable import StableLog
from quorumlog.errors import Closed
from quorumlog.log.config import check_number
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.following.follower import FollowedLog
from quorumlog.log.replica.following import follow_log
from quorumlog.types import Offset, Record, Start, V

if TYPE_CHECKING:
    from quorumlog.codec import Codec
    from quorumlog.embedded.coder import Coder
    from quorumlog.log.segments.key_ring import KeyRing


def follow(
    path: PathArgument,
    *,
    poll_s: float = 0.05,
    keys: "KeyRing | PathArgument | None" = None,
    codec: "Codec[V] | None" = None,
) -> "LogFollower[V]":
    """Read the log in directory ``path``, whether a process is writing it or not.

    Choose it to read the files of a log that another process has open. The process that has opened
    the log uses ``log.read(follow=True)``, and a client uses ``client.consumer``.

    Args:
        path: a log that was opened at least once.
        poll_s: how often a read with ``follow`` checks for new records, in seconds (0.001 to 3600).
            Other processes cannot notify a follower. A check takes a few microseconds.
        keys: the encryption keys, or the path of their file. The file is read again when a segment
            uses a key that is not known yet, because the writer may have a new key.
        codec: decodes the values. None: they are bytes.

    Raises:
        UnusableDirectory: the directory cannot be read, or contains no log.
        KeyMissing, WrongKey: ``keys`` does not match the stored data.
        ConfigError: a setting is out of its range.
    """
    poll_s = argument(poll_s)
    check_number("poll_s", poll_s, 0.001, 3600)
    coder = coder_of(codec)
    directory = absolute_path("path", path)
    log = follow_log(SystemDisk(), directory, SystemClock(), _reloading_ring(keys))
    return LogFollower(log, poll_s, Stop(), coder=coder)


def _reloading_ring(keys: "KeyRing | PathArgument | None") -> "KeyRing | None":
    """The key ring. If ``keys`` is a path, the ring loads the file again when a key is unknown.
    Errors are those of ``key_ring``."""
    if not isinstance(keys, str | os.PathLike):
        return key_ring(keys)
    from quorumlog.log.following.key_file import ReloadingKeyRing
    from quorumlog.log.segments.key_ring import KeyRing

    path = absolute_path("keys", keys)
    return ReloadingKeyRing(lambda: KeyRing.load(path))


class LogFollower(Generic[V]):
    """A log that another process writes, for any number of threads. ``quorumlog.follow`` returns
    it. A follower locks and writes nothing.

    It returns only records that the writer has made durable with fdatasync, so a record that was
    returned never disappears in a crash. With ``fsync=always`` a record is visible as soon as its
    append returns, and with ``interval`` about 0.1 s later. With ``never`` it is visible after
    ``flush``, ``close`` or the end of a segment.

    In a replica, it returns only records that the node knows to be committed, so no failover takes
    one back. It stops at the oldest open Kafka transaction, and leaves out aborted ones.
    """

    def __init__(
        self, log: FollowedLog, poll_s: float, stop: Stop, *, coder: "Coder | None" = None
    ) -> None:
        """Use :func:`quorumlog.follow`. ``stop`` ends reads that wait; ``close`` sets it."""
        self._files = log
        self._log = StableLog(log)
        self._poll_s = poll_s
        self._stop = stop
        self._coder = coder

    @property
    def start_offset(self) -> Offset:
        """The first offset that can be read, as of the last check of the log."""
        return self._log.start_offset

    @property
    def end_offset(self) -> Offset:
        """The offset after the last record that can be read. Checks the log for new records."""
        self._log.refresh()
        return self._log.end_offset

    def read(
        self,
        start: Start | None = None,
        *,
        end: int | None = None,
        follow: bool = False,
        reverse: bool = False,
        since: datetime | int | None = None,
        before: datetime | int | None = None,
        key: bytes | str | None = None,
        contains: bytes | str | None = None,
    ) -> LogRead[V]:
        """Read records. Arguments and errors are those of :meth:`quorumlog.EmbeddedLog.read`. With
        ``follow``, the read ends when this follower is closed.

        A new read lists the directory if its files changed since the last read began, or within the
        last three seconds. That takes 5 ms with 1000 segments.
        """
        self._log.refresh_listing()
        first = resolved(start, self.offset_for_time)
        log_start, log_end = self._log.start_offset, self._log.end_offset
        # A start after an open transaction or an uncommitted record is valid: the read waits.
        is_held_back = isinstance(first, int) and log_end < first <= self._files.end_offset
        last_start = self._files.end_offset if is_held_back else log_end
        begin, stop = checked_range(
            first, end, (log_start, last_start), follow=follow, reverse=reverse
        )
        wanted = ReadFilter.of(since, before, key, contains)
        if reverse and stop is not None:
            return log_read(self._decoded(backward(self._log, begin, min(stop, log_end), wanted)))
        records = self._decoded(self._read(Cursor(self._log, begin, wanted), stop, follow))
        if follow:
            return log_read(records)
        return log_read(records, lambda: parts(Cursor(self._log, begin, wanted), stop, log_end))

    def offset_for_time(self, timestamp_ms: int | datetime) -> Offset:
        """The offset of the first record with a timestamp of at least ``timestamp_ms``
        (milliseconds, or a datetime), or ``end_offset``."""
        timestamp_ms = time_in_ms(timestamp_ms)
        self._log.refresh()
        return min(self._files.offset_for_time(timestamp_ms), self._log.end_offset)

    def close(self) -> None:
        """Close the follower. Reads that follow the log end. A second call does nothing."""
        self._stop.set()
        close_safely(self._files.close)

    def __enter__(self) -> "LogFollower[V]":
        if self._stop.is_set():
            raise Closed("the follower is closed")
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def _decoded(self, records: Iterator[Any]) -> Iterator[Any]:
        return records if self._coder is None else self._coder.decode_all(records)

    @complete_read
    def _read(self, cursor: Cursor, end: int | None, follow: bool) -> Iterator[Record]:
        """The records from ``cursor`` up to ``end``. With ``follow`` it polls for more until the
        follower is closed."""
        while end is None or cursor.offset < end:
            limit = self._log.end_offset
            try:
                if cursor.offset < limit:
                    yield from cursor.records(limit if end is None else min(limit, end))
                elif not self._log.refresh():
                    is_over = not follow or self._stop.wait(self._poll_s)
                    if is_over:
                        return
            except Closed:
                if follow:
                    return
                raise
