"""Writes the file that replaces one or more segments.

The order of the writes makes a valid header the commit point
(:mod:`quorumlog.log.opening.interrupted_operations`): allocate the file, write batches and mark,
sync the file and the directory, write the header, sync the file.
"""

from contextlib import suppress
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog.errors import Corrupt, StorageError
from quorumlog.log.format.batch import Batch
from quorumlog.log.segments.mark import Mark, MarkPages
from quorumlog.log.segments.paths import compacted_name, compacted_range_of
from quorumlog.log.segments.segment import DATA_START, reserve_segment
from quorumlog.log.segments.segment_header import SegmentHeader, read_header
from quorumlog.log.throttle import Throttle
from quorumlog.types import Buffer, Index

_BUFFER_BYTES: Final = 1024 * 1024


class CompactedFile:
    """A compacted file that is being written. It changes no other file of the log.

    Attributes:
        path: path of the file.
        end: byte position after the last written batch.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        header: SegmentHeader,
        next_index: Index,
        throttle: Throttle,
    ) -> None:
        """Create the file for the batches ``[header.first_index, next_index)``. It must not exist.

        Raises:
            OSError
        """
        self.path = f"{directory}/{compacted_name(header.first_index, next_index)}"
        self.end = DATA_START
        self._disk = disk
        self._directory = directory
        self._header = header
        self._throttle = throttle
        self._buffer = bytearray()
        try:
            self._file = reserve_segment(disk, self.path)
        except OSError:
            self._remove()
            raise

    @property
    def next_byte_position(self) -> int:
        """The byte position of the next batch."""
        return self.end + len(self._buffer)

    def append(self, batch: Batch) -> None:
        """Add a batch in its stored form.

        Raises:
            OSError, Stopped
        """
        # Copied, because otherwise a few remaining small batches would keep each MiB that was read
        # in memory.
        self._buffer += batch.head
        self.append_bytes(batch.body)

    def append_bytes(self, data: Buffer) -> None:
        """As ``append``, for any part of a segment."""
        self._buffer += data
        if len(self._buffer) >= _BUFFER_BYTES:
            self._write()

    def finish(self, mark: Mark) -> None:
        """Complete the file and make it durable. From now on it is part of the log.

        Raises:
            OSError: the file may or may not be complete: call ``abandon``.
            Stopped
        """
        self._write()
        self._file.truncate(self.end)
        MarkPages().store(self._file, mark)
        self._file.sync()
        self._disk.sync_directory(self._directory)
        self._file.write_at(0, [self._header.encode()])
        self._file.sync()
        self._file.close()

    def abandon(self) -> None:
        """Remove the file if possible. Otherwise the next open of the log removes it."""
        self._file.close()
        self._remove()

    def _remove(self) -> None:
        with suppress(OSError):
            self._disk.remove(self.path)
            self._disk.sync_directory(self._directory)

    def _write(self) -> None:
        size_bytes = len(self._buffer)
        self._throttle.spend(size_bytes)
        self._file.write_at(self.end, [self._buffer])
        self.end += size_bytes
        self._buffer = bytearray()


def remove_attempts(disk: Disk, directory: str) -> None:
    """Remove the unfinished compacted files in ``directory``.

    Raises:
        StorageError: a file is complete but could not replace its segments. The next open does it.
            Until then the file may be the only copy of its records.
        OSError
    """
    for name in disk.list_directory(directory):
        if compacted_range_of(name) is None:
            continue
        path = f"{directory}/{name}"
        if _has_header(disk, path):
            raise StorageError(
                f"{path} could not replace the segments that it was made from: close the log and "
                "open it again"
            )
        disk.remove(path)
        disk.sync_directory(directory)


def _has_header(disk: Disk, path: str) -> bool:
    try:
        read_header(disk, path)
    except Corrupt:
        return False
    return True
