"""DescribeCluster: the brokers, as in Metadata."""

from typing import Final

from quorumlog.kafka.call import CHECKED, Api, Call
from quorumlog.kafka.cluster import broker_id
from quorumlog.kafka.wire.messages.describe_cluster import (
    DescribeClusterBroker,
    DescribeClusterRequest,
    DescribeClusterResponse,
)


async def _handle(call: Call, request: DescribeClusterRequest) -> DescribeClusterResponse:
    cluster = call.node.cluster
    view = await cluster.view()
    return DescribeClusterResponse(
        cluster_id=cluster.id,
        controller_id=broker_id(call.node.broker.node_id),
        brokers=[
            DescribeClusterBroker(broker_id=each.id, host=each.host, port=each.port, rack=each.rack)
            for each in view.brokers.values()
        ],
    )


API: Final = Api(DescribeClusterRequest, CHECKED, _handle)
