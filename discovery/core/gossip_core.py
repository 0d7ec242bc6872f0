"""The gossip protocol without input and output: packets, states and times in, outputs out.

The core has no sockets, timers or tasks. After each input, the shell performs ``take_output`` in
order. It calls ``tick`` at ``deadline``. ``now`` must never decrease.
"""

import math
from collections.abc import Mapping
from typing import Final

from quorumlog._base.ports import Member
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.core.intents import Intents
from quorumlog.discovery.core.members import MemberTable, Peer
from quorumlog.discovery.core.outbox import Outbox
from quorumlog.discovery.core.output import Output, StartPushPull
from quorumlog.discovery.core.prober import Prober
from quorumlog.discovery.core.rng import Rng, choose
from quorumlog.discovery.core.serf_layer import SerfLayer, check_amplification
from quorumlog.discovery.core.suspicion import LocalHealth
from quorumlog.discovery.core.updates import UpdateHandler
from quorumlog.discovery.wire.fields import canonical_host, utf8
from quorumlog.discovery.wire.messages import (
    MAX_NAME_BYTES,
    Ack,
    Address,
    Alive,
    Dead,
    IndirectPing,
    Nack,
    PacketMessage,
    Ping,
    PushPull,
    Status,
    Suspect,
    User,
)
from quorumlog.discovery.wire.packet import decode_packet
from quorumlog.discovery.wire.serf_codec import decode_serf, decode_state
from quorumlog.discovery.wire.serf_messages import Intent, KeyAnswer, Query, SerfMessage
from quorumlog.discovery.wire.tags import encode_tags
from quorumlog.errors import InvalidArgument

MAX_OWN_EVENT_BYTES: Final = 512
"""Limit for name and payload of an event that this node sends, as in Serf."""

_PUSH_PULL_SCALE: Final = 32
"""Above this number of members, the push/pull interval grows logarithmically, as in memberlist."""


class GossipCore:
    """The protocol state of one member.

    ``address`` is the one that other members use. Raises ``InvalidArgument`` if the name or the
    tags are invalid.
    """

    def __init__(
        self,
        *,
        name: str,
        address: Address,
        tags: Mapping[str, str],
        config: GossipConfig,
        rng: Rng,
        now: float,
    ) -> None:
        if not 0 < len(utf8(name, "member name")) <= MAX_NAME_BYTES or "\0" in name:
            raise InvalidArgument(
                f"the member name {name!r} must have 1 to 128 bytes, none of them zero"
            )
        self._name = name
        self._config = config
        self._rng = rng
        self._meta = encode_tags(tags)
        self._table = MemberTable(config.max_members)
        self._outbox = Outbox(config, self._table)
        health = LocalHealth(config.awareness_max)
        # Updates about this node are compared with this address, so it must have the same form.
        address = canonical_host(address[0]), address[1]
        me = Alive(name, 1, address, self._meta)
        intents = Intents(self._table, 2 * config.max_members)
        self._updates = UpdateHandler(
            me,
            table=self._table,
            outbox=self._outbox,
            health=health,
            intents=intents,
            config=config,
            now=now,
        )
        self._serf = SerfLayer(
            name,
            table=self._table,
            updates=self._updates,
            intents=intents,
            outbox=self._outbox,
            rng=rng,
        )
        self._prober = Prober(
            name,
            address,
            table=self._table,
            outbox=self._outbox,
            health=health,
            config=config,
            rng=rng,
            now=now,
        )
        self._health = health
        self._paused_s = 0.0
        self._gossip_at = now
        self._push_pull_at = now + rng.random() * config.push_pull_interval_s
        self._reconnect_at = now + rng.random() * config.reconnect_interval_s
        self._joined = False
        self._leave_at: float | None = None

    @property
    def deadline(self) -> float:
        """When to call ``tick`` next. Infinite after the node has left and has told the others."""
        return self._due() + self._paused_s

    @property
    def health_score(self) -> int:
        """Lifeguard's local health score: 0 is healthy, ``awareness_max`` - 1 is the worst."""
        return self._health.score

    @property
    def refutations(self) -> int:
        """How often this node refuted that it is suspect or dead."""
        return self._updates.refutations

    @property
    def alone(self) -> bool:
        """Whether no other member is known to run."""
        return self._table.running_count <= 1

    @property
    def leave_is_broadcast(self) -> bool:
        """Whether this node has left, and has sent that to all members it can reach."""
        return self._updates.has_left and (
            self._table.running_count == 0 or not self._outbox.has_broadcasts
        )

    def members(self) -> list[Member]:
        return self._table.members()

    def set_tags(self, tags: Mapping[str, str], now: float) -> None:
        """Raises ``InvalidArgument`` if the tags are too long, and keeps the old ones.

        After ``leave`` this does nothing, because new tags would announce the node as alive.
        """
        meta = encode_tags(tags)
        if self._leave_at is None and meta != self._updates.me.last_alive.meta:
            self._updates.set_meta(meta, self._advance(now))

    def leave(self, now: float) -> None:
        """Tell the other members that this node leaves. Then ``leave_is_broadcast`` becomes True.

        The intent is sent one round earlier than the leave, so that Serf does not report a failure.
        """
        if self._leave_at is None:
            at = self._advance(now)
            self._leave_at = at + self._config.gossip_interval_s
            self._serf.broadcast_own_intent(leaves=True)

    def receive_packet(self, sender: Address, data: bytes, now: float) -> None:
        """Handle a UDP packet. If it raises ``ProtocolError``, the packet has changed nothing."""
        messages = decode_packet(data)
        decoded = [decode_serf(m.payload) if isinstance(m, User) else m for m in messages]
        check_amplification(decoded)
        at = self._advance(now)
        for message in decoded:
            if message is not None:
                self._receive(message, sender, at)

    def receive_push_pull(self, state: PushPull, now: float) -> None:
        """Merge a peer's state. If it raises ``ProtocolError``, the state has changed nothing."""
        serf = decode_state(state.user_state)
        at = self._advance(now)
        for record in state.records:
            self._updates.merge_record(record, at)
        if serf is not None:
            self._serf.merge(serf, at, joined=self._joined)
        if not self._joined and not self.alone:
            self._joined = True
            self._serf.broadcast_own_intent(leaves=False)

    def local_state(self, *, join: bool) -> PushPull:
        """The state of this node for a push/pull."""
        return PushPull(self._table.records(), join, self._serf.state())

    def answer_ping(self, ping: Ping) -> Ack | None:
        """The ack of a ping, or None if the ping is for another member."""
        return Ack(ping.sequence) if ping.target in ("", self._name) else None

    def send_event(self, name: str, payload: bytes, now: float) -> None:
        """Send an event to all members, including this one.

        Raises ``InvalidArgument`` if it has more than ``MAX_OWN_EVENT_BYTES``.
        """
        if len(utf8(name, "event name")) + len(payload) > MAX_OWN_EVENT_BYTES:
            raise InvalidArgument(
                f"the event {name!r:.40} has more than {MAX_OWN_EVENT_BYTES} bytes: send a "
                "reference to the data instead"
            )
        self._advance(now)
        self._serf.send_event(name, payload)

    def answer_key_query(self, query: Query, answer: KeyAnswer, now: float) -> None:
        """Send the result of a ``KeyQueryReceived``."""
        self._advance(now)
        self._serf.answer_key_query(query, answer)

    def receive_stream_ack(self, ack: Ack, now: float) -> None:
        """Handle the answer to a ``StartStreamPing``."""
        self._prober.receive_ack(ack.sequence, self._advance(now))

    def tick(self, now: float) -> None:
        at = self._advance(now)
        if self._leave_at is not None:
            if at >= self._leave_at and not self._updates.has_left:
                self._updates.leave(at)
        else:
            self._updates.expire(at)
            suspicion = self._prober.tick(at)
            if suspicion is not None:
                self._updates.handle_suspect(suspicion, at)
            self._start_push_pulls(at)
        if at >= self._gossip_at and self._outbox.has_broadcasts:
            self._gossip_at = at + self._config.gossip_interval_s
            self._gossip(at)

    def take_output(self) -> list[Output]:
        """Return the outputs since the last call, in order."""
        return self._outbox.take()

    def _advance(self, now: float) -> float:
        """Return this node's own time, which stops while the process does not run.

        After a pause, the other members would seem to have failed, although their answers only wait
        to be read. So what became due during the pause is due now, and not overdue.
        """
        at = now - self._paused_s
        due = self._due()
        if at > due + self._config.probe_interval_s:
            self._paused_s += at - due
            self._health.apply_delta(1)
            return due
        if now >= due + self._paused_s:
            # A rounding error must not make the deadline lie in the future again and again.
            at = max(at, due)
        if not self._outbox.has_broadcasts:
            self._gossip_at = max(self._gossip_at, at)
        return at

    def _due(self) -> float:
        due = self._gossip_at if self._outbox.has_broadcasts else math.inf
        if self._leave_at is not None:
            return due if self._updates.has_left else min(due, self._leave_at)
        due = min(due, self._prober.deadline, self._push_pull_at, self._reconnect_at)
        suspicion = self._updates.deadline
        return due if suspicion is None else min(due, suspicion)

    def _receive(self, message: PacketMessage | SerfMessage, sender: Address, at: float) -> None:
        # The most frequent messages come first.
        match message:
            case Alive():
                self._updates.handle_alive(message, at)
            case Intent():
                self._serf.receive(message, at)
            case Ping():
                ack = self.answer_ping(message)
                if ack is not None:
                    self._outbox.send(message.reply_to or sender, ack)
            case Ack(sequence):
                self._prober.receive_ack(sequence, at)
            case Suspect():
                self._updates.handle_suspect(message, at)
            case Dead():
                self._updates.handle_dead(message, at)
            case IndirectPing():
                self._prober.relay_ping(message, sender, at)
            case Nack(sequence):
                self._prober.receive_nack(sequence)
            case User():
                """Not possible: ``receive_packet`` has decoded it into a Serf message."""
            case _:
                self._serf.receive(message, at)

    def _gossip(self, at: float) -> None:
        horizon = at - self._config.gossip_to_the_dead_s

        def wanted(peer: Peer) -> bool:
            recent = peer.status is Status.DEAD and peer.changed_at > horizon
            return peer.name != self._name and (peer.running or recent)

        fanout = self._config.gossip_fanout
        for peer in choose(self._table.peers, fanout, wanted, self._rng):
            if not self._outbox.send_broadcasts(peer.address):
                return

    def _start_push_pulls(self, at: float) -> None:
        """Start the push/pulls that are due: with a running member, and with a failed one."""
        if at >= self._push_pull_at:
            self._push_pull_at = at + self._push_pull_interval_s()
            self._table.reap(at - self._config.forget_after_s)
            self._push_pull_with_one(Status.ALIVE)
        if at >= self._reconnect_at:
            self._reconnect_at = at + self._config.reconnect_interval_s
            self._push_pull_with_one(Status.DEAD)

    def _push_pull_with_one(self, status: Status) -> None:
        def wanted(peer: Peer) -> bool:
            return peer.status is status and peer.name != self._name

        for peer in choose(self._table.peers, 1, wanted, self._rng):
            self._outbox.emit(StartPushPull(peer.address))

    def _push_pull_interval_s(self) -> float:
        members = self._table.running_count
        if members <= _PUSH_PULL_SCALE:
            return self._config.push_pull_interval_s
        steps = math.ceil(math.log2(members / _PUSH_PULL_SCALE)) + 1
        return steps * self._config.push_pull_interval_s
