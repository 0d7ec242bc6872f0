"""The versions of the records of one key: 0, 1, 2 and so on.

The writer of the log assigns them when it appends a batch, and adds them to the body as the field
``key_versions`` of the protobuf message, behind the records. So the end of a log is enough to
rebuild the index, also after its beginning was deleted. Readers that do not know the field ignore
it.

The checksum of the producer is continued over the added field. So it still covers the records from
the producer to the consumer. A compressed body has to be compressed again, with a new checksum.
"""

from collections.abc import Iterable, Sequence

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import InvalidArgument
from quorumlog.log.format.batch import CODEC_NONE, MAX_BODY_BYTES, Batch, Draft
from quorumlog.log.format.compression import decompress, shrink, shrink_like
from quorumlog.log.format.indexed import KeyedRecord as KeyedRecord
from quorumlog.log.format.indexed import label_of as label_of
from quorumlog.log.format.loops import key_index
from quorumlog.log.format.records import encode_versions
from quorumlog.types import RECORD_ID as RECORD_ID
from quorumlog.types import Buffer


def versions_of(batch: Batch) -> tuple[list[KeyedRecord], tuple[int, ...]]:
    """The keyed records of a batch in the log, and their versions. No versions: the batch was
    appended without."""
    records, versions = key_index.keyed_records(decompress(batch.body, batch.header.codec))
    # Release 0.1 did not know the field, so it stored whatever a client put there.
    return records, versions if len(versions) == len(records) else ()


def remaining_versions(batch: Batch, kept: Iterable[tuple[int, bytes]]) -> bytes:
    """The field with the versions of the records that compaction keeps: their offset deltas come
    first in ``kept``. Empty if the batch has no versions."""
    records, versions = versions_of(batch)
    if not versions:
        return b""
    of_delta = {record.delta: each for record, each in zip(records, versions, strict=True)}
    return encode_versions([of_delta[delta] for delta, _ in kept if delta in of_delta])


def with_versions(
    draft: Draft, plain: Buffer, versions: Sequence[int], level: int | None = None
) -> Draft:
    """Add the versions of the keyed records to the body of ``draft``.

    Args:
        plain: the decompressed body.
        level: compress the body at this level. None: compress it as that of ``draft`` is.

    Raises:
        InvalidArgument: the body would be over the limit.
    """
    if not versions and level is None:
        return draft
    field = encode_versions(versions)
    body, codec = b"".join((plain, field)), CODEC_NONE
    if len(body) > MAX_BODY_BYTES:
        # Also if it becomes smaller, because readers limit the decompressed size.
        raise InvalidArgument(
            f"the batch has {len(body)} bytes with the versions of its keys, and the limit is "
            f"{MAX_BODY_BYTES}: split it"
        )
    if level is None and draft.codec == CODEC_NONE:
        body_crc = crc32c(field, draft.body_crc)
    else:
        body, codec = shrink_like(body, draft.codec) if level is None else shrink(body, level)
        body_crc = crc32c(body)
    return Draft(
        body,
        body_crc,
        draft.record_count,
        draft.kind,
        codec,
        draft.producer_id,
        draft.producer_epoch,
        draft.sequence,
        draft.flags,
    )
