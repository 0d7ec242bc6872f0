"""Carries calls of any method between a client's event loop and the nodes of a HookedCluster."""

import asyncio
import copy
import inspect
from collections import deque
from contextlib import suppress

from quorumlog.errors import OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.server.access.callers import LOCAL_CALLER
from support.handler_calls import as_received


class HookedConnection:
    def __init__(self, cluster, address):
        self._cluster, self._address = cluster, address
        self._streams = []

    async def unary(self, method, request, response_type, timeout_s):
        cluster, address = self._cluster, self._address
        call = _Call(cluster, address, method, response_type)
        cluster.calls.append((address, call.name))
        await asyncio.sleep(cluster.delay_s)
        if refusal := self._refusal():
            raise refusal
        try:
            async with asyncio.timeout(timeout_s):
                await asyncio.sleep(cluster.held_s)
                if cluster.nodes[address].hung:
                    await cluster.nodes[address].restarted.wait()
                    raise OutcomeUnknown(f"{address} has closed the connection")
                response = call.run_hooks("before", request := copy.copy(request))
                if inspect.isawaitable(response):
                    response = await response
                if response is None:
                    call.deliver(request)
                    response = await call.receive()
                if refusal := self._refusal():
                    raise refusal
                return response
        except TimeoutError:
            raise OutcomeUnknown(f"{address} did not answer in time") from None
        finally:
            call.cancel()

    def stream(self, method, response_type, request=None):
        kind = _ProduceStream if method.endswith("/ProduceStream") else _Stream
        stream = kind(self._cluster, self._address, method, response_type, request)
        self._streams.append(stream)
        if refusal := self._refusal():
            stream.break_off(refusal)
        return stream

    async def close(self):
        for stream in self._streams:
            stream.break_off(Unavailable("the connection is closed"))

    def _refusal(self):
        node = self._cluster.nodes.get(self._address)
        return None if node and node.up else Unavailable(f"connection refused by {self._address}")


class _Call:
    def __init__(self, cluster, address, path, response_type):
        self.address, self.name = address, path.rpartition("/")[2]
        self._cluster, self._path, self._response_type = cluster, path, response_type
        self._loop, self._nodes = asyncio.get_running_loop(), cluster.loop
        self._requests, self._responses = asyncio.Queue(), deque()
        self._changed = asyncio.Event()
        self._serving = self._error = self._timer = None

    def run_hooks(self, side, message):
        return self._cluster.run_hooks(side, self.name, self.address, message)

    def deliver(self, request):
        if self._error is None:
            self._nodes.step(self._accept, request.SerializeToString())
            self._pass_time()

    async def receive(self):
        """Responses that arrived before the call broke can still be read."""
        while not self._responses:
            if self._error is not None:
                raise self._error
            self._changed.clear()
            await self._changed.wait()
        if isinstance(encoded := self._responses[0], Exception):
            self.break_off(encoded)
            raise encoded
        if encoded is None:
            return None
        response = self._response_type.FromString(self._responses.popleft())
        self.run_hooks("after", response)
        return response

    def cancel(self):
        self.break_off(Unavailable("the call is cancelled"))

    def break_off(self, error):
        if self._error is None:
            self._error = error
            self._wake()
            if self._serving and not self._serving.done() and not self._nodes.is_closed():
                self._nodes.step(self._serving.cancel)

    def _pass_time(self, until_s=None):
        """While a node serves this call, the timers of the nodes run by the client's clock."""
        if self._timer is not None:
            self._timer.cancel()
        if self._serving.done() or self._nodes.is_closed():
            return
        if until_s is not None:
            self._nodes.advance_to(max(until_s, self._loop.time() + self._ahead_s))
        next_s = self._nodes.next_timer_s()
        self._timer = self._loop.call_at(next_s - self._ahead_s, self._pass_time, next_s)

    def _wake(self):
        with suppress(RuntimeError):  # the client's loop is closed
            self._loop.call_soon_threadsafe(self._changed.set)

    # -- in the loop of the nodes --------------------------------------------------------------

    def _accept(self, encoded):
        self._requests.put_nowait(encoded)
        if self._serving is None:
            self._ahead_s = self._nodes.time() - self._loop.time()
            self._serving = asyncio.create_task(self._serve())

    async def _serve(self):
        try:
            method = self._cluster.node(self.address).services.methods[self._path]
            self._put(await self._call(method))
        except Exception as error:
            self._put(as_received(error) if isinstance(error, QuorumlogError) else error)

    def _call(self, method):
        return method.unary(self._requests.get_nowait(), LOCAL_CALLER)

    def _put(self, outcome):
        if self._error is None:
            self._responses.append(outcome)
            self._wake()


class _Stream(_Call):
    """With a single request, the node sends each response only when the client waits for it."""

    def __init__(self, cluster, address, path, response_type, request):
        super().__init__(cluster, address, path, response_type)
        cluster.streams[self] = None
        self._outgoing = asyncio.Queue()
        self._is_duplex, self._wanted = request is None, None
        self._is_silent = False
        if request is not None:
            self._outgoing.put_nowait(copy.copy(request))
        self._sending = asyncio.create_task(self._carry())

    @property
    def has_ended(self):
        return self._error is not None

    async def send(self, request):
        if self._error is not None:
            raise self._error
        self._outgoing.put_nowait(copy.copy(request))

    async def receive(self):
        if self._wanted and not self._responses:
            await asyncio.sleep(self._cluster.delay_s)
            self._nodes.step(self._wanted.set)
            self._pass_time()
        return await super().receive()

    def break_off(self, error):
        self._cluster.streams.pop(self, None)
        super().break_off(error)
        self._sending.cancel()

    async def _carry(self):
        try:
            while True:
                request = await self._outgoing.get()
                await asyncio.sleep(self._delay_s())
                if not self._cluster.nodes[self.address].hung:
                    self.run_hooks("before", request)
                    self.deliver(request)
        except Exception as error:
            self.break_off(error)

    def _delay_s(self):
        return self._cluster.delay_s

    def _call(self, method):
        return method.stream(self._requests.get, self._respond, LOCAL_CALLER)

    async def _respond(self, encoded):
        self._put(encoded)
        if not self._is_duplex:
            self._wanted = asyncio.Event()
            await self._wanted.wait()

    def _put(self, outcome):
        # A stream has no gaps: no response follows a lost one.
        self._is_silent |= self._cluster.nodes[self.address].hung
        if not self._is_silent:
            super()._put(outcome)


class _ProduceStream(_Stream):
    """Counts and loses the single requests in its messages."""

    _unanswered = 0
    _takes_packed = False

    async def send(self, request):
        await super().send(request)
        self._unanswered += 1 + len(request.more)
        self._cluster.most_unanswered = max(self._cluster.most_unanswered, self._unanswered)

    async def receive(self):
        if (response := await super().receive()) is not None:
            self._unanswered -= 1 + len(response.more)
            response.takes_packed &= self._takes_packed
        return response

    def deliver(self, message):
        cluster, arrived, is_broken = self._cluster, 0, False
        message.takes_packed &= cluster.takes_packed
        self._takes_packed |= message.takes_packed
        assert self._takes_packed or not message.more, "the node does not take packed requests"
        cluster.packed.append(1 + len(message.more))
        for request in (message, *message.more):
            if is_broken := cluster.rng.random() < cluster.lose_request:
                break
            cluster.produced.append((self.address, request))
            arrived += 1
            if is_broken := cluster.rng.random() < cluster.lose_reply:
                break
        self._is_silent |= is_broken
        if arrived:
            del message.more[arrived - 1 :]
            super().deliver(message)
        if is_broken:
            raise Unavailable("the connection broke")

    def _delay_s(self):
        return self._cluster.delay_s * self._cluster.rng.uniform(0.5, 1.5)

    def _pass_time(self):
        """Appends need no timers."""
