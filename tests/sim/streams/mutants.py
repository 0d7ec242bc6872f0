"""Known bugs of the transport, which the simulation of streams must find."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, Final

from quorumlog._shared.net.framed_stream import PREFIX_BYTES, FramedStream, MessageDecoder
from quorumlog._shared.net.tcp_streams.connection import TcpConnection
from quorumlog._shared.net.tcp_streams.listener import StreamListener
from quorumlog._shared.net.tcp_streams.switching import SWITCH, SwitchingStream
from quorumlog.api.peers.link import PeerLink
from quorumlog.errors import Unavailable
from sim.mutant import Mutant
from sim.streams.scenario import ROOMY, Scenario

Function = Callable[..., Any]


def _before(change: Function) -> Callable[[Function], Function]:
    """Call ``change`` with the object before each call of the method."""

    def make(right: Function) -> Function:
        def wrong(self: Any, *arguments: Any) -> Any:
            change(self)
            return right(self, *arguments)

        return wrong

    return make


def _nothing(right: Function) -> Function:
    return lambda self: None


def _reads_tcp_before_switch(right: Function) -> Function:
    async def deliver(self: SwitchingStream, handler: Function) -> None:
        def both(message: bytes) -> None:
            while not self._receiving and self._connection and self._connection._unread:
                handler(self._connection._take())
            handler(message)

        await right(self, both)

    return deliver


def _node_switches_first(right: Function) -> Function:
    async def send(self: SwitchingStream, message: bytes) -> None:
        if not (self._is_caller or self._sending) and self._connection:
            self._sending = self._connection
            await self._write(SWITCH)
        await right(self, message)

    return send


def _overtakes_the_queue(right: Function) -> Function:
    def send_queued(self: PeerLink) -> None:
        if self._idle_stream is not None:
            self._queue.rotate()
        right(self)

    return send_queued


def _keeps_the_queue(right: Function) -> Function:
    def forget(self: PeerLink) -> None:
        self._stream, self.process_id = None, ""

    return forget


def _drops_instead_of_waiting(right: Function) -> Function:
    async def send(self: TcpConnection, message: bytes) -> None:
        if self.is_writable:
            self.write(message)

    return send


def _trusts_writelines(right: Function) -> Function:
    def connection_made(self: TcpConnection, transport: Any) -> None:
        right(self, transport)
        transport.set_write_buffer_limits = lambda high: None

    return connection_made


def _forget_split_prefix(decoder: MessageDecoder) -> None:
    if len(decoder._incomplete) < PREFIX_BYTES:
        decoder._incomplete.clear()


def _ends_without_error(right: Function) -> Function:
    async def end(self: SwitchingStream) -> None:
        with suppress(Unavailable):
            await right(self)

    return end


def _ignores_the_status(right: Function) -> Function:
    async def end(self: SwitchingStream) -> None:
        if self._is_caller:
            raise Unavailable("the connection has ended")

    return end


def _connects_once(right: Function) -> Function:
    async def keep_connecting(self: Any, offer: Any, route: Any, _: Any, certificates: Any) -> None:
        await right(self, offer, route, lambda address, error: self._tasks.cancel(), certificates)

    return keep_connecting


def _keeps_tickets(right: Function) -> Function:
    @contextmanager
    def offering(self: StreamListener, stream: Any, **options: Any) -> Iterator[str]:
        with right(self, stream, **options) as offer:
            self._offers[offer.encode()] = next(reversed(self._offers.values()))
            yield offer

    return offering


def _busy(drawn: Scenario) -> Scenario:
    return replace(drawn, clients=("x", "y"), max_connections=ROOMY, burst=20)


def _narrow(drawn: Scenario) -> Scenario:
    return replace(_busy(drawn), buffers_bytes=(400,))


def _wide(drawn: Scenario) -> Scenario:
    return replace(_busy(drawn), buffers_bytes=(1 << 20,))


def _calm(drawn: Scenario) -> Scenario:
    return replace(_wide(drawn), faults=(), link=replace(drawn.link, stream_break=0.0))


def _fragile(drawn: Scenario) -> Scenario:
    return replace(_wide(drawn), link=replace(drawn.link, stream_break=0.08))


def _setting(name: str, value: object) -> Callable[[Function], Function]:
    return _before(lambda self: setattr(self, name, value))


MUTANTS: Final = (
    Mutant(
        "TCP read before SWITCH", SwitchingStream, "deliver", _reads_tcp_before_switch, 20, _wide
    ),
    Mutant("node switches first", SwitchingStream, "send", _node_switches_first, 20, _fragile),
    Mutant("lost connection is no error", SwitchingStream, "_end", _ends_without_error, 20, _wide),
    Mutant("status is not awaited", SwitchingStream, "_end", _ignores_the_status, 20, _calm),
    Mutant("no second attempt", SwitchingStream, "_keep_connecting", _connects_once, 20, _fragile),
    Mutant(
        "send_now overtakes the queue", PeerLink, "_send_queued", _overtakes_the_queue, 20, _wide
    ),
    Mutant("queue outlives its stream", PeerLink, "_forget_stream", _keeps_the_queue, 20, _narrow),
    Mutant(
        "queue without a limit", PeerLink, "_enqueue", _setting("_queued_bytes", 0), 20, _narrow
    ),
    Mutant(
        "no pause of reading",
        TcpConnection,
        "messages_received",
        _setting("is_reading", False),
        20,
        _wide,
    ),
    Mutant(
        "reading is not resumed", TcpConnection, "_take", _setting("is_reading", True), 20, _wide
    ),
    Mutant("no pause of writing", FramedStream, "pause_writing", _nothing, 20, _narrow),
    Mutant("writing is not resumed", FramedStream, "resume_writing", _nothing, 20, _narrow),
    Mutant(
        "no pause after writelines",
        TcpConnection,
        "connection_made",
        _trusts_writelines,
        20,
        _narrow,
    ),
    Mutant("full connection drops", TcpConnection, "send", _drops_instead_of_waiting, 20, _narrow),
    Mutant("socket stays open", FramedStream, "close", lambda right: TcpConnection._end, 20),
    Mutant("split prefix is lost", MessageDecoder, "feed", _before(_forget_split_prefix), 20),
    Mutant("tickets stay", StreamListener, "offering", _keeps_tickets, 20),
)
