"""Batches as compaction leaves them."""

from collections.abc import Container, Sequence
from dataclasses import replace

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log.cleaning.record_filter import with_gaps
from quorumlog.log.format.batch import SPARSE, Batch, Kind
from quorumlog.log.format.records import (
    encode_sparse_body,
    iterate_keyed,
)


def compacted(batches: Sequence[Batch], removed: Container[int]) -> list[Batch]:
    """Return ``batches`` without the records at the offsets ``removed``.

    Batches without records become gaps. Every third remains with an empty body, as the newest batch
    of a producer does.
    """
    return list(with_gaps((batch.header, _without(batch, removed)) for batch in batches))


def _without(batch: Batch, removed: Container[int]) -> Batch | None:
    header = batch.header
    if header.kind is Kind.GAP:
        return None
    kept = [
        (delta, encoded)
        for delta, _, _, encoded in iterate_keyed(header, batch.body)
        if header.base_offset + delta not in removed
    ]
    if len(kept) == header.record_count:
        return batch
    if not kept and header.index % 3:
        return None
    body = encode_sparse_body(kept)
    header = replace(header, body_crc=crc32c(body), body_length=len(body), codec=0, flags=SPARSE)
    return Batch(header, header.encode(), body)
