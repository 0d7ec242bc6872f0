"""Reads the files of a simulated node past their holes, and remembers what the faults destroyed.

So the checkers keep checking a damaged replica. Nothing here tells the node of its damage, or gives
it a byte that its disk does not have.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial

from quorumlog.errors import Corrupt, ProtocolError
from quorumlog.log.format.batch import Batch, decode_batches, decode_header
from quorumlog.log.log import Log
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.disk_errors import Unreadable
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.mark import Mark, MarkPages
from quorumlog.log.segments.paths import first_indexes_of, segment_name
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_header import (
    HEADER_BYTES,
    SegmentHeader,
    decode_segment_header,
)
from sim.disk import PAGE_BYTES, SimDisk
from sim.history import Violation

_MAGIC = b"QLB"
_SLICE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class StoredSegment:
    """What is intact in the file of a segment.

    Attributes:
        batches: by byte position, as they are stored. They may go beyond the mark.
    """

    path: str
    first_index: int
    header: SegmentHeader | None
    mark: Mark | None
    batches: dict[int, Batch]

    @property
    def end(self) -> int:
        """The end of the bytes that are known to be synced."""
        return DATA_START if self.mark is None else self.mark.byte_position

    @property
    def is_whole(self) -> bool:
        at, index = DATA_START, self.first_index
        while at < self.end and at in self.batches and self.batches[at].header.index == index:
            at, index = at + self.batches[at].size_bytes, self.batches[at].header.next_index
        return self.header is not None and at == self.end

    def within(self, place: range) -> list[Batch]:
        """The batches that have a byte in ``place``."""
        return [
            batch
            for at, batch in self.batches.items()
            if at < place.stop and place.start < at + batch.size_bytes
        ]

    def last_index_before(self, byte_position: int) -> int:
        """No batch with a byte before this position has a higher index, even a damaged one."""
        later = (batch.header.index for at, batch in self.batches.items() if at >= byte_position)
        return next(later, self.mark.index + 1) - 1

    def decrypted(self, batches: Iterable[Batch], keys: KeyRing | None) -> list[Batch]:
        """Empty if the header, which tells the key, is damaged."""
        if self.header is None:
            return []
        cipher = SegmentCipher.open(keys, self.header, self.path)
        return [each if cipher is None else cipher.decrypt(each, self.path, 0) for each in batches]


@dataclass(frozen=True, slots=True)
class _Bytes:
    data: bytes

    def read_at(self, position: int, size_bytes: int) -> bytes:
        return self.data[position : position + size_bytes]

    def size_bytes(self) -> int:
        return len(self.data)


def stored_segments(disk: SimDisk, directory: str, *, durable: bool = False) -> list[StoredSegment]:
    """The segments of a log. With ``durable``, only with what a power cut cannot take."""
    if not disk.exists(directory):
        return []
    segments = []
    for first in first_indexes_of(disk.list_directory(directory)):
        path = f"{directory}/{segment_name(first)}"
        inode = disk.inode(path)
        data = inode.durable_content() if durable else bytearray(inode.data)
        for page in inode.bad_pages:
            place = slice(page * PAGE_BYTES, (page + 1) * PAGE_BYTES)
            data[place] = b"\xff" * len(data[place])
        segments.append(_parsed(path, first, bytes(data)))
    return segments


def _parsed(path: str, first_index: int, data: bytes) -> StoredSegment:
    header = None
    with suppress(Corrupt):
        header = decode_segment_header(data[:HEADER_BYTES], path)
    batches, at = {}, DATA_START
    while (at := data.find(_MAGIC, at)) >= 0:
        try:
            (batches[at],) = decode_batches(data[at : at + decode_header(data, at).size_bytes])
            at += batches[at].size_bytes
        except ProtocolError:
            at += 1
    return StoredSegment(path, first_index, header, MarkPages().load(_Bytes(data)), batches)


def by_index(batches: Iterable[Batch]) -> dict[int, Batch]:
    """A gap stands at each of its indexes."""
    return {
        index: batch
        for batch in batches
        for index in range(batch.header.index, batch.header.next_index)
    }


class Holes:
    """The batches that faults have destroyed on one disk, and reads of its logs with them.

    Attributes:
        destroyed: by directory and index, decrypted. They stay here after their repair.
    """

    def __init__(self, disk: SimDisk) -> None:
        self._disk = disk
        self.destroyed: dict[str, dict[int, Batch]] = {}
        self._headers: dict[str, SegmentHeader | None] = {}

    def remember_header(self, segment: StoredSegment) -> None:
        """The batches that a node appends after the header is damaged still need its key."""
        self._headers[segment.path] = segment.header

    def remember(self, directory: str, batches: Iterable[Batch]) -> None:
        self.destroyed.setdefault(directory, {}).update(by_index(batches))

    def batches(self, log: Log, index: int) -> Iterator[Batch]:
        """The batches of ``log`` from the one with ``index`` on. Gaps may overlap.

        Raises:
            Violation: a batch is unreadable that no fault has touched.
        """
        stored = cache(partial(self._stored, log))
        while index <= log.last_index:
            try:
                batches = log.slice(index, _SLICE_BYTES)
            except (Corrupt, Unreadable) as error:
                if log.directory not in self.destroyed:
                    raise
                if index not in stored():
                    raise Violation(f"no fault has touched batch {index}: {error}") from error
                batches = [stored()[index]]
            yield from batches
            index = batches[-1].header.next_index

    def term_at(self, log: Log, index: int) -> int:
        try:
            return log.term_at(index)
        except (Corrupt, Unreadable):
            if log.directory not in self.destroyed:
                raise
            return next(self.batches(log, index)).header.term

    def _stored(self, log: Log) -> dict[int, Batch]:
        found = dict(self.destroyed[log.directory])
        for segment in stored_segments(self._disk, log.directory):
            known = replace(segment, header=segment.header or self._headers.get(segment.path))
            found |= by_index(known.decrypted(segment.batches.values(), log.keys))
        return found
