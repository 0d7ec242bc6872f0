"""The Peer service: the unary calls between nodes. Replication has its own stream."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, Protocol

from quorumlog.api.peers.messages import (
    introduction_message,
    led_groups_reply,
    replacements_reply,
    replica_states_reply,
    usage_reply,
)
from quorumlog.broker.access.callers import Caller
from quorumlog.broker.peer_calls import Introduction
from quorumlog.broker.reports.led_groups import LedGroup
from quorumlog.broker.reports.replacements import Replacement
from quorumlog.broker.reports.replica_states import NodeReport
from quorumlog.broker.reports.usage import Usage
from quorumlog.broker.status.backlogs import MAX_POSITIONS, Backlog, Position
from quorumlog.errors import InvalidArgument, OutcomeUnknown
from quorumlog.protocol._pb import peer_pb2, quorumlog_pb2
from quorumlog.runtime.time_slices import TimeSlices
from quorumlog.types import RaftGroupId

PEER: Final = peer_pb2.DESCRIPTOR.services_by_name["Peer"]


class PeerPort(Protocol):
    """Handles the requests of other nodes."""

    def announce(self, hello: peer_pb2.Hello) -> peer_pb2.HelloReply: ...

    async def bootstrap_prepare(
        self, proposal: peer_pb2.BootstrapProposal
    ) -> peer_pb2.BootstrapReply: ...

    async def bootstrap_decide(
        self, proposal: peer_pb2.BootstrapProposal
    ) -> peer_pb2.BootstrapReply: ...

    async def bootstrap_abort(
        self, proposal: peer_pb2.BootstrapProposal
    ) -> peer_pb2.BootstrapReply: ...

    def bootstrap_status(self, cluster_id: str, caller: str = "") -> peer_pb2.BootstrapReply: ...

    async def join(self, request: peer_pb2.JoinRequest) -> peer_pb2.JoinReply: ...

    async def require_level(self, request: peer_pb2.RequireLevelRequest) -> None: ...

    async def propose(self, command: bytes) -> bytes: ...

    def introduce(self, caller: str = "") -> Introduction:
        """``caller`` is the id of the calling node, and may be empty."""
        ...

    @property
    def replacements(self) -> Sequence[Replacement]: ...

    def led_groups(self, groups: Sequence[RaftGroupId]) -> Mapping[RaftGroupId, LedGroup]: ...

    async def replica_states(self, groups: Sequence[RaftGroupId]) -> NodeReport: ...

    async def usage(self, topic: RaftGroupId | None) -> Usage: ...

    async def backlogs(self, positions: Sequence[Position]) -> Mapping[Position, Backlog]: ...

    @property
    def problems(self) -> Callable[[], Awaitable[Sequence[quorumlog_pb2.Problem]]]: ...

    @property
    def metrics(self) -> Callable[[], Awaitable[bytes]]: ...


class PeerService:
    def __init__(self, port: PeerPort) -> None:
        self._port = port

    async def Announce(self, request: peer_pb2.Hello, caller: Caller) -> peer_pb2.HelloReply:
        return self._port.announce(request)

    async def BootstrapPrepare(
        self, request: peer_pb2.BootstrapProposal, caller: Caller
    ) -> peer_pb2.BootstrapReply:
        return await self._port.bootstrap_prepare(request)

    async def BootstrapDecide(
        self, request: peer_pb2.BootstrapProposal, caller: Caller
    ) -> peer_pb2.BootstrapReply:
        return await self._port.bootstrap_decide(request)

    async def BootstrapAbort(
        self, request: peer_pb2.BootstrapProposal, caller: Caller
    ) -> peer_pb2.BootstrapReply:
        return await self._port.bootstrap_abort(request)

    async def BootstrapStatus(
        self, request: peer_pb2.BootstrapQuery, caller: Caller
    ) -> peer_pb2.BootstrapReply:
        return self._port.bootstrap_status(request.cluster_id, request.node_id)

    async def Join(self, request: peer_pb2.JoinRequest, caller: Caller) -> peer_pb2.JoinReply:
        return await self._port.join(request)

    async def RequireLevel(
        self, request: peer_pb2.RequireLevelRequest, caller: Caller
    ) -> peer_pb2.RequireLevelReply:
        await self._port.require_level(request)
        return peer_pb2.RequireLevelReply()

    async def Propose(
        self, request: peer_pb2.ProposeRequest, caller: Caller
    ) -> peer_pb2.ProposeReply:
        try:
            return peer_pb2.ProposeReply(result=await self._port.propose(request.command))
        except TimeoutError:
            raise OutcomeUnknown("the command was not committed in time") from None

    async def Replacements(
        self, request: peer_pb2.ReplacementsRequest, caller: Caller
    ) -> peer_pb2.ReplacementsReply:
        return replacements_reply(self._port.replacements)

    async def Identify(
        self, request: peer_pb2.IdentifyRequest, caller: Caller
    ) -> peer_pb2.Introduction:
        return introduction_message(self._port.introduce(request.node_id))

    async def LedGroups(
        self, request: peer_pb2.LedGroupsRequest, caller: Caller
    ) -> peer_pb2.LedGroupsReply:
        groups = [RaftGroupId(group) for group in request.groups]
        return led_groups_reply(self._port.led_groups(groups))

    async def ReplicaStates(
        self, request: peer_pb2.ReplicaStatesRequest, caller: Caller
    ) -> peer_pb2.ReplicaStatesReply:
        groups = [RaftGroupId(group) for group in request.groups]
        return replica_states_reply(await self._port.replica_states(groups))

    async def Usage(self, request: peer_pb2.UsageRequest, caller: Caller) -> peer_pb2.UsageReply:
        return usage_reply(await self._port.usage(RaftGroupId(request.topic) or None))

    async def Problems(
        self, request: peer_pb2.ProblemsRequest, caller: Caller
    ) -> peer_pb2.ProblemsReply:
        problems = await self._port.problems()
        return peer_pb2.ProblemsReply(problems=[each.SerializeToString() for each in problems])

    async def Metrics(
        self, request: peer_pb2.MetricsRequest, caller: Caller
    ) -> peer_pb2.MetricsReply:
        return peer_pb2.MetricsReply(text=await self._port.metrics())

    async def Backlogs(
        self, request: peer_pb2.BacklogsRequest, caller: Caller
    ) -> peer_pb2.BacklogsReply:
        if len(request.positions) > MAX_POSITIONS:
            raise InvalidArgument(
                f"a call must have at most {MAX_POSITIONS} positions, not {len(request.positions)}"
            )
        positions = [(RaftGroupId(each.group), each.offset) for each in request.positions]
        found = await self._port.backlogs(positions)
        reply, slices = peer_pb2.BacklogsReply(), TimeSlices()
        for (group, offset), (start, end, age_ms) in found.items():
            reply.backlogs.add(group=group, offset=offset, start=start, end=end, age_ms=age_ms)
            await slices.pause_if_due()
        return reply
