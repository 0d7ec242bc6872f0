"""Plans a repair from the findings of verify. Changes nothing.

One of several replicas gets no gaps, because it would then differ from the others without an error.
The files of a log do not tell whether it has peers, so the caller does (:class:`Copies`).
"""

from dataclasses import replace
from enum import Enum, auto

from quorumlog.log.inspection.damage import ORIGIN, Flaw, Point, Severity
from quorumlog.log.inspection.log_report import Verified
from quorumlog.log.inspection.repair_actions import (
    KeepAside,
    Place,
    Plan,
    RenewHardState,
    Settle,
    WriteMark,
)
from quorumlog.log.inspection.repair_in_place import InPlaceRepairs
from quorumlog.log.inspection.repair_layout import RepairLayout
from quorumlog.log.inspection.repair_parts import Part, end_of, is_end_unknown, part_of
from quorumlog.log.opening.segment_list import LIST_NAME
from quorumlog.types import Offset


class Copies(Enum):
    """Which copies of a log there are."""

    EMBEDDED = auto()
    """It is no replica. It gets gaps, but is refused without its end."""
    SEVERAL = auto()
    """It is a replica that may have peers. It gets only repairs that lose nothing."""
    LAST = auto()
    """It is the only replica, or the others are no better. It gets gaps, and the caller deals with
    a lost end (:func:`has_lost_end`) and a lost hard state."""


def plan_repair(
    verified: Verified, now_ms: int, copies: Copies | None = None, *, has_keys: bool = False
) -> Plan:
    """The actions for the findings in ``verified``. For all damage there is an action or a refusal.

    Args:
        now_ms: the time for the headers of new segments, in milliseconds since the Unix epoch.
        copies: None: a log with a hard state is one of several.
        has_keys: the repair can encrypt the batches that it creates.
    """
    if copies is None:
        copies = Copies.SEVERAL if verified.report.is_replica else Copies.EMBEDDED
    plan = Plan()
    _plan_names(verified, plan)
    if not plan.actions:
        _plan_interrupted_compactions(verified, plan)
    if plan.actions:
        plan.is_partial = True
        plan.refusals += _refusals_of_unopened(verified)
        return plan
    _plan_owner_files(verified, copies, plan)
    refusals = _refusals_of_files(verified, copies)
    plan.refusals += refusals
    if verified.segments and not refusals:
        _plan_segments(verified, now_ms, copies, has_keys, plan)
        _plan_compacted_beyond_end(verified, copies, plan)
    if not (plan.actions or plan.refusals or verified.report.is_clean):
        plan.refusals += _what_is_left(verified, copies)
    return plan


def has_lost_end(verified: Verified) -> bool:
    """Whether the files show that the log was longer, and not how long."""
    parts = [part_of(each) for each in verified.segments]
    return _has_lost_last_segment(verified) or (bool(parts) and _has_unknown_end(parts))


def kept_end(verified: Verified) -> Point:
    """Where the log ends after the repair of its segments."""
    parts = _without_lost_end([part_of(each) for each in verified.segments])
    return _end_of_last_copy(parts) if parts else ORIGIN


def _has_lost_last_segment(verified: Verified) -> bool:
    return bool(verified.inventory.lost_end) or any(
        each.flaw == Flaw.MISSING_END for each in verified.report.findings
    )


def _has_unknown_end(parts: list[Part]) -> bool:
    last = parts[-1]
    has_start = any(part.is_usable or part.begin is not None for part in parts)
    return is_end_unknown(last) or (last.is_broken and end_of(parts) is None) or not has_start


def _without_lost_end(parts: list[Part]) -> list[Part]:
    """``parts`` without the last ones, as long as nothing tells where those end."""
    kept = list(parts)
    while kept and not kept[-1].runs and _has_unknown_end(kept):
        kept.pop()
    return kept


def _end_of_last_copy(parts: list[Part]) -> Point:
    last = parts[-1]
    return end_of(parts) or (last.runs[-1].after if last.runs else last.examined.after)


def _plan_interrupted_compactions(verified: Verified, plan: Plan) -> None:
    """Finish or undo compactions that a crash interrupted."""
    inventory = verified.inventory
    for path in inventory.attempts:
        sentence = f"quarantine {path}: it is an abandoned compaction"
        plan.actions.append(KeepAside(sentence, path))
    damaged = {each.file for each in verified.report.findings if each.severity != Severity.NOTE}
    for each in inventory.compactions:
        if each.path in verified.redundant:
            why = "it is damaged, and the segments that it was made from are intact"
            plan.actions.append(KeepAside(f"quarantine {each.path}: {why}", each.path))
            continue
        [source] = [it for it in inventory.segments if it.path == each.path]
        sentence = f"let {each.path} replace its segments, as the next open would"
        kept = source.hidden if each.path in damaged else ()
        plan.actions.append(Settle(sentence, each.path, kept=kept))


def _plan_names(verified: Verified, plan: Plan) -> None:
    """Correct file names, and remove files, before the contents can be judged."""
    inventory = verified.inventory
    for each in inventory.findings:
        if each.flaw == Flaw.MISPLACED and each.severity == Severity.DAMAGE:
            sentence = f"quarantine {each.file}: it is {each.found}"
            plan.actions.append(KeepAside(sentence, each.file))
    compacted = {each.path for each in inventory.compactions}
    misplaced = {each.file for each in inventory.findings if each.flaw == Flaw.MISPLACED}
    misplaced -= {action.path for action in plan.actions}
    for source in inventory.segments:
        for path in source.hidden:
            if path in misplaced:
                sentence = f"quarantine {path}: {source.path} replaces it"
                plan.actions.append(KeepAside(sentence, path))
        if source.path != source.target and source.path not in compacted:
            sentence = f"rename {source.path} to {source.target}: it contains that segment"
            plan.actions.append(Place(sentence, source.path, target=source.target))
    for part in map(part_of, verified.overlapping):
        if not part.examined.runs and part.examined.header is None:
            path = part.examined.source.path
            sentence = f"quarantine {path}: nothing in it can be read, and another file replaces it"
            plan.actions.append(KeepAside(sentence, path))


def _plan_owner_files(verified: Verified, copies: Copies, plan: Plan) -> None:
    for each in verified.report.findings:
        if each.flaw == Flaw.STATE_SNAPSHOT:
            sentence = f"quarantine {each.file}: it is damaged and not used"
            plan.actions.append(KeepAside(sentence, each.file))
        elif each.flaw == Flaw.HARD_STATE and each.severity == Severity.REPAIRABLE:
            sentence = f"store term and vote in {each.file} again, in place of a damaged slot"
            plan.actions.append(RenewHardState(sentence, each.file))
        elif each.flaw == Flaw.HARD_STATE and copies is not Copies.LAST:
            plan.refusals.append(
                f"{each.file} has lost term and vote: start the node, which copies the log from "
                "the other replicas, or replace it with a new one"
            )


def _refusals_of_files(verified: Verified, copies: Copies) -> list[str]:
    """Why the segments cannot be repaired in their present state."""
    inventory = verified.inventory
    refusals = [
        (
            f"{each.source.path} begins inside the segment before it: one of the two belongs to "
            "another state of this log, perhaps from a copy; move that one away"
        )
        for each in verified.overlapping
    ]
    refusals += _refusals_of_unopened(verified)
    if copies is Copies.LAST:
        return refusals
    is_empty = not (verified.segments or verified.unopened or inventory.unfinished)
    is_end_lost = _has_lost_last_segment(verified)
    if copies is Copies.SEVERAL:
        # It is empty on purpose while it waits for a log from its leader.
        if is_end_lost or (is_empty and not verified.report.is_clean):
            refusals.append(_replica_has_lost_batches(verified))
    elif inventory.lost_end:
        refusals.append(
            f"{inventory.lost_end} is missing, but its index exists: restore it from a copy, or, "
            "to continue without it and reuse its offsets, move that index away"
        )
    elif is_end_lost:
        path = verified.newer_index or f"{verified.report.directory}/{LIST_NAME}"
        refusals.append(
            "the end of the log is missing: restore it from a backup, or, to continue without "
            f"it and reuse its offsets, move {path} away"
        )
    elif is_empty:
        directory = verified.report.directory
        refusals.append(f"nothing in {directory} can be read: restore it from a copy")
    return refusals


def _plan_compacted_beyond_end(verified: Verified, copies: Copies, plan: Plan) -> None:
    """Accept segments that were compacted because of newer records that are missing."""
    rewritten = {action.path for action in plan.actions}
    affected = {
        each.file for each in verified.report.findings if each.flaw == Flaw.COMPACTED_BEYOND_END
    }
    if affected and copies is Copies.SEVERAL:
        plan.refusals.append(_replica_has_lost_batches(verified))
        return
    for each in verified.segments:
        target, mark = each.source.target, each.mark
        if target in affected - rewritten and mark is not None:
            end_offset = verified.report.end_offset
            sentence = (
                f"keep {target} as it is: it no longer has the records that were superseded after "
                f"offset {end_offset}, and some keys have no record"
            )
            mark = replace(mark, cleaned_to=end_offset)
            plan.actions.append(WriteMark(sentence, target, mark=mark))


def _refusals_of_unopened(verified: Verified) -> list[str]:
    return [
        f"{each} cannot be opened: make it a readable file, or restore it from a copy"
        for each in verified.unopened
    ]


def _plan_segments(
    verified: Verified, now_ms: int, copies: Copies, has_keys: bool, plan: Plan
) -> None:
    has_peers = copies is Copies.SEVERAL
    marks = [each.mark for each in verified.segments if each.mark is not None]
    start_offset = max((mark.start_offset for mark in marks), default=Offset(0))
    parts = [part_of(each) for each in verified.segments]
    end = end_of(parts)
    if copies is Copies.LAST and _has_unknown_end(parts):
        parts = _plan_unknown_end(parts, plan)
        if not parts:
            return
        end = _end_of_last_copy(parts)
    elif refusal := _refusal(verified, parts, has_peers):
        plan.refusals.append(refusal)
        if has_peers:
            InPlaceRepairs(plan, now_ms, start_offset, has_peers=True).run(parts)
        return
    usable = [part for part in parts if part.is_usable]
    if usable:
        first = usable[0].starts_at(None)
        leading = [part for part in parts[: parts.index(usable[0])] if part.begin is not None]
        if leading and leading[0].begin is not None:
            first = leading[0].begin
        start_offset = max(start_offset, first.offset)
    layout = RepairLayout(plan, verified.report.directory, now_ms, start_offset, has_keys=has_keys)
    layout.run(parts, usable, end)
    left = [part for part in usable if part.target not in layout.rewritten]
    InPlaceRepairs(plan, now_ms, start_offset, has_peers=has_peers).run(left)


def _plan_unknown_end(parts: list[Part], plan: Plan) -> list[Part]:
    """Let the log end with its last readable batch. Return the parts that are left."""
    kept = _without_lost_end(parts)
    for part in parts[len(kept) :]:
        sentence = f"quarantine {part.target}: nothing in it can be read"
        plan.actions.append(KeepAside(sentence, part.target))
    if kept and is_end_unknown(kept[-1]):
        kept[-1].is_broken = True
    return kept


def _refusal(verified: Verified, parts: list[Part], has_peers: bool) -> str:
    """Why no gaps can be created, or an empty string."""
    directory = verified.report.directory
    is_torn = any(part.is_broken for part in parts) or any(
        each.flaw in (Flaw.MISSING_SEGMENT, Flaw.MISSING_START) for each in verified.report.findings
    )
    if has_peers and is_torn:
        return _replica_has_lost_batches(verified)
    last = parts[-1]
    is_end_lost = last.is_broken and end_of(parts) is None
    if is_end_unknown(last) or is_end_lost:
        return (
            f"{last.target} is damaged and no mark says where it ended: the log cannot continue "
            "without reusing offsets; restore this file from a copy, or create a new log"
        )
    known = any(part.is_usable or part.begin is not None for part in parts)
    if not known:
        return f"nothing in {directory} can be read: restore it from a copy"
    return ""


def _replica_has_lost_batches(verified: Verified) -> str:
    return (
        f"{verified.report.directory} has lost batches, and is not known to be the only copy. A "
        "gap would make it differ from the other replicas: start the node, which copies the "
        "batches from them, or replace it with a new one"
    )


def _what_is_left(verified: Verified, copies: Copies) -> list[str]:
    """A refusal for damage that no action repairs."""
    for_the_caller = (Flaw.HARD_STATE, Flaw.MISSING_END, Flaw.MISSING_SEGMENT)
    ignored = for_the_caller if copies is Copies.LAST else ()
    return [
        (
            f"{each}: this cannot be repaired here; restore the file from a copy, on a disk that "
            "can read it"
        )
        for each in verified.report.findings
        if each.severity != Severity.NOTE and each.flaw not in ignored
    ][:1]
