"""The connections of the clients of one node, and their limit for each principal.

gRPC does not report when a connection begins or ends. So a connection of gRPC or HTTP is known by
its requests: it is *busy* while it has one in progress, and is listed as *idle* for ``LINGER_S``
after the last. A connection of Kafka's protocol counts as one request that lasts until it ends.

The ports of the node call ``enter`` through ``Tenants.connect``.
"""

from collections import Counter
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock
from quorumlog.errors import QuotaExceeded
from quorumlog.protocol.quotas import CONNECTIONS, PRINCIPAL
from quorumlog.server.metadata.state import MetadataState

LINGER_S: Final = 10.0
_MAX_IDLE: Final = 10_000
"""Beyond this number, idle connections are forgotten before ``LINGER_S`` has passed."""


class Peer(NamedTuple):
    """One connection of a client. ``principal`` is empty while permissions are off."""

    protocol: str
    address: str
    principal: str


def peer_at(protocol: str, host: str, port: int, principal: str) -> Peer:
    return Peer(protocol, f"[{host}]:{port}" if ":" in host else f"{host}:{port}", principal)


class Connections:
    """The register of the connections at one node, for ``ListClients`` and for the quota.

    Attributes:
        busy: by principal, the connections with a request in progress. The limit applies to these,
            so that a process that has ended does not keep its place.
    """

    def __init__(self, metadata: MetadataState, clock: Clock) -> None:
        self.busy: Counter[str] = Counter()
        self._metadata = metadata
        self._clock = clock
        self._since_ms: dict[Peer, int] = {}
        """All known connections. Each is also in exactly one of the next two."""
        self._requests: dict[Peer, int] = {}
        """The busy connections, with their numbers of requests in progress."""
        self._idle: dict[Peer, float] = {}
        """The idle connections, with the end of their last request. The earliest is first."""

    def enter(self, peer: Peer, *, is_limited: bool = True) -> None:
        """Call this before a request, and :meth:`leave` after it. Raises QuotaExceeded, unless
        ``is_limited`` is false, as it is for the calls with which an operator corrects a limit."""
        requests = self._requests.get(peer, 0)
        if not requests:
            if is_limited and peer.principal and self._metadata.quotas.by_subject:
                self._check_limit(peer.principal)
            self.busy[peer.principal] += 1
            if self._idle.pop(peer, None) is None:
                self._forget_idle()
                self._since_ms[peer] = self._clock.wall_ms()
        self._requests[peer] = requests + 1

    def leave(self, peer: Peer, *, is_closed: bool = False) -> None:
        """End a request. With ``is_closed``, the caller knows that the connection has ended, so it
        is forgotten at once."""
        requests = self._requests.pop(peer) - 1
        if requests:
            self._requests[peer] = requests
            return
        self.busy[peer.principal] -= 1
        if not self.busy[peer.principal]:
            del self.busy[peer.principal]
        if is_closed:
            del self._since_ms[peer]
        else:
            self._idle[peer] = self._clock.monotonic_s()

    def all(self) -> list[tuple[Peer, int]]:
        """Return each connection with the time of its first request, in ms since 1970. The oldest
        is first."""
        self._forget_idle()
        return list(self._since_ms.items())

    def _check_limit(self, principal: str) -> None:
        subject, metadata = PRINCIPAL + principal, self._metadata
        limit = metadata.quotas.limits_of(subject, metadata.policy).get(CONNECTIONS)
        if limit is not None and self.busy[principal] >= limit:
            raise QuotaExceeded(
                f"{subject} has {self.busy[principal]} of its {limit} connections to this server: "
                "close a client, or ask an operator to raise the quota",
                subject,
                CONNECTIONS,
            )

    def _forget_idle(self) -> None:
        before_s = self._clock.monotonic_s() - LINGER_S
        while self._idle:
            peer, ended_s = next(iter(self._idle.items()))
            if ended_s > before_s and len(self._idle) <= _MAX_IDLE:
                return
            del self._idle[peer], self._since_ms[peer]
