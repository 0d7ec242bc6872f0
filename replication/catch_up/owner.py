"""What the parts of catching up need from the replica that owns them.

``Replica`` creates these parts, so they cannot import it.
"""

from collections.abc import Sequence
from typing import Protocol

from quorumlog.log.format.batch import Batch
from quorumlog.log.log import Log
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.replica_reads import ReplicaReads
from quorumlog.types import Index, NodeId, RaftGroupId


class Owner(Protocol):
    """A replica of a Raft group. :class:`~quorumlog.replication.replica.Replica` explains these
    members."""

    group: RaftGroupId
    core: RaftCore
    log: Log
    reads: ReplicaReads

    @property
    def serving(self) -> bool: ...

    @property
    def pending_state(self) -> StateSnapshot | None: ...

    @property
    def restored_index(self) -> Index: ...

    def state_for_peer(self) -> StateSnapshot | None: ...

    def feed(self, peer: NodeId, batches: Sequence[Batch]) -> None: ...

    def fail(self, error: Exception) -> None: ...
