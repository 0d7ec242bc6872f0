"""Reads bytes as ``quorumlog produce`` does, without a node."""

import io
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from quorumlog.cli.files.formats import format_of, read
from quorumlog.cli.files.rows import ReadOptions
from quorumlog.cli.files.source import Source
from quorumlog.errors import InvalidArgument
from quorumlog.log.format.records import record_data
from quorumlog.types import RecordData


def records_in(
    data: bytes,
    notify: Callable[[str], None] = lambda note: None,
    is_file: bool = False,
    **given: Any,
) -> list[RecordData]:
    options = ReadOptions(**given)
    with ExitStack() as cleanup:
        source = Source(io.BytesIO(data), cleanup)
        format = format_of(source, options, notify)
        if format == "csv" or is_file:
            source.store()
        records = []
        for block in read(source, format, options, notify):
            if block.bad_rows:
                raise InvalidArgument(block.bad_rows[0].reason)
            records += map(record_data, block.records)
        return records
