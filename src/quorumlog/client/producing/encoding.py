"""Encodes the records of a producer for the bodies of batches.

Many records of one call are split into chunks: encoded records of one partition that fit into one
batch.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import TypeVar, cast

from quorumlog._base.scalars import as_bytes
from quorumlog.client.routing.routes import Routes
from quorumlog.codec import Codec, encoded_item
from quorumlog.errors import InvalidArgument, RecordTooLarge
from quorumlog.log.format import loops
from quorumlog.log.format.batch import MAX_RECORDS_PER_BATCH
from quorumlog.log.format.records import record_data
from quorumlog.types import MAX_RECORD_BYTES, RecordLike, V
from quorumlog.types import ValueItem as ValueItem

T = TypeVar("T")


def encoded_items(
    codec: Codec[V] | None, items: Sequence[RecordLike | ValueItem[V]]
) -> Sequence[RecordLike]:
    """Return ``items`` with encoded values.

    Raises:
        InvalidArgument: the codec fails, or ``items`` is not a sequence.
    """
    if codec is not None:
        return [encoded_item(codec, item) for item in iterate(items)]
    if not isinstance(items, Collection):
        raise InvalidArgument(f"records must be a list of records, not {type(items).__name__}")
    return cast(Sequence[RecordLike], items)


def iterate(records: Iterable[T]) -> Iterator[T]:
    """Return an iterator over ``records``; raises InvalidArgument if they are not iterable."""
    try:
        return iter(records)
    except TypeError:
        raise InvalidArgument(f"records must be iterable, not {type(records).__name__}") from None


def key_of(item: RecordLike) -> bytes | None:
    """Return the key of ``item``. Raises InvalidArgument if it is not a record, or has an invalid
    key."""
    key = record_data(item).key
    if key is None or isinstance(key, bytes):
        return key
    return as_bytes("a key", key)


async def encode_within_limit(routes: Routes, topic: str, encode: Callable[[int], T]) -> T:
    """Return ``encode(limit_bytes)``, with the limit that the nodes have for a record.

    They are only asked for it if a record has more than ``MAX_RECORD_BYTES``.
    """
    try:
        return encode(MAX_RECORD_BYTES)
    except RecordTooLarge as error:
        size_bytes = error.size_bytes
    return encode(await routes.record_limit(topic, size_bytes))


class Chunk:
    """Encoded records of one partition, with their ``positions`` in the producer's call."""

    __slots__ = ("body", "positions")

    def __init__(self, body: bytes, positions: Sequence[int]) -> None:
        self.body = body
        self.positions = positions


def split_chunks(
    items: Sequence[RecordLike],
    positions: Sequence[int],
    batch_bytes: int,
    max_record_bytes: int = MAX_RECORD_BYTES,
) -> Iterator[Chunk]:
    """Encode ``items`` in chunks of at most ``batch_bytes``, or of one record.

    ``positions`` has the same length. If it is a range, so are the positions of each chunk, which
    saves a list.
    """
    bodies = loops.encoding.encode_bodies(
        items, max_record_bytes, batch_bytes, MAX_RECORDS_PER_BATCH
    )
    start = 0
    for body, count in bodies:
        yield Chunk(body, positions[start : start + count])
        start += count
