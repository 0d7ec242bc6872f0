"""Prints the planned or completed repairs of ``quorumlog log repair``."""

import sys
from typing import Any

from quorumlog._base.ports import Disk
from quorumlog.errors import StorageError
from quorumlog.log.format.batch import TRANSACTIONAL
from quorumlog.log.inspection.dump import DumpedBatch, dump
from quorumlog.log.inspection.repair import RepairReport
from quorumlog.log.inspection.repair_actions import (
    AcceptLoss,
    Gap,
    GiveUpEnd,
    RebuildMetadata,
    Reinstate,
    Rewrite,
    describe_loss,
)


def print_repair(report: RepairReport, *, is_done: bool, may_abort: bool) -> None:
    """Print the planned or completed repairs of one log. ``may_abort``: they may drop the end of
    one of Kafka's transactions."""
    if report.error:
        print(f"{report.directory}: failed: {report.error}", file=sys.stderr)
        return
    aborts = ", and perhaps the records of committed transactions" if may_abort else ""
    name = f" ({report.name})" if report.name else ""
    print(f"{report.directory}{name}: {_summary(report)}{aborts}")
    for action in report.actions:
        print(f"  {action.sentence}")
    if report.is_partial:
        print(
            "  these repairs come first: the remaining repairs, and the records that they lose, "
            "are known afterwards"
        )
    for refusal in report.refusals:
        print(f"  cannot be repaired: {refusal}")
    if report.kept:
        print(f"  removed and overwritten data is kept in {report.kept}")
    if is_done and report.after is not None and report.actions:
        if report.after.is_clean:
            print("  the log has no errors now")
        else:
            print("  the log still has errors: run `quorumlog log verify`")


def notes_on_transactions(disk: Disk, report: RepairReport) -> list[str]:
    """Name the logs in which the repair may drop the end of a transaction. An end has no offset,
    so the lost offsets do not show that."""
    directories = {
        action.path for action in report.actions if isinstance(action, AcceptLoss | GiveUpEnd)
    }
    rewrites = (action for action in report.actions if isinstance(action, Rewrite))
    if any(isinstance(piece, Gap) for action in rewrites for piece in action.pieces):
        directories.add(report.directory)
    return [
        f"{directory} has Kafka transactions, and a lost batch may be the end of one. Its "
        "records, and perhaps those of its producer's next transaction, then count as aborted "
        "here, even if they are committed in other partitions. A node logs that as "
        "kafka_transaction_lost"
        for directory in sorted(directories)
        if _has_transactions(disk, directory)
    ]


def _has_transactions(disk: Disk, directory: str) -> bool:
    """It needs no keys, because the headers are not encrypted."""
    batches = (item.stored for item in dump(disk, directory) if isinstance(item, DumpedBatch))
    try:
        return any(batch.header.flags & TRANSACTIONAL for batch in batches)
    except StorageError:  # there is no log to read
        return False


def document_of(report: RepairReport) -> dict[str, Any]:
    """Return the report for ``--json``."""
    return {
        "directory": report.directory,
        "actions": [
            {
                "action": type(action).__name__,
                "path": action.path,
                "sentence": action.sentence,
                "lost_offsets": [list(span) for span in action.lost],
            }
            for action in report.actions
        ],
        "partial": report.is_partial,
        "refusals": report.refusals,
        "error": report.error or None,
        "kept": report.kept or None,
        "clean": None if report.after is None else report.after.is_clean,
    }


def _summary(report: RepairReport) -> str:
    if not report.actions and not report.refusals:
        return "nothing to repair"
    if not report.actions:
        return "cannot be repaired in its present state"
    if any(isinstance(action, AcceptLoss) for action in report.actions):
        return "the journal is lost, and with it perhaps the last records of these replicas"
    if any(isinstance(action, RebuildMetadata) for action in report.actions):
        return "its last changes are lost"
    lost = [span for action in report.actions for span in action.lost]
    if not lost and any(isinstance(action, Reinstate) for action in report.actions):
        return "records that no other replica has may be lost"
    # Further repairs, or damage that cannot be repaired, may still lose records.
    return f"{describe_loss(lost)} are lost" if lost else "these repairs lose no records"
