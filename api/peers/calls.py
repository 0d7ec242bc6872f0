"""Calls from one node to another: bootstrap, join, announcements, metadata commands."""

import asyncio
import re
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from quorumlog.api.peers.messages import (
    introduction_of,
    led_groups_of,
    node_report_of,
    replacements_of,
    usage_of,
)
from quorumlog.api.quotas_service import QUOTAS
from quorumlog.api.table_service import TABLES
from quorumlog.broker.access.callers import FORWARDED
from quorumlog.broker.peer_calls import Introduction
from quorumlog.broker.reports.led_groups import LedGroup
from quorumlog.broker.reports.replacements import Replacement
from quorumlog.broker.reports.replica_states import NodeReport
from quorumlog.broker.reports.usage import Usage
from quorumlog.broker.status.backlogs import Backlog, Position
from quorumlog.errors import (
    NotLeader,
    OutcomeUnknown,
    ProtocolError,
    QuorumlogError,
    Unavailable,
)
from quorumlog.net.channels import (
    PEER_OPTIONS,
    PROBE_OPTIONS,
    Metadata,
    NodeChannel,
    diagnosis_of,
    open_channel,
)
from quorumlog.net.rpc_status import error_from_rpc
from quorumlog.net.tls.certificates import Certificates
from quorumlog.net.tls.diagnosis import Diagnosis
from quorumlog.protocol._pb import (
    peer_pb2,
    peer_pb2_grpc,
    permissions_pb2_grpc,
    quorumlog_pb2,
    quorumlog_pb2_grpc,
)
from quorumlog.protocol.releases import Level, level_text
from quorumlog.runtime.logger import get_logger
from quorumlog.runtime.rate_limit import RateLimit
from quorumlog.types import NodeId, RaftGroupId

_log = get_logger(__name__)

_WARNING_INTERVAL_S = 10.0
_TIMEOUT_S = 5.0
_CONNECT_TIMEOUT_S = 1.0
_PROPOSE_TIMEOUT_S = 12.0
_READ_TIMEOUT_S = 1.0
_SURVEY_TIMEOUT_S = 1.5
_SCRAPE_TIMEOUT_S = 7.0
"""The time limit of Prometheus is 10 s by default."""
_IDENTIFY_TIMEOUT_S = 2.0
"""Includes the time to connect, which takes three round trips."""

_CONNECT_ERROR = re.compile(r"Failed to connect to remote host: (?:connect: )?(.+)$")
"""Matches the reason at the end of gRPC's message, which lists all addresses that it tried."""


class GrpcPeerCalls:
    """Implements :class:`quorumlog.broker.peer_calls.PeerCalls`, with one channel per address."""

    def __init__(
        self,
        resolve: Callable[[NodeId], str | None],
        certificates: Certificates | None = None,
        metadata: Callable[[], Metadata] = tuple,
    ) -> None:
        """Without ``certificates``, the calls use clear text. ``metadata`` returns that of a
        call."""
        self._metadata = metadata
        self._resolve = resolve
        self._certificates = certificates
        self._warnings = RateLimit(_WARNING_INTERVAL_S)
        self._channels: dict[str, NodeChannel] = {}

    async def propose(self, peer: NodeId, command: bytes) -> bytes:
        """Let ``peer`` apply a metadata command as the leader, and return its result."""
        address = self._resolve(peer)
        if address is None:
            raise NotLeader("the leader's address is not known yet")
        channel = self._channel(address)
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                await channel.channel_ready()
        except TimeoutError:
            raise Unavailable(f"{address} cannot be reached") from None
        request = peer_pb2.ProposeRequest(command=command)
        try:
            reply = await peer_pb2_grpc.PeerStub(channel).Propose(
                request, timeout=_PROPOSE_TIMEOUT_S, metadata=self._metadata()
            )
        except grpc.aio.AioRpcError as error:
            # The channel was connected, so the request may have arrived before a failure.
            raise error_from_rpc(error, cut_off=OutcomeUnknown) from error
        if reply is None:
            raise OutcomeUnknown(f"the response of {address} cannot be decoded")
        return bytes(reply.result)

    async def require_level(self, peer: NodeId, level: Level, is_trial: bool) -> None:
        """Make the releases before ``level`` refuse the directory of ``peer``."""
        address = self._resolve(peer)
        if address is None:
            raise Unavailable("its address is not known")
        request = peer_pb2.RequireLevelRequest(
            node_id=peer, level=level_text(level), is_trial=is_trial
        )
        try:
            await self.call(address, "RequireLevel", request)
        except (Unavailable, OutcomeUnknown) as error:
            if error.is_answer:
                raise
            raise Unavailable(f"no response at {address}") from error

    async def replacements(self, peer: NodeId) -> Sequence[Replacement]:
        """Return the replacements of failed nodes that ``peer``, the leader, is working on."""
        address = self._resolve(peer)
        if address is None:
            raise Unavailable("the leader's address is not known yet")
        request = peer_pb2.ReplacementsRequest()
        reply = await self.call(address, "Replacements", request, _READ_TIMEOUT_S)
        return replacements_of(reply)

    async def led_groups(
        self, peer: NodeId, groups: Sequence[RaftGroupId]
    ) -> Mapping[RaftGroupId, LedGroup]:
        """Return those of ``groups`` that ``peer`` leads."""
        address = self._address_of(peer)
        request = peer_pb2.LedGroupsRequest(groups=groups)
        return led_groups_of(await self.call(address, "LedGroups", request, _READ_TIMEOUT_S))

    async def replica_states(self, peer: NodeId, groups: Sequence[RaftGroupId]) -> NodeReport:
        """Return the state of the replicas of ``groups`` that ``peer`` leads."""
        address = self._address_of(peer)
        request = peer_pb2.ReplicaStatesRequest(groups=groups)
        reply = await self.call(address, "ReplicaStates", request, _SURVEY_TIMEOUT_S)
        return node_report_of(peer, reply)

    async def usage(self, peer: NodeId, topic: RaftGroupId | None) -> Usage:
        address, request = self._address_of(peer), peer_pb2.UsageRequest(topic=topic)
        return usage_of(await self.call(address, "Usage", request, _SURVEY_TIMEOUT_S))

    async def backlogs(
        self, peer: NodeId, positions: Sequence[Position]
    ) -> Mapping[Position, Backlog]:
        """Return the backlogs in the partitions that ``peer`` leads."""
        address = self._address_of(peer)
        request = peer_pb2.BacklogsRequest()
        for group, offset in positions:
            request.positions.add(group=group, offset=offset)
        reply = await self.call(address, "Backlogs", request, _SURVEY_TIMEOUT_S)
        return {
            (each.group, each.offset): Backlog(each.start, each.end, each.age_ms)
            for each in reply.backlogs
        }

    async def problems(self, peer: NodeId) -> Sequence[quorumlog_pb2.Problem]:
        """Return the problems that ``peer`` finds in its metrics."""
        request = peer_pb2.ProblemsRequest()
        reply = await self.call(self._address_of(peer), "Problems", request, _SURVEY_TIMEOUT_S)
        try:
            return [quorumlog_pb2.Problem.FromString(each) for each in reply.problems]
        except DecodeError as error:
            raise ProtocolError(f"a problem of {peer} cannot be decoded: {error}") from error

    async def metrics(self, peer: NodeId) -> bytes:
        """Return the scrape of ``peer``, another worker of this machine."""
        request = peer_pb2.MetricsRequest()
        reply = await self.call(self._address_of(peer), "Metrics", request, _SCRAPE_TIMEOUT_S)
        return bytes(reply.text)

    def _address_of(self, peer: NodeId) -> str:
        address = self._resolve(peer)
        if address is None:
            raise Unavailable(f"the address of {peer} is not known yet")
        return address

    async def identify(self, address: str, caller: NodeId | None = None) -> Introduction:
        """Return the identity of the node that responds at ``address``."""
        # A channel for this call only: most addresses are called once, and some have no node.
        async with open_channel(address, PROBE_OPTIONS, self._certificates) as channel:
            stub = peer_pb2_grpc.PeerStub(channel)
            try:
                request = peer_pb2.IdentifyRequest(node_id=caller or "")
                found = await stub.Identify(
                    request, timeout=_IDENTIFY_TIMEOUT_S, metadata=self._metadata()
                )
            except grpc.aio.AioRpcError as error:
                await self._check_tls(diagnosis_of(address, self._certificates), error)
                raise _no_connection(error) from error
        _check_decoded(found, address)
        return introduction_of(found)

    async def call(
        self, address: str, method: str, request: Any, timeout_s: float = _TIMEOUT_S
    ) -> Any:
        """Call ``method`` of the Peer service at ``address``. Raises errors of
        ``quorumlog.errors``."""
        stub = peer_pb2_grpc.PeerStub(self._channel(address))
        return await self._call(getattr(stub, method), address, request, timeout_s)

    async def call_log(self, address: str, method: str, request: Any, timeout_s: float) -> Any:
        """Call ``method`` of the Log service at ``address``. Raises errors of
        ``quorumlog.errors``."""
        stub = quorumlog_pb2_grpc.LogStub(self._channel(address))
        return await self._call(getattr(stub, method), address, request, timeout_s)

    async def call_tables(self, address: str, method: str, request: Any, timeout_s: float) -> Any:
        """Call ``method`` of the Tables service at ``address``. Raises errors of
        ``quorumlog.errors``."""
        return await self._call_service(TABLES, address, method, request, timeout_s)

    async def call_quotas(self, address: str, method: str, request: Any, timeout_s: float) -> Any:
        """As :meth:`call_tables`, for the Quotas service."""
        return await self._call_service(QUOTAS, address, method, request, timeout_s)

    async def _call_service(
        self, service: Any, address: str, method: str, request: Any, timeout_s: float
    ) -> Any:
        response = GetMessageClass(service.methods_by_name[method].output_type)
        call = self._channel(address).unary_unary(
            f"/{service.full_name}/{method}", type(request).SerializeToString, response.FromString
        )
        return await self._call(call, address, request, timeout_s)

    async def await_change(self, address: str, request: Any, timeout_s: float) -> None:
        """Wait until the node at ``address`` has applied a change of the permissions."""
        stub = permissions_pb2_grpc.PermissionsStub(self._channel(address))
        await self._call(stub.AwaitChange, address, request, timeout_s)

    async def _call(self, call: Any, address: str, request: Any, timeout_s: float) -> Any:
        diagnosis = self._channels[address].diagnosis
        try:
            metadata = (*self._metadata(), (FORWARDED, "1"))
            reply = await call(request, timeout=timeout_s, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            await self._check_tls(diagnosis, error)
            raise error_from_rpc(error) from error
        _check_decoded(reply, address)
        return reply

    async def _check_tls(self, diagnosis: Diagnosis, error: grpc.aio.AioRpcError) -> None:
        """Raise as ``Diagnosis.check``. Most callers just try again, so this logs the cause, also
        if the other node does not accept this one as a node."""
        if error.code() is grpc.StatusCode.PERMISSION_DENIED:
            if self._warnings.allows(time.monotonic()):
                _log.warning("not_accepted_as_node", error=error.details())
            # Not the refusal: that is no fault of a client whose request this node forwards.
            raise Unavailable(f"another node has refused this one: {error.details()}") from error
        try:
            await diagnosis.check(error.details())
        except Unavailable as failure:
            if self._warnings.allows(time.monotonic()):
                _log.warning("tls_failed", error=str(failure))
            raise

    def _channel(self, address: str) -> grpc.aio.Channel:
        channel = self._channels.get(address)
        if channel is None:
            channel = self._channels[address] = NodeChannel(
                address, PEER_OPTIONS, self._certificates
            )
        return channel.current()

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.close()
        self._channels.clear()


def _no_connection(error: grpc.aio.AioRpcError) -> QuorumlogError:
    """Return a readable error for an address at which no node responds."""
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return Unavailable(f"no answer within {_IDENTIFY_TIMEOUT_S:g} s")
    reason = _CONNECT_ERROR.search(error.details() or "")
    return Unavailable(reason[1]) if reason is not None else error_from_rpc(error)


def _check_decoded(reply: Any, address: str) -> None:
    """Raise ProtocolError if gRPC could not decode the response, and returned None."""
    if reply is None:
        raise ProtocolError(
            f"{address} does not respond as a quorumlog node does: check that no other program "
            "uses this address"
        )
