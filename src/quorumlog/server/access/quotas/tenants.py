"""What all protocols of a node share to enforce quotas.

The gRPC services, the Kafka port and HTTP use one ``Tenants``, so a client cannot multiply its
quota by using several protocols.

A *limit* is one kind of quota, such as ``requests_s``. ``api/quotas_service.py`` calls the two
``use_`` methods to show how much of each limit is in use.
"""

import asyncio
from collections import Counter

from quorumlog._shared.permissions.answers import Identity
from quorumlog.errors import QuotaExceeded
from quorumlog.protocol.quotas import CONNECTIONS, LOWEST, PRINCIPAL, STORED_BYTES
from quorumlog.server.access.gate import Gate
from quorumlog.server.access.quotas.connections import Connections, Peer
from quorumlog.server.access.quotas.rates import Rates
from quorumlog.server.metadata.state import MetadataState


class Tenants:
    """The rates and the connections of all clients of one node."""

    def __init__(self, gate: Gate, metadata: MetadataState | None = None) -> None:
        self.metadata = metadata or gate.metadata
        self.rates = Rates(self.metadata)
        self.connections = Connections(self.metadata, gate.clock)
        self.gate = gate

    def connect(self, peer: Peer, call: str, *, is_limited: bool = True) -> None:
        """Count the connection ``peer`` for one request. Call ``connections.leave`` after it.

        Raises QuotaExceeded if the principal has too many connections, and writes that to the
        audit log under the name ``call``. Without ``is_limited``, the connection is only counted.
        """
        try:
            self.connections.enter(peer, is_limited=is_limited)
        except QuotaExceeded as error:
            self.gate.audit.denied(call, Identity(peer.principal, ""), peer.address, error)
            raise

    def use_here(self) -> dict[tuple[str, str], int]:
        """The rates and connections on this node, by subject and limit."""
        now_s = asyncio.get_running_loop().time()
        used = {
            (bucket.subject, bucket.name): bucket.used(now_s)
            for bucket in self.rates.buckets()
            # ``LOWEST`` names all limits that an operator can set. This leaves out internal rates.
            if bucket.name in LOWEST
        }
        for principal, count in self.connections.busy.items():
            if principal:
                used[PRINCIPAL + principal, CONNECTIONS] = count
        return used

    def use_in_cluster(self, stored: Counter[str]) -> dict[tuple[str, str], int]:
        """The partitions, consumer groups and ``stored`` bytes, by subject and limit."""
        used = Counter({(subject, STORED_BYTES): size for subject, size in stored.items()})
        for subject, name, count in self.metadata.quotas.counts(self.metadata.topics()):
            used[subject, name] += count
        return dict(used)
