"""What all protocols of a node share to enforce quotas."""

import asyncio
from collections import Counter

from quorumlog.broker.access.gate import Gate
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.quotas.connections import Connections, Peer
from quorumlog.broker.quotas.rates import Rates
from quorumlog.errors import QuotaExceeded
from quorumlog.permissions.answers import Identity
from quorumlog.protocol.quotas import CONNECTIONS, LOWEST, PRINCIPAL, STORED_BYTES


class Tenants:
    def __init__(self, gate: Gate, metadata: MetadataState | None = None) -> None:
        self.metadata = metadata or gate.metadata
        self.rates = Rates(self.metadata)
        self.connections = Connections(self.metadata, gate.clock)
        self.gate = gate

    def connect(self, peer: Peer, call: str, *, is_limited: bool = True) -> None:
        """As :meth:`Connections.enter`, and write a refusal to the audit log."""
        try:
            self.connections.enter(peer, is_limited=is_limited)
        except QuotaExceeded as error:
            self.gate.audit.denied(call, Identity(peer.principal, ""), peer.address, error)
            raise

    def use_here(self) -> dict[tuple[str, str], int]:
        """The rates and connections on this node, by subject and limit."""
        now_s = asyncio.get_running_loop().time()
        buckets = (each for each in self.rates.buckets() if each.name in LOWEST)
        busy = self.connections.busy
        return {(each.subject, each.name): each.used(now_s) for each in buckets} | {
            (PRINCIPAL + principal, CONNECTIONS): busy[principal] for principal in busy if principal
        }

    def use_in_cluster(self, stored: Counter[str]) -> dict[tuple[str, str], int]:
        """The partitions, groups and ``stored`` bytes, by subject and limit."""
        used = Counter({(subject, STORED_BYTES): size for subject, size in stored.items()})
        for subject, name, count in self.metadata.quotas.counts(self.metadata.topics()):
            used[subject, name] += count
        return dict(used)
