"""The routes that append records to a topic.

A request is checked as a whole before its first record is appended. It then goes one of two ways:

- Through the caller's producer. A failure can leave some of the records appended.
- With an ``Idempotency-Key``, through ``append_once`` in one transaction. The ids of the records
  come from a hash of the request, so a repeated request appends nothing.
"""

import asyncio
import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import gather
from quorumlog._base.scalars import event_time_in_ms
from quorumlog.client.models import RunMetadata
from quorumlog.client.reports.documents import Document, last_offsets_document
from quorumlog.errors import (
    InvalidArgument,
    OutcomeUnknown,
    QuorumlogError,
    RecordTooLarge,
    TopicRecreated,
)
from quorumlog.log.format.messages import MAX_TIME_BYTES
from quorumlog.log.format.records import content_size
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.http import schemas
from quorumlog.server.http.bodies import MAX_RECORDS, lines_of, records_of
from quorumlog.server.http.parameters import (
    BYTES,
    PARTITION_NUMBER,
    TIME,
    TOPIC,
    Kind,
    flag,
    optional,
    repeated,
)
from quorumlog.server.http.responses import BINARY, JSON
from quorumlog.server.http.route import Call, route
from quorumlog.server.http.schemas import INTEGER, STRING, array_of, map_of, nullable, object_of
from quorumlog.types import RecordData

NDJSON: Final = "application/x-ndjson"
_LINE_TYPES: Final = (NDJSON, "application/ndjson", "application/jsonl")

_WINDOW_S: Final = 3600
# With these, `append_once` needs one transaction, so the request is atomic.
_MAX_RECORDS_ONCE: Final = 500
_MAX_HEADERS_ONCE: Final = 5000
_MAX_BYTES_ONCE: Final = 900 * 1024
_ITEMS_PER_STEP: Final = 200
"""Of records and headers, which the producer encodes without a pause."""
_MAX_REPEATED_BYTES: Final = 4 * 1024 * 1024
_OBJECT_BYTES: Final = 300
"""About the memory that a record takes beside its bytes."""


def _header(text: bytes) -> tuple[str, bytes]:
    name, value = text.split(b":", 1)
    return name.decode(), value


HEADERS: Final = repeated(
    "header", Kind("NAME:VALUE", STRING, _header), "A header of the records, as NAME:VALUE."
)
EVENT_TIME: Final = optional("event_time_ms", TIME, "The event time of the records.")
IDEMPOTENCY_KEY: Final = optional(
    "Idempotency-Key", BYTES, "A retry of the request with this text appends nothing."
)
_KEY: Final = optional("key", BYTES, "The key of the records. It chooses their partition.")
_PARTITION: Final = optional("partition", PARTITION_NUMBER, "Append to this partition.")
_LINES: Final = flag("lines", "Append each line as a record.")

_NEW_RECORD: Final = object_of(
    "NewRecord",
    **schemas.bytes_member("key"),
    **schemas.bytes_member("value"),
    headers=schemas.Optional(schemas.HEADERS),
    event_time_ms=schemas.Optional(
        {"anyOf": [INTEGER, STRING], "description": f"The event time: {TIME.wanted}."}
    ),
)
_APPENDED: Final = object_of(
    "Appended",
    topic=STRING,
    records=INTEGER,
    duplicates=INTEGER,
    last_offsets=map_of(nullable(INTEGER))
    | {"description": "By partition. Empty with an Idempotency-Key."},
)
_NEEDS: Final = ["Log/ProduceStream"]


@route(
    "POST",
    "/v1/topics/{topic}/records",
    *(TOPIC, _KEY, HEADERS, EVENT_TIME, _PARTITION, _LINES),
    headers=[IDEMPOTENCY_KEY],
    body={BINARY: schemas.BINARY, NDJSON: STRING},
    needs=_NEEDS,
    returns=_APPENDED,
)
async def append(call: Call) -> object:
    """Append the body as the value of one record, or each of its lines as one.

    Any content type is stored byte for byte, except NDJSON, whose lines are records. An
    Idempotency-Key is remembered for an hour.
    """
    values: Iterable[bytes] = [call.body]
    content_type = call.request.headers.get("content-type", "").partition(";")[0].strip().lower()
    is_ndjson = content_type in _LINE_TYPES
    if is_ndjson or call[_LINES]:
        await _reserve(call, call.body.count(b"\n"))
        values = lines_of(call.body, keeps_blank=not is_ndjson)
    key = call[_KEY]
    headers = headers_of(call) or None
    time_ms = event_time_of(call)
    return await _append(
        call, (RecordData(value, key, headers, timestamp=time_ms) for value in values)
    )


@route(
    "POST",
    "/v1/topics/{topic}/batches",
    *(TOPIC, _PARTITION),
    headers=[IDEMPOTENCY_KEY],
    body={JSON: array_of(_NEW_RECORD), NDJSON: STRING},
    needs=_NEEDS,
    returns=_APPENDED,
)
async def append_batch(call: Call) -> object:
    """Append records with their own keys, headers and times, from a JSON array or from NDJSON."""
    await _reserve(call, call.body.count(b"{"))
    return await _append(call, records_of(call.body))


def event_time_of(call: Call) -> int | None:
    time = call[EVENT_TIME]
    return None if time is None else event_time_in_ms(time, EVENT_TIME.name)


def headers_of(call: Call) -> dict[str, bytes]:
    headers: dict[str, bytes] = {}
    for name, value in call[HEADERS]:
        if name in headers:
            raise InvalidArgument(f"header {name[:80]!r} must be given only once")
        headers[name] = value
    return headers


async def _reserve(call: Call, count: int) -> None:
    """Wait for the memory of the body, and of the about ``count`` records that are made of it."""
    await call.reserve(2 * len(call.body) + min(count, MAX_RECORDS) * _OBJECT_BYTES)


async def _append(call: Call, found: Iterable[RecordData]) -> Document:
    """Checks all records before it appends the first."""
    records = list[RecordData]()
    total_bytes = 0
    for record in found:
        await defer_if_long(Work.BULK_WRITE)
        size_bytes = content_size(record.key, record.value, record.headers or {})
        if record.timestamp is not None:
            size_bytes += MAX_TIME_BYTES
        if size_bytes > call.max_record_bytes:
            error = RecordTooLarge(size_bytes, call.max_record_bytes)
            error.args = (f"record {len(records) + 1}: {error}",)
            raise error
        records.append(record)
        # The key and the headers of the query are repeated in each record.
        total_bytes += size_bytes
        if total_bytes > len(call.body) + _MAX_REPEATED_BYTES:
            raise InvalidArgument(
                f"the key and the headers must have at most {_MAX_REPEATED_BYTES} bytes in all "
                "records together: send fewer lines"
            )
    if not records:
        raise InvalidArgument("the body has no records")
    if call[IDEMPOTENCY_KEY] is None:
        return _appended(call, len(records), 0, await _produce(call, records))
    if call[_PARTITION] is not None or not _is_one_transaction(records, total_bytes):
        raise InvalidArgument(
            "a request with an Idempotency-Key must have no partition, and one record or at most "
            f"{_MAX_RECORDS_ONCE} records with {_MAX_HEADERS_ONCE} headers and {_MAX_BYTES_ONCE} "
            "bytes together"
        )
    request_hash = request_id(call).hex()
    by_id = {f"{request_hash}.{number}": record for number, record in enumerate(records)}
    result = await call.client.append_once(call[TOPIC], by_id, window_s=_WINDOW_S)
    return _appended(call, len(records), len(result.duplicates), {})


def _is_one_transaction(records: Sequence[RecordData], size_bytes: int) -> bool:
    return len(records) == 1 or (
        len(records) <= _MAX_RECORDS_ONCE
        and size_bytes <= _MAX_BYTES_ONCE
        and sum(len(record.headers or ()) for record in records) <= _MAX_HEADERS_ONCE
    )


def request_id(call: Call) -> bytes:
    """Return the id by which a repeated request is recognized. It is a hash of the whole request,
    so that an Idempotency-Key that is used twice by mistake loses no records."""
    request = call.request
    digest = hashlib.sha256(repr((call[IDEMPOTENCY_KEY], request.path, request.query)).encode())
    digest.update(call.body)
    return digest.digest()[:16]


def _appended(
    call: Call, records: int, duplicates: int, last_offsets: Mapping[int, int | None]
) -> Document:
    return {
        "topic": call[TOPIC],
        "records": records,
        "duplicates": duplicates,
        "last_offsets": last_offsets_document(last_offsets),
    }


async def _produce(call: Call, records: Sequence[RecordData]) -> dict[int, int | None]:
    """Return the last offset by partition. Raises OutcomeUnknown if only some are appended."""
    known_id = await call.pages.known_id(call[TOPIC])
    try:
        return await _produce_in(call, known_id, records)
    except TopicRecreated:
        return await _produce_in(call, (await call.identify(call[TOPIC])).id, records)


async def _produce_in(
    call: Call, topic_id: TopicId, records: Sequence[RecordData]
) -> dict[int, int | None]:
    futures: list[asyncio.Future[RunMetadata]] = []
    failures: list[BaseException] = []
    with call.session.producers.use((call[TOPIC], topic_id)) as producer:
        try:
            for some in _steps(records):
                await defer_if_long(Work.BULK_WRITE)
                async for run in producer._submit_runs(some, partition=call[_PARTITION]):
                    futures.append(run.acknowledged)
        except QuorumlogError as error:
            failures.append(error)
        outcomes = await gather(*futures, return_exceptions=True)
    runs = [outcome for outcome in outcomes if isinstance(outcome, RunMetadata)]
    failures += (outcome for outcome in outcomes if isinstance(outcome, BaseException))
    if not failures:
        return {run.partition: run.last_offset for run in runs}
    failure = next((error for error in failures if isinstance(error, OutcomeUnknown)), failures[0])
    if not runs:
        raise failure
    count = sum(run.record_count for run in runs)
    raise OutcomeUnknown(f"only {count} of the {len(records)} records are acknowledged: {failure}")


def _steps(records: Sequence[RecordData]) -> Iterator[Sequence[RecordData]]:
    """Cut ``records`` into parts that the producer can encode without blocking the event loop."""
    first = items = 0
    for end, record in enumerate(records, 1):
        items += 1 + len(record.headers or ())
        if items >= _ITEMS_PER_STEP or end == len(records):
            yield records[first:end]
            first = end
            items = 0
