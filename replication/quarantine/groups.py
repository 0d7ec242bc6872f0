"""What the reconciler of quarantined files asks the owner of its host."""

from typing import TYPE_CHECKING, Protocol

from quorumlog.types import RaftGroupId

if TYPE_CHECKING:
    from quorumlog.replication.quarantine.verdict import Committed


class Groups(Protocol):
    """What the owner of a host knows of its Raft groups."""

    def is_compacted(self, group: RaftGroupId) -> bool: ...

    def is_deleted(self, group: RaftGroupId) -> bool: ...

    def may_have_grown(self, group: RaftGroupId) -> bool:
        """Whether this node may have been its first and only voter, and others have come since."""
        ...

    async def committed_elsewhere(self, group: RaftGroupId, first_index: int) -> "Committed | None":
        """As :func:`~.witness.committed_in`, from another node. None: none tells it, or this node
        should have a replica itself."""
        ...


class OneGroup:
    """The :class:`Groups` of a host with one group, which is never compacted."""

    def __init__(self) -> None:
        self.began_alone = True
        """Whether this node was the first and only voter. The owner sets it when it knows."""

    def is_compacted(self, group: RaftGroupId) -> bool:
        return False

    def is_deleted(self, group: RaftGroupId) -> bool:
        return False

    def may_have_grown(self, group: RaftGroupId) -> bool:
        return self.began_alone

    async def committed_elsewhere(self, group: RaftGroupId, first_index: int) -> None:
        return None
