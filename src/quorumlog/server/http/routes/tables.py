"""The routes that read, change and watch the keys of tables, and list and revoke their locks.

Each change of a table has a *revision*. A caller can make a write depend on the revision of its key
in two ways: with the parameter ``if_revision``, or with ``If-Match`` and an ETag, which also has
the id of the table (``http/etags.py``).
"""

from collections.abc import Callable, Sequence
from contextlib import aclosing
from operator import itemgetter
from types import EllipsisType
from typing import Final, NoReturn

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.net.http_server.messages import Response
from quorumlog._shared.net.http_server.preconditions import ETAG
from quorumlog.client.reports.documents import change_document, entry_document
from quorumlog.coordination import AsyncTable, Change, Holder
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import NotFound, TopicRecreated, UnknownTopic
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.names import is_internal_table
from quorumlog.protocol.table_limits import MAX_TTL_MS
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.server.http import events, schemas
from quorumlog.server.http.cursors import WATCH_CURSOR, WatchCursor
from quorumlog.server.http.etags import commit_if, etag_of
from quorumlog.server.http.parameters import (
    FENCING_TOKEN,
    FORM,
    LIMIT,
    NAME,
    RAW,
    TEXT,
    flag,
    integer,
    optional,
    required,
    seconds,
    with_default,
)
from quorumlog.server.http.responses import BINARY, Page, encode, json_response, raw_response
from quorumlog.server.http.route import Call, route
from quorumlog.server.http.schemas import (
    BOOLEAN,
    INTEGER,
    STRING,
    WIDE_INTEGER,
    array_of,
    nullable,
    object_of,
)
from quorumlog.server.http.topic_lists import table_names

_PATH: Final = "/v1/tables/{table}/keys/{key}"
_TABLE: Final = required("table", NAME, "The name of the table.")
_KEY: Final = required("key", TEXT, "The key, or the name of the lock. It can have slashes.")
_PREFIX: Final = with_default("prefix", TEXT, "", "Only those that begin with this.")
_AFTER: Final = with_default("after", TEXT, "", "Only those after this one.")
_LOCAL: Final = flag("local", "Let any replica answer. The answer may be out of date.")
_TTL: Final = optional("ttl_s", seconds(0.001, MAX_TTL_MS // 1000), "Delete the key after this.")
_IF_REVISION: Final = optional(
    "if_revision", integer(0), "Only if the key is at this revision. 0: if it does not exist."
)
_BEFORE: Final = optional("before", integer(1), "Only the changes before this revision.")
_ONLY_KEY: Final = optional("key", TEXT, "Watch only this key, instead of a prefix.")
_FROM: Final = optional("from", integer(0), "Begin with this revision. Default: the next one.")
_CURSOR: Final = optional("cursor", WATCH_CURSOR, "Continue after the event with this id.")
_LAST_EVENT_ID: Final = optional("Last-Event-ID", WATCH_CURSOR, "It replaces `cursor`.")
_TOKEN: Final = required("token", integer(1), "The token of the holder.")

_ENTRY: Final = object_of(
    "Entry",
    key=STRING,
    **schemas.VALUE,
    revision=INTEGER,
    created_revision=INTEGER,
    lease=nullable(WIDE_INTEGER),
    expires_in_s=nullable({"type": "number"}),
    fencing_token=nullable(WIDE_INTEGER),
)
_CHANGE: Final = object_of(
    "Change",
    key=STRING,
    **schemas.VALUE,
    revision=INTEGER,
    timestamp_ms=INTEGER,
    is_deleted=BOOLEAN,
    is_expired=BOOLEAN,
)
_LOCK: Final = object_of(
    "Lock",
    name=STRING,
    holders=array_of(object_of("Holder", token=WIDE_INTEGER, value=STRING)),
    holder_count=INTEGER,
    waiting=INTEGER,
)


def _table(call: Call) -> AsyncTable[bytes]:
    return call.client.table(call[_TABLE])


async def _existing_table(
    call: Call, topic_id: TopicId = ANY_TOPIC
) -> tuple[AsyncTable[bytes], TopicId]:
    """Return the table of the request and its id, for the calls that would otherwise create a
    missing one. Raises UnknownTopic and TopicRecreated."""
    table = _table(call)
    layout = await call.identify(call[_TABLE], topic_id)
    call.pages.bind(table, layout.id)
    return table, layout.id


async def _tagged(response: Response, table: AsyncTable[bytes], revision: int) -> Response:
    """Add the ETag for ``revision``. ``table`` has had a response, so it knows its id without a
    call."""
    tag = etag_of(TopicId(await table._port.open()), revision)
    return response._replace(headers=((ETAG, tag),))


async def _commit_if(
    call: Call, table: AsyncTable[bytes], write: Callable[[AsyncTransaction[bytes]], object]
) -> tuple[bool, int]:
    """Call :func:`commit_if` with the conditions of the request. ``table`` is bound to its id."""

    def new_transaction() -> AsyncTransaction[bytes]:
        transaction = table.transaction(fencing_token=call[FENCING_TOKEN])
        if (revision := call[_IF_REVISION]) is not None:
            transaction.if_revision(call[_KEY], revision)
        write(transaction)
        return transaction

    topic_id = TopicId(await table._port.open())
    return await commit_if(call.preconditions, topic_id, call[_KEY], new_transaction)


@route(
    "GET",
    "/v1/tables",
    needs=["Admin/ListTopics"],
    returns=array_of(object_of("Table", name=STRING, is_internal=BOOLEAN)),
)
async def list_tables(call: Call) -> object:
    """List all tables. Internal ones hold locks, groups, message ids and outboxes."""
    return [
        {"name": name, "is_internal": is_internal_table(name)} for name in await table_names(call)
    ]


@route(
    "GET",
    "/v1/tables/{table}/keys",
    *(_TABLE, _PREFIX, _AFTER, LIMIT, _LOCAL, *FORM),
    needs=["Tables/List"],
    reads=itemgetter(_TABLE),
    returns=object_of("EntryPage", entries=array_of(_ENTRY), revision=INTEGER, has_more=BOOLEAN),
)
async def list_entries(call: Call) -> object:
    """List keys with their values, sorted by key. To follow them, watch from the next revision."""
    table = _table(call)
    page = Page(call[LIMIT])
    await call.reserve()
    found = await table._port.list(
        pb.ListRequest(
            prefix=call[_PREFIX], after=call[_AFTER], limit=call[LIMIT], local=call[_LOCAL]
        )
    )
    for message in found.entries:
        await defer_if_long(Work.REQUEST)
        page.add(entry_document(table._values.entry(message), call.value_member))
        if page.is_full:
            break
    has_more = found.has_more or len(page) < len(found.entries)
    return page.as_member("entries", revision=found.revision, has_more=has_more)


@route(
    "GET",
    _PATH,
    *(_TABLE, _KEY, RAW, _LOCAL, *FORM),
    needs=["Tables/Get"],
    reads=itemgetter(_TABLE),
    returns=_ENTRY,
    has_etag=True,
)
async def get_entry(call: Call) -> object:
    """Return a key with its value."""
    await call.reserve()
    table = _table(call)
    entry = await table.get(call[_KEY], local=call[_LOCAL])
    if entry is None:
        raise NotFound(f"table {call[_TABLE]!r} has no key {call[_KEY]!r}")
    if call[RAW]:
        response = raw_response(entry.value)
    else:
        response = json_response(encode(entry_document(entry, call.value_member)))
    return await _tagged(response, table, entry.revision)


@route(
    "PUT",
    _PATH,
    *(_TABLE, _KEY, _IF_REVISION, _TTL, FENCING_TOKEN),
    body={BINARY: schemas.BINARY},
    needs=["Tables/Write"],
    returns=object_of("Revision", key=STRING, revision=INTEGER),
    has_etag=True,
)
async def put_entry(call: Call) -> object:
    """Set a key to the body. Create the table if it does not exist."""
    key = call[_KEY]
    if any(call.preconditions):
        table, revision = await _put_if(call)
    else:
        table = _table(call)
        revision = await table.put(
            key,
            call.body,
            if_revision=_revision_of(call),
            ttl_s=call[_TTL],
            fencing_token=call[FENCING_TOKEN],
        )
    return await _tagged(json_response(encode({"key": key, "revision": revision})), table, revision)


def _revision_of(call: Call) -> int | EllipsisType:
    revision = call[_IF_REVISION]
    return ... if revision is None else revision


async def _put_if(call: Call) -> tuple[AsyncTable[bytes], int]:
    """Put the key if the preconditions are true. A missing table is created only if they allow a
    missing key. Returns the table and the new revision."""

    async def attempt() -> tuple[AsyncTable[bytes], int]:
        table, _ = await _existing_table(call)
        _, revision = await _commit_if(
            call,
            table,
            lambda transaction: transaction.put(call[_KEY], call.body, ttl_s=call[_TTL]),
        )
        return table, revision

    try:
        return await attempt()
    except (UnknownTopic, TopicRecreated):
        call.preconditions.check(None)  # before a table is created
    await _table(call)._port.open(is_cached=False)
    return await attempt()


@route(
    "DELETE",
    _PATH,
    *(_TABLE, _KEY, _IF_REVISION, FENCING_TOKEN),
    needs=["Tables/Write"],
    returns=object_of("DeletedKey", key=STRING, existed=BOOLEAN),
    has_etag=True,
)
async def delete_entry(call: Call) -> object:
    """Delete a key, if it exists. The table must exist."""
    table, _ = await _existing_table(call)
    if any(call.preconditions):
        existed, _ = await _commit_if(
            call, table, lambda transaction: transaction.delete(call[_KEY])
        )
    else:
        existed = await table.delete(
            call[_KEY], if_revision=_revision_of(call), fencing_token=call[FENCING_TOKEN]
        )
    return {"key": call[_KEY], "existed": existed}


@route(
    "GET",
    "/v1/tables/{table}/history/{key}",
    *(_TABLE, _KEY, _BEFORE, LIMIT, *FORM),
    needs=["Tables/History"],
    reads=itemgetter(_TABLE),
    returns=object_of("ChangePage", changes=array_of(_CHANGE), has_more=BOOLEAN),
)
async def list_changes(call: Call) -> object:
    """Return the changes of a key, newest first, as far as compaction has kept them."""
    page = Page(call[LIMIT])
    before = call[_BEFORE]
    await call.reserve()
    async with aclosing(_table(call).history(call[_KEY])) as changes:
        async for change in changes:
            if page.is_full:
                return page.as_member("changes", has_more=True)
            await defer_if_long(Work.REQUEST)
            if before is None or change.revision < before:
                page.add(change_document(change, call.value_member))
    return page.as_member("changes", has_more=False)


@route(
    "GET",
    "/v1/tables/{table}/watch",
    *(_TABLE, _PREFIX, _ONLY_KEY, _FROM, _CURSOR, *FORM),
    headers=[_LAST_EVENT_ID],
    needs=["Tables/Watch"],
    reads=itemgetter(_TABLE),
    returns=_CHANGE,
    streams=True,
)
async def watch(call: Call) -> NoReturn:
    """Send the changes of a table as server-sent events, without an end."""
    resumed = call[_LAST_EVENT_ID] or call[_CURSOR]
    table, topic_id = await _existing_table(call, resumed.topic_id if resumed else ANY_TOPIC)
    start = call[_FROM] if resumed is None else resumed.revision
    watching = table.watch(call[_PREFIX], key=call[_ONLY_KEY], start_revision=start)
    await call.reserve()
    changes = await watching.poll()
    revision = changes[0].revision if changes else watching.next_revision
    cursor = resumed or WatchCursor(topic_id, revision, 0)
    await call.open_events(str(cursor))
    while True:
        await _send(call, changes, cursor)
        changes = await watching.poll(events.HEARTBEAT_S)
        if not changes:
            reached = WatchCursor(topic_id, watching.next_revision, 0)
            await call.events.heartbeat(str(max(reached, cursor)))


async def _send(call: Call, changes: Sequence[Change[bytes]], first: WatchCursor) -> None:
    """Send ``changes``, which are whole transactions, as events. A caller may have reconnected
    within a transaction, so the changes up to the cursor ``first`` are left out."""
    await call.reserve(sum(len(change.key) + len(change.value or b"") for change in changes))
    cursor = WatchCursor(first.topic_id, 0, 0)
    for change in changes:
        await defer_if_long(Work.REQUEST)
        sent = cursor.sent if change.revision == cursor.revision else 0
        cursor = cursor._replace(revision=change.revision, sent=sent + 1)
        if cursor > first:
            await call.events.add(str(cursor), change_document(change, call.value_member))
    await call.events.flush()
    await call.reserve(0)


@route(
    "GET",
    "/v1/tables/{table}/locks",
    *(_TABLE, _PREFIX, _AFTER, LIMIT),
    needs=["Tables/ListLocks"],
    reads=itemgetter(_TABLE),
    returns=object_of("LockPage", locks=array_of(_LOCK), has_more=BOOLEAN),
)
async def list_locks(call: Call) -> object:
    """List the locks, semaphores and elections that have holders, each with its first 10.

    `client.lock` and `quorumlog lock` use the table `quorumlog-locks`.
    """
    request = pb.ListLocksRequest(prefix=call[_PREFIX], after=call[_AFTER], limit=call[LIMIT])
    page = Page(call[LIMIT])
    await call.reserve()
    try:
        found = await call.pages.locks(call[_TABLE], request)
    except UnknownTopic:
        found = pb.ListLocksResponse()
    for lock in found.locks:
        await defer_if_long(Work.REQUEST)
        holders = [Holder(holder.token, holder.value)._asdict() for holder in lock.holders]
        counts = {"holder_count": lock.holder_count, "waiting": lock.waiting}
        page.add({"name": lock.name, "holders": holders} | counts)
        if page.is_full:
            break
    return page.as_member("locks", has_more=found.has_more or len(page) < len(found.locks))


@route(
    "DELETE",
    "/v1/tables/{table}/locks/{key}",
    *(_TABLE, _KEY, _TOKEN),
    needs=["Tables/ReadLock", "Tables/Write"],
    returns=object_of("Revoked", name=STRING, revoked=WIDE_INTEGER),
)
async def revoke_lock(call: Call) -> object:
    """Take a lock from a holder, which notices that at its next renewal."""
    table = _table(call)
    name = call[_KEY]
    token = call[_TOKEN]
    # A mistyped token could be that of another lock.
    if all(holder.token != token for holder in await table.lock(name).holders()):
        raise NotFound(f"{name!r} has no holder with token {token}")
    await table.revoke(token)
    return {"name": name, "revoked": token}
