"""What a route of the JSON API is, and what its handler gets.

A handler in ``routes/`` is declared with :func:`route`. The gateway matches requests against the
resulting :class:`Route`, and ``openapi.py`` describes it::

    @route("DELETE", "/v1/groups/{group}", GROUP, needs=[...], returns=DELETED)
    async def delete_group(call: Call) -> object:
        await call.client.group(call[GROUP]).delete()
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, TypeVar, cast
from urllib.parse import unquote_to_bytes

from quorumlog._shared.net.http_server.messages import Request
from quorumlog._shared.net.http_server.preconditions import Preconditions
from quorumlog._shared.permissions.rules import TABLE, TOPIC
from quorumlog.client.client import AsyncClient
from quorumlog.client.paged_calls import PagedCalls, TopicLayout
from quorumlog.client.reports.documents import BytesMember, Document, as_base64, text_or_base64
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.server.http.events import Events
from quorumlog.server.http.limits import MAX_MEMBERS_BYTES, Quotas
from quorumlog.server.http.parameters import ENCODING, MAX_VALUE_BYTES, Given, Parameter
from quorumlog.server.http.schemas import Schema
from quorumlog.server.http.sessions import Session
from quorumlog.server.http.tails import CallerTails
from quorumlog.types import MAX_BATCH_BYTES

T = TypeVar("T")

KEY: Final = "{key}"
"""At the end of a path, it takes the rest with all slashes. If that is empty, the query has it."""


@dataclass(frozen=True)
class Call:
    """One request. ``call[PARAMETER]`` is the value of a parameter of its route.

    Attributes:
        session: the client that acts for the caller.
        events: the stream of server-sent events, for a route that opens it.
        stack: is closed when the request ends.
        deadline: the time limit of the handler, which moves it if the caller asks to wait.
    """

    request: Request
    arguments: Mapping[Parameter[Any], Any]
    preconditions: Preconditions
    body: bytes
    session: Session
    events: Events
    stack: ExitStack
    deadline: asyncio.Timeout
    quotas: Quotas
    max_record_bytes: int
    tails: CallerTails

    def __getitem__(self, parameter: Parameter[T]) -> T:
        return cast(T, self.arguments[parameter])

    @property
    def client(self) -> AsyncClient:
        return self.session.client

    @property
    def pages(self) -> PagedCalls:
        return self.session.pages

    async def reserve(self, size_bytes: int = MAX_BATCH_BYTES) -> None:
        """Set the memory of this request. The default is for a response of the cluster."""
        await self.request.exchange.reserve(size_bytes)

    async def identify(self, topic: str, topic_id: TopicId = ANY_TOPIC) -> TopicLayout:
        """Ask the cluster for a topic or a table. Raises TopicRecreated unless it has the id."""
        return await self.pages.identify(topic, topic_id)

    def begin_long_wait(self, deadline_s: float | None) -> None:
        """Make the request a long poll or a stream, with a new deadline. Raises Overloaded."""
        self.stack.enter_context(self.quotas.waits.take())
        self.deadline.reschedule(deadline_s)

    async def open_events(self, id: str) -> None:
        """Begin a stream of events, which has no time limit."""
        self.begin_long_wait(None)
        await self.events.open(id)

    @cached_property
    def member(self) -> BytesMember:
        """Encodes keys and headers as the caller has asked."""
        return as_base64 if self[ENCODING] == "base64" else text_or_base64

    def value_member(self, name: str, data: bytes | None) -> Document:
        """Encode a value as the caller has asked. One that is cut also gets its whole size."""
        limit_bytes = self[MAX_VALUE_BYTES]
        if data is None or limit_bytes is None or len(data) <= limit_bytes:
            return self.member(name, data)
        end = limit_bytes
        if self.member is text_or_base64:
            # Do not cut inside a character, or the text would become base64. In UTF-8, up to three
            # bytes of the form 10xxxxxx continue a character.
            while end > max(limit_bytes - 3, 0) and data[end] & 0xC0 == 0x80:
                end -= 1
        return self.member(name, data[:end]) | {f"{name}_bytes": len(data)}


Handler = Callable[[Call], Awaitable[object]]
"""Returns a document or a ``Response``. Its name and docstring describe the route."""


@dataclass(frozen=True)
class Route:
    """A method and a path, with their handler and all that a request may have.

    Attributes:
        parameters: those of the path and of the query.
        needs: the gRPC methods whose rules decide whether a caller may use the route.
        returns: the schema of the response, or with ``streams`` of each event.
        members: those of the body, if that is one JSON object.
        body: otherwise its schema, by content type. Empty: the route takes none.
        body_bytes: its limit, if that is lower than the server's.
        has_etag: its resource has one. If it is a change, its handler checks the preconditions.
        reads: returns the topic or table for whose quotas the response counts as read bytes.
    """

    method: str
    path: str
    handler: Handler
    parameters: Sequence[Parameter[Any]]
    needs: Sequence[str]
    returns: Schema
    streams: bool
    headers: Sequence[Parameter[Any]]
    members: Sequence[Parameter[Any]]
    body: Mapping[str, Schema]
    body_bytes: int | None
    has_etag: bool
    reads: Callable[[Call], str | Awaitable[str | None]] | None

    @property
    def read_kind(self) -> str:
        """The kind of the resource that ``reads`` names."""
        return TABLE if self.path.startswith("/v1/tables/") else TOPIC

    @property
    def is_for_anyone(self) -> bool:
        """Whether it needs no permission."""
        return all(need.startswith("Permissions/") for need in self.needs)

    @cached_property
    def _segments(self) -> list[str]:
        return self.path.split("/")

    def match(self, path: str) -> Given | None:
        """Return the parameters in ``path``, or None if it is not that of this route."""
        has_key = self._segments[-1] == KEY
        found = path.split("/", len(self._segments) - 1 if has_key else -1)
        if len(found) != len(self._segments):
            return None
        given = {}
        for segment, value in zip(self._segments, found, strict=True):
            if segment.startswith("{") and value:
                given[segment[1:-1]] = [unquote_to_bytes(value)]
            elif segment not in (value, KEY):
                return None
        return given


def route(
    method: str,
    path: str,
    *parameters: Parameter[Any],
    needs: Sequence[str],
    returns: Schema,
    streams: bool = False,
    headers: Sequence[Parameter[Any]] = (),
    members: Sequence[Parameter[Any]] = (),
    body: Mapping[str, Schema] | None = None,
    body_bytes: int | None = None,
    has_etag: bool = False,
    reads: Callable[[Call], str | Awaitable[str | None]] | None = None,
) -> Callable[[Handler], Route]:
    """Return a decorator that makes a :class:`Route` of a handler."""
    return lambda handler: Route(
        method=method,
        path=path,
        handler=handler,
        parameters=parameters,
        needs=needs,
        returns=returns,
        streams=streams,
        headers=headers,
        members=members,
        body=body or {},
        body_bytes=MAX_MEMBERS_BYTES if members else body_bytes,
        has_etag=has_etag,
        reads=reads,
    )
