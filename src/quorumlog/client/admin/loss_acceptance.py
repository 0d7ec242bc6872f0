"""The calls of ``quorumlog cluster accept-loss``: get the plan, and carry it out."""

from typing import TYPE_CHECKING, Final

from quorumlog.client.transport import ADMIN_SERVICE
from quorumlog.protocol._pb import quorumlog_pb2 as pb

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient

_PLAN_S: Final = 3.0
_ACCEPT_S: Final = 180.0
"""The node waits for one replica after the other, each of which writes a segment again."""


async def plan_loss(client: "AsyncClient", topic: str, partition: int) -> pb.AcceptLossResponse:
    return await _call(client, pb.AcceptLossRequest(topic=topic, partition=partition), _PLAN_S)


async def accept_loss(
    client: "AsyncClient", topic: str, partition: int, plan: pb.AcceptLossResponse
) -> pb.AcceptLossResponse:
    """Give up the batches of ``plan``, and no others. Returns the plan that is left."""
    request = pb.AcceptLossRequest(
        topic=topic, partition=partition, group=plan.group, confirmed=plan.lost
    )
    return await _call(client, request, _ACCEPT_S)


async def _call(
    client: "AsyncClient", request: pb.AcceptLossRequest, held_s: float
) -> pb.AcceptLossResponse:
    return await client._nodes.call(
        ADMIN_SERVICE + "AcceptLoss",
        request,
        pb.AcceptLossResponse,
        client._request_timeout_s,
        held_s=held_s,
    )
