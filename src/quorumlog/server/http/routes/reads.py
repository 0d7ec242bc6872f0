"""The routes that read, search and follow the records of a topic, and find offsets.

The node keeps nothing between requests. A response is one page, with a *cursor* that has the next
offset of each partition. ``follow`` sends records as server-sent events instead, and each event's
id is such a cursor. ``http/reading.py`` does the fetching for all of them.

The leaders apply the filters (``since``, ``before``, ``key``, ``contains``). The text of a search
is looked for here, because the response shows where it was found.
"""

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from operator import itemgetter
from typing import Final, NoReturn

from quorumlog.client.models import ConsumedRecord
from quorumlog.client.reports.documents import Document, record_document, record_json
from quorumlog.errors import InvalidArgument, NotFound, OffsetOutOfRange
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.protocol.topic_id import text_of
from quorumlog.server.http import events
from quorumlog.server.http.cursors import READ_CURSOR
from quorumlog.server.http.limits import MAX_WAIT_S, REQUEST_TIMEOUT_S
from quorumlog.server.http.parameters import (
    BYTES,
    FORM,
    LIMIT,
    MAX_VALUE_BYTES,
    PARTITION_NUMBER,
    PLACE,
    RAW,
    TIME,
    TOPIC,
    choice,
    flag,
    integer,
    optional,
    repeated,
    required,
    seconds,
    with_default,
)
from quorumlog.server.http.reading import Reading
from quorumlog.server.http.responses import PAGE_BYTES, Page, encode, raw_response
from quorumlog.server.http.route import Call, route
from quorumlog.server.http.schemas import (
    BOOLEAN,
    INTEGER,
    MAX_EXACT,
    RECORD,
    STRING,
    array_of,
    bytes_member,
    enum,
    extended,
    object_of,
)

SEARCH_BYTES: Final = 16 * 1024 * 1024
SEARCH_S: Final = 1.0
_MAX_TEXT_BYTES: Final = 1024
_BEFORE_MATCH_BYTES: Final = 24
_AFTER_MATCH_BYTES: Final = 96
"""How much of a record a search shows before and after the text."""

_WHERE: Final = (
    "`earliest`, `latest`, an offset, `-N` for N records before the end, or an ISO 8601 time "
    "(UTC if it has no zone)"
)
_PARTITIONS: Final = repeated("partition", PARTITION_NUMBER, "Only these. Default: all.")
_FROM: Final = with_default("from", PLACE, "earliest", f"Begin each partition here: {_WHERE}.")
_FROM_LATEST: Final = with_default("from", PLACE, "latest", _FROM.description)
_AT: Final = with_default("at", PLACE, "latest", f"Find this place: {_WHERE}.")
_BACK: Final = with_default("back", integer(0), 0, "Go back from `at` by this number of records.")
_UNTIL: Final = optional("until", PLACE, "Stop each partition before this place, as in `from`.")
_CURSOR: Final = optional(
    "cursor", READ_CURSOR, "Continue after an earlier response. It replaces `from` and `partition`."
)
_LAST_EVENT_ID: Final = optional("Last-Event-ID", READ_CURSOR, "It replaces `cursor`.")
_WAIT: Final = with_default(
    "wait_s", seconds(0, MAX_WAIT_S), 0, "If there is no record, wait this long for one."
)
_SINCE: Final = optional("since", TIME, "Only records with this event time or a later one.")
_BEFORE: Final = optional("before", TIME, "Only records with an earlier event time.")
_KEY: Final = optional("key", BYTES, "Only records with this key.")
_CONTAINS: Final = optional("contains", BYTES, "Only records whose value contains this.")
_FILTER: Final = _SINCE, _BEFORE, _KEY, _CONTAINS
_TEXT: Final = required("text", BYTES, "Find records that contain this. It is not a pattern.")
_IN: Final = repeated("in", choice("key", "value", "headers"), "Search only these parts.")
_IGNORE_CASE: Final = flag("ignore_case", "Treat the letters A to Z as a to z.")
_PARTITION: Final = required("partition", PARTITION_NUMBER, "The number of the partition.")
_OFFSET: Final = required("offset", integer(0), "The offset of the record.")

_PAGE: Final = object_of(
    "RecordPage",
    records=array_of(RECORD),
    cursor=STRING,
    at_end=BOOLEAN,
    partitions=array_of(object_of(partition=INTEGER, next=INTEGER, start=INTEGER, end=INTEGER)),
)
_MATCH: Final = object_of(
    "Match",
    **{"in": enum("key", "value", "headers")},
    position=INTEGER,
    size_bytes=INTEGER,
    **bytes_member("before") | bytes_member("text") | bytes_member("after"),
)
_SEARCH_PAGE: Final = extended(
    _PAGE,
    "SearchPage",
    records=array_of(extended(RECORD, "FoundRecord", match=_MATCH)),
    scanned=INTEGER,
)
_OFFSETS: Final = object_of(
    "Offsets",
    topic=STRING,
    topic_id=STRING,
    partitions=array_of(object_of(partition=INTEGER, offset=INTEGER, start=INTEGER, end=INTEGER)),
)
_RANGE: Final = TOPIC, _PARTITIONS, _FROM, _UNTIL, _CURSOR, LIMIT, *_FILTER
_NEEDS: Final = ["Log/Fetch"]


@route(
    "GET",
    "/v1/topics/{topic}/records",
    *_RANGE,
    _WAIT,
    *FORM,
    needs=_NEEDS,
    reads=itemgetter(TOPIC),
    returns=_PAGE,
)
async def read(call: Call) -> object:
    """Return a page of records, in order within each partition.

    With `since`, `before`, `key` or `contains`, a page also ends after one second, so it may be
    empty. Repeat the request with them and its `cursor` until `at_end` is true.
    """
    if call[_WAIT] and call[_UNTIL] is not None:
        raise InvalidArgument("wait_s and until exclude each other")
    wanted = _filter(call)
    reading = await _begin(call)
    page = Page(call[LIMIT])
    now = asyncio.get_running_loop().time
    end_s = now() + call[_WAIT]
    encoded = _encoder(call)
    has_waited = False
    has_records = False
    while True:
        if call[_WAIT] and reading.is_at_end:
            if not has_waited:
                call.request.exchange.end_with_caller()
                call.begin_long_wait(end_s + REQUEST_TIMEOUT_S)
                has_waited = True
            await reading.wait(end_s - now(), wanted)
        async with aclosing(reading.records(PAGE_BYTES, wanted)) as records:
            async for record in records:
                has_records = True
                page.add_encoded(encoded(record))
                if page.is_full:
                    break
        # Records that do not match do not end the wait.
        if wanted is None or has_records or not reading.is_at_end or now() >= end_s:
            return page.as_member("records", **_progress(reading))


@route(
    "GET",
    "/v1/topics/{topic}/search",
    *(*_RANGE, _TEXT, _IN, _IGNORE_CASE, *FORM),
    needs=_NEEDS,
    reads=itemgetter(TOPIC),
    returns=_SEARCH_PAGE,
)
async def search(call: Call) -> object:
    """Return the records that contain a text, from the next 16 MiB or one second of searching.

    Repeat the request with its `cursor` until `at_end` is true. `scanned` counts records. `match`
    has the first match in a record, with the bytes around it.
    """
    if not 1 <= len(call[_TEXT]) <= _MAX_TEXT_BYTES:
        raise InvalidArgument(f"text must have 1 to {_MAX_TEXT_BYTES} bytes")
    reading = await _begin(call)
    page = Page(call[LIMIT])
    fold: Callable[[bytes], bytes] = bytes.lower if call[_IGNORE_CASE] else bytes
    text = fold(call[_TEXT])
    places = call[_IN]
    now = asyncio.get_running_loop().time
    end_s = now() + SEARCH_S
    scanned = 0
    scanned_bytes = 0
    async with aclosing(reading.records(PAGE_BYTES, _filter(call))) as records:
        async for record in records:
            match = None
            for place, part in _parts(record):
                scanned_bytes += len(part)
                if match is not None or (places and place not in places):
                    continue
                start = fold(part).find(text)
                if start >= 0:
                    match = {"in": place} | _excerpt(call, part, start, start + len(text))
            scanned += 1
            if match is not None:
                page.add(_document(call, record) | {"match": match})
                if page.is_full:
                    break
            if scanned_bytes >= SEARCH_BYTES or now() >= end_s:
                break
    return page.as_member("records", **_progress(reading), scanned=scanned)


def _parts(record: ConsumedRecord) -> list[tuple[str, bytes]]:
    parts = [("key", record.key or b""), ("value", record.value or b"")]
    if record.headers:
        parts += [
            ("headers", b"%s:%s" % (it.encode(), data)) for it, data in record.headers.items()
        ]
    return parts


def _excerpt(call: Call, part: bytes, start: int, end: int) -> Document:
    """Describe the match from byte ``start`` to ``end`` of ``part``, with the bytes around it."""
    first = _character_start(part, max(start - _BEFORE_MATCH_BYTES, 0))
    last = _character_start(part, end + _AFTER_MATCH_BYTES)
    return {
        "position": start,
        "size_bytes": len(part),
        **call.member("before", part[first:start]),
        **call.member("text", part[start:end]),
        **call.member("after", part[end:last]),
    }


def _character_start(data: bytes, byte_position: int) -> int:
    """Return the start of the UTF-8 character at ``byte_position``. Text that is cut inside a
    character would become base64."""
    # Up to three bytes of the form 10xxxxxx continue a character.
    lowest = max(byte_position - 3, 0)
    while lowest < byte_position < len(data) and data[byte_position] & 0xC0 == 0x80:
        byte_position -= 1
    return byte_position


def _filter(call: Call) -> ReadFilter | None:
    return ReadFilter.of(call[_SINCE], call[_BEFORE], call[_KEY], call[_CONTAINS])


async def _begin(call: Call) -> Reading:
    reading = await Reading.begin(call, call[_PARTITIONS], call[_FROM], call[_CURSOR])
    if (until := call[_UNTIL]) is not None:
        await reading.stop_at(until)
    # Nothing will be fetched, so no leader would check that the caller may read.
    if reading.is_at_end:
        await reading.check_permission()
    return reading


def _document(call: Call, record: ConsumedRecord) -> Document:
    return record_document(record, call.member, call.value_member)


def _encoder(call: Call) -> Callable[[ConsumedRecord], bytes]:
    """Return a function that encodes :func:`_document`, but builds none for a usual record."""
    member, limit_bytes = call.member, call[MAX_VALUE_BYTES]

    def encoded(record: ConsumedRecord) -> bytes:
        is_cut = limit_bytes is not None and len(record.value or b"") > limit_bytes
        largest = max(record.offset, record.timestamp_ms, abs(record.event_time_ms))
        if is_cut or largest > MAX_EXACT:
            return encode(_document(call, record))
        return record_json(record, member)

    return encoded


def _progress(reading: Reading) -> Document:
    """Return the members of a page that say how far the reading has come."""
    positions = reading.cursor.positions
    partitions = [
        {"partition": at, "next": positions[at], "start": start, "end": end}
        for at, (_, start, end) in sorted(reading.found.items())
    ]
    return {"cursor": str(reading.cursor), "at_end": reading.is_at_end, "partitions": partitions}


@route(
    "GET",
    "/v1/topics/{topic}/follow",
    *(TOPIC, _PARTITIONS, _FROM_LATEST, _CURSOR, *_FILTER, *FORM),
    headers=[_LAST_EVENT_ID],
    needs=_NEEDS,
    reads=itemgetter(TOPIC),
    returns=RECORD,
    streams=True,
)
async def follow(call: Call) -> NoReturn:
    """Send records as server-sent events, without an end. The id of an event is a cursor."""
    wanted = _filter(call)
    cursor = call[_LAST_EVENT_ID] or call[_CURSOR]
    reading = await Reading.begin(call, call[_PARTITIONS], call[_FROM_LATEST], cursor)
    reading.prepare_to_wait()
    await reading.check_permission()
    await call.open_events(str(reading.cursor))
    now = asyncio.get_running_loop().time
    heartbeat_s = now() + events.HEARTBEAT_S
    encoded = _encoder(call)
    while True:
        async with aclosing(reading.records(wanted=wanted)) as records:
            async for record in records:
                await call.events.add_encoded(reading.cursor_after(record), encoded(record))
        await call.events.flush()
        await reading.wait(heartbeat_s - now(), wanted)
        if now() >= heartbeat_s:
            await call.events.heartbeat(str(reading.cursor))
            await reading.add_new_partitions()
            heartbeat_s = now() + events.HEARTBEAT_S


@route(
    "GET",
    "/v1/topics/{topic}/partitions/{partition}/records/{offset}",
    *(TOPIC, _PARTITION, _OFFSET, RAW, *FORM),
    needs=_NEEDS,
    reads=itemgetter(TOPIC),
    returns=RECORD,
)
async def get_record(call: Call) -> object:
    """Return one record."""
    partition = call[_PARTITION]
    offset = call[_OFFSET]
    missing = NotFound(f"partition {partition} has no record at offset {offset}")
    try:
        reading = await Reading.begin(call, [partition], offset)
    except OffsetOutOfRange as error:
        if offset < error.start:
            raise
        raise missing from None  # it is not gone, and may still come
    await reading.stop_at(offset + 1)
    async with aclosing(reading.records()) as records:
        record = await anext(records, None)
    if record is None:
        raise missing
    if not call[RAW]:
        return _document(call, record)
    if record.value is None:
        raise NotFound(f"the record at offset {offset} is a tombstone, which has no value")
    return raw_response(record.value)


@route(
    "GET",
    "/v1/topics/{topic}/offsets",
    *(TOPIC, _PARTITIONS, _AT, _BACK),
    needs=["Log/ListOffsets"],
    returns=_OFFSETS,
)
async def find_offsets(call: Call) -> object:
    """Return the offset of a time or another place, and the start and end of each partition."""
    reading = await Reading.begin(call, call[_PARTITIONS], call[_AT])
    places = await reading.found_before(call[_BACK])
    return {
        "topic": call[TOPIC],
        "topic_id": text_of(reading.cursor.topic_id),
        "partitions": [{"partition": at} | found._asdict() for at, found in places.items()],
    }
