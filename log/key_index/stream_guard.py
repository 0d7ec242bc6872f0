"""Refuses a tombstone that would delete the stream of an event store, unless that store wrote it.

A tombstone hides all earlier records of its key. That is what a plain keyed log wants. But the
store's own deletion also tells subscribers and removes snapshots, and a producer that was given the
wrong topic means no deletion at all.

No setting says that a log is an event store, so the oldest and the newest record of the key decide.
They are read only for an append that has such a tombstone, and never in an event loop.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, starmap
from operator import attrgetter
from typing import Final

from quorumlog._base.runtime.cached_reads import WouldBlock, may_block
from quorumlog.errors import InvalidArgument, OffsetOutOfRange
from quorumlog.log.format.indexed import CODEC, DELETION_TYPE, TYPE, Entry, KeyedRecord, label_of
from quorumlog.log.key_index.reading import decoded, read_entries
from quorumlog.log.key_index.recent import Newest, RecentKeys
from quorumlog.types import RECORD_ID, VersionedRecord

Uploaded = Mapping[int, VersionedRecord | None]
"""Records from object storage, by their offsets. None: it is removed."""

_DELETION_LABEL: Final = label_of(TYPE, DELETION_TYPE)
_IS_TOMBSTONE: Final = attrgetter("is_tombstone")


class UploadsNeeded(Exception):
    """The check needs the records at ``offsets``, which only object storage has."""

    def __init__(self, offsets: Sequence[int]) -> None:
        super().__init__(offsets)
        self.offsets = offsets


def is_of_a_store(record: VersionedRecord) -> bool:
    """Whether ``record`` has all headers of an event, or deletes a stream."""
    headers = record.headers
    is_typed = CODEC in headers or headers.get(TYPE) == DELETION_TYPE
    return is_typed and TYPE in headers and RECORD_ID in headers


def plainly_deleted(records: Sequence[KeyedRecord]) -> list[bytes]:
    """The keys of the tombstones that are not deletions by an event store."""
    return [
        record.key
        for record in filter(_IS_TOMBSTONE, records)
        if not (record.record_id and _DELETION_LABEL in record.labels)
    ]


def check_no_streams(
    recent: RecentKeys, keys: Sequence[bytes], newest: Newest, uploaded: Uploaded
) -> None:
    """Raise InvalidArgument if one of ``keys`` is a stream. For a query of ``RecentKeys.ask``.

    Raises:
        WouldBlock: in an event loop.
        UploadsNeeded: repeat the check with these records in ``uploaded``.
    """
    entries: dict[int, Entry] = {}
    for key in keys:
        last = recent.newest(key, newest)
        if last is None or last.is_tombstone:
            continue  # there is nothing to delete
        if not may_block():
            raise WouldBlock
        entries |= {entry.offset: entry for entry in (recent.oldest(key) or last, last)}
    for record in _records_of(recent, [entries[offset] for offset in sorted(entries)], uploaded):
        if is_of_a_store(record):
            stream = (record.key or b"").decode(errors="replace")
            raise InvalidArgument(
                f"the key {stream!r} is a stream of an event store, and a tombstone would delete "
                "all its events: write this record to another topic, or call `delete` of the store"
            )


def _records_of(
    recent: RecentKeys, entries: Sequence[Entry], uploaded: Uploaded
) -> Iterator[VersionedRecord]:
    yield from filter(None, uploaded.values())
    while True:
        local_start = recent.log.start_offset
        local = [entry for entry in entries if entry.offset >= local_start]
        try:
            yield from starmap(decoded, chain.from_iterable(read_entries(recent.log, local)))
            break
        except OffsetOutOfRange:
            if recent.log.start_offset == local_start:
                raise
    in_bucket = range(recent.index.start_offset, local_start)
    offsets = [entry.offset for entry in entries if entry.offset in in_bucket]
    if missing := [offset for offset in offsets if offset not in uploaded]:
        raise UploadsNeeded(missing)
