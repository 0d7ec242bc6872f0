"""The requests between nodes, apart from replication."""

from collections.abc import Mapping, Sequence
from dataclasses import field
from typing import Protocol

from quorumlog._dataclasses import dataclass
from quorumlog.broker.reports.led_groups import LedGroup
from quorumlog.broker.reports.replacements import Replacement
from quorumlog.broker.reports.replica_states import NodeReport
from quorumlog.broker.reports.usage import Usage
from quorumlog.protocol.releases import Level
from quorumlog.types import NodeId, RaftGroupId


@dataclass(frozen=True, slots=True)
class Unreachable:
    """The address at which a running node does not answer, and the reason."""

    address: str
    reason: str


@dataclass(frozen=True, slots=True)
class Introduction:
    """The identity of a node. ``cluster_id`` is empty before it joined a cluster; ``address`` is
    the address that it advertises."""

    node: NodeId
    cluster_id: str
    address: str
    unreachable: Mapping[NodeId, Unreachable] | None = None
    """The nodes that it cannot reach. None: it does not check that, like nodes of release 0.1."""
    more_tags: Mapping[str, str] = field(default_factory=dict)
    """Its tags that do not fit into gossip."""


class PeerCalls(Protocol):
    """Requests between nodes."""

    async def propose(self, peer: NodeId, command: bytes) -> bytes:
        """Send a metadata command to ``peer``, and return the encoded ``Result``.

        Raises NotLeader, Unavailable (the command did not arrive), OutcomeUnknown.
        """
        ...

    async def require_level(self, peer: NodeId, level: Level, is_trial: bool) -> None:
        """Make the releases before ``level`` refuse the directory of ``peer``. With ``is_trial``,
        only check that it could. Raises QuorumlogError within five seconds."""
        ...

    async def replacements(self, peer: NodeId) -> Sequence[Replacement]:
        """The failed nodes and the state of their replacement, if ``peer`` leads the metadata
        group.

        Raises Unavailable, or the error that ``peer`` returns, within about a second.
        """
        ...

    async def led_groups(
        self, peer: NodeId, groups: Sequence[RaftGroupId]
    ) -> Mapping[RaftGroupId, LedGroup]:
        """The ``groups`` that ``peer`` leads. Raises what :meth:`replacements` raises."""
        ...

    async def replica_states(self, peer: NodeId, groups: Sequence[RaftGroupId]) -> NodeReport:
        """The state of the replicas of the ``groups`` that ``peer`` leads. Without ``groups``, of
        all groups that it leads.

        Raises what :meth:`replacements` raises, within two seconds; ProtocolError if ``peer`` runs
        release 0.1.
        """
        ...

    async def usage(self, peer: NodeId, topic: RaftGroupId | None) -> Usage:
        """The sizes and the rates of ``peer``. Raises what :meth:`replica_states` raises."""
        ...

    async def identify(self, address: str, caller: NodeId | None = None) -> Introduction:
        """The identity of the node that answers at ``address``. With ``caller``, the id of this
        node, the other one learns that this node is running.

        Raises QuorumlogError if none answers, within two seconds.
        """
        ...
