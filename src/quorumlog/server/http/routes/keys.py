"""The keys of topics with a key index, which are the streams of an event store.

In such a topic, the records of each key are numbered: their versions. These routes list the keys,
read the records of one key, and append a record if the key is at an expected version.
"""

from itertools import starmap
from operator import itemgetter
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.client.models import in_partition
from quorumlog.client.reports.documents import record_document
from quorumlog.log.key_index import paging
from quorumlog.log.key_index.reading import decoded
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.protocol.partitioning import partition_of_key
from quorumlog.protocol.topic_id import ANY_TOPIC, text_of
from quorumlog.server.http import schemas
from quorumlog.server.http.cursors import KEY_CURSOR, KeyCursor
from quorumlog.server.http.parameters import (
    BYTES,
    ENCODING,
    FENCING_TOKEN,
    FORM,
    LIMIT,
    TOPIC,
    Kind,
    flag,
    integer,
    optional,
    required,
)
from quorumlog.server.http.responses import BINARY, Page
from quorumlog.server.http.route import Call, route
from quorumlog.server.http.routes.appends import (
    EVENT_TIME,
    HEADERS,
    IDEMPOTENCY_KEY,
    event_time_of,
    headers_of,
    request_id,
)
from quorumlog.server.http.schemas import (
    BOOLEAN,
    INTEGER,
    RECORD,
    STRING,
    array_of,
    extended,
    nullable,
    object_of,
)
from quorumlog.types import KeyState, RecordData


def _expected(text: bytes) -> int | KeyState:
    return integer(0).parse(text) if text.isdigit() else KeyState(text.decode())


_CALLS_PER_PAGE: Final = 64
_CURSOR_KEY_BYTES: Final = 2048
"""A cursor must fit into the head of a request, and a key can be as large as a record."""

_PATH: Final = "/v1/topics/{topic}/keys/{key}"
_KEY: Final = required("key", BYTES, "The key. It can have slashes.")
_PREFIX: Final = optional("prefix", BYTES, "List only the keys that begin with this.")
_CURSOR: Final = optional("cursor", KEY_CURSOR, "Continue after an earlier response.")
_FROM_VERSION: Final = optional("from_version", integer(0), "Begin with this version.")
_REVERSE: Final = flag("reverse", "Return the newest record first.")
_EXPECTED: Final = optional(
    "expected_version",
    Kind("a version, absent or present", STRING, _expected),
    "Append only if the newest record has this version, or if the key is `absent` or `present`.",
)

_KEYS: Final = object_of(
    "KeyPage",
    keys=array_of(object_of(**schemas.bytes_member("key"), partition=INTEGER)),
    cursor=nullable(STRING),
)
_VERSIONS: Final = object_of(
    "VersionPage",
    records=array_of(extended(RECORD, "VersionedRecord", version=INTEGER)),
    next_version=nullable(INTEGER),
)


@route(
    "GET",
    "/v1/topics/{topic}/keys",
    *(TOPIC, _PREFIX, _CURSOR, LIMIT, ENCODING),
    needs=["Log/ListKeys"],
    reads=itemgetter(TOPIC),
    returns=_KEYS,
)
async def list_keys(call: Call) -> object:
    """List the keys of a topic with a key index, sorted by partition and key.

    Continue until `cursor` is null, also after an empty page.
    """
    expected_id, partition, after = call[_CURSOR] or KeyCursor(ANY_TOPIC, 0, None)
    layout = await call.identify(call[TOPIC], expected_id)
    topic_id = text_of(layout.id)
    partitions = layout.partitions
    page = Page(call[LIMIT])
    await call.reserve()
    for _ in range(_CALLS_PER_PAGE):
        if partition >= partitions or page.is_full:
            break
        keys, after = await call.pages.keys(
            call[TOPIC], partition, call[_PREFIX] or b"", after, call[LIMIT] - len(page), topic_id
        )
        for number, key in enumerate(keys, 1):
            await defer_if_long(Work.READ)
            page.add(call.member("key", key) | {"partition": partition})
            if page.is_full and number < len(keys):
                after = key
                break
        if after is None:  # the partition has no further keys
            partition += 1
    if after is not None and len(after) > _CURSOR_KEY_BYTES:
        after = await _shortened(call, partition, after, topic_id)
    cursor = str(KeyCursor(layout.id, partition, after)) if partition < partitions else None
    return page.as_member("keys", cursor=cursor)


async def _shortened(call: Call, partition: int, after: bytes, topic_id: str) -> bytes:
    """Return a short key between ``after`` and the next key, for a cursor. If there is none, return
    ``after``."""
    short = after[:_CURSOR_KEY_BYTES] + b"\xff" * 16
    keys, last = await call.pages.keys(
        call[TOPIC], partition, call[_PREFIX] or b"", after, 1, topic_id
    )
    following = keys[0] if keys else last
    return short if after < short and (following is None or short < following) else after


@route(
    "GET",
    _PATH,
    *(TOPIC, _KEY, _FROM_VERSION, _REVERSE, LIMIT, *FORM),
    needs=["Log/ReadKey"],
    reads=itemgetter(TOPIC),
    returns=_VERSIONS,
)
async def read_key(call: Call) -> object:
    """Return the records of one key in the order of their versions."""
    topic = call[TOPIC]
    key = call[_KEY]
    layout = await call.identify(topic)
    await call.reserve()
    cursor = paging.KeyCursor(
        key, call[_FROM_VERSION], reverse=call[_REVERSE], first_count=call[LIMIT], is_whole=False
    )
    reads = call.pages.key_reads(topic, text_of(layout.id))
    records = await reads.next_records(cursor)
    next_version = None if cursor.next is None else cursor.next.version
    page = Page(call[LIMIT])
    partition = partition_of_key(key, layout.partitions)
    for versioned in starmap(decoded, records):
        if page.is_full:
            next_version = versioned.version
            break
        await defer_if_long(Work.READ)
        record = in_partition(versioned, topic, partition)
        page.add(
            record_document(record, call.member, call.value_member) | {"version": versioned.version}
        )
    return page.as_member("records", next_version=next_version)


@route(
    "POST",
    _PATH,
    *(TOPIC, _KEY, HEADERS, EVENT_TIME, _EXPECTED, FENCING_TOKEN),
    headers=[IDEMPOTENCY_KEY],
    body={BINARY: schemas.BINARY},
    needs=["Log/AppendKeyed"],
    returns=object_of("AppendedVersion", offset=INTEGER, version=INTEGER, is_duplicate=BOOLEAN),
)
async def append_to_key(call: Call) -> object:
    """Append the body as the next version of a key.

    An Idempotency-Key is remembered as long as the record exists.
    """
    key = call[_KEY]
    headers = headers_of(call)
    expected = call[_EXPECTED]
    if call[IDEMPOTENCY_KEY] is not None:
        headers[RECORD_ID] = request_id(call)
    offset, (version,), is_duplicate = await call.client.append_keyed(
        call[TOPIC],
        [RecordData(call.body, key, headers, timestamp=event_time_of(call))],
        expected=None if expected is None else {key: expected},
        fencing_token=call[FENCING_TOKEN],
    )
    return {"offset": offset, "version": version, "is_duplicate": is_duplicate}
