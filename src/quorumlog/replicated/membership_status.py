"""Finds out whether this node is a member of its group. A node that was removed gets no messages
any more, so it has to ask."""

from collections.abc import Awaitable, Callable

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import NodeRemoved, QuorumlogError, Unavailable
from quorumlog.replicated.config import name_of
from quorumlog.replication.core.members import Members
from quorumlog.replication.replica import Replica
from quorumlog.types import NodeId

_log = get_logger(__name__)


class MembershipStatus:
    """The membership of this node, as of the last :meth:`update`."""

    def __init__(
        self,
        node_id: NodeId,
        replica: Callable[[], Replica | None],
        find_members: Callable[[], Awaitable[Members | None]],
    ) -> None:
        """``find_members`` asks the leader of the group. It returns None if there is no leader."""
        self._node_id = node_id
        self._replica = replica
        self._find_members = find_members
        self._others: Members | None = None
        """The members of the group, if this node is not one of them."""

    @property
    def membership_error(self) -> QuorumlogError | None:
        """The error if this node is not a member: NodeRemoved, or Unavailable if it was never
        admitted. None: it is a member as far as it knows."""
        replica = self._replica()
        if self._others is None or replica is None:
            return None
        name = name_of(self._node_id)
        others = ", ".join(sorted(map(name_of, self._others.all_nodes)))
        way_out = f"call admit({name!r}) on the leader to make it a member"
        if replica.log.last_index > 0:
            return NodeRemoved(
                f"node {name!r} was removed from its group, whose members are {others}: {way_out} "
                "again"
            )
        return Unavailable(
            f"node {name!r} started with an empty data directory and is not yet a member of the "
            f"group of {others}: {way_out}"
        )

    async def update(self) -> None:
        """Ask the leader, unless this node is a member that gets messages from a leader."""
        replica = self._replica()
        if replica is None:
            return
        core = replica.core
        if core.leader_id is not None and self._node_id in core.members.all_nodes:
            self._others = None
            return
        members = await self._find_members()
        if members is None:
            return
        was_member = self._others is None
        self._others = None if self._node_id in members.all_nodes else members
        if was_member and self._others is not None:
            _log.warning("not_a_member", node=self._node_id, error=str(self.membership_error))
