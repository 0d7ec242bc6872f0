"""Reads the journal of a node. Locks and writes nothing.

Unlike a follower of an open log, it also reads the intact batches after the mark of the last
segment. The mark lags by one flush, so after a power failure these may have been acknowledged.
"""

from collections.abc import Iterator
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from quorumlog._base.ports import Disk, File
from quorumlog.errors import Corrupt, IncompleteLog, ProtocolError
from quorumlog.log.format.batch import HEADER_SIZE, Batch, Kind
from quorumlog.log.journal.anchor import Anchor, JournalPaths, load_anchor
from quorumlog.log.journal.entries import entries_of
from quorumlog.log.opening.interrupted_operations import is_unfinished_segment
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.mark import MARKS_START, MarkPages
from quorumlog.log.segments.paths import first_indexes_of, segment_name
from quorumlog.log.segments.scan import Scan
from quorumlog.log.segments.segment import DATA_START, header_before
from quorumlog.log.segments.segment_header import SegmentHeader, decode_segment_header
from quorumlog.types import Index, RaftGroupId, Term

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing


class JournalContents(NamedTuple):
    """What a journal holds.

    Attributes:
        batches: for each Raft group its batches, in the order of the journal. Pass them to
            :func:`~quorumlog.log.journal.entries.continuation`.
        anchor: None if it is missing or damaged. Then the journal is taken as it is.
    """

    batches: dict[RaftGroupId, list[Batch]]
    anchor: Anchor | None


class JournalEnd(NamedTuple):
    """The term of a journal, which tells it from others, and the index of its last write."""

    term: Term
    last_index: Index


def has_journal(disk: Disk, groups_directory: str) -> bool:
    """Whether the segments in ``groups_directory`` may lack batches. Needs no keys."""
    paths = JournalPaths(groups_directory)
    if disk.exists(paths.journal):
        return True
    return disk.exists(paths.anchor) and not disk.exists(paths.emptied)


def read_journal(
    disk: Disk, groups_directory: str, keys: "KeyRing | None"
) -> JournalContents | None:
    """The journal of the Raft groups in ``groups_directory``, or None if they have none. Blocks.

    Raises:
        Corrupt: the journal is damaged, missing or outdated. Acknowledged batches may be lost.
        KeyMissing, WrongKey: it is encrypted, and ``keys`` does not match.
        StorageError: a later release has written it.
        OSError: an error of the disk. FileNotFoundError also if a running node has just removed a
            file.
    """
    if not has_journal(disk, groups_directory):
        return None
    paths = JournalPaths(groups_directory)
    anchor = _anchor_of(disk, paths)
    first_needed = 0 if anchor is None else anchor.first_index
    void = {} if anchor is None else anchor.void

    walk = _Walk(disk, paths.journal, keys)
    batches: dict[RaftGroupId, list[Batch]] = {}
    for found in walk:
        index = found.header.index
        if found.header.kind is not Kind.COMMAND or index < first_needed:
            continue
        try:
            for entry in entries_of(found.body):
                if index > void.get(entry.group, 0):
                    batches.setdefault(entry.group, []).append(entry.batch)
        except ProtocolError as error:
            raise Corrupt(paths.journal, 0, f"entries in batch {index}", str(error)) from error
    if anchor is not None:
        walk.check_matches(anchor)
    return JournalContents(batches, anchor)


def check_journal(disk: Disk, groups_directory: str) -> JournalEnd | None:
    """Check the journal as far as that is possible without keys, and return its end. Otherwise as
    :func:`read_journal`."""
    if not has_journal(disk, groups_directory):
        return None
    paths = JournalPaths(groups_directory)
    anchor = _anchor_of(disk, paths)
    walk = _Walk(disk, paths.journal, None, decrypts=False)
    for _ in walk:
        pass
    if anchor is not None:
        walk.check_matches(anchor)
    return walk.end


def _anchor_of(disk: Disk, paths: JournalPaths) -> Anchor | None:
    """Raises IncompleteLog if the anchor is all that is left of the journal."""
    if not disk.exists(paths.journal):
        raise IncompleteLog(paths.journal, 0, f"the journal that {paths.anchor} names", "none")
    return load_anchor(disk, paths)


class _Walk:
    """Iterates over the batches of all segments of a journal, and checks them."""

    def __init__(
        self, disk: Disk, directory: str, keys: "KeyRing | None", *, decrypts: bool = True
    ) -> None:
        self._decrypts = decrypts
        self._disk = disk
        self._directory = directory
        self._keys = keys
        self._firsts = first_indexes_of(disk.list_directory(directory))
        self._start_index = self._firsts[0] if self._firsts else Index(1)
        self._next_index = self._start_index
        self._term = Term(0)

    @property
    def end(self) -> JournalEnd:
        """The end of the batches that were read."""
        return JournalEnd(self._term, Index(self._next_index - 1))

    def __iter__(self) -> Iterator[Batch]:
        for first_index in self._firsts:
            path = f"{self._directory}/{segment_name(first_index)}"
            if first_index != self._next_index:
                raise IncompleteLog(path, 0, f"batch {self._next_index}", f"batch {first_index}")
            with closing(self._disk.open_readonly(path)) as file:
                header = self._header_of(file, path, first_index)
                if header is not None:
                    yield from self._batches_in(file, path, header)

    def check_matches(self, anchor: Anchor) -> None:
        """Raise IncompleteLog unless the batches that were read are those that ``anchor`` names."""
        last_index = self._next_index - 1
        if not anchor.matches(self._term, self._start_index, last_index):
            raise IncompleteLog(
                self._directory,
                0,
                f"batches {anchor.first_index} to {anchor.last_index} of term {anchor.term}",
                f"batches {self._start_index} to {last_index} of term {self._term}: files are "
                "missing, or are an older copy",
            )

    def _header_of(self, file: File, path: str, first_index: Index) -> SegmentHeader | None:
        """None: this is the last segment, and a crash has interrupted its creation."""
        try:
            return decode_segment_header(file.read_at(0, DATA_START), path)
        except Corrupt:
            is_alone = len(self._firsts) == 1
            if first_index == self._firsts[-1] and is_unfinished_segment(
                self._disk, file, path, first_index, is_alone=is_alone
            ):
                return None
            raise

    def _batches_in(self, file: File, path: str, header: SegmentHeader) -> Iterator[Batch]:
        cipher = SegmentCipher.open(self._keys, header, path) if self._decrypts else None
        # Before the batches, so that a running node cannot move it beyond those that were read.
        mark = MarkPages().load(file)
        if mark is None:
            raise Corrupt(path, MARKS_START, "a mark", "two damaged ones")
        self._term = header.prev_term
        scan = Scan(file, DATA_START, header_before(header))
        for byte_position, found in scan:
            raw = memoryview(file.read_at(byte_position, found.size_bytes))
            stored = Batch(found, raw[:HEADER_SIZE], raw[HEADER_SIZE:])
            self._next_index, self._term = found.next_index, found.term
            yield stored if cipher is None else cipher.decrypt(stored, path, byte_position)
        if scan.byte_position < mark.byte_position:
            raise Corrupt(
                path,
                scan.byte_position,
                f"batch {self._next_index}, which was on stable storage",
                scan.damage or "the end of the file",
            )
