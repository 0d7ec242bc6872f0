"""Plans repairs that change a segment in place and lose no data: headers, marks, torn tails,
indexes."""

from dataclasses import replace

from quorumlog.log.inspection.damage import ORIGIN, Span
from quorumlog.log.inspection.repair_actions import (
    CutTail,
    Plan,
    RebuildIndex,
    WriteHeader,
    WriteMark,
)
from quorumlog.log.inspection.repair_parts import Part, is_end_unknown, mark_at
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.types import Index, Offset


class InPlaceRepairs:
    """Adds actions to a plan."""

    def __init__(self, plan: Plan, now_ms: int, start_offset: Offset, *, has_peers: bool) -> None:
        self._plan = plan
        self._now_ms = now_ms
        self._start_offset = start_offset
        self._has_peers = has_peers

    def run(self, parts: list[Part]) -> None:
        """Plan the repairs for all ``parts``."""
        for before, part, behind in zip([None, *parts], parts, [*parts[1:], None], strict=False):
            if part.is_broken or is_end_unknown(part) or _is_short(part, behind):
                continue
            self._plan_header(part, before)
            self._plan_mark(part)
            self._plan_tail_and_index(part)

    def _plan_header(self, part: Part, before: Part | None) -> None:
        examined = part.examined
        if examined.header is not None or part.begin is None:
            return
        begin, target = part.begin, part.target
        if self._has_peers and before is None and begin != ORIGIN:
            self._plan.refusals.append(
                f"{target} has lost its header, and no other file has the term before it: start "
                "the node, which copies the log from the other replicas, or replace it with a new "
                "one"
            )
            return
        header = SegmentHeader(
            begin.index, begin.offset, begin.term, begin.timestamp_ms, self._now_ms
        )
        sentence = f"rebuild the header of {target} from its neighbours and its first batch"
        self._plan.actions.append(WriteHeader(sentence, target, header=header))

    def _plan_mark(self, part: Part) -> None:
        examined = part.examined
        mark = examined.mark
        start_offset = self._start_offset
        is_start_low = examined.is_last and mark is not None and mark.start_offset < start_offset
        if not (examined.is_mark_wrong or examined.damaged_slots or is_start_low):
            return
        if mark is None or examined.is_mark_wrong:
            mark = replace(
                mark_at(mark, examined.after, self._start_offset), byte_position=examined.end
            )
            sentence = f"rebuild the mark of {part.target} from its batches"
        elif is_start_low:
            sentence = (
                f"set the start of the log to offset {start_offset}: the records before it are "
                "missing"
            )
        else:
            sentence = f"write the mark of {part.target} again, in place of a damaged slot"
        lost: tuple[Span, ...] = ()
        if is_start_low:
            lost = (Span(mark.start_offset, start_offset),)
            mark = replace(mark, start_offset=start_offset)
        self._plan.actions.append(WriteMark(sentence, part.target, lost, mark=mark))

    def _plan_tail_and_index(self, part: Part) -> None:
        examined = part.examined
        if examined.torn_end > examined.end:
            size_bytes = examined.torn_end - examined.end
            sentence = f"cut {size_bytes} bytes at the end of {part.target} that were never synced"
            self._plan.actions.append(
                CutTail(sentence, part.target, byte_position=examined.end, end=examined.torn_end)
            )
        elif examined.is_index_wrong and examined.header is not None:
            sentence = f"rebuild the sparse index of {part.target}"
            last_index = Index(examined.after.index - 1)
            self._plan.actions.append(RebuildIndex(sentence, part.target, last_index=last_index))


def _is_short(part: Part, behind: Part | None) -> bool:
    """Whether batches are missing at its end. Then it cannot be repaired in place."""
    if behind is None:
        return False
    return part.examined.after.index < behind.examined.source.first_index
