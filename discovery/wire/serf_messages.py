"""Serf's messages as values.

Their times are Lamport times. There is one clock each for intents, events and queries, which is
always greater than the largest time that was received.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum, IntFlag
from typing import Final

from quorumlog.discovery.wire.messages import Address

MAX_LAMPORT: Final = 2**62
MAX_EVENT_BYTES: Final = 9 * 1024
"""Limit of an event or query, as in Serf, where the default is 512."""

MAX_FILTERS: Final = 64
MAX_TIMES: Final = 16_384
"""Limit of the names in a state, and of its events."""


class SerfType(IntEnum):
    """The first byte after memberlist's USER."""

    LEAVE = 0
    JOIN = 1
    STATE = 2
    EVENT = 3
    QUERY = 4
    RESPONSE = 5
    CONFLICT = 6
    KEY_REQUEST = 7
    KEY_RESPONSE = 8
    RELAY = 9


class QueryFlag(IntFlag):
    """The options of a Serf query."""

    ACK = 1
    """Each member that gets the query acknowledges it at once."""
    NO_BROADCAST = 2
    """Members do not broadcast the query."""


NO_FLAGS: Final = QueryFlag(0)


@dataclass(frozen=True, slots=True)
class Intent:
    """``name`` has joined, or ``leaves``. With ``prune``, the other members forget it then."""

    name: str
    time: int
    leaves: bool
    prune: bool = False


@dataclass(frozen=True, slots=True)
class UserEvent:
    """An event that a user sent to all members.

    With ``coalesce``, only the last event of a name matters.
    """

    time: int
    name: str
    payload: bytes
    coalesce: bool = False


@dataclass(frozen=True, slots=True)
class Query:
    """Asks all members that match every filter. The answers go to ``reply_to``."""

    time: int
    id: int
    reply_to: Address
    source: str
    name: str
    payload: bytes = b""
    filters: tuple[bytes, ...] = ()
    flags: QueryFlag = NO_FLAGS
    relay_factor: int = 0
    timeout_ns: int = 0
    encoded: bytes = field(default=b"", compare=False, repr=False)
    """The message as it was received, so that it is forwarded unchanged."""


@dataclass(frozen=True, slots=True)
class QueryResponse:
    """The answer of the member ``source`` to the query with this Lamport ``time`` and ``id``."""

    time: int
    id: int
    source: str
    flags: QueryFlag = NO_FLAGS
    payload: bytes = b""


@dataclass(frozen=True, slots=True)
class Relay:
    """Asks the receiver to forward ``payload``, a Serf message, to ``address``."""

    address: Address
    name: str
    payload: bytes


@dataclass(frozen=True, slots=True)
class SerfState:
    """Serf's part of a push/pull: clocks, the times of joins and leaves, and recent events."""

    time: int
    status_times: Mapping[str, int] = field(default_factory=dict)
    left: tuple[str, ...] = ()
    event_time: int = 0
    events: tuple[UserEvent, ...] = ()
    query_time: int = 0


@dataclass(frozen=True, slots=True)
class KeyAnswer:
    """The result of a key query at one member.

    ``keys`` and ``primary`` are Base64, and present only if the query lists them.
    """

    done: bool
    message: str = ""
    keys: tuple[str, ...] = ()
    primary: str = ""


SerfMessage = Intent | UserEvent | Query | QueryResponse | Relay
