"""A single gossip core. The test plays all the other members."""

import random
from collections.abc import Mapping
from dataclasses import replace
from typing import Final, TypeVar

from quorumlog._base.ports import MemberState
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.core.gossip_core import GossipCore
from quorumlog.discovery.core.output import MemberChanged, SendPacket, StartPushPull
from quorumlog.discovery.wire.codec import encode_message
from quorumlog.discovery.wire.messages import Address, Alive, PacketMessage, Ping
from quorumlog.discovery.wire.packet import decode_packet, encode_packet

UDP_ALONE: Final = replace(GossipConfig.lan(), stream_probes=False)

HERE: Final[Address] = ("10.0.0.1", 7946)
THERE: Final[Address] = ("10.0.0.2", 7946)
FAR: Final[Address] = ("10.0.0.3", 7946)

_MAX_TICKS: Final = 10_000

M = TypeVar("M", bound=PacketMessage)


def lone_core(tags: Mapping[str, str] | None = None) -> GossipCore:
    """A core with the name ``me`` at ``HERE``, with LAN settings."""
    return GossipCore(
        name="me",
        address=HERE,
        tags={"id": "me"} if tags is None else tags,
        config=GossipConfig.lan(),
        rng=random.Random(1),
        now=0.0,
    )


def deliver(core: GossipCore, *messages: PacketMessage, now: float = 0.0) -> None:
    """Let ``core`` receive ``messages`` in one packet from ``THERE``."""
    core.receive_packet(THERE, encode_packet([encode_message(m) for m in messages]), now)


def sent(core: GossipCore) -> list[tuple[Address, PacketMessage]]:
    """The messages that ``core`` has sent since the last call, with their addresses."""
    return [
        (output.address, message)
        for output in core.take_output()
        if isinstance(output, SendPacket)
        for message in decode_packet(output.data)
    ]


class LoneMember:
    """A member with the name ``me`` that knows ``others``, each at its ``address_of``.

    ``sent`` contains (time, address, message), ``push_pulls`` (time, address) of push/pulls, and
    ``changes`` (time, name, state).
    """

    def __init__(self, *others: str, config: GossipConfig = UDP_ALONE) -> None:
        self.now = 0.0
        self.core = GossipCore(
            name="me",
            address=address_of("me"),
            tags={"id": "me"},
            config=config,
            rng=random.Random(1),
            now=0.0,
        )
        self.sent: list[tuple[float, Address, PacketMessage]] = []
        self.push_pulls: list[tuple[float, Address]] = []
        self.changes: list[tuple[float, str, MemberState]] = []
        for name in others:
            self.receive(Alive(name, 1, address_of(name), b""))

    def receive(self, *messages: PacketMessage) -> None:
        """Receive ``messages`` in one packet."""
        data = encode_packet([encode_message(message) for message in messages])
        self.core.receive_packet(address_of("sender"), data, self.now)
        self._collect()

    def run_to(self, until: float) -> None:
        """Run all timers until this time."""
        for _ in range(_MAX_TICKS):
            if self.core.deadline > until:
                self.now = until
                return
            self.now = max(self.now, self.core.deadline)
            self.core.tick(self.now)
            self._collect()
        raise AssertionError(f"at {self.now} the same timer is due repeatedly")

    def next_probe(self) -> tuple[float, Ping]:
        """Run until the member sends a ping. Returns the time and the ping."""
        pings = len(self.sent_messages(Ping))
        while len(self.sent_messages(Ping)) == pings:
            self.run_to(self.core.deadline)
        return self.now, self.sent_messages(Ping)[pings]

    def sent_messages(self, kind: type[M]) -> list[M]:
        """All sent messages of one type."""
        return [message for _, _, message in self.sent if isinstance(message, kind)]

    def state_of(self, name: str) -> MemberState | None:
        return next((m.state for m in self.core.members() if m.name == name), None)

    def _collect(self) -> None:
        for output in self.core.take_output():
            match output:
                case SendPacket(address, data):
                    self.sent += [(self.now, address, message) for message in decode_packet(data)]
                case StartPushPull(address):
                    self.push_pulls.append((self.now, address))
                case MemberChanged(member):
                    self.changes.append((self.now, member.name, member.state))


def address_of(name: str) -> Address:
    """A different address for each name of one or two bytes, and for ``me``."""
    first, second = (name.encode() + b"\0\0")[:2]
    return (f"10.0.{first}.{second}", 7946)
