"""The methods of the Peer service with which other nodes ask this node about its state.

Each method responds only for this node, and only ``AcceptLoss`` changes anything. The node that
asks combines the responses: see ``PeerCalls.ask_nodes`` and the modules of ``status/``. A new
method of the service needs a handler with its name here.

``PeerService`` (``service.py``) takes each method that it does not define itself from this class.
The caller has been admitted before a handler runs, so no handler looks at ``caller``.
"""

from collections.abc import Awaitable, Callable, Sequence

from quorumlog.errors import InvalidArgument
from quorumlog.protocol._pb import peer_pb2, quorumlog_pb2
from quorumlog.replication.host import GroupHost
from quorumlog.server.access.callers import Caller
from quorumlog.server.broker.limits import MAX_POSITIONS
from quorumlog.server.control.accepted_loss import accept_loss_here
from quorumlog.server.control.controller import Controller
from quorumlog.server.status.backlogs import backlogs_here, backlogs_reply
from quorumlog.server.status.reports.led_groups import led_groups_reply
from quorumlog.server.status.reports.replacements import replacements_reply
from quorumlog.server.status.reports.replica_states import replica_states_reply
from quorumlog.server.status.reports.usage import usage_reply
from quorumlog.server.status.survey import MAX_GROUPS
from quorumlog.types import RaftGroupId


class ReportService:
    """The handlers for reports. The ``groups`` of a request are Raft groups."""

    def __init__(
        self,
        controller: Controller,
        host: GroupHost,
        problems: Callable[[], Awaitable[Sequence[quorumlog_pb2.Problem]]] | None = None,
        scrape: Callable[[], Awaitable[bytes]] | None = None,
    ) -> None:
        """``problems`` and ``scrape`` read the node's metrics. Without them, those two reports are
        empty."""
        self._controller = controller
        self._host = host
        self._problems = problems
        self._scrape = scrape

    async def Replacements(
        self, request: peer_pb2.ReplacementsRequest, caller: Caller
    ) -> peer_pb2.ReplacementsReply:
        """Report the progress of replacing failed nodes."""
        return replacements_reply(self._controller.replacements_here)

    async def LedGroups(
        self, request: peer_pb2.LedGroupsRequest, caller: Caller
    ) -> peer_pb2.LedGroupsReply:
        """For each of the ``groups`` that this node leads, report its voters and the replicas that
        do not answer."""
        groups = [RaftGroupId(group) for group in request.groups]
        return led_groups_reply(self._controller.survey.here(groups))

    async def ReplicaStates(
        self, request: peer_pb2.ReplicaStatesRequest, caller: Caller
    ) -> peer_pb2.ReplicaStatesReply:
        """Report the states of the replicas, such as whether they are in sync. A request without
        ``groups`` asks about all Raft groups that this node leads."""
        groups = [RaftGroupId(group) for group in request.groups]
        return replica_states_reply(await self._controller.survey.states_here(groups))

    async def Copies(self, request: peer_pb2.CopiesRequest, caller: Caller) -> peer_pb2.CopiesReply:
        """Report where this node's replicas of the ``groups`` end, also without a leader."""
        if len(request.groups) > MAX_GROUPS:
            raise InvalidArgument(
                f"a call must have at most {MAX_GROUPS} groups, not {len(request.groups)}"
            )
        survey = self._controller.survey
        if request.HasField("committed_from") and request.groups:
            return await survey.committed_here(request.groups[0], request.committed_from)
        return await survey.copies_here(request.groups)

    async def AcceptLoss(
        self, request: peer_pb2.AcceptLossRequest, caller: Caller
    ) -> peer_pb2.AcceptLossResponse:
        await accept_loss_here(self._host, request)
        return peer_pb2.AcceptLossResponse()

    async def Usage(self, request: peer_pb2.UsageRequest, caller: Caller) -> peer_pb2.UsageReply:
        """Report the disk space and the traffic of this node's replicas. ``topic`` is the Raft
        group of a topic's first partition, or 0 if the request names no topic."""
        return usage_reply(await self._controller.usage.here(RaftGroupId(request.topic) or None))

    async def Problems(
        self, request: peer_pb2.ProblemsRequest, caller: Caller
    ) -> peer_pb2.ProblemsReply:
        problems = () if self._problems is None else await self._problems()
        return peer_pb2.ProblemsReply(
            problems=[problem.SerializeToString() for problem in problems]
        )

    async def Metrics(
        self, request: peer_pb2.MetricsRequest, caller: Caller
    ) -> peer_pb2.MetricsReply:
        return peer_pb2.MetricsReply(text=b"" if self._scrape is None else await self._scrape())

    async def Backlogs(
        self, request: peer_pb2.BacklogsRequest, caller: Caller
    ) -> peer_pb2.BacklogsReply:
        """For offsets in partitions that this node leads, report what follows them: the end of the
        partition and the age of the next record. The metrics of lag use this."""
        if len(request.positions) > MAX_POSITIONS:
            raise InvalidArgument(
                f"a call must have at most {MAX_POSITIONS} positions, not {len(request.positions)}"
            )
        positions = [(RaftGroupId(entry.group), entry.offset) for entry in request.positions]
        return await backlogs_reply(await backlogs_here(self._host, positions))
