"""``quorumlog produce``: appends the lines or rows of files as records.

Plain lines, and JSON from a pipe, are appended as they come (``sending.py``). Everything else is an
import, which checks all its files before it appends (``import_run.py``). Several files, and the
options ``--resume``, ``--dry-run`` and ``--store-rejects``, make an import of those two kinds too.

Scripts rely on plain lines being appended at each run, so by default no progress is stored for
them. An import reads a pipe to its end first, so it appends nothing while the pipe is open.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import fields, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from quorumlog.cli.connect import (
    CliContext,
    Interrupted,
    fencing_token_option,
    pass_context,
    record_options,
    with_client,
)
from quorumlog.cli.files.rows import ReadOptions
from quorumlog.cli.output import plural, print_error, print_json, print_note
from quorumlog.cli.records.file_options import check_options_apply, file_options
from quorumlog.cli.records.produce_request import Request
from quorumlog.cli.records.progress import ImportTally, Progress, Tally
from quorumlog.errors import PartitionOutOfRange, PermissionDenied, QuorumlogError

if TYPE_CHECKING:
    from quorumlog.cli.files.importing.parts import InputFile
    from quorumlog.cli.files.source import Source
    from quorumlog.client.client import AsyncClient


@click.command()
@click.argument("topic")
@click.argument(
    "paths", metavar="[FILE]...", nargs=-1, type=click.Path(exists=True, allow_dash=True)
)
@file_options
@click.option(
    "--dry-run",
    is_flag=True,
    help="Only validate the files, and show their columns, first records and record count.",
)
@click.option(
    "--store-rejects",
    type=click.Path(dir_okay=False),
    metavar="FILE",
    help="Add the rows that cannot be imported to this file, and import the others.",
)
@click.option(
    "--resume/--no-resume",
    default=None,
    help="Save progress, so that a rerun skips the imported records. [default: except for lines, "
    "and for JSON from a pipe]",
)
@click.option("--again", is_flag=True, help="Import a finished or changed file from its start.")
@click.option(
    "--skip-records",
    type=click.IntRange(0),
    default=0,
    metavar="N",
    help="Import a changed file without its first N records, which the topic has already.",
)
@click.option(
    "--snapshot",
    is_flag=True,
    help="Append all rows of a new file, even if it shares many with an imported file.",
)
@click.option(
    "--last-line",
    type=click.Choice(["import", "skip"]),
    help="For a last line without a newline. import: the file is complete. skip: it is growing, so "
    "leave the line for the next import. [default: refuse a line that may be cut off]",
)
@click.option(
    "--partition", type=click.IntRange(0), metavar="N", help="Append all records to this partition."
)
@click.option(
    "--compression",
    type=click.Choice(["zstd"]),
    help="Compress batches, if that makes them smaller.",
)
@fencing_token_option
@record_options
@pass_context
def produce(context: CliContext, /, paths: tuple[str, ...], **given: Any) -> int:
    """Append lines or rows from files or stdin to a topic.

    By default, each line of plain text is a record. The format is detected for Parquet, for
    compressed files (gzip, bz2, xz, zstd, zip), and with an option such as --key-field. A directory
    is read as one Parquet dataset. All rows are validated before the first is appended, except for
    plain lines and piped JSON.

    Each record is stored exactly once, even if nodes fail. A failed or interrupted command prints
    how many records were acknowledged. Run it again to resume an import.
    """
    # The options that say how to read a file become `ReadOptions`, and the others the `Request`.
    reading = {
        field.name: given.pop(field.name) for field in fields(ReadOptions) if field.name in given
    }
    command = _Command(Request(context, ReadOptions(**reading), **given))
    try:
        with ExitStack() as cleanup:
            command.run(paths, cleanup)
    except (Interrupted, KeyboardInterrupt):
        command.report_failure("interrupted", "INTERRUPTED")
        return 130
    except QuorumlogError as error:
        command.report_failure(command.explained(error), error.reason)
        return 1
    except OSError as error:
        command.report_failure(str(error), "OS_ERROR")
        return 1
    return 0


class _Command:
    """One run of ``quorumlog produce``. It chooses how the files are appended, and reports the
    result."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._format = "lines"
        self._tally: Tally | ImportTally = Tally()
        """Counts the acknowledged records, so that a failure can report them too."""

    def run(self, paths: tuple[str, ...], cleanup: ExitStack) -> None:
        # Imported here, because every other command would start more slowly.
        from quorumlog.cli.files.importing.parts import STDIN, input_files, opened

        files = input_files(paths or [STDIN])
        first = opened(files[0], cleanup)
        self._choose_format(files, first)
        request = self._request
        resumes = request.resumes(self._format, first.is_pipe)
        request.check(resumes, [file.name for file in files])
        can_stream = len(files) == 1 and (
            self._format == "lines" or (first.is_pipe and self._format in ("json", "jsonl"))
        )
        needs_check = request.dry_run or request.store_rejects or request.last_line == "skip"
        if can_stream and not (resumes or needs_check):
            self._stream(first)
        else:
            self._import(files, first, resumes)

    def _choose_format(self, files: "list[InputFile]", first: "Source") -> None:
        """The first file decides the format."""
        from quorumlog.cli.files.formats import format_of

        request = self._request
        if any(file.directory is not None for file in files):
            if request.reading.format not in (None, "parquet"):
                raise click.UsageError(
                    "a directory is read as Parquet: pass other files by name, as in DIRECTORY/*"
                )
            request = replace(request, reading=replace(request.reading, format="parquet"))
        # Scripts read stderr of `--json` with lines as one error, so they get no hint.
        hint = None if request.context.json else partial(print_note, as_json=False)
        self._format = format_of(first, request.reading, hint)
        check_options_apply(self._format)
        self._request = request

    def _stream(self, source: "Source") -> None:
        """Append the records while they are read, without a check in advance or stored progress."""
        from quorumlog.cli.files.formats import read
        from quorumlog.cli.files.importing.growth import may_be_cut_off
        from quorumlog.cli.records.sending import send

        request = self._request
        tally = self._tally = self._new_tally()
        notify = request.notifier()
        if not source.is_pipe:
            last_line = request.last_line_of(source, self._format, notify, resumes=False)
            if last_line is not None and last_line.is_in_doubt:
                raise may_be_cut_off()
        blocks = read(source, self._format, request.reading_of({}), notify)

        async def work(client: "AsyncClient") -> None:
            with Progress(tally, source):
                await send(client, request, blocks, source.is_pipe, tally)

        with_client(request.context, work)
        self._report_success(rejected=0, waiting=[])

    def _import(self, files: "list[InputFile]", first: "Source", resumes: bool) -> None:
        """Check all files, and then append them. With ``resumes``, the progress is stored, so
        that a repeated command continues."""
        from quorumlog.cli.records.import_run import ImportRun

        self._tally = ImportTally(len(files)) if resumes else self._new_tally()
        # A pipe is copied to a temporary file, because an import reads its input before it appends.
        # That is done before the event loop, in which Ctrl-C would not end the wait for a pipe.
        first.store()
        run = ImportRun(self._request, self._format, files, first, self._tally)
        with_client(self._request.context, run.run)
        if not self._request.dry_run:
            self._report_success(run.rejected, run.waiting)

    def _new_tally(self) -> Tally:
        return Tally("line" if self._format == "lines" else "record")

    def _report_success(self, rejected: int, waiting: Sequence[str]) -> None:
        """Print the result. ``rejected`` is the number of rows that ``--store-rejects`` has set
        aside. ``waiting`` names the files whose half-written last line is left for the next import.
        """
        request, tally = self._request, self._tally
        if request.context.json:
            result = {"topic": request.topic, **tally.summary()}
            if request.store_rejects:
                result["rejected"] = rejected
            if waiting:
                result["waiting"] = waiting
            print_json(result)
            return
        print(f"{tally.acknowledged:,} records acknowledged in topic {request.topic}")
        for line in tally.details():
            print(line)
        if rejected:
            print(f"{plural(rejected, 'row')} set aside in {request.store_rejects}")
        for name in waiting:
            print(f"the last line of {name} is not imported: the file is growing, or was cut off")

    def explained(self, error: QuorumlogError) -> str:
        """Return the message of ``error``, with the advice that only this command can give."""
        has_own_partitions = self._format == "json" and self._request.partition is None
        if isinstance(error, PartitionOutOfRange) and has_own_partitions:
            return f"{error}: add partitions to the topic, or pass --repartition"
        if isinstance(error, PermissionDenied) and error.operation == "describe":
            # The first call needs only `describe`, which would not be enough for the next one.
            return f"{error}: the command needs `write` on {error.resource}"
        return str(error)

    def report_failure(self, message: str, reason: str) -> None:
        tally = self._tally
        print_error(
            f"{message}; {tally.sentence()}", reason, tally.summary(), self._request.context.json
        )
