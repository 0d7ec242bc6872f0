"""DescribeCluster: the id of the cluster and its running brokers.

Admin clients send it. Clients send administrative requests to the broker that is named as the
*controller*. Every node takes those, so each names itself.
"""

from typing import Final

from quorumlog.server.kafka import authorized
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.cluster import broker_id
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.describe_cluster import (
    DescribeClusterBroker,
    DescribeClusterRequest,
    DescribeClusterResponse,
)

_BROKERS: Final = 1
_CONTROLLERS: Final = 2
"""The types of endpoints for which a client can ask. Kafka's controllers have ports of their own,
for ``bootstrap.controllers``. Nodes have none."""


async def _handle(call: Call, request: DescribeClusterRequest) -> DescribeClusterResponse:
    if request.endpoint_type != _BROKERS:
        return _other_endpoint(call, request.endpoint_type)
    response = await _describe(call)
    if request.include_cluster_authorized_operations:
        response.cluster_authorized_operations = authorized.on_cluster(call)
    return response


def _other_endpoint(call: Call, kind: int) -> DescribeClusterResponse:
    refusal = Refusal(
        Code.MISMATCHED_ENDPOINT_TYPE if kind == _CONTROLLERS else Code.UNSUPPORTED_ENDPOINT_TYPE,
        f"this is a broker, not an endpoint of type {kind}: use bootstrap.servers",
    )
    return DescribeClusterResponse(error_code=call.failed(refusal), error_message=str(refusal))


async def _describe(call: Call) -> DescribeClusterResponse:
    cluster = call.node.cluster
    view = await cluster.view()
    return DescribeClusterResponse(
        cluster_id=cluster.id,
        controller_id=broker_id(call.node.broker.node_id),
        brokers=[
            DescribeClusterBroker(
                broker_id=broker.id, host=broker.host, port=broker.port, rack=broker.rack
            )
            for broker in view.brokers.values()
        ],
    )


# `CHECKED` admits the callers that gRPC admits. If `view` raises, because this node may know less
# than the others, the connection ends, and the client asks another node.
API: Final = Api(DescribeClusterRequest, CHECKED, _handle)
