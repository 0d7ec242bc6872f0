"""Continues the import of a file whose old rows now give other records.

A new row can change the type of a CSV column, release 0.3 has left out rows of empty cells, and
releases up to 0.5 have kept the carriage returns of plain lines. The hash of the progress then
differs, although the imported rows are still at the start of the file.

A *reading* is one way to turn the rows into records. :mod:`.import_run` calls :func:`reinterpret`
after it has checked the file, for each earlier import that the command may continue.
"""

import hashlib
import sys
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from quorumlog.cli.files.csv.history import EarlierReading, earlier_readings
from quorumlog.cli.files.lines import read_lines
from quorumlog.cli.files.rows import Block, ReadOptions
from quorumlog.cli.files.source import Source
from quorumlog.cli.records.file_check import CheckedFile, digests_of, hashed
from quorumlog.cli.records.import_history import Progress
from quorumlog.log.format.records import encode_record, record_data


class Reinterpretation(NamedTuple):
    """An earlier reading that has given the imported records.

    Attributes:
        covered: how many of the present records come from the imported rows.
        change: tells the user how the two readings differ.
    """

    covered: int
    change: str


def reinterpret(
    file: CheckedFile,
    source: Source,
    format: str,
    options: ReadOptions,
    partition: int | None,
    progress: Progress,
) -> Reinterpretation | None:
    """Find the earlier reading whose first records have the hash of ``progress``.

    None: the present reading has that hash itself, or no earlier one has it. ``partition`` is the
    value of ``--partition``, which is part of the hash.
    """
    if progress.digest in digests_of(file.blocks(), {progress.records}).values():
        return None
    readings: Iterable[EarlierReading]
    if format == "csv":
        readings = earlier_readings(source, options, progress.records)
    else:
        change = "the records that were imported before have a byte order mark or carriage returns"
        exact = replace(options, format="lines", encoding=None)
        readings = [EarlierReading(read_lines(source, exact), change)]
    for reading in readings:
        last_line = _last_imported_line(reading.blocks, partition, progress)
        if last_line is not None:
            covered = sum(line <= last_line for line in file.numbers())
            return Reinterpretation(covered, reading.change)
    return None


def _last_imported_line(
    blocks: Iterable[Block], partition: int | None, progress: Progress
) -> int | None:
    """Return the line of the last record of ``progress``. None: ``blocks`` do not begin with its
    records."""
    digest, count = hashlib.sha256(), 0
    for block in blocks:
        for line, record in zip(block.numbers, block.records, strict=True):
            # No limit, because a record that was too large only has to give another hash.
            digest.update(hashed(encode_record(record_data(record), sys.maxsize), partition))
            count += 1
            if count == progress.records:
                return line if digest.hexdigest() == progress.digest else None
    return None
