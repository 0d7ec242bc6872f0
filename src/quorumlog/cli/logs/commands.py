"""``quorumlog log``: inspects and repairs logs on disk, and creates keys. It needs no server.

``quorumlog.log.inspection`` reads the files, and this module prints what it reports. A *finding* is
one flaw in one file. The commands exit with ``DAMAGED`` if damage is found, or is left after a
repair.
"""

import sys
import time
from dataclasses import asdict
from functools import partial
from io import TextIOWrapper
from typing import TYPE_CHECKING, Any, Final

import click

from quorumlog._base.runtime.system import expand_home
from quorumlog.cli.connect import CliContext, pass_context
from quorumlog.cli.output import plural, print_json, print_note, print_table

if TYPE_CHECKING:
    from quorumlog.log.backup.left_out import LeftOut
    from quorumlog.log.inspection.damage import Finding, Span
    from quorumlog.log.inspection.log_report import LogReport
    from quorumlog.log.inspection.repair import RepairReport
    from quorumlog.log.segments.key_ring import KeyRing

PROGRESS_INTERVAL_S: Final = 0.2
DAMAGED: Final = 1

_MIB: Final = 1024 * 1024


def _as_json(context: click.Context, parameter: click.Parameter, value: bool) -> None:
    context.ensure_object(CliContext).json = value


json_option = click.option(
    "--json", is_flag=True, expose_value=False, callback=_as_json, help="Print JSON."
)
keys_option = click.option(
    "--keys", metavar="FILE", help="Read encrypted segments with this key file."
)
directory_argument = click.argument(
    "directory",
    metavar="DIR",
    callback=lambda context, parameter, value: expand_home("DIR", value),
)


@click.group()
def log() -> None:
    """Inspect and repair logs on disk. No server is needed."""
    if isinstance(sys.stdout, TextIOWrapper):
        # File names may contain invalid UTF-8.
        sys.stdout.reconfigure(errors="backslashreplace")


@log.command()
@directory_argument
@keys_option
@click.option(
    "--fast", is_flag=True, help="Check only checksums and order, not the contents of records."
)
@json_option
@pass_context
def verify(context: CliContext, directory: str, keys: str | None, fast: bool) -> int:
    """Check DIR for corruption, without changing anything.

    DIR is a log or contains logs, as a node's data directory does. A node or a backup is also
    checked for missing files. A log in use is checked up to its last sync. Records in object
    storage are listed, not checked. Exits with 1 if anything is corrupt or missing.
    """
    from quorumlog._base.runtime.system import SystemClock, SystemDisk
    from quorumlog.backups.one_replica import uploaded_records
    from quorumlog.backups.verifying import verify_directory
    from quorumlog.log.backup.kinds import check_verifiable

    check_verifiable(SystemDisk(), directory, expects_cluster=False)
    ring = ring_of(keys)
    with Meter() as meter:
        reports = verify_directory(
            SystemDisk(),
            directory,
            SystemClock(),
            ring=ring,
            with_records=not fast,
            progress=meter.add,
        )
    unchecked = [
        records
        for report in reports
        for records in uploaded_records(report.directory, report.start_offset, ring)
    ]
    if context.json:
        is_clean = all(report.is_clean for report in reports)
        not_checked = [asdict(records) for records in unchecked]
        print_json({"clean": is_clean, "logs": _documents(reports), "not_checked": not_checked})
    else:
        _print_reports(reports, ring)
        for each in unchecked:
            print(f"not checked: {each}")
    return 0 if all(report.is_clean for report in reports) else DAMAGED


@log.command()
@directory_argument
@click.option(
    "--from",
    "start_offset",
    type=click.IntRange(0),
    default=0,
    metavar="OFFSET",
    help="Begin at this offset.",
)
@click.option("--count", type=click.IntRange(1), metavar="N", help="Print at most N.")
@click.option("--batches/--records", default=True, help="What to print.  [default: batches]")
@keys_option
@json_option
@pass_context
def dump(
    context: CliContext,
    directory: str,
    start_offset: int,
    count: int | None,
    batches: bool,
    keys: str | None,
) -> int:
    """Print the batches or records of the log in DIR.

    It continues past corrupt data.
    """
    from quorumlog._base.runtime.system import SystemDisk
    from quorumlog.backups.one_replica import listed_records
    from quorumlog.cli.logs.dump_lines import print_dump
    from quorumlog.log.inspection.dump import dump as dump_log

    ring = ring_of(keys)
    read_items = partial(dump_log, SystemDisk(), directory, start_offset, ring, with_journal=True)
    is_intact = print_dump(
        read_items, start_offset, count, with_records=not batches, as_json=context.json
    )
    for records in listed_records(directory, ring):
        if start_offset < records.end_offset:
            print(f"not shown: {records}", file=sys.stderr)
    return 0 if is_intact else DAMAGED


@log.command()
@directory_argument
@click.option("--yes", is_flag=True, help="Perform the repair instead of only showing it.")
@click.option(
    "--last-resort",
    is_flag=True,
    help="Also repair replicas that have peers, and lost metadata. Only if no node has an intact "
    "copy.",
)
@keys_option
@json_option
@pass_context
def repair(
    context: CliContext, directory: str, yes: bool, last_resort: bool, keys: str | None
) -> int:
    """Show how to repair corruption in DIR, or repair it with --yes.

    DIR is as for `verify`, and must not be in use. Offsets never change: unreadable records become
    a gap. Removed or overwritten data is kept in DIR/removed-TIME. Exits with 0 if no corruption is
    left.
    """
    from quorumlog._base.runtime.system import SystemClock, SystemDisk
    from quorumlog.backups.one_replica import unlisted_records
    from quorumlog.cli.logs.repair_lines import document_of, notes_on_transactions, print_repair
    from quorumlog.errors import StorageError
    from quorumlog.log.inspection.repair import RepairReport
    from quorumlog.log.repair_command import LAST_RESORT, repair_command
    from quorumlog.server.node.repair.directory import DirectoryRepair

    disk = SystemDisk()
    ring = ring_of(keys)
    work = DirectoryRepair(disk, SystemClock(), ring, directory, is_last_resort=last_resort)
    reports: list[RepairReport] = []

    def add(report: RepairReport) -> None:
        reports.append(report)
        notes = notes_on_transactions(disk, report)
        if not context.json:
            print_repair(report, is_done=yes, may_abort=bool(notes))
        for note in notes:
            print_note(note, context.json)

    unlisted: list[LeftOut] = []
    for path in work.paths:
        try:
            found = [] if path in work.missing else unlisted_records(path, ring)
            for records in found:
                print_note(
                    f"{records}. Without these commands, a node cannot read them", context.json
                )
            unlisted += found
            report = work.repair_log(path, is_done=yes)
        except StorageError as error:
            if len(work.paths) == 1:
                raise
            # Continue with the other logs, and report all results.
            report = RepairReport(path, error=str(error))
        add(report)
    # After the logs, because they must open to get the batches of a journal.
    for report in work.repair_journals(is_done=yes):
        add(report)
    if context.json:
        logs = [document_of(report) for report in reports]
        print_json(
            {"done": yes, "logs": logs, "left_out": [asdict(records) for records in unlisted]}
        )
    elif not yes and any(report.actions for report in reports):
        flags = (LAST_RESORT, "--yes") if last_resort else ("--yes",)
        print(f"nothing was changed: {repair_command(directory, ring, *flags)} carries it out")
    damaged = {report.directory for report in reports if report.actions}
    has_lost_objects = any(records.partition in damaged for records in unlisted)
    return 0 if all(map(is_repaired, reports)) and not has_lost_objects else DAMAGED


def is_repaired(report: "RepairReport") -> bool:
    """Return whether the log has no damage, or none that is left."""
    if report.error:
        return False
    if report.after is not None:
        return report.after.is_clean
    return not report.actions and not report.refusals


@log.command("new-key")
@click.argument("file")
@click.argument("name", required=False)
def new_key(file: str, name: str | None) -> None:
    """Add an encryption key to FILE, and make it the active key.

    FILE is created if necessary. NAME defaults to today's date and a random suffix. Only new
    segments use the new key: remove an old key only when no segment or backup needs it.
    """
    from datetime import UTC, datetime

    from quorumlog.log.segments.key_ring import write_new_key

    made = write_new_key(file, name, datetime.now(UTC).date())
    print(f"{file}: new key {made}, active now; keep a copy of the file in another place")


class Meter:
    """Shows on a terminal how much data was read."""

    def __init__(self) -> None:
        self._size_bytes = 0
        self._is_shown = sys.stderr.isatty()
        self._started_s = self._due_s = time.monotonic()

    def add(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        now_s = time.monotonic()
        if self._is_shown and now_s >= self._due_s:
            rate = self._size_bytes / _MIB / max(now_s - self._started_s, 0.001)
            line = f"\r{self._size_bytes / _MIB:,.0f} MiB read, {rate:,.0f} MiB/s "
            print(line, end="", file=sys.stderr, flush=True)
            self._due_s = now_s + PROGRESS_INTERVAL_S

    def __enter__(self) -> "Meter":
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_shown:
            print("\r\033[K", end="", file=sys.stderr, flush=True)


def ring_of(keys: str | None) -> "KeyRing | None":
    from quorumlog.log.segments.key_ring import KeyRing

    return None if keys is None else KeyRing.load(keys)


def finding_document(finding: "Finding") -> dict[str, Any]:
    return {
        "severity": finding.severity,
        "flaw": finding.flaw,
        "file": finding.file,
        "position": finding.position,  # a byte position
        "expected": finding.expected,
        "found": finding.found,
        "indexes": _span(finding.indexes),
        "offsets": _span(finding.offsets),
        "advice": finding.advice,
    }


def _span(span: "Span | None") -> list[int | None] | None:
    return None if span is None else [span.start, span.end]


def _documents(reports: "list[LogReport]") -> list[dict[str, Any]]:
    return [
        {
            "directory": report.directory,
            "clean": report.is_clean,
            "open": report.is_open,
            "replica": report.is_replica,
            "closed_cleanly": report.was_closed,
            "segments": report.segments,
            "size_bytes": report.size_bytes,
            "batches": report.counts.batches,
            "batches_not_decoded": report.counts.unchecked,
            "batches_in_journal": report.journaled_batches,
            "start_offset": report.start_offset,
            "end_offset": report.end_offset,
            "start_index": report.start_index,
            "next_index": report.next_index,
            "findings": [finding_document(finding) for finding in report.findings],
            "findings_dropped": report.dropped,
        }
        for report in reports
    ]


def _print_reports(reports: "list[LogReport]", ring: "KeyRing | None") -> None:
    from quorumlog.log.repair_command import repair_command

    print_table(
        ["LOG", "STATE", "SEGMENTS", "BATCHES", "OFFSETS", "MIB", ""],
        [
            [
                report.directory,
                "clean" if report.is_clean else _worst(report),
                report.segments,
                report.counts.batches,
                f"[{report.start_offset}, {report.end_offset})",
                f"{report.size_bytes / _MIB:,.1f}",
                _remark(report),
            ]
            for report in reports
        ],
    )
    for report in reports:
        for finding in report.findings:
            print(f"{finding.severity}: {finding.flaw}: {finding}")
            if finding.advice:
                print(f"  {finding.advice}")
        if report.dropped:
            print(f"{report.directory}: and {plural(report.dropped, 'finding')} more")
    for report in reports:
        flaws = {it.flaw for it in report.findings if it.severity != "note" and not it.advice}
        if flaws - {"locked"}:
            print(f"{repair_command(report.directory, ring)} shows the possible repairs")


def _remark(report: "LogReport") -> str:
    remarks = []
    if report.is_open:
        remarks.append("in use: checked up to the last synced byte")
    if report.journaled_batches:
        remarks.append(f"batches that are only in the journal: {report.journaled_batches}")
    return "; ".join(remarks)


def _worst(report: "LogReport") -> str:
    severities = {finding.severity for finding in report.findings}
    return "damaged" if "damage" in severities else "repairable"
