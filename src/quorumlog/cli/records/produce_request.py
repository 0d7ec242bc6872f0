"""The arguments of ``quorumlog produce``, and which of them go together.

An import *resumes* if it stores its progress in the cluster, so that a repeated command skips the
records that were imported already.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING

import click

from quorumlog.cli.connect import CliContext
from quorumlog.cli.files.rows import Notify, ReadOptions
from quorumlog.cli.output import print_note

if TYPE_CHECKING:
    from quorumlog.cli.files.importing.growth import LastLine
    from quorumlog.cli.files.source import Source


@dataclass(frozen=True, slots=True)
class Request:
    """The arguments of one command. ``reading`` has the options that say how to read. Each later
    field is one option.

    Attributes:
        store_rejects: the file that gets the rows which cannot become records.
        resume: None if neither --resume nor --no-resume was given.
        again: import a finished or changed file from its start.
        skip_records: leave out this number of first records, which the topic has already.
        snapshot: a new file may share rows with files that are wholly imported.
        last_line: ``import`` or ``skip``, for a last line without a newline. None if not given.
    """

    context: CliContext
    reading: ReadOptions
    topic: str
    dry_run: bool
    store_rejects: str | None
    resume: bool | None
    again: bool
    skip_records: int
    snapshot: bool
    last_line: str | None
    partition: int | None
    compression: str | None
    fencing_token: int | None

    def resumes(self, format: str, is_pipe: bool) -> bool:
        """Whether the command stores its progress. By default it does, except for plain lines, and
        for JSON from a pipe. ``format`` and ``is_pipe`` describe the first input."""
        if self.resume is not None:
            return self.resume
        if self.again or self.skip_records or self.snapshot or format in ("csv", "parquet"):
            return True
        return format != "lines" and not is_pipe

    def check(self, resumes: bool, files: Sequence[str]) -> None:
        """Raise UsageError for options that contradict each other, or the ``files``."""
        if resumes and (self.compression or self.fencing_token):
            raise click.UsageError(
                "an import that stores its progress cannot use --compression or --fencing-token: "
                "omit them, or pass --no-resume"
            )
        if self.skip_records and (self.again or not resumes or len(files) > 1):
            raise click.UsageError(
                "--skip-records needs exactly one file, and neither --again nor --no-resume"
            )
        if self.store_rejects and os.path.realpath(self.store_rejects) in map(
            os.path.realpath, files
        ):
            raise click.UsageError("--store-rejects must not name a file that is imported")

    def reading_of(self, path_columns: Mapping[str, str | int | None]) -> ReadOptions:
        """Return the options for the reader of a file with these columns in its path.

        A directory of Parquet files can have columns in the names of subdirectories, as in
        ``year=2024/``.
        """
        # `--partition` replaces the partitions that the file has.
        repartition = self.reading.repartition or self.partition is not None
        return replace(self.reading, repartition=repartition, path_columns=path_columns)

    def last_line_of(
        self, source: "Source", format: str, notify: Notify, *, resumes: bool
    ) -> "LastLine | None":
        """Return None for an input whose end needs no check: Parquet and compressed files mark
        it, and plain lines from a pipe end where their program ends them, as ``printf`` does."""
        # Imported here, because every other command would start more slowly.
        from quorumlog.cli.files.importing.growth import LastLine

        if source.compression or format == "parquet":
            return None
        if format == "lines" and source.was_pipe and self.last_line != "skip":
            return None
        return LastLine(source, format, self.reading, self.last_line, notify, resumes=resumes)

    def notifier(self) -> Notify:
        """Return a function that prints each note only once."""
        return cache(partial(print_note, as_json=self.context.json))
