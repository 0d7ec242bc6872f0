"""The other nodes in the cluster of a :class:`FakeBroker`, for calls of a relay."""

import copy
from typing import Any
from unittest.mock import Mock

from quorumlog.api.log_service import LogService
from quorumlog.api.services import Services
from quorumlog.broker.access.gate import Gate
from quorumlog.broker.limits import Limits
from quorumlog.errors import QuorumlogError, Unavailable
from quorumlog.net.rpc_status import error_from_rpc, status_of
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import NodeId
from support.fake_broker import FakeBroker
from support.fake_context import Aborted, FakeContext


class FakeLogCalls:
    """Passes each call to a real ``LogService`` for the node with the address.

    The addresses in ``down`` cannot be reached. The next calls succeed, but raise the errors in
    ``lost`` instead of returning the response. ``requests`` has the address and method of each
    call.
    """

    def __init__(self, broker: FakeBroker) -> None:
        self._broker = broker
        self.down: set[str] = set()
        self.lost: list[QuorumlogError] = []
        self.requests: list[tuple[str, str]] = []

    async def call_log(self, address: str, method: str, request: Any, timeout_s: float) -> Any:
        self.requests.append((address, method))
        if address in self.down:
            raise Unavailable(f"{address} cannot be reached")
        node = copy.copy(self._broker)
        node.node_id = NodeId(address.partition(":")[0])
        try:
            answer = await getattr(LogService(node), method)(request, FakeContext())
        except QuorumlogError as error:
            raise error_from_rpc(Aborted(*status_of(error))) from error
        if self.lost:
            raise self.lost.pop(0)
        if method == "Fetch":
            return pb.FetchResponse.FromString(answer.SerializeToString())
        return answer


def services_of(broker):
    broker.tables = Mock()
    calls = Mock(call_log=FakeLogCalls(broker).call_log)
    return Services(broker, Gate(), Limits(), calls, "a", release="0")
