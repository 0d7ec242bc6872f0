"""What the repairs of a node need of the rest of it."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

from quorumlog._base.ports import Clock, Disk, Executor
from quorumlog._base.runtime.disk_reads import DiskReads
from quorumlog.errors import Corrupt
from quorumlog.log.format.batch import Batch
from quorumlog.replication.repair.exchange import Exchange
from quorumlog.replication.replica import Replica
from quorumlog.types import NodeId, RaftGroupId


class Host(Protocol):
    """The owner of the replicas. :class:`~quorumlog.replication.host.GroupHost` explains it."""

    node_id: NodeId
    only_copy_advice: str

    @property
    def election_timeout_s(self) -> float: ...

    @property
    def is_alone(self) -> bool: ...

    def has_contact(self, node: NodeId) -> bool: ...

    def timeout_slack_for(self, node: NodeId) -> float: ...

    def peers_of(self, replica: Replica) -> list[NodeId]: ...

    def reopen(self, replica: Replica, change: Callable[[], Awaitable[None]]) -> None: ...

    def restore_or_resync(self, replica: Replica, error: Corrupt) -> None: ...

    def may_be_compacted(self, group: RaftGroupId) -> bool: ...

    def count_corruption(self) -> None: ...


class Contents(Protocol):
    """What the owner of the state machines knows of the contents of the logs."""

    def may_be_compacted(self, group: RaftGroupId) -> bool: ...

    async def other_copy(self, replica: Replica, index: int) -> Iterable[Batch]:
        """Committed batches from ``index`` on that are kept outside the replicas.

        Raises:
            Unavailable: there may be some, but they cannot be read now.
        """
        ...

    async def discard_derived(self, group: RaftGroupId) -> None:
        """Delete what was derived from the records of a closed log, because these will change."""
        ...

    def way_out(self, group: RaftGroupId) -> str:
        """What an operator can do about batches of which no copy is left."""
        ...


@dataclass(frozen=True, slots=True)
class Surroundings:
    """``contents`` is None if the groups are no partitions."""

    host: Host
    replicas: Mapping[RaftGroupId, Replica]
    disk: Disk
    clock: Clock
    executor: Executor
    reads: DiskReads
    exchange: Exchange
    contents: Contents | None
