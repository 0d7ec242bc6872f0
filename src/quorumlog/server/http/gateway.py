"""Serves a request: finds its route, parses it, and calls the handler with the caller's client.

The HTTP server calls :meth:`Gateway.respond` for each request of the JSON API:

1. Find the route by method and path.
2. Authenticate the caller, and count its connection for the quotas.
3. Parse the path, the query and the headers, and read the body. Wait if the node is overloaded.
4. Run the handler with a time limit. It calls the cluster as a client with the caller's
   credentials, so the other nodes check the permissions as they do for gRPC.
5. Encode the result, or the error.
"""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from http import HTTPStatus
from typing import Any

from quorumlog._base.runtime.admission import AdmissionControl
from quorumlog._base.runtime.pool import Pool
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import Tasks
from quorumlog._shared.net.http_server.messages import Refusal, Request, Response
from quorumlog._shared.net.http_server.preconditions import IF_MATCH, IF_NONE_MATCH, Preconditions
from quorumlog._shared.permissions.rules import READ
from quorumlog.client.client import AsyncClient
from quorumlog.errors import InvalidArgument, NotFound, OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.server.access.callers import Caller, Credentials
from quorumlog.server.access.needs import permission_of
from quorumlog.server.access.quotas.connections import peer_at
from quorumlog.server.access.quotas.tenants import Tenants
from quorumlog.server.broker.following.ports import Leaders
from quorumlog.server.broker.following.tails import SharedTails
from quorumlog.server.broker.roles.reads import ReadBroker
from quorumlog.server.http import limits
from quorumlog.server.http.errors import error_response
from quorumlog.server.http.events import Events
from quorumlog.server.http.parameters import Given, Parameter, given_in_query, parse_all, parse_body
from quorumlog.server.http.read_rate import ReadRate
from quorumlog.server.http.responses import encode, json_response
from quorumlog.server.http.route import Call, Route
from quorumlog.server.http.routes import ROUTES
from quorumlog.server.http.sessions import Session
from quorumlog.server.http.tails import CallerTails, PageEncoder
from quorumlog.server.http.turns import Turns


class Gateway:
    """The JSON API of one node, with the clients of its recent callers."""

    def __init__(
        self,
        admit: Callable[[Request, str, bool], Credentials],
        new_client: Callable[[Credentials, float], AsyncClient],
        connections: int,
        max_record_bytes: int,
        tenants: Tenants,
        admission: AdmissionControl,
        partitions: ReadBroker,
        leaders: Leaders,
    ) -> None:
        """
        Args:
            admit: gets a request, the name of its route, and whether that is for anyone. Returns
                the caller, or raises.
            new_client: returns a client that acts for a caller, with this time limit for calls.
            connections: the limit of the HTTP server.
        """
        self.quotas = limits.Quotas(connections)
        self._turns = Turns(admission, connections)
        self._tails = SharedTails(partitions, leaders, PageEncoder(), limits.HOLD_S)
        self._admit = admit
        self._tenants = tenants
        self._max_record_bytes = max_record_bytes
        self._closing = Tasks()
        self._sessions: Pool[Credentials, Session] = Pool(
            lambda caller: Session(new_client(caller, limits.CALL_TIMEOUT_S)),
            self._close_session,
            max(connections // 4, 1),
        )

    async def close(self) -> None:
        """Call this when no request is in progress."""
        while self._sessions.items:
            _, session = self._sessions.items.popitem()
            await session.close()
        await self._closing.clean_up()
        await self._closing.close()

    def _close_session(self, session: Session) -> None:
        self._closing.start(session.close(), "http-session", is_cleanup=True)

    async def respond(self, request: Request) -> Response:
        with ExitStack() as stack:
            rate = ReadRate(self._tenants.rates)
            events = Events(request.exchange, self.quotas.streams, stack, rate)
            try:
                return await self._serve(request, events, rate, stack)
            except (QuorumlogError, Refusal) as error:
                # A read changes nothing, so its outcome is never in doubt, and it can be repeated.
                is_read = isinstance(error, OutcomeUnknown) and request.method in ("GET", "HEAD")
                response = error_response(Unavailable(str(error)) if is_read else error)
                return events.ending_with(response) if events.is_open else response

    async def _serve(
        self, request: Request, events: Events, rate: ReadRate, stack: ExitStack
    ) -> Response:
        route, in_path = _find(request)
        name = f"{route.method} {route.path}"
        tenants = self._tenants
        caller = self._admit(request, name, route.is_for_anyone)
        principal = tenants.gate.principal_of(Caller(caller))
        peer = peer_at("http", request.remote_host, request.remote_port, principal)
        tenants.connect(peer, name)
        stack.callback(tenants.connections.leave, peer)
        preconditions = _preconditions(route, request)
        arguments = _parse_head(route, request, in_path)
        body = await _read_body(route, request)
        # Only now: the server limits callers that are slow to send.
        await self._turns.begin(request, stack)
        if route.members:
            await defer_if_long(Work.REQUEST)
            arguments |= parse_body(route.members, body)
        session = stack.enter_context(self._sessions.use(caller))
        try:
            async with asyncio.timeout(limits.REQUEST_TIMEOUT_S) as deadline:
                call = Call(
                    request=request,
                    arguments=arguments,
                    preconditions=preconditions,
                    body=body,
                    session=session,
                    events=events,
                    stack=stack,
                    deadline=deadline,
                    quotas=self.quotas,
                    max_record_bytes=self._max_record_bytes,
                    tails=CallerTails(self._tails, tenants.gate, Caller(caller)),
                )
                read = None if route.reads is None else route.reads(call)
                if not isinstance(read, str | None):
                    read = await read
                if read is not None:
                    permission = permission_of(READ, route.read_kind, read)
                    check = partial(tenants.gate.check, caller, *permission, name)
                    await rate.begin(principal, read, check)
                result = await route.handler(call)
        except TimeoutError:
            if not deadline.expired():
                raise  # the caller is too slow
            raise OutcomeUnknown("the cluster has not completed the request in time") from None
        response = result if isinstance(result, Response) else json_response(encode(result))
        if route.method == "GET":
            response = preconditions.applied_to(response)
        if request.method != "HEAD":
            rate.count_response(len(response.body))
        return response


def _find(request: Request) -> tuple[Route, Given]:
    """Return the route of a request, and the values in its path. Raises NotFound and Refusal."""
    allowed = []
    for route in ROUTES:
        if (given := route.match(request.path)) is not None:
            has_head = route.method == "GET" and not route.streams
            allowed += [route.method, "HEAD"] if has_head else [route.method]
            if request.method in allowed:
                return route, given
    if not allowed:
        raise NotFound(f"{request.path[:200]} is not a route: /v1/openapi.json lists them")
    methods = ", ".join(allowed)
    raise Refusal(
        HTTPStatus.METHOD_NOT_ALLOWED,
        f"the method must be one of {methods}, not {request.method[:20]}",
        ("Allow", methods),
    )


def _parse_head(route: Route, request: Request, in_path: Given) -> dict[Parameter[Any], Any]:
    given = given_in_query(request.query)
    for name, values in in_path.items():
        given.setdefault(name, []).extend(values)
    headers = {
        header.name: [value.encode("latin-1")]
        for header in route.headers
        if (value := request.headers.get(header.name.lower()))
    }
    return parse_all(route.parameters, given) | parse_all(route.headers, headers)


def _preconditions(route: Route, request: Request) -> Preconditions:
    """Return ``If-Match`` and ``If-None-Match``. Those that the route cannot check are refused, so
    that no caller relies on one."""
    refused = [IF_MATCH] if route.streams else []
    if route.method != "GET" and not route.has_etag:
        refused = [IF_MATCH, IF_NONE_MATCH]
    for name in refused:
        if name.lower() in request.headers:
            raise InvalidArgument(
                f"this route cannot check {name}: only the keys of tables have ETags. Use the "
                "parameters of the route, such as expected_version"
            )
    return Preconditions.of(request.method, request.headers)


async def _read_body(route: Route, request: Request) -> bytes:
    headers = request.headers
    if not (route.members or route.body):
        if "transfer-encoding" in headers or int(headers.get("content-length", 0)):
            raise InvalidArgument("this route takes no body: put parameters into the query")
        return b""
    if "content-range" in headers:
        raise InvalidArgument("a request must not have Content-Range: send the whole body")
    is_form = headers.get("content-type", "").lower().startswith("multipart/form-data")
    if is_form or headers.get("content-encoding", "identity").lower() != "identity":
        raise Refusal(
            HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
            "the body must not be a multipart form or have a Content-Encoding: send it as it is, "
            "for example with `curl --data-binary @FILE`",
        )
    return await request.exchange.read_body(route.body_bytes)
