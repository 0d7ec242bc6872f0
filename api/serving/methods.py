"""Serves the methods of services on bytes, for every kind of connection.

gRPC, the sockets of a directory and the simulator all pass their calls to a ``Method``, so that
none can leave out a check. Each call takes these steps:

1. The caller is admitted by the rule of the method (``access/call_rules.py``).
2. Its connection is counted against its quota.
3. The request is decoded. That comes after the admission, because decoding takes time and memory.
4. The permissions that this request needs are checked.
5. The request waits for its turn, if quotas limit its rates.
6. It waits while the node is overloaded (``runtime/admission.py``), unless it is vital.
7. The handler runs. The outcome is counted, and audited if the rule says so.
8. An error for a missing topic or partition is sent only if the metadata is up to date.

A stream repeats steps 3 to 5 for each request, and one that carries unary calls also step 6.

The *gate* authenticates callers and checks their permissions. The *tenants* hold this node's state
for quotas: the open connections and the rates. A request *books* its cost in these rates, and its
*turn* comes when the earlier bookings are paid off (``access/quotas/rates.py``).
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, aclosing
from time import perf_counter
from typing import Any, Final, NoReturn

from google.protobuf.descriptor import Descriptor, ServiceDescriptor
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from quorumlog._base.runtime.admission import MAX_WAIT_S, AdmissionControl, Ticket
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.metrics import RequestMetrics
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog.api.serving.duplex import AwaitedMessages, Duplex, Messages, Receive, Send
from quorumlog.api.serving.unknown_fields import decode_known
from quorumlog.errors import InvalidArgument, PartitionOutOfRange, QuorumlogError, UnknownTopic
from quorumlog.server.access.call_rules import Callers, rule_of
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.checked_call import CANCELLED, CheckedCall, reason_of
from quorumlog.server.access.gate import Gate
from quorumlog.server.access.quotas.connections import Peer
from quorumlog.server.access.quotas.tenants import Tenants
from quorumlog.server.broker.response_memory import CallHold, ResponseMemory, Transfer

_LOG_INTERVAL_S: Final = 10.0
_MAX_OPEN_REQUEST_BYTES: Final = 300 * 1024
"""The largest request of a method that needs no credentials. A decoded request can take forty times
its size."""

_ITEM_FIELDS: Final = ("commands", "keys", "more", "appends", "records", "events")
"""The work of a request grows with the length of such a field."""
_WAIT_SHARE: Final = 0.5
"""A call waits for this share of the time until its deadline. The rest is for its work."""

_SMALL_RESPONSE_BYTES: Final = 16 * 1024
"""A unary response of this size costs no more memory than its call, and is not counted."""

_Decode = Callable[[bytes], Any]
_ConfirmAbsence = Callable[[UnknownTopic | PartitionOutOfRange], Awaitable[None]]

_log = get_logger(__name__)


class Method:
    """One method of a service.

    A call that fails raises a ``QuorumlogError``, which the connection sends as
    ``wire_errors.on_wire`` returns it. Any other exception is a bug, and the outcome is unknown.
    Each call needs its own task, which is cancelled if the caller loses a permission.

    Attributes:
        path: ``/package.Service/Name``.
        is_stream: :meth:`stream` serves it, and not :meth:`unary`.
        is_duplex: its stream takes any number of requests, and not exactly one.
        is_for_clients: it is neither for nodes only, nor open like the health service.
        handler: takes the checked request, or the ``Duplex`` of a duplex stream, and the caller.
    """

    def __init__(
        self,
        path: str,
        handler: Callable[[Any, Caller], Any],
        decode: _Decode,
        gate: Gate,
        requests: RequestMetrics,
        *,
        tenants: Tenants | None = None,
        admission: AdmissionControl | None = None,
        items_field: str = "",
        memory: ResponseMemory | None = None,
        confirm_absence: _ConfirmAbsence | None = None,
        is_stream: bool,
        is_duplex: bool,
    ) -> None:
        self.path = path
        self.is_stream = is_stream
        self.is_duplex = is_duplex
        self.handler = handler
        self._decode = decode
        self.gate = gate
        self._memory = memory or ResponseMemory()
        self._rule = rule_of(path)
        self._requests = requests
        self._tenants = tenants or Tenants(gate)
        self._rates = self._tenants.rates
        self._costs = self._rule.cost
        self._admission = admission or AdmissionControl()
        self._items_field = items_field
        self._confirm_absence = confirm_absence
        # A refusal would end a produce stream, so its handler lets the requests wait instead.
        self._carries_calls = is_duplex and not (self._rule.waits or path.endswith("ProduceStream"))
        self.is_for_clients = self._rule.callers in (Callers.IDENTIFIED, Callers.KNOWN)

    async def unary(self, encoded: bytes, caller: Caller) -> bytes:
        arrived_s = perf_counter()
        rule = self._rule
        peer = read_from = ticket = None
        try:
            call = CheckedCall(self.gate, self.path, rule, caller)
            peer = self._connect(call, caller)
            request = call.check(self._decode(encoded))
            if self._rates.are_set:
                read_from = await self._take_turn(call, caller, request, len(encoded))
            ticket = await self._begin(call, caller, request, len(encoded))
            # A call that can wait for data runs in `call.run`, which ends it if the caller loses a
            # permission meanwhile.
            if rule.waits:
                response = await call.run(self.handler(request, caller))
            elif rule.is_audited:
                response = await call.run_audited(request, self.handler(request, caller))
            else:
                response = await self.handler(request, caller)
            if rule.lists_topics:
                response = call.with_visible_topics(response)
        except (UnknownTopic, PartitionOutOfRange) as error:
            await self._report_absence(error, caller)
        except BaseException as error:
            self._requests.count_error(self.path, reason_of(error, caller))
            raise
        finally:
            if ticket is not None:
                self._admission.end(ticket)
            self._requests.durations[self.path].observe(perf_counter() - arrived_s)
            if peer is not None:
                self._tenants.connections.leave(peer)
        answer: bytes = response.SerializeToString()
        if read_from is not None:
            self._rates.book_read(call.principal, [(read_from, len(answer))], is_call=True)
        if len(answer) > _SMALL_RESPONSE_BYTES:
            transfer = Transfer(self._memory, len(answer) * CallHold.COPIES, caller.closer())
            caller.after_response(transfer.end)
        return answer

    async def stream(self, receive: Receive, send: Send, caller: Caller) -> None:
        """Return after the last response."""

        async def connect() -> Messages:
            return AwaitedMessages(receive, send)

        await self.stream_on(connect, caller)

    async def stream_on(self, connect: Callable[[], Awaitable[Messages]], caller: Caller) -> None:
        """Like :meth:`stream`. ``connect`` is called only if the caller is admitted. gRPC uses
        it to offer the caller a TCP connection for the messages of the stream."""
        count = self._requests.open_streams[self.path]
        count.value += 1
        peer = None
        try:
            call = CheckedCall(self.gate, self.path, self._rule, caller)
            peer = self._connect(call, caller)
            await call.run(self._respond(call, connect, caller))
        except (UnknownTopic, PartitionOutOfRange) as error:
            await self._report_absence(error, caller)
        except Exception as error:
            # Callers end streams by cancelling them. The services count the single requests.
            reason = reason_of(error, caller)
            if reason != CANCELLED:
                self._requests.count_error(self.path, reason)
            raise
        finally:
            count.value -= 1
            if peer is not None:
                self._tenants.connections.leave(peer)

    async def _report_absence(
        self, error: UnknownTopic | PartitionOutOfRange, caller: Caller
    ) -> NoReturn:
        """Count and raise ``error``, or Unavailable if this node cannot be sure of it."""
        try:
            if self._confirm_absence is not None:
                await self._confirm_absence(error)
            raise error
        except BaseException as sent:
            self._requests.count_error(self.path, reason_of(sent, caller))
            raise
        finally:
            del error  # its traceback has this frame, and the cycle would keep the request

    def _connect(self, call: CheckedCall, caller: Caller) -> Peer | None:
        """Count the connection of a client, and return it. None if the call comes from no such
        connection. The limit does not apply to methods without a cost: those are for operators, who
        must be able to correct a limit."""
        if not self.is_for_clients:
            return None
        principal = call.principal
        if not (address := caller.connection(principal, self.gate.node_tokens)):
            return None
        peer = Peer("grpc", address, principal)
        self._tenants.connect(peer, self.path, is_limited=self._costs is not None)
        return peer

    async def _take_turn(
        self, call: CheckedCall, caller: Caller, request: Any, size_bytes: int
    ) -> str | None:
        """Book the request, and wait for its turn. Returns the topic or table that the responses
        are charged to, or None if they do not count as read bytes."""
        if self._costs is None or self._costs.cost is None:
            return None
        cost = self._costs.cost(request, size_bytes)
        if cost.reads and caller.is_forwarded(call.principal, self.gate.node_tokens):
            # The other node gets whole batches, and counts the part that it sends to its client.
            cost = cost._replace(reads=False)
        turn = self._rates.book(call.principal, cost, is_call=True)
        if turn.wait_s:
            await turn.wait_or_refuse(self._costs.hold_s)
            call.check(request)  # the caller may have lost its permission meanwhile
        if not cost.reads:
            return None
        name, _ = cost.parts[0]
        return name

    async def _begin(
        self, call: CheckedCall, caller: Caller, request: Any, size_bytes: int
    ) -> Ticket | None:
        """Wait until the node has room for the request. The caller has to end the ticket.

        Calls of operators and nodes do not wait, nor do vital ones. A forwarded call has waited at
        its first node, and two nodes could otherwise wait for each other.
        """
        if self._costs is None:
            return None
        items = len(getattr(request, self._items_field)) if self._items_field else 0
        ticket = Ticket(size_bytes, items, needs_place=not self._rule.waits)
        if self._admission.try_begin(ticket):
            return ticket
        is_vital = self._costs.cost is not None and self._costs.cost(request, size_bytes).is_vital
        if is_vital or caller.is_forwarded(call.principal, self.gate.node_tokens):
            return None
        await self._admission.wait(ticket, min(MAX_WAIT_S, _WAIT_SHARE * caller.remaining_s()))
        try:
            call.check(request)  # the caller may have lost its permission meanwhile
        except BaseException:
            self._admission.end(ticket)
            raise
        return ticket

    async def _respond(
        self,
        call: CheckedCall,
        connect: Callable[[], Awaitable[Messages]],
        caller: Caller,
    ) -> None:
        """Run the handler of a stream, and send its responses.

        If the rule says ``checks_itself``, the handler of a duplex stream checks each request, so
        that a refusal does not end the stream. ``read_from`` is the result of :meth:`_take_turn`.
        """
        messages = await connect()
        rates = self._rates
        read_from: str | None = None
        ticket: Ticket | None = None

        def end_call() -> None:
            if ticket is not None:
                self._admission.end(ticket)

        def checked(encoded: bytes) -> Any:
            return call.check(self._decode(encoded))

        async def take_turn(request: Any, size_bytes: int) -> None:
            nonlocal read_from, ticket
            # A stream that waits for records may get a quota before its next request.
            if rates.are_set or self._rule.waits:
                charged = await self._take_turn(call, caller, request, size_bytes)
                # An acknowledgement does not change what its stream reads.
                if charged is not None or not self._rule.waits:
                    read_from = charged
            if self._carries_calls:
                ticket = await self._begin(call, caller, request, size_bytes)

        async def pay(name: str, size_bytes: int) -> None:
            waits = self._rule.waits
            turn = rates.book_read(call.principal, [(name, size_bytes)], is_call=not waits)
            if waits:  # otherwise its next request waits
                await turn.wait()

        if self.is_duplex:
            decode = self._decode if self._rule.checks_itself else checked
            has_cost = self._costs is not None and self._costs.cost is not None
            argument: Any = Duplex(messages, decode, take_turn if has_cost else None)
        else:
            only = await messages.receive()
            if only is None:
                raise InvalidArgument(f"a call of {self.path} must have a request")
            argument = checked(only)
            # Also without quotas, because one may be set while the stream is open.
            read_from = await self._take_turn(call, caller, argument, len(only))
            ticket = await self._begin(call, caller, argument, len(only))
        close = caller.closer()
        async with AsyncExitStack() as stack:
            stack.callback(end_call)
            responses = await stack.enter_async_context(aclosing(self.handler(argument, caller)))
            async for response in responses:
                end_call()
                encoded = response.SerializeToString()
                del response  # the client may take long
                with Transfer(self._memory, len(encoded) * CallHold.COPIES, close):
                    if read_from is not None and rates.are_set:
                        await pay(read_from, len(encoded))
                    await messages.send(encoded)
                del encoded  # so may the next response


class MethodTable:
    """The methods that one server offers, and what they share.

    Attributes:
        methods: by path.
        undecodable: the number of requests that were malformed, or had an unknown field.
    """

    def __init__(
        self,
        gate: Gate | None = None,
        requests: RequestMetrics | None = None,
        node: str = "this node",
        tenants: Tenants | None = None,
        admission: AdmissionControl | None = None,
        memory: ResponseMemory | None = None,
        confirm_absence: _ConfirmAbsence | None = None,
    ) -> None:
        """``node`` names this node and its release in errors."""
        self.methods: dict[str, Method] = {}
        self.gate = gate or Gate()
        self.tenants = tenants or Tenants(self.gate)
        self.requests = requests or RequestMetrics()
        self.admission = admission or AdmissionControl()
        self.undecodable = 0
        self._memory = memory or ResponseMemory()
        self._node = node
        self._confirm_absence = confirm_absence
        self._limit = RateLimit(_LOG_INTERVAL_S)

    def add(
        self,
        service: ServiceDescriptor,
        handlers: object,
        decoders: Mapping[str, _Decode] | None = None,
    ) -> None:
        """Serve each method of ``service`` with the attribute of ``handlers`` that has its name.
        ``decoders`` replace those of protobuf, by the name of the request's type."""
        for method in service.methods:
            path = f"/{service.full_name}/{method.name}"
            request = method.input_type
            decode = (decoders or {}).get(request.name, GetMessageClass(request).FromString)
            self.methods[path] = Method(
                path,
                getattr(handlers, method.name),
                self._checked_decoder(path, decode),
                self.gate,
                self.requests,
                tenants=self.tenants,
                memory=self._memory,
                admission=self.admission,
                items_field=_items_field(request),
                confirm_absence=self._confirm_absence,
                is_stream=method.server_streaming,
                is_duplex=method.client_streaming,
            )

    def _checked_decoder(self, method: str, decode: _Decode) -> _Decode:
        """Wrap ``decode``, so that it also refuses unknown fields and raises only our errors."""
        # These two kinds of methods admit callers without credentials.
        is_for_anyone = rule_of(method).callers in (Callers.ALL, Callers.IDENTIFIED)
        # Others define the messages of the health service, of reflection and of `log.v1`.
        is_ours = method.startswith("/quorumlog.")
        node = self._node

        def decoded(encoded: bytes) -> Any:
            try:
                if is_for_anyone and len(encoded) > _MAX_OPEN_REQUEST_BYTES:
                    raise InvalidArgument(
                        f"a request of {method} must have at most {_MAX_OPEN_REQUEST_BYTES} bytes, "
                        f"not {len(encoded)}"
                    )
                return decode_known(decode, encoded, node) if is_ours else decode(encoded)
            except QuorumlogError as error:
                self._count_refusal(method, error, len(encoded))
                raise
            except DecodeError as error:
                refusal = InvalidArgument(f"the request of {method} cannot be decoded: {error}")
                self._count_refusal(method, refusal, len(encoded))
                raise refusal from error

        return decoded

    def _count_refusal(self, method: str, error: QuorumlogError, size_bytes: int) -> None:
        """Count a request that cannot be decoded, and log at most one line every ten seconds."""
        self.undecodable += 1
        if self._limit.allows(asyncio.get_running_loop().time()):
            _log.warning(
                "request_not_decoded",
                method=method,
                size_bytes=size_bytes,
                error=str(error),
                not_logged=self._limit.take_suppressed(),
            )


def _items_field(request: Descriptor) -> str:
    lists = (field.name for field in request.fields if field.is_repeated)
    return next((name for name in lists if name in _ITEM_FIELDS), "")
