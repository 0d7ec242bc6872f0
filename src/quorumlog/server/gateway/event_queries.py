"""The queries of ``plain.proto``: the pages of ``ReadQuery``, and the condition of an append.

Any node can serve the next page, so the state of a read is in its ``QueryCursor``. All pages end
where the log ended at the first one, and the condition begins there. So the leader sees each append
and each deletion since the read began, and the cursor has the *witnesses* by which it finds out
whether a returned event is deleted (``log/key_index/queries.py``).
"""

from collections.abc import Iterable
from itertools import starmap
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.client.defaults import DEFAULT_FETCH_BYTES
from quorumlog.errors import InvalidArgument
from quorumlog.eventstore.limits import MAX_TAG_BYTES, MAX_TYPE_BYTES, encoded_name
from quorumlog.eventstore.translation import is_event, overtaken_query, stream_key
from quorumlog.log.key_index.queries import (
    MAX_WITNESSES,
    NO_END,
    Items,
    QueryCondition,
    QueryItem,
    QueryPage,
    QueryRead,
    check_size,
    check_witnesses,
)
from quorumlog.log.key_index.reading import decoded
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.server.gateway.event_messages import message_of
from quorumlog.server.gateway.event_stream import MAX_EVENTS

_MAX_CURSOR_BYTES: Final = 1024 * 1024
"""With the events of a page, this fits into gRPC's default limit for a message."""


def items_of(query: pb.EventQuery) -> Items:
    """Raises InvalidArgument."""
    if not query.items:
        # Some stores take this for all events, and as a condition it would never fail here.
        raise InvalidArgument("a query must have an item: an empty item matches all events")
    check_size(len(query.items), 0)
    messages = query.items[:]
    check_size(0, sum(len(each.types) + len(each.tags) + bool(each.stream) for each in messages))
    return [
        QueryItem(
            _names("the type of an event", each.types, MAX_TYPE_BYTES),
            _names("a tag", each.tags, MAX_TAG_BYTES),
            stream_key(each.stream) if each.stream else None,
        )
        for each in messages
    ]


def condition_of(request: pb.AppendEventsRequest) -> QueryCondition | None:
    """Raises InvalidArgument."""
    since = request.WhichOneof("since")
    if not request.HasField("unless"):
        if since is not None:
            raise InvalidArgument(f"{since} needs a query: set unless")
        return None
    items = items_of(request.unless)
    if since is None:
        return QueryCondition(items)
    if since == "after_position":
        return QueryCondition(items, _following(request.after_position))
    cursor = request.after_read
    if cursor.HasField("next_position"):
        raise InvalidArgument("the read has more pages: pass the cursor of its last page")
    if cursor.has_too_many_streams:
        raise InvalidArgument(
            f"a condition may depend on the events of at most {MAX_WITNESSES} streams, whose names "
            f"and positions have {_MAX_CURSOR_BYTES} bytes together: use a narrower query, or "
            "after_position"
        )
    return QueryCondition(items, _following(cursor.position), _witnesses_in(cursor))


def read_of(request: pb.ReadQueryRequest) -> QueryRead:
    """The read for the next page. Raises InvalidArgument."""
    items, cursor = items_of(request.query), request.cursor
    start, stop = 0, NO_END
    if request.HasField("cursor"):
        if not cursor.HasField("next_position") or _events_left(request) <= 0:
            raise InvalidArgument("the read of this cursor has no more pages: omit the cursor")
        if request.reverse:
            stop = cursor.next_position + 1
        else:
            start, stop = cursor.next_position, _following(cursor.position)
    elif request.HasField("position"):
        if request.reverse:
            stop = request.position + 1
        else:
            start = request.position
    count = min(_events_left(request), MAX_EVENTS)
    return QueryRead(items, min(start, NO_END), min(stop, NO_END), request.reverse, count)


async def response_of(
    request: pb.ReadQueryRequest, read: QueryRead, page: QueryPage
) -> pb.ReadQueryResponse:
    """The response for the result of ``read``, without the topic's id. Raises OffsetOutOfRange."""
    is_first = not request.HasField("cursor")
    has_start = not is_first or request.HasField("position")
    if has_start and not read.reverse and read.start < page.start_offset:
        raise overtaken_query(read.start, page.start_offset, page.end_offset)
    response = pb.ReadQueryResponse(has_more=page.has_more)
    witnesses = _witnesses_in(request.cursor)
    next_position = page.next_offset - 1 if read.reverse else page.next_offset
    size_bytes = 0
    for record in starmap(decoded, page.records):
        if size_bytes >= DEFAULT_FETCH_BYTES:
            response.has_more, next_position = True, record.offset
            break
        await defer_if_long(Work.READ)
        if is_event(record):
            response.events.append(message_of(record))
            size_bytes += response.events[-1].ByteSize()
            if record.key:  # events without a stream cannot be deleted
                witnesses[record.key] = min(record.offset, witnesses.get(record.key, NO_END))
    if len(response.events) >= _events_left(request):
        response.has_more = False
    cursor = response.cursor
    cursor.position = page.end_offset - 1 if is_first else request.cursor.position
    cursor.event_count = min(request.cursor.event_count + len(response.events), NO_END)
    if response.has_more:
        cursor.next_position = next_position
    cursor.has_too_many_streams = request.cursor.has_too_many_streams
    _add_witnesses(cursor, witnesses)
    return response


def _names(what: str, names: Iterable[str], limit_bytes: int) -> frozenset[bytes]:
    return frozenset([encoded_name(what, name, limit_bytes) for name in names])


def _following(position: int) -> int:
    if position < -1:
        raise InvalidArgument(f"a position must be 0 or more, or -1 for none, not {position}")
    return min(position + 1, NO_END)


def _events_left(request: pb.ReadQueryRequest) -> int:
    return request.limit - request.cursor.event_count if request.limit else NO_END


def _witnesses_in(cursor: pb.QueryCursor) -> dict[bytes, int]:
    if len(cursor.streams) != len(cursor.oldest_positions):
        raise InvalidArgument("the cursor is not one of ReadQuery: pass it on unchanged")
    check_witnesses(cursor.streams)
    return dict(zip(cursor.streams[:], cursor.oldest_positions[:], strict=True))


def _add_witnesses(cursor: pb.QueryCursor, witnesses: dict[bytes, int]) -> None:
    """A read may have any length. Only an append refuses a cursor that has omitted them."""
    if cursor.has_too_many_streams:
        return
    cursor.streams.extend(witnesses)
    cursor.oldest_positions.extend(witnesses.values())
    if len(witnesses) > MAX_WITNESSES or cursor.ByteSize() > _MAX_CURSOR_BYTES:
        cursor.has_too_many_streams = True
        del cursor.streams[:], cursor.oldest_positions[:]
