"""The actions of a repair, as values.

``--json`` contains the names of the subclasses of :class:`Action`, so they must not change.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from quorumlog.log.format.batch import MAX_GAP
from quorumlog.log.inspection.damage import ORIGIN, Point, Span
from quorumlog.log.inspection.survey import Run
from quorumlog.log.segments.mark import Mark
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.types import Index

MAX_FILLERS: Final = 1_000_000
"""The most batches that replace missing ones at one place. More would be needed only between files
of different logs."""

_MAX: Final = 2**63


@dataclass(frozen=True, slots=True)
class Action:
    """One action. ``sentence`` describes it to the user.

    Attributes:
        path: the affected file.
        lost: offsets that existed and cannot be read after the action. An empty span is the place
            of lost batches without records, such as commands.
    """

    sentence: str
    path: str
    lost: tuple[Span, ...] = ()


@dataclass(frozen=True, slots=True)
class Settle(Action):
    """Finish a committed compaction.

    Attributes:
        kept: replaced files that are copied first, because the new file is damaged.
    """

    kept: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Place(Action):
    """Give a segment the file name that its header implies: ``target``."""

    target: str = ""


@dataclass(frozen=True, slots=True)
class KeepAside(Action):
    """Move a file that the log does not need, or cannot use, to the quarantine."""


@dataclass(frozen=True, slots=True)
class CutTail(Action):
    """Remove the bytes from ``byte_position`` to ``end``, which were never synced."""

    byte_position: int = 0
    end: int = 0


@dataclass(frozen=True, slots=True)
class WriteHeader(Action):
    """The action that writes the header of a segment again."""

    header: SegmentHeader | None = None


@dataclass(frozen=True, slots=True)
class WriteMark(Action):
    """The action that writes the mark of a segment again."""

    mark: Mark | None = None


@dataclass(frozen=True, slots=True)
class RebuildIndex(Action):
    """Rebuild the sparse index of the segment at ``path``, for batches up to ``last_index``."""

    last_index: Index = ORIGIN.index


@dataclass(frozen=True, slots=True)
class RemoveKeyIndex(Action):
    """Remove the key index of the log at ``path``. The next open builds it again."""


@dataclass(frozen=True, slots=True)
class RenewHardState(Action):
    """Store term and vote again, over the damaged slot. ``is_lost``: no slot has them."""

    is_lost: bool = False


@dataclass(frozen=True, slots=True)
class GiveUpEnd(Action):
    """Continue a replica without its last batches. It is unknown how many there were.

    Attributes:
        is_only_copy: no peer has these batches, so the log can get gaps in their place.
    """

    is_only_copy: bool = False


@dataclass(frozen=True, slots=True)
class RebuildMetadata(Action):
    """Replace the log of the metadata by the last state that can be read."""


@dataclass(frozen=True, slots=True)
class Reinstate(Action):
    """Let a replica that waits for its peers vote again, with the log at ``path``."""


@dataclass(frozen=True, slots=True)
class AcceptLoss(Action):
    """Give a replica the readable batches of a lost journal, and give up the others. It is unknown
    whether the offsets in ``lost`` existed."""


@dataclass(frozen=True, slots=True)
class Gap:
    """The missing batches between two points."""

    before: Point
    after: Point

    @property
    def is_possible(self) -> bool:
        """Whether at most ``MAX_FILLERS`` batches can cover the gap."""
        before, after = self.before, self.after
        indexes, offsets = after.index - before.index, after.offset - before.offset
        is_forward = after.term >= before.term and after.timestamp_ms >= before.timestamp_ms
        if indexes <= 0 or offsets < 0 or not is_forward or max(after.index, after.offset) > _MAX:
            return False
        return self.parts <= (min(indexes, offsets, MAX_FILLERS) if offsets else MAX_FILLERS)

    @property
    def parts(self) -> int:
        """The number of batches. Without offsets it is one for each index, because a GAP batch
        needs offsets."""
        indexes, offsets = (
            self.after.index - self.before.index,
            self.after.offset - self.before.offset,
        )
        return -(-max(indexes, offsets) // MAX_GAP) if offsets else indexes


@dataclass(frozen=True, slots=True)
class Rewrite(Action):
    """Replace all segments of ``[header.first_index, next_index)`` by a new file.

    Attributes:
        header: the header as it is stored, including the key stamp.
        pieces: runs of batches from the file at ``path``, and gaps.
        mark: the mark of the new file, without its byte position.
    """

    header: SegmentHeader | None = None
    next_index: Index = ORIGIN.index
    pieces: tuple[Run | Gap, ...] = ()
    mark: Mark | None = None


@dataclass(slots=True)
class Plan:
    """The actions in order, and what cannot be repaired.

    ``is_partial``: further actions are known only after these.
    """

    actions: list[Action] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)
    is_partial: bool = False

    @property
    def lost(self) -> list[Span]:
        return [span for action in self.actions for span in action.lost]


def describe_loss(lost: Sequence[Span]) -> str:
    """Return words for the spans of ``Action.lost``, as the plural subject of a sentence."""
    offsets = [str(span) for span in lost if span.start != span.end]
    names = [f"offsets {', '.join(offsets)}"] if offsets else []
    if len(offsets) < len(lost):
        names.append("batches without records")
    return " and ".join(names)
