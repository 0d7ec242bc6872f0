"""The result of verifying one log."""

from dataclasses import dataclass, field
from typing import Final

from quorumlog.log.inspection.batch_check import Counts
from quorumlog.log.inspection.damage import ORIGIN, Finding, Severity
from quorumlog.log.inspection.examined import Examined
from quorumlog.log.inspection.inventory import Inventory
from quorumlog.types import Index, Offset

MAX_FINDINGS: Final = 10_000
"""The most findings that are kept for one log. Further ones are only counted."""


@dataclass(slots=True)
class LogReport:
    """The state of a log, and the findings.

    Attributes:
        is_open: a process had the log open, so only the synced part was read.
        is_replica: there is a hard state next to the log, so it is one of several copies.
        counts: what the valid batches contain.
        journaled_batches: how many of them are only in the journal of the replica's node.
        dropped: number of findings over ``MAX_FINDINGS``.
    """

    directory: str
    is_open: bool = False
    is_replica: bool = False
    was_closed: bool = False
    segments: int = 0
    size_bytes: int = 0
    start_offset: Offset = ORIGIN.offset
    end_offset: Offset = ORIGIN.offset
    start_index: Index = ORIGIN.index
    next_index: Index = ORIGIN.index
    counts: Counts = field(default_factory=Counts)
    findings: list[Finding] = field(default_factory=list)
    dropped: int = 0
    journaled_batches: int = 0

    @property
    def is_clean(self) -> bool:
        """Whether there is nothing to repair."""
        return not self.dropped and all(each.severity == Severity.NOTE for each in self.findings)

    def add(self, findings: list[Finding]) -> None:
        room = MAX_FINDINGS - len(self.findings)
        self.findings += findings[:room]
        self.dropped += max(len(findings) - room, 0)


@dataclass(slots=True)
class Verified:
    """A report, and what a repair needs in addition."""

    report: LogReport
    inventory: Inventory
    segments: list[Examined] = field(default_factory=list)
    overlapping: list[Examined] = field(default_factory=list)
    """Segments that begin inside the one before. They are not in ``segments``."""
    unopened: list[str] = field(default_factory=list)
    """Segments that cannot be opened or are not files, each with the reason."""
    redundant: set[str] = field(default_factory=set)
    """Damaged compacted files whose original segments are intact."""
    newer_index: str = ""
    """The index file that shows that the last segment is an older copy."""
