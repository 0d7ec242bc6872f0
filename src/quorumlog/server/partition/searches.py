"""Answers a fetch with a search from the key index of a replica (``log/key_index/search.py``).

Each record that is found becomes a batch of its own. To a client, the response looks like a part of
a compacted log. Whatever is unusual is left to a scan, so both have the same errors.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.varints import varint
from quorumlog.errors import QuorumlogError, Unavailable
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import BatchHeader
from quorumlog.log.format.records import encode_versions
from quorumlog.log.key_index.reading import EncodedRecord, PageReader
from quorumlog.log.key_index.search import LOCAL_COST, Hits, Search, plan
from quorumlog.server.partition.key_index import PartitionKeyIndex
from quorumlog.server.partition.key_reads import read_records
from quorumlog.server.partition.scans import Scans
from quorumlog.server.partition.uploaded import start_of
from quorumlog.types import Index, Offset, Term

_BUCKET_COST: Final = 256
"""As ``LOCAL_COST``. A scan of the bucket downloads ahead, and many blocks with one request."""

_STEP_S: Final = 0.25
"""After this time, a fetch reads no more records. Each of thousands may wait for the disk."""


class Searched(NamedTuple):
    """The batches of the records before the offset ``end``. None: scan up to there."""

    data: bytes | None
    end: int
    record_count: int = 0


def searchable(offsets: range, losses: Sequence[range]) -> range:
    """The part of ``offsets`` before the next loss. A client recognizes a loss by passing it in
    one step, as a scan does."""
    starts = [loss.start for loss in losses if loss.stop > offsets.start]
    return range(offsets.start, min([offsets.stop, *starts]))


async def search_step(
    index: PartitionKeyIndex,
    scans: Scans,
    search: Search,
    offsets: range,
    max_bytes: int,
    wanted: ReadFilter | None,
) -> Searched:
    """Search a first part of ``offsets``, which are committed.

    Raises:
        Unavailable: the bucket fails or is slow.
    """
    cost, local_start = LOCAL_COST, index.replica.log.start_offset
    if offsets.start < local_start:
        cost, offsets = _BUCKET_COST, range(offsets.start, min(offsets.stop, local_start))
    found = None
    if len(offsets) >= LOCAL_COST:
        found = await scans.in_turn(partial(plan, index.find, search, offsets, max_bytes, cost))
    if found is None:
        return Searched(None, offsets.start)
    scan = Searched(None, found.searched.stop)
    # The index omits what retention has deleted meanwhile, which must be an error.
    if found.offsets is None or offsets.start < start_of(index.replica):
        return scan
    try:
        return await _read(index, Hits(found.offsets, found.searched.stop, max_bytes, wanted))
    except Unavailable:
        raise  # a scan would wait for the bucket again
    except QuorumlogError:
        return scan


async def _read(index: PartitionKeyIndex, hits: Hits) -> Searched:
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + _STEP_S
    batches: list[bytes] = []
    while entries := hits.next_entries():
        page = PageReader(entries)
        await read_records(index, page)
        hits.add(page.records, page.count)
        batches += map(_batch_of, hits.records[len(batches) :])
        await defer_if_long(Work.READ)
        if now_s() >= deadline_s:
            break
    return Searched(b"".join(batches), hits.next_offset, len(batches))


def _batch_of(record: EncodedRecord) -> bytes:
    """Readers use neither the index nor the term of a batch."""
    message, offset, timestamp_ms, version = record
    versions = encode_versions([version]) if version >= 0 else b""
    body = b"".join((b"\x0a", varint(len(message)), message, versions))
    place = Index(0), Term(0), Offset(offset)
    return BatchHeader(crc32c(body), len(body), 1, *place, timestamp_ms).encode() + body
