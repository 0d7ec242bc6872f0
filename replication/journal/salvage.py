"""Reads what is left of a lost journal."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

from quorumlog._base.ports import Disk
from quorumlog.errors import ProtocolError, UnusableDirectory
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.inspection.dump import DumpedBatch, dump
from quorumlog.log.journal.entries import Entry, entries_of
from quorumlog.types import RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing


def readable_batches(
    disk: Disk, journals: Iterable[str], keys: "KeyRing | None"
) -> dict[RaftGroupId, list[Batch]]:
    """The batches in the intact writes of ``journals``, also in those after the damage. Blocks."""
    batches: dict[RaftGroupId, list[Batch]] = {}
    for journal in journals:
        for entry in _readable_entries(disk, journal, keys):
            batches.setdefault(entry.group, []).append(entry.batch)
    return batches


def _readable_entries(disk: Disk, journal: str, keys: "KeyRing | None") -> Iterator[Entry]:
    with suppress(UnusableDirectory):  # the journal is missing
        for item in dump(disk, journal, ring=keys):
            found = item.plain if isinstance(item, DumpedBatch) else None
            if found is not None and found.header.kind is Kind.COMMAND:
                with suppress(ProtocolError):
                    yield from entries_of(found.body)
