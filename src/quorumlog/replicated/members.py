"""The members of a group: finds the nodes that respond, and changes the members."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from quorumlog._base.ports import Member, MemberState
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import gather
from quorumlog.errors import InvalidArgument, NotLeader, QuorumlogError, Unavailable
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replicated.config import name_of
from quorumlog.replicated.messages import MEMBERS
from quorumlog.replication.core.members import Members
from quorumlog.replication.replica import Replica
from quorumlog.server.node.joining.bootstrap import Calls
from quorumlog.types import NodeId

_log = get_logger(__name__)

_TIMEOUT_S = 1.0


class Roster:
    """Implements :class:`quorumlog._base.ports.Membership` for the bootstrap, with fixed addresses.
    The members are those that responded to the last :meth:`poll`."""

    def __init__(
        self,
        node: str,
        peers: Mapping[str, str],
        hello: Callable[[], peer_pb2.Hello],
        calls: Calls,
    ) -> None:
        """``peers`` has the HOST:PORT of each node by name. ``node`` is the name of this node."""
        self._node = node
        self._peers = peers
        self._hello = hello
        self._calls = calls
        self._seen: dict[str, Member] = {}

    async def poll(self) -> None:
        """Call all other nodes and note those that respond. This takes at most a second."""
        others = sorted(name for name in self._peers if name != self._node)
        found = await gather(*(self._announce_to(name) for name in others))
        self._seen = {member.name: member for member in found if member is not None}

    def check_name(self, name: str) -> None:
        """Raise InvalidArgument unless ``name`` is one of the peers."""
        if name not in self._peers:
            raise InvalidArgument(
                f"{name!r} is not in `peers` ({', '.join(sorted(self._peers))}): add it there, "
                "and restart all nodes"
            )

    async def find(self, name: str) -> NodeId:
        """Return the id of the node that responds at the address of ``name``.

        Raises Unavailable if there is none.
        """
        await self.poll()
        member = self._seen.get(name)
        if member is None:
            raise Unavailable(
                f"{name} does not respond at {self._peers[name]}: check that it is running"
            )
        return NodeId(member.tags["id"])

    def ids(self) -> list[NodeId]:
        return [NodeId(self._seen[name].tags["id"]) for name in sorted(self._seen)]

    def members(self) -> list[Member]:
        return [self._seen[name] for name in sorted(self._seen)]

    def set_tags(self, tags: dict[str, str]) -> None:
        """Does nothing: other nodes get this information with their calls."""

    def on_change(self, handler: Callable[[Member], None]) -> None:
        """Does nothing: members change only in :meth:`poll`."""

    async def find_members(self) -> Members | None:
        """Ask all other nodes for the members of the group. Only its leader responds; returns None
        if there is none. This takes at most a second."""
        others = (address for name, address in self._peers.items() if name != self._node)
        answers = await gather(*map(self._ask_members, others))
        return next((members for members in answers if members is not None), None)

    async def _ask_members(self, address: str) -> Members | None:
        request = peer_pb2.ProposeRequest(command=MEMBERS)
        try:
            reply = await self._calls.call(address, "Propose", request, _TIMEOUT_S)
            return Members.decode(reply.result)
        except QuorumlogError:
            return None

    async def _announce_to(self, name: str) -> Member | None:
        address = self._peers[name]
        try:
            reply = await self._calls.call(address, "Announce", self._hello(), _TIMEOUT_S)
        except QuorumlogError as error:
            _log.debug("peer_silent", peer=name, address=address, error=str(error))
            return None
        hello = reply.hello
        if name_of(NodeId(hello.node_id)) != name:
            _log.warning("peer_is_another", peer=name, address=address, node=hello.node_id)
            return None
        host, _, port = address.rpartition(":")
        tags = {
            "id": hello.node_id,
            "rpc": address,
            "cluster": hello.cluster_id,
            "expect": str(len(self._peers)),
        }
        return Member(name, host, int(port), MemberState.ALIVE, tags)


_NO_RESPONSE = "the other nodes do not respond in time"
_CHECK_INTERVAL_S: Final = 0.05


class MemberChanges:
    """Changes the members of the group, on its leader.

    ``replica`` returns the replica of this node. ``peers_changed`` opens streams to new nodes.
    """

    def __init__(
        self,
        replica: Callable[[], Replica],
        roster: Roster,
        address_of: Callable[[NodeId], str | None],
        peers_changed: Callable[[], None],
    ) -> None:
        self._replica = replica
        self._roster = roster
        self._address_of = address_of
        self._peers_changed = peers_changed

    async def admit(self, name: str, timeout_s: float) -> None:
        """Implement :meth:`quorumlog.replicated.replicated.Replicated.admit`."""
        self._leader_replica()
        self._roster.check_name(name)
        new_member: NodeId | None = None

        async def admit_once() -> bool:
            nonlocal new_member
            if new_member is None:
                self._leader_replica()
                new_member = await self._roster.find(name)
                self._peers_changed()
            return await self._admit_once(new_member)

        await _until_done(admit_once, timeout_s)

    async def remove(self, name: str, timeout_s: float) -> None:
        """Implement :meth:`quorumlog.replicated.replicated.Replicated.remove`."""
        self._find_voters(name)
        await _until_done(partial(self._remove_once, name), timeout_s)

    async def transfer(self, name: str, timeout_s: float) -> None:
        """Implement :meth:`quorumlog.replicated.replicated.Replicated.transfer`."""
        replica = self._leader_replica()
        (target, *_) = self._find_voters(name)
        await self.transfer_to(replica, target, timeout_s)

    async def transfer_to(self, replica: Replica, target: NodeId, timeout_s: float) -> None:
        """Transfer the leadership to ``target``.

        Raises Unavailable after ``timeout_s``. This node then remains leader, unless there is
        another one.
        """
        try:
            async with asyncio.timeout(timeout_s):
                await replica.transfer_when_ready(target)
        except TimeoutError:
            missing = _still_applies(target) if replica.is_loading_on(target) else _NO_RESPONSE
            raise Unavailable(f"not completed within {timeout_s} s: {missing}") from None

    # -- one step ------------------------------------------------------------------------------

    async def _admit_once(self, new_member: NodeId) -> bool:
        members = self._leader_replica().core.members
        if members.outgoing:
            return False
        same = [each for each in members.all_nodes if name_of(each) == name_of(new_member)]
        if new_member in members.voters and same == [new_member]:
            return True
        voters = tuple(each for each in members.voters if each not in same)
        learners = tuple(each for each in members.learners if each not in same)
        if new_member in members.learners:
            if not self._leader_replica().may_succeed(new_member):
                raise Unavailable(_still_applies(new_member))
            target = Members((*voters, new_member), learners)
        else:
            target = Members(members.voters, (*learners, new_member))
        await self._leader_replica().change_members(target)
        return False

    async def _remove_once(self, name: str) -> bool:
        # Also on other nodes: a leader that has removed itself no longer leads.
        members = self._replica().core.members
        if members.outgoing:
            return False
        voters = tuple(each for each in members.voters if name_of(each) != name)
        learners = tuple(each for each in members.learners if name_of(each) != name)
        if voters == members.voters and learners == members.learners:
            return True
        await self._leader_replica().change_members(Members(voters, learners))
        return False

    def _find_voters(self, name: str) -> list[NodeId]:
        """Return the voters with this name. This node must be the leader."""
        voters = self._leader_replica().core.members.voters
        named = [each for each in voters if name_of(each) == name]
        if not named:
            raise InvalidArgument(f"{name} is not one of the voters")
        return named

    def _leader_replica(self) -> Replica:
        replica = self._replica()
        if not replica.serving:
            leader = replica.core.leader_id
            raise NotLeader(leader=None if leader is None else self._address_of(leader))
        return replica


def _still_applies(node: NodeId) -> str:
    return f"{name_of(node)} is still applying the log"


async def _until_done(step: Callable[[], Awaitable[bool]], timeout_s: float) -> None:
    """Repeat ``step`` until it returns True. It is repeated after Unavailable as well.

    Raises:
        Unavailable: not done within ``timeout_s``.
        NotLeader, InvalidArgument, OutcomeUnknown: raised by ``step``.
    """
    last: Unavailable | None = None
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                try:
                    if await step():
                        return
                except NotLeader:
                    raise
                except Unavailable as error:
                    last = error
                await asyncio.sleep(_CHECK_INTERVAL_S)
    except TimeoutError:
        missing = last or _NO_RESPONSE
        raise Unavailable(f"not completed within {timeout_s} s: {missing}") from last
