"""memberlist's messages as values, with their limits.

An *incarnation* orders the updates about one member. Only the member itself raises it, to refute a
suspicion or to publish new tags or a new address (SWIM §4.2). Addresses are numeric.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

Address = tuple[str, int]
"""A numeric IPv4 or IPv6 address and a port."""

MAX_NAME_BYTES: Final = 128
"""Limit of a member name, as in Serf."""

MAX_META_BYTES: Final = 512
"""Limit of a member's ``meta`` (memberlist's MetaMaxSize)."""

MAX_INCARNATION: Final = 2**32 - 1

VERSION_BYTES: Final = 6

VERSIONS: Final = bytes([1, 5, 2, 2, 5, 4])
"""The lowest and the highest version of the memberlist protocol that this node understands, and the
one that it uses. Then the same for Serf's protocol."""

DEFAULT_VERSIONS: Final = bytes([1, 2, 2, 2, 5, 4])
"""Assumed for a member that sends no versions. Every member that is compatible with this node
understands these."""


class MessageType(IntEnum):
    """The first byte of every message."""

    PING = 0
    INDIRECT_PING = 1
    ACK = 2
    SUSPECT = 3
    ALIVE = 4
    DEAD = 5
    PUSH_PULL = 6
    COMPOUND = 7
    USER = 8
    COMPRESS = 9
    ENCRYPT = 10
    NACK = 11
    CRC = 12
    ERROR = 13


class Status(IntEnum):
    """The state of a member in a push/pull. For the same incarnation, the greatest one wins."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


@dataclass(frozen=True, slots=True)
class Ping:
    """Asks ``target`` for an :class:`Ack`, which goes to ``reply_to``, or else to the sender."""

    sequence: int
    target: str
    source: str = ""
    reply_to: Address | None = None


@dataclass(frozen=True, slots=True)
class IndirectPing:
    """Asks the receiver to ping ``target`` at ``address`` (SWIM §3.1).

    With ``wants_nack``, the receiver sends a :class:`Nack` if there is no ack in time (Lifeguard
    §IV-A).
    """

    sequence: int
    target: str
    address: Address
    wants_nack: bool
    source: str = ""
    reply_to: Address | None = None
    mapped: bool = False
    """The form of ``address``. See :class:`Alive`."""


@dataclass(frozen=True, slots=True)
class Ack:
    """The answer to the ping with this ``sequence``."""

    sequence: int


@dataclass(frozen=True, slots=True)
class Nack:
    """The relay works, but the target did not answer it."""

    sequence: int


@dataclass(frozen=True, slots=True)
class Suspect:
    """The news that ``accuser`` suspects ``name`` of having failed. A higher incarnation refutes
    it."""

    name: str
    incarnation: int
    accuser: str


@dataclass(frozen=True, slots=True)
class Alive:
    """The state that a member publishes about itself. ``meta`` has its tags (``wire.tags``)."""

    name: str
    incarnation: int
    address: Address
    meta: bytes
    versions: bytes = VERSIONS
    mapped: bool = False
    """Whether the member sent its IPv4 address in 16 bytes (``::ffff:10.0.0.1``) instead of 4.

    memberlist does this when it listens on 0.0.0.0 without an address to advertise. It compares
    addresses byte by byte, so the other form would be a different node. Therefore an address is
    forwarded in its original form."""


@dataclass(frozen=True, slots=True)
class Dead:
    """``name`` has failed, or has left if it is its own accuser."""

    name: str
    incarnation: int
    accuser: str

    @property
    def left(self) -> bool:
        return self.name == self.accuser


@dataclass(frozen=True, slots=True)
class User:
    """A Serf message: an event, intent or query."""

    payload: bytes


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """One member in a push/pull."""

    alive: Alive
    status: Status


@dataclass(frozen=True, slots=True)
class PushPull:
    """All members that the sender knows. ``user_state`` belongs to Serf."""

    records: tuple[MemberRecord, ...]
    join: bool
    user_state: bytes = b""


@dataclass(frozen=True, slots=True)
class RemoteError:
    """Why the peer refused a stream."""

    text: str


PacketMessage = Ping | IndirectPing | Ack | Nack | Suspect | Alive | Dead | User
StreamMessage = PushPull | Ping | Ack | User | RemoteError
