"""The membership service of a node: the gossip core with a UDP socket, a TCP socket and a timer.

This module makes no decisions. It passes each input to the core at once, and performs the outputs
once per turn of the event loop. So everything that arrives in one turn is answered together.
"""

import asyncio
import contextlib
import math
import os
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from quorumlog._base.ports import Member, MemberState
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.scalars import argument
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.core.gossip_core import GossipCore
from quorumlog.discovery.core.output import (
    EventReceived,
    KeyQueryReceived,
    MemberChanged,
    NameConflicted,
    Output,
    SendPacket,
    StartPushPull,
    StartStreamPing,
    UpdateRefused,
)
from quorumlog.discovery.core.rng import Rng
from quorumlog.discovery.flapping import FlapCounter, FlapDetector
from quorumlog.discovery.key_changes import NOT_ENCRYPTED, change_keys, watch_key_file
from quorumlog.discovery.keyring import GossipKeys
from quorumlog.discovery.listener import Listener
from quorumlog.discovery.member_events import MemberEvents
from quorumlog.discovery.packets import PacketProtocol
from quorumlog.discovery.rejections import Rejections
from quorumlog.discovery.resolver import Resolver, SystemResolver
from quorumlog.discovery.seeds import SeedFinder
from quorumlog.discovery.sockets import (
    best_address,
    bind_pair,
    bound_address,
    check_port,
    reachable_host,
    unknown_address,
)
from quorumlog.discovery.stream_handler import StreamHandler
from quorumlog.discovery.subscribers import Subscribers
from quorumlog.discovery.supervisor import Supervisor
from quorumlog.discovery.wire.encryption import GossipCipher
from quorumlog.discovery.wire.envelope import Envelope
from quorumlog.discovery.wire.messages import Address
from quorumlog.discovery.wire.serf_messages import KeyAnswer
from quorumlog.errors import (
    Closed,
    DuplicateNode,
    InvariantViolation,
    QuorumlogError,
)

_log = get_logger(__name__)


class Gossip:
    """This node as a member of the gossip cluster. Implements ``ports.Membership``.

    :meth:`start` creates it for the running event loop. ``address`` is the bound address, and
    ``advertised`` the one that the other members use.
    """

    seeds: SeedFinder
    """The seeds, and whether they were tried."""

    def __init__(
        self,
        core: GossipCore,
        envelope: Envelope,
        *,
        keys: GossipKeys | None,
        bound: Address,
        advertised: Address,
        config: GossipConfig,
    ) -> None:
        self.address = bound
        self.advertised = advertised
        self._core = core
        self._envelope = envelope
        self._keys = keys if envelope.is_fully_encrypted else None
        self._config = config
        self._loop = asyncio.get_running_loop()
        self._subscribers = Subscribers()
        # Key queries are answered in their order.
        self._key_lock = asyncio.Lock()
        self._packets: PacketProtocol | None = None
        self._listener: Listener | None = None
        self._tasks = Supervisor(self._release)
        self._left = asyncio.Event()
        # True until ``_run`` has started the task group, so that no output is performed before.
        self._drain_is_due = True
        self._refutations = 0
        self._own_flaps = FlapCounter()
        self._flap_detector = FlapDetector()
        self._timer: asyncio.TimerHandle | None = None
        self._rejections = Rejections()
        self._streams = StreamHandler(
            core,
            envelope,
            config=config,
            rejections=self._rejections,
            spawn=self._tasks.spawn,
            changed=self._schedule_drain,
        )

    @staticmethod
    async def start(
        *,
        name: str,
        bind: tuple[str, int],
        advertise: tuple[str, int] | None = None,
        seeds: Sequence[str] = (),
        tags: Mapping[str, str],
        config: GossipConfig | None = None,
        keys: GossipKeys | None = None,
        resolver: Resolver | None = None,
        rng: Rng,
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> "Gossip":
        """Bind the sockets, and start to contact the seeds. Returns without waiting for them.

        ``name`` must be unique in the cluster. With port 0, ``bind`` uses any free port.
        ``advertise`` is the address at which other members reach this node, by default the bound
        one. Its port 0 means the bound port. ``seeds`` are ``HOST:PORT`` of any members, or
        DNS names (``parse_seed``), which ``resolver`` resolves again at each attempt. By default,
        this is the resolver of the system. With ``keys``, all messages are encrypted, with nonces
        from ``random_bytes``.

        Raises ``AddressInUse``, ``ConfigError`` for an invalid address or seed, and
        ``InvalidArgument`` for an invalid name or tags.
        """
        config = config or GossipConfig.lan()
        resolver = resolver or SystemResolver()
        envelope = Envelope(
            label=config.label,
            cipher=None if keys is None else GossipCipher(keys, random_bytes),
            verify_incoming=config.verify_incoming,
            verify_outgoing=config.verify_outgoing,
        )
        advertise = advertise and (advertise[0], argument(advertise[1]))
        packets, stream = bind_pair(bind[0], argument(bind[1]))
        try:
            bound = bound_address(packets)
            advertised = await _advertised(bound, advertise, resolver)
            core = GossipCore(
                name=name,
                address=advertised,
                tags=tags,
                config=replace(config, packet_bytes=config.packet_bytes - envelope.overhead_bytes),
                rng=rng,
                now=asyncio.get_running_loop().time(),
            )
            gossip = Gossip(
                core, envelope, keys=keys, bound=bound, advertised=advertised, config=config
            )
            finder = SeedFinder(
                seeds,
                push_pull=gossip._streams.join,
                running=gossip._running,
                bound=bound,
                resolver=resolver,
                config=config,
            )
            gossip.seeds = finder
            try:
                await gossip._run(packets, stream, finder)
            except BaseException:
                await gossip.close()
                raise
            if keys is not None and keys.path:
                gossip._tasks.spawn(watch_key_file(keys, config.key_check_interval_s))
        except BaseException:
            packets.close()
            stream.close()
            raise
        _log.info("gossip_started", name=name, bound=bound, advertised=advertised)
        return gossip

    @property
    def failure(self) -> QuorumlogError | None:
        """The error that ended gossip: a bug, or the loss of a socket.

        It is None while gossip runs, and after ``close``. After a failure there are no more events,
        and methods that change something raise this error.
        """
        return self._tasks.failure

    def members(self) -> list[Member]:
        """All known members, this node included, sorted by name."""
        return self._core.members()

    @property
    def max_members(self) -> int:
        """Further members are ignored."""
        return self._config.max_members

    @property
    def rejected(self) -> Mapping[str, int]:
        """Rejected packets and streams, counted by kind (``Rejections``). They changed nothing."""
        return self._rejections.counts

    @property
    def rejected_packets(self) -> int:
        """The total number of rejected packets and streams."""
        return self._rejections.counts.total()

    @property
    def unsent_packets(self) -> int:
        """Packets that could not be sent, for example from an IPv4 socket to an IPv6 address."""
        return 0 if self._packets is None else self._packets.unsent

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """Publish ``tags`` as those of this node, unless it has left.

        Raises ``InvalidArgument`` if they have more than 512 bytes, and keeps the old ones.
        """
        self._check_open()
        self._core.set_tags(tags, self._loop.time())
        self._schedule_drain()

    def on_change(self, handler: Callable[[Member], None]) -> None:
        """Call ``handler`` in the event loop when a member's state, address or tags change."""
        self._subscribers.on_change.append(handler)

    def events(self) -> MemberEvents:
        """Return the members and their changes, including this node, for ``async for``.

        First there is an event for each known member: JOINED if it runs, otherwise FAILED or LEFT.
        The events end after ``close``, or by raising ``failure``. Each call returns an independent
        reader. A slow reader gets only the latest state of each member (``MemberEvents``). Raises
        ``Closed``.
        """
        self._check_open()
        reader = MemberEvents(self.members, self._config.max_members)
        self._subscribers.readers.add(reader)
        return reader

    def on_conflict(self, handler: Callable[[DuplicateNode], None]) -> None:
        """Call ``handler`` when another running node uses the name of this node."""
        self._subscribers.on_conflict.append(handler)

    def on_failure(self, handler: Callable[[QuorumlogError], None]) -> None:
        """Call ``handler`` with ``failure`` if gossip fails."""
        self._subscribers.on_failure.append(handler)

    def send_event(self, name: str, payload: bytes = b"") -> None:
        """Send a Serf user event to all members, including this one. Each gets it at most once.

        Raises ``InvalidArgument`` if name and payload have more than 512 bytes.
        """
        self._check_open()
        self._core.send_event(name, payload, self._loop.time())
        self._schedule_drain()

    def on_event(self, handler: Callable[[EventReceived], None]) -> None:
        """Call ``handler`` in the event loop for every user event from now on."""
        self._subscribers.on_event.append(handler)

    async def leave(self) -> None:
        """Tell the other members that this node leaves. Returns when they have been sent this.

        It takes at most ``leave_timeout_s``. The node continues to answer until ``close``.
        """
        self._check_open()
        self._core.leave(self._loop.time())
        self._schedule_drain()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._config.leave_timeout_s):
                await self._left.wait()

    async def close(self) -> None:
        """Stop at once. Idempotent.

        Unless the node has left, the other members will report it as failed.
        """
        await self._tasks.stop()

    async def _run(self, packets: socket.socket, stream: socket.socket, finder: SeedFinder) -> None:
        _, self._packets = await self._loop.create_datagram_endpoint(
            lambda: PacketProtocol(packets, receive=self._receive_packet, lost=self._tasks.fail),
            sock=packets,
        )
        await self._tasks.start(finder.run())
        self._listener = Listener(stream, accepted=self._accept_stream, lost=self._tasks.fail)
        self._drain_is_due = False
        self._schedule_drain()

    async def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._listener is not None:
            self._listener.close()
        if self._packets is not None:
            await self._packets.close()
        self._subscribers.end(self.failure)

    def _accept_stream(self, connection: socket.socket, peer: Address) -> None:
        if self._tasks.stopping:
            # Closing can take a second, and no new stream starts during that time.
            connection.close()
        else:
            self._streams.accept(connection, peer)

    def _receive_packet(self, data: bytes, sender: Address) -> None:
        if self._tasks.stopping:
            return
        try:
            self._core.receive_packet(sender, self._envelope.open_packet(data), self._loop.time())
        except InvariantViolation as error:
            self._tasks.fail(error)
        except Exception as error:
            self._rejections.count(sender, error, self._loop.time())
        self._schedule_drain()

    def _schedule_drain(self) -> None:
        if not self._drain_is_due and not self._tasks.stopping:
            self._drain_is_due = True
            self._loop.call_soon(self._drain)

    def _drain(self) -> None:
        """Perform the outputs of the core, and set the timer for its next deadline."""
        self._drain_is_due = False
        if self._tasks.stopping:
            return
        try:
            self._turn()
        except Exception as error:
            # Without a timer, gossip would detect no more failures. So it must end.
            self._tasks.fail(error)

    def _turn(self) -> None:
        now = self._loop.time()
        if now >= self._core.deadline:
            self._core.tick(now)
        for output in self._core.take_output():
            self._perform(output)
        if self._core.refutations > self._refutations:
            self._refutations = self._core.refutations
            self._check_own_address(now)
        if self._core.leave_is_broadcast:
            self._left.set()
        if self._timer is not None:
            self._timer.cancel()
        deadline = self._core.deadline
        if not math.isinf(deadline):
            self._timer = self._loop.call_at(deadline, self._schedule_drain)

    def _check_own_address(self, now: float) -> None:
        """Warn if other members often report this node as failed. A single report can be chance."""
        if self._own_flaps.add(now):
            host, port = self.advertised
            _log.warning(
                "gossip_address_doubted",
                error=(
                    "other members repeatedly report this one as failed: they may be unable to "
                    f"reach it at {host}:{port}"
                ),
                hint=(
                    "check the gossip address that this node advertises, and that UDP and TCP "
                    "packets reach it"
                ),
            )

    def _perform(self, output: Output) -> None:
        match output:
            case SendPacket(address, data):
                self._send(address, data)
            case StartPushPull(address):
                self._streams.start_push_pull(address)
            case StartStreamPing(address, message, timeout_s):
                self._streams.start_ping(address, message, timeout_s)
            case MemberChanged(member):
                self._subscribers.member_changed(member)
                self._flap_detector.update(member, self._loop.time())
            case UpdateRefused(_, address, _):
                self._rejections.count(address, output.error(), self._loop.time())
            case NameConflicted():
                self._subscribers.name_conflicted(output, self._loop.time())
            case EventReceived():
                self._subscribers.event_received(output)
            case KeyQueryReceived():
                self._tasks.spawn(self._change_keys(output))

    def _send(self, address: Address, data: bytes) -> None:
        if self._packets is not None:
            self._packets.send(self._envelope.wrap_packet(data), address)

    async def _change_keys(self, asked: KeyQueryReceived) -> None:
        async with self._key_lock:
            answer = KeyAnswer(False, NOT_ENCRYPTED)
            if self._keys is not None:
                answer = await change_keys(self._keys, asked.change, asked.key)
            self._core.answer_key_query(asked.query, answer, self._loop.time())
        self._schedule_drain()

    def _running(self) -> list[Address]:
        """The addresses of the running members. The first one is this node's."""
        running = (MemberState.ALIVE, MemberState.SUSPECT)
        found = [(m.address, m.port) for m in self.members() if m.state in running]
        return [self.advertised, *(address for address in found if address != self.advertised)]

    def _check_open(self) -> None:
        if self.failure is not None:
            raise self.failure
        if self._tasks.stopping:
            raise Closed("this gossip member is closed")


async def _advertised(bound: Address, advertise: Address | None, resolver: Resolver) -> Address:
    if advertise is None:
        return reachable_host(bound[0]), bound[1]
    check_port(*advertise)
    try:
        addresses = await resolver.addresses(advertise[0], advertise[1] or bound[1])
    except OSError as error:
        raise unknown_address(
            f"the gossip address to advertise, {advertise[0]}, cannot be resolved ({error}): "
            "check the name and the name server"
        ) from error
    host = best_address([address for address, _ in addresses], bound[0])
    return host, advertise[1] or bound[1]
