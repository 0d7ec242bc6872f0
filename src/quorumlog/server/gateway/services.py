"""``GroupService`` and ``EventService`` of ``plain.proto``.

Each call gets a native client with the credentials of its caller. The modules that use it are
imported at the first call, because most nodes never get one.
"""

from collections.abc import AsyncIterable, AsyncIterator, Callable
from contextlib import aclosing
from importlib import import_module
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.runtime.pool import Pool
from quorumlog._base.runtime.tasks import Tasks, gather
from quorumlog._base.runtime.threads import to_thread
from quorumlog.api.services import Services
from quorumlog.errors import Closed, Overloaded
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.server.access.callers import Caller, Credentials
from quorumlog.server.broker.leader_relay import RETRY_BUDGET_S
from quorumlog.server.gateway.member_stream import (
    MAX_MEMBERS,
    EncodedResponse,
    MemberStream,
    first_request,
)

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.server.gateway.event_stream import EncodedEvents
    from quorumlog.server.gateway.events import EventCalls

NewClient = Callable[[Credentials, float], "AsyncClient"]
"""Returns a client that acts for a caller, with this timeout for its calls."""

_DRAIN_S: Final = 15.0
"""With the other steps of a node's stop, this is less than the 30 s of a Kubernetes container."""
_IDLE_SESSIONS: Final = 64
_MODULES: Final = ("events", "group_member", "queue_member")


class _Session(NamedTuple):
    """What the calls of one caller share."""

    client: "AsyncClient"
    events: "EventCalls"


class GatewayServices:
    """The handlers of both services, with the clients of their recent callers."""

    def __init__(self, services: Services, new_client: NewClient) -> None:
        self._gate = services.gate
        self._reading = services.records.reading
        self._new_client = new_client
        self._sessions = Pool(self._open_session, self._close_session, _IDLE_SESSIONS)
        self._members: dict[MemberStream, None] = {}
        self._tasks = Tasks()
        self._is_loaded = self._is_draining = self._is_closed = False

    async def JoinGroup(
        self, duplex: AsyncIterable[pb.JoinGroupRequest], caller: Caller
    ) -> AsyncIterator[EncodedResponse]:
        requests = aiter(duplex)
        join = await first_request(requests)
        credentials = await self._prepare(caller)
        if self._is_draining:
            raise Closed("the gateway is closed")
        if len(self._members) >= MAX_MEMBERS:
            raise Overloaded(
                f"this node serves {MAX_MEMBERS} members, which is the limit: use another node"
            )
        stream = MemberStream(join, requests, self._reading)
        self._members[stream] = None
        # In its own task, which can leave the group while a send hangs, or after a cancellation.
        self._tasks.start(self._run_member(stream, credentials), "member", is_cleanup=True)
        try:
            while await stream.wait_for_response():
                yield stream.take_response()
        finally:
            stream.close()

    async def AppendEvents(
        self, request: pb.AppendEventsRequest, caller: Caller
    ) -> pb.AppendEventsResponse:
        with self._sessions.use(await self._prepare(caller)) as session:
            return await session.events.append(request)

    async def ReadStream(
        self, request: pb.ReadStreamRequest, caller: Caller
    ) -> pb.ReadStreamResponse:
        with self._sessions.use(await self._prepare(caller)) as session:
            return await session.events.read_stream(request, caller)

    async def ReadQuery(self, request: pb.ReadQueryRequest, caller: Caller) -> pb.ReadQueryResponse:
        with self._sessions.use(await self._prepare(caller)) as session:
            return await session.events.read_query(request, caller)

    async def ReadEvents(
        self, request: pb.ReadEventsRequest, caller: Caller
    ) -> AsyncIterator["EncodedEvents"]:
        with self._sessions.use(await self._prepare(caller)) as session:
            stream = await session.events.open_stream(request)
            async with aclosing(stream.responses(follow=request.follow)) as responses:
                async for response in responses:
                    yield response
                    del response  # the next one may wait for memory

    async def drain(self) -> None:
        """Let the members finish their records and leave. Their handlers may still use events."""
        await self._end_members(_DRAIN_S)

    async def close(self) -> None:
        """Let the members commit and leave. Call this while the node still serves calls."""
        self._is_closed = True
        await self._end_members(0.0)
        await gather(*(each.client.close() for each in self._sessions.items.values()))
        await self._tasks.close()

    async def _end_members(self, grace_s: float) -> None:
        self._is_draining = True
        await gather(*(stream.drain(grace_s) for stream in self._members))
        await self._tasks.clean_up()

    async def _prepare(self, caller: Caller) -> Credentials:
        """Return the credentials for the calls on behalf of ``caller``."""
        if not self._is_loaded:
            # In a thread, because the import takes as long as several heartbeats.
            await to_thread(lambda: [import_module(f"{__package__}.{name}") for name in _MODULES])
            self._is_loaded = True
        if self._is_closed:
            raise Closed("the gateway is closed")
        credentials = caller.credentials(self._gate.node_tokens)
        # Without the port, so that the connections of a host share a client.
        host = caller.address().rpartition(":")[0]
        return credentials._replace(origin=credentials.origin or host)

    async def _run_member(self, stream: MemberStream, credentials: Credentials) -> None:
        from quorumlog.server.gateway.group_member import GroupMember
        from quorumlog.server.gateway.queue_member import QueueMember

        try:
            with self._sessions.use(credentials) as session:
                if stream.join.HasField("queue"):
                    await stream.run(QueueMember(session.client, stream))
                else:
                    await stream.run(GroupMember(session.client, stream, self._reading))
        except Exception as error:
            stream.end(error)
        finally:
            del self._members[stream]
            stream.note_left()

    def _open_session(self, credentials: Credentials) -> _Session:
        from quorumlog.server.gateway.events import EventCalls

        client = self._new_client(credentials, RETRY_BUDGET_S)
        return _Session(client, EventCalls(client, self._reading))

    def _close_session(self, session: _Session) -> None:
        self._tasks.start(session.client.close(), "gateway-client", is_cleanup=True)
