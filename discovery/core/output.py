"""The outputs of the core. The shell performs them in order."""

from dataclasses import dataclass
from enum import Enum

from quorumlog._base.ports import Member
from quorumlog.discovery.wire.messages import Address, Ping
from quorumlog.discovery.wire.serf_messages import Query
from quorumlog.errors import IncompatibleMember


@dataclass(frozen=True, slots=True)
class SendPacket:
    """Send ``data`` over UDP. It has at most ``packet_bytes``, and may be lost."""

    address: Address
    data: bytes


@dataclass(frozen=True, slots=True)
class StartPushPull:
    """Push ``local_state`` over TCP, and pass the answer to ``receive_push_pull``."""

    address: Address


@dataclass(frozen=True, slots=True)
class StartStreamPing:
    """Send ``ping`` over TCP, and pass an ack within ``timeout_s`` to ``receive_stream_ack``."""

    address: Address
    ping: Ping
    timeout_s: float


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """A member is new, or its state, address or tags have changed."""

    member: Member


@dataclass(frozen=True, slots=True)
class NameConflicted:
    """A running node at ``other_address`` uses the name of ``member``.

    ``ours`` is True if it is this node's name. One of the two must be renamed or stopped.
    """

    member: Member
    other_address: Address
    ours: bool


@dataclass(frozen=True, slots=True)
class UpdateRefused:
    """An update was ignored, because the member's ``versions`` are incompatible with the others."""

    name: str
    address: Address
    versions: bytes

    def error(self) -> IncompatibleMember:
        return IncompatibleMember(
            f"the versions {list(self.versions)} of member {self.name!r} are not compatible with "
            "the other members' versions"
        )


class KeyChange(Enum):
    """Serf's key queries, which change or list the keys of all members."""

    INSTALL = "install"
    USE = "use"
    REMOVE = "remove"
    LIST = "list"


@dataclass(frozen=True, slots=True)
class KeyQueryReceived:
    """Carry out ``change`` with ``key``, and pass the result to ``answer_key_query``."""

    query: Query
    change: KeyChange
    key: bytes


@dataclass(frozen=True, slots=True)
class EventReceived:
    """A member sent a user event at the Lamport time ``time``."""

    name: str
    payload: bytes
    time: int


Output = (
    SendPacket
    | StartPushPull
    | StartStreamPing
    | MemberChanged
    | NameConflicted
    | UpdateRefused
    | KeyQueryReceived
    | EventReceived
)
