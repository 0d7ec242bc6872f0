"""Decodes small batches as pages (``page.py``), for readers that have verified them already."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.format.records import decode_records
from quorumlog.types import Record

_GROUP_RECORDS: Final = 128
"""Decoding these takes about half a millisecond, so an event loop can do it in one step."""


def groups_of(batches: Iterable[Batch]) -> list[list[Batch]]:
    """The RECORDS batches in their order, grouped for :func:`decode_group`. A batch that is large,
    or has a codec or a flag, is alone in its group."""
    groups: list[list[Batch]] = []
    room = 0
    for batch in batches:
        header = batch.header
        if header.kind is Kind.RECORDS:
            count = _GROUP_RECORDS if header.codec or header.flags else header.record_count
            if count > room or not groups:
                groups.append([])
                room = _GROUP_RECORDS
            groups[-1].append(batch)
            room -= count
    return groups


def decode_group(group: Sequence[Batch], start: int) -> Iterator[Record]:
    """The records of ``group`` from offset ``start`` on. Errors as ``decode_records``."""
    last = group[-1]
    if len(group) == 1:
        return decode_records(last.header, last.body, start)
    # Opening a log imports this module, and many programs only append.
    from quorumlog.log.format.page import Page
    from quorumlog.log.format.record_columns import RecordColumns

    return RecordColumns(Page.of_batches(group, last.header.next_offset).joined(start)).records()
