"""Runs a node in the process of its clients, for as long as one of them is connected.

``memory:`` and the exclusive mode of ``file:`` both use this. They differ only in the function that
starts their node. A client and a node exchange the same frames as over a socket, but each side
hands them to the other without encoding them::

    ClientLink ── _PipeEnd ──> Session ──> the services of the LocalNode
               <── _PipeEnd ──

If a node cannot continue, its connections are ended. The clients then connect again, as after a
restart of a server, and that starts a new node.

*Due work* is what a node otherwise does at intervals, such as retention and compaction. The node of
a short program would never reach an interval, so it does this work before it stops.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import NamedTuple

from quorumlog._base.runtime.cached_reads import WouldBlock
from quorumlog._base.runtime.cancellation import finish
from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog._shared.net.local_calls import Link
from quorumlog.client.known_store import KnownStore
from quorumlog.client.local_transport import ClientLink
from quorumlog.errors import QuorumlogError
from quorumlog.local.files.watch import DirectoryWatch
from quorumlog.local.node.lone_node import LocalNode
from quorumlog.local.sessions import Session
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import QueryRead
from quorumlog.protocol.topic_id import TopicId

_log = get_logger(__name__)


def _always() -> bool:
    return True


class OpenNode(NamedTuple):
    """A node that has started. If one of its checks returns False, it stops, and its clients
    connect again. Only a read-only node has such checks: they fail when its directory has changed.

    Attributes:
        may_receive: called before requests are passed to the node.
        may_respond: called before responses are passed to a client.
        keeps_data: the data outlasts the node, so due work is done before it stops.
        watch: notices if the node's directory is moved or overwritten. None: it writes to none.
    """

    node: LocalNode
    may_receive: Callable[[], bool] = _always
    may_respond: Callable[[], bool] = _always
    keeps_data: bool = False
    watch: DirectoryWatch | None = None


class InProcessNode:
    """The owner of the successive nodes on one directory, or on one disk in memory.

    It starts a node for the first client, and stops it when the last one has left. All methods run
    in the event loop of the node.

    Args:
        start: starts a node, and registers what stops it with the stack, also if it fails.
    """

    def __init__(self, start: Callable[[AsyncExitStack], Awaitable[OpenNode]]) -> None:
        self._start = start
        self._open: OpenNode | None = None
        self._stack = AsyncExitStack()
        self._sessions: set[Session] = set()
        self._is_usable = False
        """False after the open node has failed, or one of its checks has."""
        self._finishing: asyncio.Task[None] | None = None
        """Does the due work of a node that is stopping, such as retention."""
        self._turn = asyncio.Lock()
        """Held while the node starts or stops."""
        self._owns_loop = False
        self.clients = 0
        """The number of calls of :meth:`serve` that have not returned."""

    @property
    def has_lost_its_place(self) -> bool:
        """Whether the node is open, and may not receive requests any more, because its directory
        was moved or overwritten, or has changed under a read-only node."""
        if self._open is None:
            return False
        if self._open.watch is not None:
            return self._open.watch.refusal() is not None
        return not self._open.may_receive()

    def set_owns_loop(self, owns_loop: bool) -> None:
        """As :meth:`LocalNode.set_owns_loop`, for the open node and those that follow it."""
        self._owns_loop = owns_loop
        if self._open is not None:
            self._open.node.set_owns_loop(owns_loop)

    async def serve(
        self,
        link: ClientLink,
        client_loop: asyncio.AbstractEventLoop,
        *,
        may_write: bool = True,
        store: KnownStore | None = None,
    ) -> None:
        """Connect ``link``, which belongs to ``client_loop``, and return when that connection has
        ended. If it was the last one, the node has stopped by then.

        Args:
            may_write: False for a client that may only read.
            store: what the client has seen in the directory of the node. With it, the client
                notices if the data was replaced between two connections.

        Raises:
            QuorumlogError: the node cannot start, or has another store.
        """
        self.clients += 1
        try:
            await self._serve(link, client_loop, may_write, store)
        finally:
            self.clients -= 1

    async def stop(self) -> None:
        """End all connections, and stop the node. A client that connects again starts another."""
        async with self._turn:
            await self._stop()

    async def _serve(
        self,
        link: ClientLink,
        client_loop: asyncio.AbstractEventLoop,
        may_write: bool,
        store: KnownStore | None,
    ) -> None:
        if self._finishing is not None:
            self._finishing.cancel()  # the next node continues that work
        async with self._turn:
            opened = await self._usable_node()
            session = _CheckedSession(opened, self._give_up, may_write=may_write)
            self._sessions.add(session)
        try:
            if store is not None:
                store.connected()
                # The watch knows the node's run: the record of this start, with a count of the
                # requests that may change data. An older copy of the files lacks that state.
                store.own_run = opened.watch
            link.read_key_now = session.read_key_now
            _connect(session, link, client_loop)
            await session.ended.wait()
        finally:
            await finish(self._leave(session))  # to its end, even if this call is cancelled

    async def _usable_node(self) -> OpenNode:
        """Return the open node, or stop what is left of it and start another. The caller holds
        ``_turn``."""
        if self._open is not None and self._is_usable and not self.has_lost_its_place:
            return self._open
        await finish(self._stop())
        try:
            self._open = opened = await self._start(self._stack)
        except BaseException:
            await finish(self._stop())
            raise
        self._is_usable = True
        opened.node.set_owns_loop(self._owns_loop)
        opened.node.failure.add_done_callback(lambda _: self._give_up(opened))
        return opened

    def _give_up(self, opened: OpenNode) -> None:
        """End all connections to a node that cannot continue. The last one stops it."""
        if opened is self._open:
            self._is_usable = False
            for session in self._sessions:
                session.close()

    async def _leave(self, session: Session) -> None:
        await session.end_calls()
        async with self._turn:
            self._sessions.discard(session)
            if not self._sessions:
                await self._stop()

    async def _stop(self) -> None:
        """End all calls, do the due work, and close the node, if there is one. The caller holds
        ``_turn``."""
        while self._sessions:
            await self._sessions.pop().end_calls()
        may_write = self._is_usable and not self.has_lost_its_place
        opened = self._open
        self._open = None
        if opened is not None and opened.keeps_data and may_write:
            self._finishing = start_task(opened.node.finish_due_work())
            await asyncio.wait([self._finishing])
            self._finishing = None
        try:
            await self._stack.aclose()
        except (QuorumlogError, OSError) as error:
            # All that was acknowledged is stored, and the next start recovers as after a crash.
            _log.warning("node_not_closed_cleanly", error=str(error))


async def serve_link(session: Session, link: ClientLink) -> None:
    """Connect ``session`` and ``link`` within this event loop, until one of them ends the
    connection. Tests use this for a node that they start themselves."""
    _connect(session, link, asyncio.get_running_loop())
    try:
        await link.ended.wait()
    finally:
        await session.end_calls()


class _CheckedSession(Session):
    """A session that applies the checks of an :class:`OpenNode`, and calls ``give_up`` if one
    fails."""

    def __init__(
        self, opened: OpenNode, give_up: Callable[[OpenNode], None], *, may_write: bool
    ) -> None:
        super().__init__(opened.node.services.methods, may_write=may_write)
        self._opened = opened
        self._give_up = give_up
        self.watch = opened.watch

    def arrived(self, kind: int, call: int, payload: bytes) -> None:
        if self.ended.is_set():
            return
        may_receive = self._opened.may_receive()
        if may_receive:
            super().arrived(kind, call, payload)
        if not may_receive or (self.watch is not None and self.watch.is_lost):
            self._give_up(self._opened)

    def send(self, kind: int, call: int = 0, payload: bytes = b"") -> None:
        if self._opened.may_respond():
            super().send(kind, call, payload)
        else:
            self._give_up(self._opened)

    def read_key_now(
        self,
        topic: str,
        partition: int,
        topic_id: TopicId,
        read: KeyRead | QueryRead,
        seen: Sequence[int],
    ) -> RecordPage | None:
        """Implement ``AddressedConnector.read_key_now`` for a node that has locked its directory.
        This runs in the program's thread (docs/design/embedded.md). Raises HistoryLost."""
        node = self._opened.node
        has_rules = not node.services.gate.is_open or node.services.tenants.rates.are_set
        if self.watch is None or has_rules or self.ended.is_set():
            return None
        try:
            page = node.core.broker.read_key_now(topic, partition, topic_id, read, seen)
        except WouldBlock:
            return None
        return page if self.watch.is_in_place() else None


def _connect(session: Session, link: ClientLink, client_loop: asyncio.AbstractEventLoop) -> None:
    """Connect ``session`` with ``link``, which belongs to ``client_loop``. Call this in the event
    loop of ``session``."""
    loop = asyncio.get_running_loop()
    node_end = _PipeEnd(session, loop, link, client_loop)
    client_end = _PipeEnd(link, client_loop, session, loop)
    node_end.open()
    node_end.call_other(client_end.open)


class _PipeEnd(asyncio.Transport):
    """The transport of ``own``, which passes its frames to ``other``. If both have the same event
    loop, a frame arrives before ``send`` returns."""

    def __init__(
        self,
        own: Link,
        own_loop: asyncio.AbstractEventLoop,
        other: Link,
        other_loop: asyncio.AbstractEventLoop,
    ) -> None:
        super().__init__()
        self._own = own
        self._other = other
        self._shares_loop = own_loop is other_loop
        self._call_soon = (
            own_loop.call_soon if self._shares_loop else other_loop.call_soon_threadsafe
        )
        self._is_closing = False

    def open(self) -> None:
        self._own.pass_frame = self._pass_frame
        self._own.connection_made(self)

    def _pass_frame(self, kind: int, call: int, payload: bytes) -> None:
        if self._is_closing:
            return
        if self._shares_loop:
            self._deliver(kind, call, payload)
        else:
            self.call_other(self._deliver, kind, call, payload)

    def _deliver(self, kind: int, call: int, payload: bytes) -> None:
        """Runs in the event loop of ``other``. As on a socket, its error ends the connection. The
        sender must not get that error: it would leave its call without an outcome."""
        try:
            self._other.arrived(kind, call, payload)
        except Exception as error:
            reraise_interruption(error)
            _log.error("frame_failed", error=error_text(error), exc_info=error)
            self._other.close()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """A frame is passed on at once, so there is no buffer."""

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self._is_closing

    def abort(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            asyncio.get_running_loop().call_soon(self._own.connection_lost, None)
            self.call_other(self._other.close)

    def call_other(self, function: Callable[..., object], *arguments: object) -> None:
        try:
            self._call_soon(function, *arguments)
        except RuntimeError:  # the program has closed the event loop of its client
            self.abort()
