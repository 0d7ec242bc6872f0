"""Replication between nodes: one bidirectional gRPC stream of raw frames per pair of nodes.

The node with the smaller id connects. If it cannot, because the advertised address is wrong or a
firewall blocks this direction, the other node connects after some seconds. The first message in
each direction is a ``Hello`` with the identity of the sender. Streams of other clusters are
refused, and so are those of a second process with the id of a connected node, and those of a
release that is too old. The response to the hello offers to continue on plain TCP
(:mod:`quorumlog._shared.net.tcp_streams`).
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from quorumlog._base.runtime.backoff import doubled
from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS, Account
from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.tasks import TaskGroup, start_task
from quorumlog._shared.net.channels import Metadata, open_channel, other_port, reader_of
from quorumlog._shared.net.peer_calls import Introduction
from quorumlog._shared.net.tcp_streams.listener import StreamListener
from quorumlog._shared.net.tcp_streams.switching import SwitchingStream
from quorumlog._shared.net.tls.certificates import Certificates
from quorumlog.api.peers.frames import FORMAT
from quorumlog.api.peers.link import FrameHandler, PeerLink
from quorumlog.api.peers.lookout import watch_address
from quorumlog.api.serving.grpc_caller import certificate_of
from quorumlog.errors import (
    DuplicateNode,
    InvariantViolation,
    NodeRemoved,
    NodeTooOld,
    ProtocolError,
    QuorumlogError,
    Unavailable,
    WrongCluster,
)
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol.releases import is_older_peer, older_peer_text
from quorumlog.protocol.workers import is_further_worker
from quorumlog.types import Buffer, NodeId, RaftGroupId

_log = get_logger(__name__)

SERVICE = "quorumlog.peer.v1.Replication"
_METHOD = f"/{SERVICE}/Stream"
_HELLO_TIMEOUT_S = 5.0
_REMOVAL_NOTICE_S = 2.0
"""The stream to a removed node stays open for this time, so that the node learns of its removal."""
_ALIVE_S = 1.0
"""If a message arrived within this time, the process at the other end is considered alive."""
_BACKOFF_S = (0.1, 1.0)
_ABSENT_BACKOFF_S = 30.0
"""The longest pause between attempts to reach an absent node. If gossip misses its return, that
node connects itself."""
_OTHER_NODE_DIALS_S = 3.0
"""The node with the larger id connects when there has been no stream for this time."""
_LASTING_REFUSAL_LOG_S = 60.0
_BREAKS = (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError, Unavailable)
_REFUSALS: dict[str, type[QuorumlogError]] = {
    error.reason: error
    for error in (DuplicateNode, NodeRemoved, WrongCluster, ProtocolError, Unavailable)
}


class GrpcPeers:
    """Implements ``PeerTransport`` and the pipeline's ``FrameTransport`` with gRPC. ``resolve``
    returns the present address of a node."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        process_id: str,
        address: str,
        resolve: Callable[[NodeId], str | None],
        rng: random.Random,
        listener: StreamListener | None = None,
        certificates: Certificates | None = None,
        metadata: Callable[[], Metadata] = tuple,
        identify: Callable[[str], Awaitable[Introduction]] | None = None,
        queue_bytes: int = DEFAULT_BUDGETS.peer_bytes,
        release: str = "",
        release_of_peer: Callable[[NodeId], str] | None = None,
    ) -> None:
        """Without ``certificates``, this node opens its streams in clear text. ``metadata``
        returns that of a new stream. With ``identify``, it watches the addresses of peers that have
        no stream (``lookout.py``). The send queues of all peers share ``queue_bytes``.

        The hello names ``release``. ``release_of_peer`` returns that of a peer whose hello names
        none, or empty if it is not known yet. Without it, peers of all releases are accepted."""
        self._release = release
        self._release_of_peer = release_of_peer
        self._unnamed_releases: set[NodeId] = set()
        """The peers whose last hello has named no release."""
        self._queues = Account(queue_bytes)
        self._identify = identify
        self._metadata = metadata
        self.cluster_id = ""
        """Set when this node has joined a cluster. Until then, all streams are refused."""
        self.is_removed: Callable[[NodeId], bool] = lambda node: False
        """Returns whether a node was removed from the cluster. Its streams are refused."""
        self.is_absent: Callable[[NodeId], bool] = lambda node: False
        """Returns whether a node is not expected to answer. :meth:`set_peers` follows a change."""
        self.on_removed: Callable[[str], None] = lambda message: None
        """Called when a peer reports that this node was removed."""
        self.on_refused_caller: Callable[[peer_pb2.Hello], None] = lambda hello: None
        """Called with the hello of each stream that this node refuses."""
        self.on_other_cluster: Callable[[str, NodeId, str], None] = lambda *found: None
        """Called with an address, the peer that should be there, and the cluster that is."""
        self.timeout_slack_s: Callable[[NodeId], float] = lambda peer: 0.0
        """Returns how much longer than normal messages to a peer take at present."""
        self._node_id = node_id
        self._process_id = process_id
        self._address = address
        self._resolve = resolve
        self._rng = rng
        self._certificates = certificates
        self._listener = listener or StreamListener()
        self._links: dict[NodeId, PeerLink] = {}
        self._dials: dict[NodeId, asyncio.Task[None]] = {}
        self._handler: FrameHandler = lambda sender, messages: None
        self._peers_changed = asyncio.Event()
        self._lasting_refusal_log = RateLimit(_LASTING_REFUSAL_LOG_S)
        self._closed = False

    # -- PeerTransport -------------------------------------------------------------------------

    def send(self, peer: NodeId, group: RaftGroupId, payload: Buffer) -> None:
        link = self._links.get(peer)
        if link is not None:
            link.send(group, payload)

    def send_frame(self, peer: NodeId, messages: Sequence[tuple[RaftGroupId, Buffer]]) -> bool:
        link = self._links.get(peer)
        return link is None or link.send_frame(messages)

    def on_message(self, handler: Callable[[NodeId, RaftGroupId, memoryview], None]) -> None:
        def handle_each(sender: NodeId, messages: Sequence[tuple[RaftGroupId, memoryview]]) -> None:
            for group, payload in messages:
                handler(sender, group, payload)

        self._handler = handle_each

    def on_frame(self, handler: FrameHandler) -> None:
        self._handler = handler

    # -- peers ---------------------------------------------------------------------------------

    def set_peers(self, peers: Iterable[NodeId]) -> None:
        """Keep a stream with each of ``peers``. Call this when they or their addresses change.

        A node that is no longer among them keeps its present stream, but is not reconnected.
        """
        if self._closed:
            return
        self._peers_changed.set()
        self._peers_changed.clear()
        peers = {peer for peer in peers if not self.is_removed(peer)}
        for peer in sorted(self._links.keys() - peers):
            if self.is_removed(peer):
                # The node learns of its removal by this stream. Without it, it would have to ask.
                asyncio.get_running_loop().call_later(_REMOVAL_NOTICE_S, self._drop_peer, peer)
            elif peer in self._dials and not self.connected(peer):
                self._drop_peer(peer)
        for peer in sorted(peers):
            if peer == self._node_id:
                continue
            link = self._link_to(peer)
            if peer not in self._dials:
                self._dials[peer] = start_task(self._keep_peer(link))
            elif link.connected and self._is_outdated(link):
                link.disconnect()

    def _is_outdated(self, link: PeerLink) -> bool:
        """Whether the peer has another address now, or has turned out to be too old. A peer that
        was just downgraded can connect before gossip has its release."""
        if link.address not in (None, self._resolve(link.peer)):
            return True
        if self._release_of_peer is None or link.peer not in self._unnamed_releases:
            return False
        return is_older_peer(self._release_of_peer(link.peer))

    def _link_to(self, peer: NodeId) -> PeerLink:
        link = PeerLink(peer, lambda: self.timeout_slack_s(peer), self._queues)
        return self._links.setdefault(peer, link)

    def _drop_peer(self, peer: NodeId) -> None:
        link = self._links.pop(peer, None)
        if link is not None:
            link.disconnect()
        dialling = self._dials.pop(peer, None)
        if dialling is not None:
            dialling.cancel()

    def connected(self, peer: NodeId) -> bool:
        link = self._links.get(peer)
        return link is not None and link.connected

    async def close(self) -> None:
        self._closed = True
        for task in self._dials.values():
            task.cancel()
        for link in self._links.values():
            link.disconnect()
        if self._dials:
            await asyncio.wait(self._dials.values())

    # -- hello ---------------------------------------------------------------------------------

    def hello(self, callee_id: str = "") -> peer_pb2.Hello:
        return peer_pb2.Hello(
            format=FORMAT,
            cluster_id=self.cluster_id,
            node_id=self._node_id,
            process_id=self._process_id,
            address=self._address,
            callee_id=callee_id,
            release=self._release,
        )

    def introduce(self, caller: str = "") -> Introduction:
        """Return the identity of this process, for nodes that check an advertised address."""
        return Introduction(self._node_id, self.cluster_id, self._address)

    def check(self, hello: peer_pb2.Hello) -> None:
        """Raise an error unless the sender of ``hello`` can be the node of this cluster with that
        id."""
        if hello.format != FORMAT:
            raise ProtocolError(
                f"node {hello.node_id} uses replication format {hello.format}, this node uses "
                f"{FORMAT}: run releases that share a format"
            )
        if not self.cluster_id:
            raise Unavailable("this node is not in a cluster yet")
        # First, because a recovered cluster lists the lost nodes of its predecessor as removed.
        if self.is_removed(NodeId(hello.node_id)):
            raise NodeRemoved(
                f"node {hello.node_id} was removed from this cluster: start it with an empty data "
                "directory, and it joins as a new one"
            )
        if hello.cluster_id != self.cluster_id:
            raise WrongCluster(_two_clusters(hello, self.hello()))
        link = self._links.get(NodeId(hello.node_id))
        now = asyncio.get_running_loop().time()
        is_in_use = hello.node_id == self._node_id or (
            link is not None
            and link.process_id not in ("", hello.process_id)
            and now - link.last_received_s < _ALIVE_S
        )
        if is_in_use and hello.process_id != self._process_id:
            raise DuplicateNode(
                f"another process runs with the node id {hello.node_id}, but a data directory "
                "belongs to one node: stop the other process, or start this one with an empty "
                "directory"
            )
        self._check_release(hello)

    def _check_release(self, hello: peer_pb2.Hello) -> None:
        if self._release_of_peer is None:
            return
        release = hello.release or self._release_of_peer(NodeId(hello.node_id))
        if not release:
            raise Unavailable(f"the release of node {hello.node_id} is not known yet")
        if is_older_peer(release):
            raise NodeTooOld(older_peer_text(f"{hello.node_id} at {hello.address}", release))

    def answer(self, hello: peer_pb2.Hello) -> peer_pb2.HelloReply:
        try:
            self.check(hello)
        except QuorumlogError as error:
            return peer_pb2.HelloReply(hello=self.hello(), error=error.reason, message=str(error))
        return peer_pb2.HelloReply(hello=self.hello())

    # -- streams -------------------------------------------------------------------------------

    def rpc_handler(self) -> grpc.GenericRpcHandler:
        """Return the handler for the streams that other nodes open."""
        method = grpc.stream_stream_rpc_method_handler(self._serve)
        return grpc.method_handlers_generic_handler(SERVICE, {"Stream": method})

    async def _serve(self, requests: Any, context: Any) -> None:
        try:
            first = await asyncio.wait_for(context.read(), _HELLO_TIMEOUT_S)
            if first is grpc.aio.EOF:
                return
            hello = peer_pb2.Hello.FromString(first)
        except (TimeoutError, DecodeError) as error:
            _log.warning("peer_sent_no_hello", peer=context.peer(), error=repr(error))
            return
        peer, reply = NodeId(hello.node_id), self.answer(hello)
        if reply.error:
            self.on_refused_caller(hello)
            await context.write(reply.SerializeToString())
            self._log_refusal("peer_refused", peer, reply.error, reply.message)
            return
        stream = _stream_with(peer, context, is_caller=False)
        offering = self._listener.offering(
            stream, is_node=True, needs_tls=certificate_of(context) is not None
        )
        with closing(stream), offering as reply.tcp_offer:
            await context.write(reply.SerializeToString())
            await self._carry(self._link_to(peer), hello, stream)

    async def _keep_peer(self, link: PeerLink) -> None:
        identify = self._identify
        # Only the first worker of a node can form a cluster, and one caller for each is enough.
        if identify is None or is_further_worker(link.peer) or is_further_worker(self._node_id):
            await self._keep_dialling(link)
            return

        async def greet_stranger(address: str) -> None:
            """Send the hello if the node at ``address`` is not of this cluster. It refuses the
            stream. The peer itself is left to ``_keep_dialling``, which reports all errors."""
            with suppress(*_BREAKS, TimeoutError, QuorumlogError, DecodeError):
                found = await identify(address)
                if found.node != link.peer and found.cluster_id != self.cluster_id:
                    await self._dial(link, address)

        async with TaskGroup() as tasks:
            tasks.create_task(self._keep_dialling(link))
            tasks.create_task(watch_address(link, lambda: self._resolve(link.peer), greet_stranger))

    async def _keep_dialling(self, link: PeerLink) -> None:
        backoff_s = _BACKOFF_S[0]
        while True:
            if link.peer < self._node_id:
                await _wait_for_other_node(link)
            address = self._resolve(link.peer)
            # A stream that the other node opened is sufficient. Two would replace each other.
            if address is not None and not link.connected:
                try:
                    await self._dial(link, address)
                    backoff_s = _BACKOFF_S[0]
                except InvariantViolation:
                    raise
                except NodeTooOld as error:
                    self._log_refusal("peer_refused", link.peer, error.reason, str(error))
                except (grpc.aio.AioRpcError, TimeoutError, QuorumlogError) as error:
                    _log.debug(
                        "peer_unreachable", peer=link.peer, address=address, error=str(error)
                    )
                except (grpc.aio.UsageError, asyncio.InvalidStateError, DecodeError) as error:
                    # The stream ended during the hello, or another program uses that address.
                    _log.warning(
                        "peer_sent_no_hello", peer=link.peer, address=address, error=repr(error)
                    )
            backoff_s = await self._pause(link, backoff_s)

    async def _pause(self, link: PeerLink, backoff_s: float) -> float:
        """Wait before the next attempt, and return the backoff after it."""
        if backoff_s < _BACKOFF_S[1] or link.connected or not self.is_absent(link.peer):
            await asyncio.sleep(min(backoff_s, _BACKOFF_S[1]) * self._rng.uniform(0.5, 1.0))
            return doubled(backoff_s, _BACKOFF_S[1])
        try:
            async with asyncio.timeout(backoff_s):
                while self.is_absent(link.peer):
                    await self._peers_changed.wait()
        except TimeoutError:
            return doubled(backoff_s, _ABSENT_BACKOFF_S)
        return _BACKOFF_S[0]

    async def _dial(self, link: PeerLink, address: str) -> None:
        async with open_channel(address, certificates=self._certificates) as channel:
            call = channel.stream_stream(_METHOD)(metadata=self._metadata())
            async with asyncio.timeout(_HELLO_TIMEOUT_S):
                await call.write(self.hello(link.peer).SerializeToString())
                answer = await call.read()
            if answer is grpc.aio.EOF:
                raise Unavailable("the stream ended before the hello")
            reply = peer_pb2.HelloReply.FromString(answer)
            if reply.error == WrongCluster.reason:
                self.on_other_cluster(address, link.peer, reply.hello.cluster_id)
            if reply.error:
                self._log_refusal("peer_refused_us", link.peer, reply.error, reply.message)
                if reply.error == NodeRemoved.reason:
                    self.on_removed(reply.message)
                raise _REFUSALS.get(reply.error, ProtocolError)(reply.message)
            if reply.hello.node_id != link.peer:
                raise Unavailable(f"{address} is node {reply.hello.node_id} now")
            self.check(reply.hello)
            stream = _stream_with(link.peer, call, is_caller=True)
            stream.connect(
                reply.tcp_offer,
                partial(other_port, address),
                partial(_log_no_tcp, link.peer),
                self._certificates,
            )
            try:
                await self._carry(link, reply.hello, stream, address)
            finally:
                await stream.wait_closed()

    async def _carry(
        self,
        link: PeerLink,
        hello: peer_pb2.Hello,
        stream: SwitchingStream,
        address: str | None = None,
    ) -> None:
        if hello.release:
            self._unnamed_releases.discard(link.peer)
        else:
            self._unnamed_releases.add(link.peer)
        try:
            await link.run(hello.process_id, stream, self._handler, address)
        except ProtocolError as error:
            _log.warning("peer_sent_garbage", peer=link.peer, error=str(error))
        except _BREAKS as error:
            _log.debug("peer_stream_broke", peer=link.peer, error=str(error))

    def _log_refusal(self, event: str, peer: NodeId, reason: str, message: str) -> None:
        """Log a refused stream. A node that is not in a cluster yet refuses streams for a moment,
        which is normal. A node of another cluster, or an older one, is refused while it runs."""
        is_quiet = reason == Unavailable.reason
        if reason in (WrongCluster.reason, NodeTooOld.reason):
            is_quiet = not self._lasting_refusal_log.allows(asyncio.get_running_loop().time())
        log = _log.debug if is_quiet else _log.warning
        log(event, peer=peer, error=message)


def _two_clusters(caller: peer_pb2.Hello, called: peer_pb2.Hello) -> str:
    """Return a message that is true in the logs of both nodes. Neither knows which is right."""
    return (
        f"the node at {caller.address} belongs to cluster {caller.cluster_id}, and has called the "
        f"node at {called.address}, which belongs to cluster {called.cluster_id}: keep all data "
        f"directories. If the node at {called.address} has started without its data, stop that "
        "one. Otherwise stop the cluster that is no longer used, or correct the addresses"
    )


async def _wait_for_other_node(link: PeerLink) -> None:
    """Wait until the other node has not managed to connect for ``_OTHER_NODE_DIALS_S``."""
    checks_without = 0
    while checks_without < 2:
        await asyncio.sleep(_OTHER_NODE_DIALS_S / 2)
        checks_without = 0 if link.connected else checks_without + 1


def _stream_with(peer: NodeId, call: Any, *, is_caller: bool) -> SwitchingStream:
    log = partial(_log.info, "peer_stream_switched", peer=peer)
    return SwitchingStream(reader_of(call), call.write, is_caller=is_caller, on_switch=log)


def _log_no_tcp(peer: NodeId, address: str, error: Exception) -> None:
    _log.info(
        "stream_port_unreachable",
        peer=peer,
        address=address,
        error=error_text(error),
        hint="replication continues on gRPC, which is slower: set stream_port, and open that port",
    )
