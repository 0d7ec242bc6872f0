"""Probes one member after the other (SWIM §3.1, Lifeguard §IV-A).

A probe starts with a ping. If there is no ack within the probe timeout, the prober sends the ping
again, asks some other members to ping the target, twice each, and tries TCP. The probe fails if
there is no ack at the end of the probe interval.

SWIM and memberlist send each ping once. With 10 % packet loss and without TCP, one of 130 probes
then fails, instead of one of 2,600. Each failed probe is broadcast to all members, so without the
second ping the load of each member would grow with the cluster.

Every member is probed once in each round, in random order (SWIM §4.3), so a failure is detected
within two rounds. While the local health score is above 0, the timeouts are longer.
"""

from dataclasses import dataclass
from typing import Final

from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.core.members import MemberTable, Peer
from quorumlog.discovery.core.outbox import Outbox
from quorumlog.discovery.core.output import StartStreamPing
from quorumlog.discovery.core.rng import Rng, choose, shuffle
from quorumlog.discovery.core.suspicion import LocalHealth
from quorumlog.discovery.core.versions import (
    NACK_VERSION,
    STREAM_PING_VERSION,
    understood_version,
)
from quorumlog.discovery.wire.messages import (
    Ack,
    Address,
    IndirectPing,
    Nack,
    PacketMessage,
    Ping,
    Status,
    Suspect,
)

MAX_RELAYED_PINGS: Final = 1024
"""Pings that are relayed for other members at the same time. Further requests are ignored."""

_SEQUENCES: Final = 2**32
_NACK_SHARE: Final = 0.8
"""A relay without an ack sends a nack after this part of the timeout, to be in time."""

_SECOND_PING_SHARE: Final = 0.4
"""A relay without an ack pings a second time after this part of the timeout."""


@dataclass(slots=True)
class _Probe:
    """A check in progress whether ``peer`` is alive. Without an ack by ``indirect_at``, other
    members are asked to ping it. It fails at ``deadline``."""

    peer: Peer
    incarnation: int
    sequence: int
    started_at: float
    indirect_at: float | None
    deadline: float
    nacks_missing: int | None = None
    """Relays that have not sent a nack yet. None if no relay was asked for one."""


@dataclass(slots=True)
class _RelayedPing:
    """A ping that this member sends on behalf of the member at ``origin``."""

    origin: Address
    request: IndirectPing
    second_ping_at: float | None
    nack_at: float | None
    expires_at: float

    @property
    def deadline(self) -> float:
        """The earliest of the three times."""
        return self.second_ping_at or self.nack_at or self.expires_at


class Prober:
    """Runs one probe at a time, and relays pings for other members."""

    def __init__(
        self,
        name: str,
        address: Address,
        *,
        table: MemberTable,
        outbox: Outbox,
        health: LocalHealth,
        config: GossipConfig,
        rng: Rng,
        now: float,
    ) -> None:
        self._name = name
        self._address = address
        self._table = table
        self._outbox = outbox
        self._health = health
        self._config = config
        self._rng = rng
        self._sequence = rng.randrange(_SEQUENCES)
        self._round: list[str] = []
        self._probe: _Probe | None = None
        self._next_at = now + rng.random() * config.probe_interval_s
        self._relayed_pings: dict[int, _RelayedPing] = {}

    @property
    def deadline(self) -> float:
        """When to call ``tick`` next."""
        probe = self._probe
        if probe is None:
            own = self._next_at
        else:
            own = probe.deadline if probe.indirect_at is None else probe.indirect_at
        if not self._relayed_pings:
            return own
        return min(own, *(relay.deadline for relay in self._relayed_pings.values()))

    def tick(self, now: float) -> Suspect | None:
        """Do what is due. Returns a suspicion if a probe has failed."""
        self._tick_relayed_pings(now)
        suspicion = None
        probe = self._probe
        if probe is not None and now >= probe.deadline:
            suspicion = self._fail(probe, now)
        elif probe is not None and probe.indirect_at is not None and now >= probe.indirect_at:
            probe.indirect_at = None
            self._probe_indirectly(probe, now)
        if self._probe is None and now >= self._next_at:
            self._start(now)
        return suspicion

    def receive_ack(self, sequence: int, now: float) -> None:
        probe = self._probe
        if probe is not None and sequence == probe.sequence:
            self._health.apply_delta(-1)
            self._finish(max(now, probe.started_at + self._config.probe_interval_s))
            return
        relay = self._relayed_pings.pop(sequence, None)
        if relay is not None:
            self._outbox.send(relay.origin, Ack(relay.request.sequence))

    def receive_nack(self, sequence: int) -> None:
        probe = self._probe
        if probe is not None and sequence == probe.sequence and probe.nacks_missing:
            probe.nacks_missing -= 1

    def relay_ping(self, request: IndirectPing, sender: Address, now: float) -> None:
        """Ping ``request.target`` for another member."""
        if len(self._relayed_pings) >= MAX_RELAYED_PINGS:
            return
        timeout_s = self._config.probe_timeout_s
        sequence = self._next_sequence()
        self._relayed_pings[sequence] = _RelayedPing(
            origin=request.reply_to or sender,
            request=request,
            second_ping_at=now + _SECOND_PING_SHARE * timeout_s,
            nack_at=now + _NACK_SHARE * timeout_s if request.wants_nack else None,
            expires_at=now + timeout_s,
        )
        self._outbox.send(request.address, self._ping(sequence, request.target))

    def _start(self, now: float) -> None:
        peer = self._next_target()
        if peer is None:
            self._next_at = now + self._config.probe_interval_s
            return
        probe = _Probe(
            peer=peer,
            incarnation=peer.incarnation,
            sequence=self._next_sequence(),
            started_at=now,
            indirect_at=now + self._health.scale_timeout(self._config.probe_timeout_s),
            deadline=now + self._health.scale_timeout(self._config.probe_interval_s),
        )
        self._probe = probe
        self._send_ping(probe)

    def _send_ping(self, probe: _Probe) -> None:
        peer = probe.peer
        messages: list[PacketMessage] = [self._ping(probe.sequence, peer.name)]
        if peer.status is Status.SUSPECT:
            # Lifeguard's buddy system: the suspect learns of the suspicion first, so it can refute.
            messages.append(Suspect(peer.name, peer.incarnation, self._name))
        self._outbox.send(peer.address, *messages)

    def _probe_indirectly(self, probe: _Probe, now: float) -> None:
        self._send_ping(probe)
        target = probe.peer
        relays = choose(
            self._table.peers,
            self._config.indirect_checks,
            lambda peer: peer.status is Status.ALIVE and peer.name not in (self._name, target.name),
            self._rng,
        )
        for relay in relays:
            wants_nack = understood_version(relay.last_alive) >= NACK_VERSION
            if wants_nack:
                probe.nacks_missing = (probe.nacks_missing or 0) + 1
            request = IndirectPing(
                sequence=probe.sequence,
                target=target.name,
                address=target.address,
                wants_nack=wants_nack,
                source=self._name,
                reply_to=self._address,
                mapped=target.last_alive.mapped,
            )
            self._outbox.send(relay.address, request)
        may_stream = understood_version(target.last_alive) >= STREAM_PING_VERSION
        if self._config.stream_probes and may_stream:
            ping = self._ping(probe.sequence, target.name)
            self._outbox.emit(StartStreamPing(target.address, ping, probe.deadline - now))

    def _fail(self, probe: _Probe, now: float) -> Suspect:
        # If relays do not even send a nack, this node is more likely to be the one at fault.
        self._health.apply_delta(1 if probe.nacks_missing is None else probe.nacks_missing)
        self._finish(now)
        return Suspect(probe.peer.name, probe.incarnation, self._name)

    def _finish(self, next_at: float) -> None:
        self._probe = None
        self._next_at = next_at

    def _next_target(self) -> Peer | None:
        for _ in range(2):
            while self._round:
                peer = self._table.get(self._round.pop())
                if peer is not None and peer.running and peer.name != self._name:
                    return peer
            self._round = [peer.name for peer in self._table.peers if peer.running]
            shuffle(self._round, self._rng)
        return None

    def _tick_relayed_pings(self, now: float) -> None:
        for sequence, relay in list(self._relayed_pings.items()):
            if relay.second_ping_at is not None and now >= relay.second_ping_at:
                relay.second_ping_at = None
                request = relay.request
                self._outbox.send(request.address, self._ping(sequence, request.target))
            if relay.nack_at is not None and now >= relay.nack_at:
                relay.nack_at = None
                self._outbox.send(relay.origin, Nack(relay.request.sequence))
            if now >= relay.expires_at:
                del self._relayed_pings[sequence]

    def _ping(self, sequence: int, target: str) -> Ping:
        return Ping(sequence, target, self._name, self._address)

    def _next_sequence(self) -> int:
        self._sequence = (self._sequence + 1) % _SEQUENCES
        return self._sequence
