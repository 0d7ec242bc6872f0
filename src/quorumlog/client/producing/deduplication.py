"""Implements ``AsyncClient.append_once``.

Each topic has a table with the message ids of its window. One transaction requires that the ids of
a batch are absent, stores them with a time to live, and appends the records. The value of an id is
a digest of its record. Clients before release 0.9 store an empty value, which matches any record.
"""

import hashlib
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from quorumlog._base.runtime import checks
from quorumlog.client.producing.encoding import encode_within_limit
from quorumlog.client.tables import ClusterTable, TableCalls
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import (
    ComparisonFailed,
    InvalidArgument,
    NotFound,
    RecordIdReused,
    RecordTooLarge,
)
from quorumlog.log.format.records import encode_fields, encode_record, record_data
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.names import IDS_TABLE, MAX_NAME_CHARACTERS, check_topic_name
from quorumlog.protocol.table_limits import MAX_COMMAND_BYTES, MAX_OPERATIONS, MAX_TTL_MS
from quorumlog.protocol.topic_id import TopicId, first_group_of
from quorumlog.tracing import hooks
from quorumlog.types import RecordData, RecordLike

MAX_ID_BYTES: Final = 256

_DIGEST_BYTES: Final = 8
_BATCH_RECORDS: Final = MAX_OPERATIONS // 2
"""Each record is two writes: its id, and itself."""
_BATCH_BYTES: Final = MAX_COMMAND_BYTES // 2
"""Of the records. The other half has room for each id twice, and for the name of the topic."""
_MAX_RECORD_BYTES: Final = MAX_COMMAND_BYTES - 4096


class AppendedOnce(NamedTuple):
    """The result of ``append_once``. The message ids are in the order of the call.

    Attributes:
        appended: the ids whose records this call has appended.
        duplicates: the ids that the topic had within their window. Their records were skipped.
        is_delivered: False if a partition could not be reached within the time limit of the client.
            Its records are stored nevertheless, and will appear in it.
    """

    appended: tuple[str, ...]
    duplicates: tuple[str, ...]
    is_delivered: bool = True


def table_of_ids(topic: str) -> str:
    """Return the name of the table with the message ids of ``topic``."""
    name = IDS_TABLE + topic
    if len(name) < MAX_NAME_CHARACTERS:
        return name
    # Only shortened names have the full length, so they cannot equal the name of another topic.
    digest = hashlib.sha256(topic.encode()).hexdigest()[:32]
    return name[: MAX_NAME_CHARACTERS - len(digest)] + digest


async def append_once(
    calls: TableCalls, topic: str, records: Mapping[str, RecordLike], window_s: float
) -> AppendedOnce:
    """Implement ``AsyncClient.append_once``."""
    check_topic_name(topic)
    if not 0.001 <= window_s <= MAX_TTL_MS / 1000:
        raise InvalidArgument(f"window_s must be 0.001 s to ten years, not {window_s}")
    if not isinstance(records, Mapping):
        raise checks.wrong_type("records", "a dict from message id to record", records)
    ids = [_checked_id(id) for id in records]
    with hooks.tracer.send(topic) as span:
        data = dict(zip(ids, map(record_data, span.stamp_all(records.values())), strict=True))
        return await _append_all(calls, topic, data, window_s)


async def _append_all(
    calls: TableCalls, topic: str, data: Mapping[str, RecordData], window_s: float
) -> AppendedOnce:
    batches = await encode_within_limit(calls.routes, topic, lambda limit: [*_split(data, limit)])
    appended: set[str] = set()
    is_delivered = True
    for batch in batches:
        with Doubt(exists=bool(appended)):  # a definite error would deny the earlier batches
            result = await _append_batch(calls, topic, batch, window_s)
        appended.update(result.appended)
        is_delivered &= result.is_delivered
    return AppendedOnce(
        tuple(id for id in data if id in appended),
        tuple(id for id in data if id not in appended),
        is_delivered,
    )


def _checked_id(id: object) -> str:
    text = checks.text("a message id", id)
    if not 1 <= (size_bytes := len(text.encode())) <= MAX_ID_BYTES:
        raise InvalidArgument(f"a message id must have 1 to {MAX_ID_BYTES} bytes, not {size_bytes}")
    return text


def _split(records: Mapping[str, RecordData], limit_bytes: int) -> Iterator[dict[str, RecordData]]:
    """Check all records, and return the batches of their transactions."""
    batch: dict[str, RecordData] = {}
    batch_bytes = 0
    for id, record in records.items():
        size_bytes = len(encode_record(record, limit_bytes))
        if size_bytes > _MAX_RECORD_BYTES:
            raise RecordTooLarge(size_bytes, _MAX_RECORD_BYTES)
        if batch and (len(batch) == _BATCH_RECORDS or batch_bytes + size_bytes > _BATCH_BYTES):
            yield batch
            batch, batch_bytes = {}, 0
        batch[id] = record
        batch_bytes += size_bytes
    if batch:
        yield batch


async def _append_batch(
    calls: TableCalls, topic: str, batch: Mapping[str, RecordData], window_s: float
) -> AppendedOnce:
    name = table_of_ids(topic)
    is_cached = True
    while True:
        layout = await ClusterTable(calls, name).topic(topic, is_cached=is_cached)
        table: AsyncTable = AsyncTable(TableOfIds(calls, name, topic, layout), None)
        try:
            return await _append_new(table, topic, TopicId(layout[0]), batch, window_s)
        except NotFound:
            # The topic may have been created again, and the table's leader may not know that yet.
            if not is_cached:
                raise
            is_cached = False


async def _append_new(
    table: AsyncTable,
    topic: str,
    topic_id: TopicId,
    batch: Mapping[str, RecordData],
    window_s: float,
) -> AppendedOnce:
    """Append the records whose ids are new. A refused transaction names the known ids, and is
    repeated without them."""
    # The number of its first Raft group tells a topic from a deleted one. Unlike the topic's id, it
    # is the same in a cluster that was restored from a backup.
    new = {f"{first_group_of(topic_id)}/{id}": id for id in batch}
    digests = {id: _digest_of(record) for id, record in batch.items()}
    while new:
        transaction = table.transaction()._untraced()
        for key, id in new.items():
            record = batch[id]
            transaction.if_absent(key).put(key, digests[id], ttl_s=window_s)
            transaction.append(
                topic,
                record.value,
                key=record.key,
                headers=record.headers,
                timestamp=record.timestamp,
            )
        try:
            return AppendedOnce(tuple(new.values()), (), (await transaction.commit()).is_delivered)
        except ComparisonFailed as error:
            refused = [failed.key for failed in error.failed]
        # An id whose window has ended meanwhile is missing here, and is new again.
        for key, entry in (await table.get_many(refused)).items():
            id = new.pop(key)
            if entry.value and entry.value != digests[id]:
                raise RecordIdReused(id.encode(), -1)
    return AppendedOnce((), ())


def _digest_of(record: RecordData) -> bytes:
    """Headers and the event time do not count, because each attempt may have its own."""
    encoded = encode_fields(record.value, record.key, None, MAX_COMMAND_BYTES)
    return hashlib.sha256(encoded).digest()[:_DIGEST_BYTES]


class TableOfIds(ClusterTable):
    """The table with the message ids of one topic.

    Its transactions append only to the topic that their keys name. Other transactions would
    continue with a new topic of the same name.
    """

    def __init__(self, calls: TableCalls, name: str, topic: str, layout: tuple[int, int]) -> None:
        super().__init__(calls, name)
        self._layouts = {topic: layout}

    async def topic(self, name: str, *, is_cached: bool) -> tuple[int, int]:
        return self._layouts.get(name) or await super().topic(name, is_cached=is_cached)
