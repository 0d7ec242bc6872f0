"""Replaces gRPC between the real services and the real clients.

Each call is a :class:`Session` with a pipe in each direction. It breaks when a process ends, when a
link is partitioned, or randomly. The other side may learn this only after the keepalive timeout.
The effects of the call on the server remain. A conditional write that was on its way may still
arrive, after its caller has repeated it.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import Final, Generic

import grpc
from google.protobuf.message import Message

from quorumlog._base.ports import Clock
from quorumlog._shared.net.rpc_status import error_from_rpc, status_of
from quorumlog.api.serving.methods import MethodTable
from quorumlog.client.client import AsyncClient
from quorumlog.client.transport import Connection, MessageT
from quorumlog.errors import OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.server.access.callers import Caller, Credentials
from sim.clock import SimClock
from sim.network import SimNetwork
from sim.pipe import Pipe
from sim.process import Process
from support.handler_calls import Aborted

REFUSED: Final = "connection refused"
"""The message of a call that has certainly not arrived."""

KEEPALIVE_S: Final = 2.0
"""Both sides close a connection without messages after this time."""

_MAY_ARRIVE_LATE: Final = ("/Write", "/AppendKeyed", "/AppendKeyedGroup")
"""Also on their streams."""
_LATEST_S: Final = 2.0


class RpcServer:
    """The services of a process at one address."""

    def __init__(self, process: Process, table: MethodTable) -> None:
        self.process = process
        self.methods = table.methods


class RpcFabric:
    """All servers and calls of the simulated network."""

    def __init__(self, network: SimNetwork) -> None:
        self.network = network
        self._servers: dict[str, RpcServer] = {}
        self._sessions: dict[int, Session] = {}
        self.opened = 0
        """The number of calls so far."""

    def listen(self, address: str, server: RpcServer) -> None:
        self._servers[address] = server
        server.process.on_death(lambda: self._died(server.process))

    def client(self, process: Process) -> "SimConnector":
        process.on_death(lambda: self._died(process))
        return SimConnector(self, process)

    def new_client(
        self,
        addresses: Sequence[str],
        process: Process,
        rng: random.Random,
        timeout_s: float,
        clock: Clock | None = None,
    ) -> AsyncClient:
        """Return a client in ``process`` that tries ``addresses`` in random order. ``timeout_s`` is
        the limit of its requests, and of the time until it is connected."""
        shuffled = list(addresses)
        rng.shuffle(shuffled)
        return AsyncClient(
            *shuffled,
            connector=self.client(process),
            request_timeout_s=timeout_s,
            connect_timeout_s=timeout_s,
            rng=rng,
            clock=clock or SimClock(self.network.loop),
        )

    def open(self, client: Process, address: str, method: str) -> "Session":
        self.opened += 1
        session = Session(self, self.opened, client, self._servers.get(address), method)
        self._sessions[self.opened] = session
        return session

    def send_late(self, client: Process, server: RpcServer, method: str, request: bytes) -> None:
        """Let ``server`` get a request whose response no caller reads."""
        self.opened += 1
        session = self._sessions[self.opened] = Session(self, self.opened, client, server, method)
        session.requests.put(request)
        session.requests.finish()

    def reset_all(self) -> None:
        """Break all connections, as the restart of a router does."""
        for session in list(self._sessions.values()):
            delay_s = self.network.delay_s()
            self.network.loop.call_outside(delay_s, session.break_off, "reset")

    def forget(self, number: int) -> None:
        self._sessions.pop(number, None)

    def _died(self, process: Process) -> None:
        """End the connections of ``process``: immediately if only the process has ended, or after
        the keepalive timeout if the machine has."""
        with_machine = self.network.rng.random() < 0.3
        for session in list(self._sessions.values()):
            if session.involves(process):
                delay_s = KEEPALIVE_S if with_machine else self.network.delay_s()
                self.network.loop.call_outside(
                    delay_s, session.break_off, f"{process.name} is gone"
                )


class Session:
    def __init__(
        self,
        fabric: RpcFabric,
        number: int,
        client: Process,
        server: RpcServer | None,
        method: str,
    ) -> None:
        self._fabric = fabric
        self._number = number
        self._client = client
        self._server = server
        self._method = method
        self._task: asyncio.Task[None] | None = None
        self._breaking = False
        self._broken = False
        network = fabric.network
        self.responses = Pipe(network, server.process.name if server else "", client)
        if server is None or not server.process.alive:
            self.requests = Pipe(network, client.name, client)
            self.responses.finish(Unavailable(REFUSED))
            return
        self.requests = Pipe(network, client.name, server.process)
        if not self._passes(client.name, server.process.name):
            return
        network.loop.call_outside(network.delay_s(), self._start)

    def involves(self, process: Process) -> bool:
        return process is self._client or (
            self._server is not None and process is self._server.process
        )

    # -- client --------------------------------------------------------------------------------

    def send(self, message: bytes) -> None:
        network, server = self._fabric.network, self._server
        if server is None:
            return
        if self._passes(self._client.name, server.process.name):
            self.requests.put(message)
        elif self._method.removesuffix("Stream").endswith(_MAY_ARRIVE_LATE):
            delay_s = network.rng.uniform(0, _LATEST_S)
            network.loop.call_outside(delay_s, self._arrive_late, server, message)

    def _arrive_late(self, server: RpcServer, message: bytes) -> None:
        # Not in a healed network, where the final checks expect that writes have ended.
        if self._fabric.network.quality.stream_break:
            self._note("arrives late")
            self._fabric.send_late(self._client, server, self._method, message)

    def cancel(self) -> None:
        """Cancel the call. The server learns this after a delay."""
        self.responses.fail(Unavailable("the stream is cancelled"))
        network = self._fabric.network
        network.loop.call_outside(network.delay_s(), self.break_off, "cancelled by the client")

    def break_off(self, why: str) -> None:
        """End both sides of the connection."""
        self._fabric.forget(self._number)
        self._broken = True
        if not self.responses.ended:
            self._note(f"breaks: {why}")
        error = Unavailable(f"the connection broke: {why}")
        self.requests.fail(error)
        self.responses.fail(error)
        if self._task is not None and self._server is not None:
            # In the process of the server, so that this waits while the process is paused.
            context = self._server.process.context()
            self._fabric.network.loop.call_soon(self._task.cancel, context=context)

    def _passes(self, source: str, target: str) -> bool:
        """Whether a message arrives. If not, the connection breaks."""
        network = self._fabric.network
        if network.is_cut(source, target) or network.is_cut(target, source):
            self._break_after(KEEPALIVE_S)
            return False
        if network.quality.stream_break and network.rng.random() < network.quality.stream_break:
            self._break_after(network.delay_s())
            return False
        return not self._breaking

    def _break_after(self, delay_s: float) -> None:
        if not self._breaking:
            self._breaking = True
            self._fabric.network.loop.call_outside(delay_s, self.break_off, "no answer")

    # -- server --------------------------------------------------------------------------------

    def _start(self) -> None:
        server = self._server
        if server is None or not server.process.alive or self._broken:
            return
        self._task = self._fabric.network.loop.spawn(
            server.process, self._serve(server), f"{self._method} {self._number}"
        )

    def _note(self, what: str) -> None:
        name = self._method.rpartition("/")[2]
        self._fabric.network.trace.add(f"call {self._number} {name} of {self._client.name} {what}")

    async def _serve(self, server: RpcServer) -> None:
        self._note(f"reaches {server.process.name}")
        method, caller = server.methods[self._method], Caller(Credentials(origin=self._client.name))
        try:
            if method.is_stream:
                await method.stream(self._request, self._respond, caller)
            elif (request := await self._request()) is not None:
                await self._respond(await method.unary(request, caller))
        except ClientGone:
            return
        except QuorumlogError as error:
            self._end(Aborted(*status_of(error)))
        except Aborted as status:
            self._end(status)
        else:
            self._end(None)

    async def _request(self) -> bytes | None:
        try:
            return await self.requests.get()
        except Unavailable as error:
            raise ClientGone from error

    async def _respond(self, response: bytes) -> None:
        try:
            await self.responses.room()
        except Unavailable as error:
            raise ClientGone from error
        if self._server is not None and self._passes(self._server.process.name, self._client.name):
            self.responses.put(response)

    def _end(self, status: Aborted | None) -> None:
        if self._server is not None and self._passes(self._server.process.name, self._client.name):
            self._note(f"ends with {status.details() if status else 'success'}")
            self._fabric.forget(self._number)
            self.responses.finish(status)


class ClientGone(Exception):
    """The connection is broken, so the server cannot respond."""


class SimConnector:
    """The ``Connector`` of the client in ``process``."""

    def __init__(self, fabric: RpcFabric, process: Process) -> None:
        self._fabric = fabric
        self._process = process

    def connect(self, address: str) -> Connection:
        return SimConnection(lambda method: self._fabric.open(self._process, address, method))


class SimConnection:
    def __init__(self, open_session: Callable[[str], Session]) -> None:
        self._open = open_session
        self._sessions: list[Session] = []
        self._closed = False

    async def unary(
        self, method: str, request: Message, response_type: type[MessageT], timeout_s: float
    ) -> MessageT:
        session = self._session(method)
        session.send(request.SerializeToString())
        session.requests.finish()
        try:
            async with asyncio.timeout(timeout_s):
                raw = await _receive(session)
        except TimeoutError:
            raise OutcomeUnknown("Deadline Exceeded") from None
        finally:
            session.cancel()
        if raw is None:
            raise Unavailable("the call ended without a response")
        return response_type.FromString(raw)

    def stream(
        self, method: str, response_type: type[MessageT], request: Message | None = None
    ) -> "SimStream[MessageT]":
        session = self._session(method)
        if request is not None:
            session.send(request.SerializeToString())
            session.requests.finish()
        return SimStream(session, response_type)

    async def close(self) -> None:
        self._closed = True
        for session in self._sessions:
            session.cancel()

    def _session(self, method: str) -> Session:
        if self._closed:
            raise Unavailable("this connection is closed")
        session = self._open(method)
        self._sessions = [each for each in self._sessions if not each.responses.ended]
        self._sessions.append(session)
        return session


class SimStream(Generic[MessageT]):
    def __init__(self, session: Session, response_type: type[MessageT]) -> None:
        self._session = session
        self._response_type = response_type

    @property
    def has_ended(self) -> bool:
        return self._session.responses.ended

    async def send(self, request: Message) -> None:
        await self._session.requests.room()
        if self._session.responses.ended:
            raise Unavailable("the stream has ended")
        self._session.send(request.SerializeToString())

    async def receive(self) -> MessageT | None:
        raw = await _receive(self._session)
        return None if raw is None else self._response_type.FromString(raw)

    def cancel(self) -> None:
        self._session.cancel()


async def _receive(session: Session) -> bytes | None:
    try:
        return await session.responses.get()
    except QuorumlogError as error:
        # A new error each time, because the traceback would grow with every call.
        raise type(error)(str(error)) from None
    except grpc.RpcError as error:
        raise error_from_rpc(error) from error
