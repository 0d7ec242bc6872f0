"""Plans the replacement of missing batches.

The valid runs of all segments stay in their order. Between two of them, gaps cover exactly the
missing indexes and offsets. So no offset ever changes or is used again.
"""

from quorumlog.log.inspection.damage import Point, Span
from quorumlog.log.inspection.repair_actions import Gap, KeepAside, Plan, Rewrite, describe_loss
from quorumlog.log.inspection.repair_parts import Part, mark_at
from quorumlog.log.inspection.survey import Run
from quorumlog.log.segments.paths import segment_name
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.types import Offset


class RepairLayout:
    """Adds actions to a plan.

    Attributes:
        rewritten: paths of the segments that will be rewritten.
    """

    def __init__(
        self, plan: Plan, directory: str, now_ms: int, start_offset: Offset, *, has_keys: bool
    ) -> None:
        self.rewritten: set[str] = set()
        self._plan = plan
        self._directory = directory
        self._now_ms = now_ms
        self._start_offset = start_offset
        self._has_keys = has_keys

    def run(self, parts: list[Part], usable: list[Part], end: Point | None) -> None:
        """Plan all ``parts``, of which ``usable`` can be used. The log has to end at ``end``."""
        next_usable = dict(zip(map(id, usable), usable[1:], strict=False))
        before: Point | None = None
        unusable: list[Part] = []
        for part in parts:
            if not part.is_usable:
                unusable.append(part)
                continue
            behind = next_usable.get(id(part))
            before = self._plan_part(
                part, unusable, before, behind, end if part is parts[-1] else None
            )
            unusable = []
        if unusable:
            begin = before or next(part.begin for part in unusable if part.begin is not None)
            self._quarantine_unusable(
                [part for part in unusable if part.target < self._path_of(begin)]
            )
            if end is not None and begin.index < end.index:
                self._add_gap(begin, end, unusable)

    def _plan_part(
        self,
        part: Part,
        unusable: list[Part],
        before: Point | None,
        behind: Part | None,
        end: Point | None,
    ) -> Point:
        """Plan one segment and the gap before it. Return what the next segment continues."""
        if before is None:
            before = next((each.begin for each in unusable if each.begin is not None), None)
        start = part.starts_at(before)
        if before is not None and before.index < start.index:
            self._add_gap(before, start, unusable)
            self._quarantine_unusable(
                [each for each in unusable if each.target < self._path_of(before)]
            )
        else:
            self._quarantine_unusable(unusable)
        after = part.runs[-1].after if part.runs else start
        goal = end
        if behind is not None and part.is_broken:
            goal = behind.begin
        is_short = goal is not None and after.index < goal.index
        if part.is_broken or start.index != part.examined.source.first_index or is_short:
            reached = goal if is_short and goal is not None else after
            self._rewrite(part, start, reached)
            return reached
        return after

    def _path_of(self, point: Point) -> str:
        return f"{self._directory}/{segment_name(point.index)}"

    def _quarantine_unusable(self, unusable: list[Part]) -> None:
        for part in unusable:
            sentence = f"quarantine {part.target}: nothing in it can be read"
            self._plan.actions.append(KeepAside(sentence, part.target))

    def _add_gap(self, begin: Point, end: Point, unusable: list[Part]) -> None:
        target = self._path_of(begin)
        if not self._can_stand(Gap(begin, end), target):
            return
        replaced = [part.target for part in unusable if target <= part.target < self._path_of(end)]
        what = f"in place of {', '.join(replaced)}" if replaced else "for a missing segment"
        lost = (*self._lost_start(unusable), Span(begin.offset, end.offset))
        sentence = f"create {target}, a gap {what}: {describe_loss(lost)} are lost"
        header = SegmentHeader(
            begin.index, begin.offset, begin.term, begin.timestamp_ms, self._now_ms
        )
        self._plan.actions.append(
            Rewrite(
                sentence,
                target,
                lost,
                header=header,
                next_index=end.index,
                pieces=(Gap(begin, end),),
                mark=mark_at(None, end, self._start_offset),
            )
        )

    def _rewrite(self, part: Part, start: Point, reached: Point) -> None:
        examined = part.examined
        pieces: list[Run | Gap] = []
        lost: list[Span] = []
        point = start
        for run in part.runs:
            if point.index < run.begin.index:
                pieces.append(Gap(point, run.begin))
                lost.append(Span(point.offset, run.begin.offset))
            pieces.append(run)
            point = run.after
        if point.index < reached.index:
            pieces.append(Gap(point, reached))
            lost.append(Span(point.offset, reached.offset))
        target = self._path_of(start)
        gaps = [piece for piece in pieces if isinstance(piece, Gap)]
        if not all(self._can_stand(gap, examined.source.target) for gap in gaps):
            return
        old = examined.header
        lacks_key = old is not None and old.key is not None and not self._has_keys
        if lacks_key and any(span.start == span.end for span in lost):
            self._plan.refusals.append(
                f"{examined.source.target} is encrypted and has lost batches without records, "
                "which only encrypted ones can replace: give the key file with --keys"
            )
            return
        if old is None or old.first_index != start.index:
            old = SegmentHeader(
                start.index, start.offset, start.term, start.timestamp_ms, self._now_ms
            )
        lost = [*self._lost_start([part]), *lost]
        loss = (
            f"{describe_loss(lost)} cannot be read and become gaps" if lost else "nothing is lost"
        )
        self.rewritten.add(examined.source.target)
        self._plan.actions.append(
            Rewrite(
                f"rewrite {examined.source.target}: {loss}",
                examined.source.target,
                tuple(lost),
                header=old,
                next_index=reached.index,
                pieces=tuple(pieces),
                mark=mark_at(examined.mark, reached, self._start_offset),
            )
        )
        if target > examined.source.target:
            # The new segment begins later, so it has another name.
            sentence = f"quarantine {examined.source.target}: its start is lost"
            self._plan.actions.append(KeepAside(sentence, examined.source.target))

    def _lost_start(self, replaced: list[Part]) -> list[Span]:
        """The offsets that are missing at the start of the log, if the last segment is among
        ``replaced``. The mark of that segment has the start, so its replacement moves the start."""
        marks = (part.examined.mark for part in replaced if part.examined.is_last)
        return [
            Span(mark.start_offset, self._start_offset)
            for mark in marks
            if mark is not None and mark.start_offset < self._start_offset
        ]

    def _can_stand(self, gap: Gap, path: str) -> bool:
        """Whether batches can cover ``gap``. If not, add a refusal."""
        if gap.is_possible:
            return True
        self._plan.refusals.append(
            f"{path}: a gap cannot connect {gap.before} with {gap.after}: one of the "
            "neighbouring files belongs to another log, or to another state of this one; move "
            "it away"
        )
        return False
