"""Serves the requests of one connection, on any stream of bytes.

Kafka carries out the requests of a connection one by one, and responds in their order. Only the
commit of a Produce overlaps with later requests.

Each request is a *frame*: its size in four bytes, a header and a body. One task takes a frame from
the stream, admits the caller, and runs the handler. It sends a response that is ready itself, after
all earlier ones. One that waits for a commit goes to :mod:`.unanswered`.

The task does not wait between requests that have arrived. So their batches are appended in one turn
of the event loop, and share the node's flush and its frames to other nodes. While the node is
overloaded, each request waits for its turn before it is decoded (:mod:`.turns`). A request
that is not small is read only when there is memory for it (:mod:`.request_memory`).

A caller is *admitted* once a request has shown that its credentials are accepted. If the node needs
credentials, a connection gets only small requests and a few seconds until then, so that strangers
cannot use up the node's memory or connections.

For whatever reason the connection has to close, it first sends the responses that it owes
(:mod:`.closing`). It closes as soon as its credentials are revoked, or expire during a request.
That is no missing permission, after which a client would give up: it connects again, with its
present ones. As in Kafka, a connection that is idle at the expiry can still re-authenticate.

:mod:`.listener` creates one :class:`Session` for each connection. The node's gate checks
credentials, and ``is_open`` while permissions are known to be off. The requests before
authentication have the rule ``OPEN``, and admit no caller.
"""

import asyncio
from time import perf_counter
from typing import Final

from quorumlog._base.runtime.intake import LARGE_BYTES, PERMIT_S
from quorumlog._base.runtime.scheduler import CLIENT, Work, defer, defer_if_long
from quorumlog.errors import Overloaded, ProtocolError, QuorumlogError, Unauthenticated
from quorumlog.server.access.call_rules import CallRule
from quorumlog.server.access.callers import Caller, Credentials
from quorumlog.server.access.checked_call import CheckedCall
from quorumlog.server.access.needs import HOW_TO_AUTHENTICATE
from quorumlog.server.access.quotas import connections
from quorumlog.server.broker.response_memory import UNCOUNTED_BYTES, Transfer
from quorumlog.server.kafka.alarm import Alarm
from quorumlog.server.kafka.apis import APIS
from quorumlog.server.kafka.appending import Appender
from quorumlog.server.kafka.call import CHECKED, OPEN, Call, KafkaNode, Later, Peer, SignIn
from quorumlog.server.kafka.closing import Closing
from quorumlog.server.kafka.cluster import CannotVouch
from quorumlog.server.kafka.fetch_session import FetchSession
from quorumlog.server.kafka.pacing import Pacing
from quorumlog.server.kafka.request_memory import FREE_BYTES, HEAD_BYTES, Pool, read_head
from quorumlog.server.kafka.requests import sasl_authenticate, sasl_handshake
from quorumlog.server.kafka.requests.api_versions import unsupported_version
from quorumlog.server.kafka.requests.produce import ROOM_WAIT_S, ROOM_WAIT_WITHOUT_ACKS_S
from quorumlog.server.kafka.stream import TRANSFER_S, Stream
from quorumlog.server.kafka.turns import Turns, outlives_client
from quorumlog.server.kafka.unanswered import Unanswered
from quorumlog.server.kafka.wire.frames import Header, read_header, read_request, response_frame
from quorumlog.server.kafka.wire.messages.api_versions import ApiVersionsRequest
from quorumlog.server.kafka.wire.messages.produce import ProduceRequest
from quorumlog.types import Buffer

MAX_REQUEST_BYTES: Final = 32 * 1024 * 1024
MAX_OPEN_REQUEST_BYTES: Final = 16 * 1024
"""The limit for a caller that is not admitted, and for the requests that need no credentials."""
LARGE_REQUEST_BYTES: Final = 2 * 1024 * 1024
"""Only a few connections of a node read a larger request at a time."""

ADMISSION_S: Final = 10.0
"""The time in which a new connection has to authenticate."""
IDLE_S: Final = 600.0
LINGER_S: Final = 0.5
"""Between the last response and the end of a connection. kafka-python 2.0 discards a response that
it reads together with the end. Without the one to ApiVersions, it assumes Kafka 0.9 for good."""

_USE_SASL: Final = (
    "set security.protocol=SASL_SSL, or SASL_PLAINTEXT without TLS, and sasl.mechanism=PLAIN, with "
    "a token as the password"
)

_BULK_BYTES: Final = 256 * 1024
"""A larger request is work that can wait from its first step on."""
_MEMORY_GRACE_S: Final = 5.0
"""A request waits this much longer for memory than the batches before it wait for room. So it is
usually read in the end, and its client learns the cause."""
_SIZE_BYTES: Final = 4
_PRODUCE_KEY: Final = ProduceRequest.KEY.to_bytes(2)
_SASL_KEYS: Final = (sasl_handshake.API.request.KEY, sasl_authenticate.API.request.KEY)


class Session:
    """One connection: it reads requests, admits their caller, and sends the responses."""

    def __init__(
        self,
        node: KafkaNode,
        credentials: Credentials,
        stream: Stream,
        needs_permissions: bool = False,
        port: int = 0,
    ) -> None:
        """
        Args:
            needs_permissions: the caller lacks a certificate, which only a token can replace.
            port: that of the caller.
        """
        self._node = node
        self._closing = closing = Closing(self._stop_waiting)
        self._loop = asyncio.get_running_loop()
        # Before the holds are created, which belong to the client.
        self._client = f"kafka:{credentials.origin}:{port}" if port else id(self)
        token = CLIENT.set(self._client)
        fetches = FetchSession(node.fetch_sessions, node.reads.response_memory)
        CLIENT.reset(token)
        self._peer = Peer(credentials, Appender(node.writes), fetches, closing, self._loop.time)
        self._stream = stream
        self._needs_permissions = needs_permissions
        self._is_admitted = False
        self._is_in_request = False
        self._is_used = False
        """It has had a request besides those of its handshake."""
        self._expired: SignIn | None = None
        """The login that has expired while the connection was idle."""
        self._port = port
        self._counted: connections.Peer | None = None
        """The entry under which the connection counts for the quota of its principal."""
        self._pacing = Pacing(node.tenants.rates, closing)
        self._unanswered = Unanswered(stream, closing, node.writes.is_crowded)
        self._turns = Turns(node.writes.admission, self._peer)
        self._admit_by_s = self._loop.time() + ADMISSION_S
        self._idle_limit = Alarm(self._idle_for_too_long)
        self._transfer_limit = Alarm(lambda: closing.begin(TimeoutError()))
        stream.on_end = self._note_hangup

    async def run(self) -> None:
        """Serve until the connection has to end.

        Raises:
            EOFError, OSError, TimeoutError: from the connection.
            QuorumlogError: no response can carry it.
        """
        CLIENT.set(self._client)
        closing = self._closing
        stop_observing = self._node.gate.on_change(self._check_login)
        try:
            try:
                await self._serve()
            except Exception as error:
                closing.begin(error)
            closing.begin()
            try:
                await self._send_the_rest()
            except OSError:
                if closing.cause is None:
                    raise
            if closing.cause is not None:
                raise closing.cause
        finally:
            stop_observing()
            self._node.transactions.wake_ups.forget_connection(closing.begin)
            closing.cause = None  # its traceback has the last request
            self._unanswered.close()
            self._peer.fetches.close()
            self._peer.fetches.hold.release()
            self._peer.hold.lapse.close()
            self._idle_limit.close()
            self._transfer_limit.close()
            self._stream.close()
            self._disconnect()
            if self._peer.client is not None:
                await self._peer.client.close()

    def stop(self) -> None:
        """Make :meth:`run` return when the responses are sent that the connection owes."""
        self._closing.begin()

    def _stop_waiting(self) -> None:
        self._stream.discard_input()
        self._peer.fetches.wake()

    def _check_login(self) -> None:
        gate, sign_in = self._node.gate, self._peer.sign_in
        # Before that, a certificate without a principal may still be replaced by a token.
        if not (self._is_admitted or sign_in) or self._closing.has_begun:
            return
        if sign_in and sign_in.is_expired(gate.clock.wall_ms()) and not self._is_in_request:
            self._expired = sign_in
            return
        try:
            sasl_authenticate.check_still_valid(gate, self._peer, "/kafka")
        except Unauthenticated as error:
            self._closing.begin(error)

    def _note_hangup(self) -> None:
        self._peer.has_left = True

    async def _serve(self) -> None:
        stream = self._stream
        while not (self._peer.is_refused or self._closing.has_begun):
            # A stranger whose requests keep arriving never waits, and so meets no alarm.
            is_stranger = not (self._is_admitted or self._may_stay())
            if is_stranger and self._loop.time() >= self._admit_by_s:
                self._admit_at_last()
            if stream.unread_bytes < _SIZE_BYTES:
                try:
                    await self._receive(_SIZE_BYTES, self._idle_limit, IDLE_S)
                except EOFError:
                    return
            size_bytes = int.from_bytes(stream.take(_SIZE_BYTES))
            if size_bytes > MAX_OPEN_REQUEST_BYTES:
                self._check_size(size_bytes)
            if size_bytes <= FREE_BYTES:
                await self._take(size_bytes)
            else:
                await self._take_with_memory(size_bytes)
            if self._unanswered.is_full:
                await self._unanswered.wait_for_room()
            # So a client that does not read has few responses in memory, however many it asks for.
            if stream.must_drain:
                with self._transfer(UNCOUNTED_BYTES):
                    await stream.drain()
            self._peer.fetches.hold.release()
            if self._pacing.owed is not None:
                await self._pacing.pause()

    async def _send_the_rest(self) -> None:
        stream = self._stream
        stream.check()
        await self._unanswered.wait_until_empty()
        await stream.drain()
        # A client that a node sends away to ask another one may come back. The pause slows it down.
        is_sent_away = isinstance(self._closing.cause, CannotVouch)
        await stream.linger((self._loop.time() if is_sent_away else stream.written_s) + LINGER_S)

    async def _receive(self, size_bytes: int, limit: Alarm, limit_s: float) -> None:
        """Wait for bytes. A stranger has only the rest of its time to authenticate."""
        limit.set(self._loop.time() + limit_s if self._may_stay() else self._admit_by_s)
        self._turns.follows_produce = False
        await self._stream.fill(size_bytes)
        limit.clear()

    def _idle_for_too_long(self) -> None:
        if self._may_stay():
            self._closing.begin(TimeoutError())
            return
        try:
            self._admit_at_last()
        except (QuorumlogError, TimeoutError) as error:
            self._closing.begin(error)
        else:
            self._idle_limit.set(self._loop.time() + IDLE_S)

    def _admit_at_last(self) -> None:
        """End the time to authenticate. Raises TimeoutError, or as :meth:`_admit` does."""
        credentials = self._peer.credentials
        if not (credentials.token or credentials.subject):
            raise TimeoutError
        # It has authenticated, and only has not needed a permission yet.
        self._admit("/kafka", CHECKED)

    def _may_stay(self) -> bool:
        """Whether the connection is free of the limits for strangers: admitted, or in no need of
        it."""
        return self._is_admitted or (self._node.gate.is_open and not self._needs_permissions)

    def _check_size(self, size_bytes: int) -> None:
        """Check a request that is larger than a stranger may send."""
        if size_bytes > MAX_REQUEST_BYTES:
            raise ProtocolError(
                f"a request must have at most {MAX_REQUEST_BYTES} bytes, not {size_bytes}: check "
                "that the client speaks the Kafka protocol, and uses TLS only if the node does"
            )
        # Check the credentials before a large frame is read. Its request has no name yet.
        if not self._may_stay():
            self._admit("/kafka", CHECKED)

    async def _take_with_memory(self, size_bytes: int) -> None:
        stream, hold, memory = self._stream, self._peer.hold, self._node.request_memory
        if not self._is_used:  # no handshake is this large
            self._note_use(CHECKED, "")
        if stream.unread_bytes < HEAD_BYTES:
            await self._receive(HEAD_BYTES, self._transfer_limit, TRANSFER_S)
        is_produce = stream.peek(len(_PRODUCE_KEY)) == _PRODUCE_KEY
        pool = memory.batches if is_produce else memory.others
        is_large, permit = False, None
        try:
            if size_bytes > LARGE_REQUEST_BYTES:
                is_large = await pool.large_requests.acquire()
            if not hold.try_take(pool, size_bytes):
                await self._wait_for_memory(pool)
            if size_bytes > LARGE_BYTES:
                permit = await self._node.intake.permit(size_bytes)
            if stream.unread_bytes < size_bytes:
                hold.lapse.set(self._loop.time() + PERMIT_S)
                await self._receive(size_bytes, self._transfer_limit, TRANSFER_S)
                hold.note_arrival()
            if hold.waited_s and self._peer.has_left:
                self._turns.is_abandoned = True
            await self._take(size_bytes)
        finally:
            hold.release()
            if permit is not None:
                permit.close()
            if is_large:
                pool.large_requests.release()

    async def _wait_for_memory(self, pool: Pool) -> None:
        """Raises Overloaded, or Unavailable if the connection has to close."""
        await self._stream.fill(HEAD_BYTES)  # raises if the input was discarded meanwhile
        topic, is_answered = read_head(self._stream.peek(HEAD_BYTES))
        # A connection that is not read cannot notice that its client has left.
        limit_s = (ROOM_WAIT_S if is_answered else ROOM_WAIT_WITHOUT_ACKS_S) + _MEMORY_GRACE_S
        try:
            async with asyncio.timeout(limit_s), self._closing.interrupts():
                await self._peer.hold.wait(pool, topic)
        except TimeoutError:
            raise Overloaded(
                f"a request has waited {limit_s:.0f} s for memory, which other waiting requests "
                "hold: check the disks, the leaders and the quotas"
            ) from None

    async def _take(self, size_bytes: int) -> None:
        """Read the frame whose size has just arrived, handle it, and send or queue its response."""
        if self._stream.unread_bytes < size_bytes:
            await self._receive(size_bytes, self._transfer_limit, TRANSFER_S)
        frame = self._stream.take(size_bytes)
        if size_bytes > _BULK_BYTES:
            await defer(Work.BULK_WRITE)
        else:
            await defer_if_long(Work.REQUEST)
        if self._closing.has_begun:
            return
        if self._peer.sends_bare_token:
            response: list[Buffer] | None = [self._take_bare_token(frame)]
        else:
            self._is_in_request = True
            beginning = self._begin(frame)
            del frame  # the handler may wait, and needs only the decoded request
            try:
                response = await beginning
            finally:
                self._turns.end()
            self._is_in_request = False
        if response is not None and not self._turns.is_abandoned:
            await self._unanswered.wait_until_empty()
            with self._transfer(sum(map(len, response))):
                await self._stream.send(response)

    def _transfer(self, size_bytes: int) -> Transfer:
        return Transfer(self._node.reads.response_memory, size_bytes, self._stream.abort)

    def _take_bare_token(self, frame: bytes) -> bytes:
        """After version 0 of SaslHandshake, a frame with the node's answer means success, and the
        end of the connection means failure. Raises what ``authenticate`` raises."""
        if len(frame) > MAX_OPEN_REQUEST_BYTES:
            raise ProtocolError(f"a SASL message must have at most {MAX_OPEN_REQUEST_BYTES} bytes")
        try:
            answer = sasl_authenticate.authenticate(self._node.gate, self._peer, frame)
        except QuorumlogError as error:
            self._node.requests.count_error(sasl_authenticate.API.path, error.reason)
            raise
        self._peer.sends_bare_token = self._peer.login is not None
        return len(answer).to_bytes(_SIZE_BYTES) + answer

    async def _begin(self, frame: bytes) -> list[Buffer] | None:
        """Decode a request and run its handler. Returns the parts of the response's frame, or None
        if the response is queued, or there is none.

        Raises:
            QuorumlogError: no response can carry the error, so the connection has to end.
        """
        arrived_s = perf_counter()
        header, reader = read_header(frame)
        if self._expired and self._expired is self._peer.sign_in and header.key not in _SASL_KEYS:
            self._admit("/kafka", CHECKED)  # also for a request that needs no credentials
        api = APIS.get(header.key)
        if api is None or not api.request.MIN_VERSION <= header.version <= api.request.MAX_VERSION:
            return _refuse_version(header)
        if api.rule is OPEN and len(frame) > MAX_OPEN_REQUEST_BYTES:
            raise ProtocolError(f"{api.path} must have at most {MAX_OPEN_REQUEST_BYTES} bytes")
        if not self._is_used:
            self._note_use(api.rule, header.client_id)
        size_bytes = len(frame)
        await self._turns.begin(api, size_bytes)
        node = self._node
        try:
            # Kafka too ends the connection of a caller that has not authenticated.
            checked = self._admit(api.path, api.rule)
            request = read_request(api.request, header, reader)
        except QuorumlogError as error:
            node.requests.count_error(api.path, error.reason)
            raise
        del frame, reader
        if self._turns.is_abandoned and not outlives_client(request):
            return None
        call = Call(
            node,
            self._peer,
            api,
            header.version,
            header.client_id,
            header.correlation_id,
            size_bytes,
            arrived_s,
            checked,
        )
        is_booked = api.rule is not OPEN and node.tenants.rates.are_set
        if is_booked:
            await self._pacing.begin(call, request, is_large=size_bytes > LARGE_REQUEST_BYTES)
        if size_bytes > FREE_BYTES and api.request is not ProduceRequest:
            # The handler may wait for other requests, as JoinGroup does, which need memory too.
            self._peer.hold.release()
        try:
            outcome = await api.handle(call, request)
        except QuorumlogError as error:
            call.failed(error)
            if api.refuse is None or isinstance(error, CannotVouch):
                raise
            refusal = api.refuse(request, error)
            if refusal is None:
                raise
            outcome = refusal
        if is_booked:
            call.throttle_ms = self._pacing.end(call, outcome)
        # `Later` is a response that is not ready yet, and for which the next request need not wait.
        if not isinstance(outcome, Later):
            # Clients take most errors of a part for final, but repeat a request without a response.
            return None if call.has_lost_login else call.frame_of(outcome)
        self._unanswered.add(outcome)
        return None

    def _note_use(self, rule: CallRule, client_id: str) -> None:
        wake_ups = self._node.transactions.wake_ups
        if rule is OPEN:
            wake_ups.note_handshake(self._closing.begin, client_id)
        else:
            wake_ups.forget_connection(self._closing.begin)
            self._is_used = True

    def _admit(self, path: str, rule: CallRule) -> CheckedCall:
        """Check the credentials for one request. Raises Unauthenticated, with advice for Kafka's
        clients, or QuotaExceeded."""
        gate = self._node.gate
        try:
            checked = CheckedCall(gate, path, rule, Caller(self._peer.credentials))
        except Unauthenticated as error:
            raise Unauthenticated(str(error).replace(HOW_TO_AUTHENTICATE, _USE_SASL)) from error
        if rule is not OPEN:
            if self._needs_permissions and not gate.is_on:
                raise Unauthenticated(
                    "while permissions are off, a client needs a certificate: set "
                    "ssl.certificate.location or ssl.keystore.location"
                )
            if self._counted is None or self._counted.principal != checked.principal:
                self._connect(path, checked.principal)
            self._is_admitted = True
        return checked

    def _connect(self, path: str, principal: str) -> None:
        """Count the connection for ``principal``. Raises QuotaExceeded if that has too many."""
        self._disconnect()
        peer = connections.peer_at("kafka", self._peer.credentials.origin, self._port, principal)
        self._node.tenants.connect(peer, path)
        self._counted = peer

    def _disconnect(self) -> None:
        if self._counted is not None:
            self._node.tenants.connections.leave(self._counted, is_closed=True)
            self._counted = None


def _refuse_version(header: Header) -> list[Buffer]:
    """Answer a request that this node does not serve. Only ApiVersions has a response for that."""
    if header.key != ApiVersionsRequest.KEY:
        raise ProtocolError(
            f"this node does not serve version {header.version} of Kafka API {header.key}"
        )
    return response_frame(ApiVersionsRequest, 0, header.correlation_id, unsupported_version())
