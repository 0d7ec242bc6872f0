"""Damage of a log, as values that verify, repair and the scrubber share."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

from quorumlog.types import Index, Offset, Term


class Severity(StrEnum):
    """How serious a problem in the files of a log is: ``Finding.severity``."""

    DAMAGE = "damage"
    """Written data cannot be read, or cannot be trusted."""
    REPAIRABLE = "repairable"
    """No data is lost. The next open, or a repair, corrects it."""
    NOTE = "note"
    """For information. No action is needed."""


class Flaw(StrEnum):
    """The kind of a problem in the files of a log: ``Finding.flaw``. The values are part of
    ``--json``."""

    UNREADABLE = "unreadable"
    """The disk returns an error."""
    HEADER = "segment-header"
    MARK = "mark"
    """There is no valid mark, or the batches contradict it."""
    MARK_SLOT = "mark-slot"
    """One of the two slots of a mark is damaged. The other one is used."""
    BATCHES = "batches"
    """Batches are damaged or missing."""
    TRAILING = "trailing-bytes"
    """Data after the last batch of a sealed segment."""
    TORN_TAIL = "torn-tail"
    """Data at the end that was never synced."""
    MISSING_SEGMENT = "missing-segment"
    MISSING_START = "missing-start"
    """The log begins after the start offset in its mark."""
    MISSING_END = "missing-end"
    """The log ends before batches that were committed and on stable storage."""
    COMPACTED_BEYOND_END = "compacted-beyond-end"
    """Compaction removed records because of newer ones that are missing in the log."""
    MISSING_LOG = "missing-log"
    """A node or a backup has nothing of a log that it should have."""
    RECOVERING = "recovering"
    """A replica has lost batches, and has not got them from the other replicas yet."""
    METADATA = "metadata"
    """The metadata of a node is older than its partitions."""
    IDENTITY = "identity"
    """``node.json`` is missing or damaged, or does not belong to the logs."""
    GROUP_LIST = "group-list"
    MANIFEST = "manifest"
    """The file that describes a backup."""
    MISPLACED = "misplaced-segment"
    """A segment with the file name of another one."""
    FOREIGN = "foreign-segment"
    """A segment that does not match its neighbours."""
    INDEX = "index"
    """A sparse index file. It is rebuilt when it is needed."""
    KEY_INDEX = "key-index"
    """The key index is corrupt, or differs from the log. A repair removes it."""
    HARD_STATE = "hard-state"
    JOURNAL = "journal"
    """The journal of a node is damaged, missing or outdated."""
    STATE_SNAPSHOT = "state-snapshot"
    UNFINISHED = "unfinished"
    """An operation that a crash interrupted. The next open finishes or undoes it."""
    UNKNOWN_FILE = "unknown-file"
    PADDING = "padding"
    """Unused bytes that are not zero."""
    NOT_CHECKED = "not-checked"
    LOCKED = "locked"
    """Encrypted with a key that was not given."""


class Span(NamedTuple):
    """A half-open range that a ``Finding`` affects: its ``indexes`` or ``offsets``. A bound is None
    if it is unknown."""

    start: int | None
    end: int | None

    def __str__(self) -> str:
        start = "?" if self.start is None else self.start
        end = "?" if self.end is None else self.end
        return f"[{start}, {end})"


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem in the files of a log. An embedded log lists these as ``scrub_findings``.

    Attributes:
        file: path of the file or directory.
        position: the byte position in the file.
        expected: what should be there.
        found: what is there.
        indexes: the indexes of the affected batches, or None.
        offsets: the offsets of the affected records, or None.
        advice: the way out, if it is not a repair of the log.
    """

    severity: Severity
    flaw: Flaw
    file: str
    position: int
    expected: str
    found: str
    indexes: Span | None = None
    offsets: Span | None = None
    advice: str = ""

    def __str__(self) -> str:
        reach = "" if self.offsets is None else f"; offsets {self.offsets}"
        return (
            f"{self.file} at byte {self.position}: expected {self.expected}, "
            f"found {self.found}{reach}"
        )


@dataclass(frozen=True, slots=True)
class Point:
    """The place between two batches, which the next batch has to continue.

    ``offset`` is that of the next record. ``term`` and ``timestamp_ms`` are those of the previous
    batch.
    """

    index: Index
    offset: Offset
    term: Term
    timestamp_ms: int

    def __str__(self) -> str:
        return (
            f"index {self.index - 1}, offset {self.offset}, term {self.term}, "
            f"time {self.timestamp_ms}"
        )


ORIGIN: Final = Point(Index(1), Offset(0), Term(0), 0)
"""The place before the first batch of a log."""
