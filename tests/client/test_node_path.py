"""The choice between a node's own address and a relay."""

from quorumlog.client.routing.node_path import NodePath
from quorumlog.client.routing.one_cluster import OneCluster, ask_cluster
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.doubt import not_sent


class FakeNode:
    def __init__(self, cluster_id, *, is_connected):
        self.cluster_id = cluster_id
        self.is_connected = is_connected

    async def unary(self, method, request, response_type, timeout_s):
        if not self.is_connected:
            raise not_sent("the node is down")
        return pb.Metadata(cluster_id=self.cluster_id, responder="a")

    async def close(self):
        pass


async def test_another_cluster_at_the_address_of_a_node_does_not_replace_the_relay():
    relay = FakeNode("own", is_connected=False)

    class Connector:
        def connect(self, address):
            return FakeNode("other", is_connected=True)

        def connect_through(self, server, address):
            return relay

    cluster = OneCluster(Connector().connect)
    cluster.id = "own"
    path = NodePath("node:1", ["proxy:1"], Connector(), cluster)
    # The client has to see this cluster, because it may be a restore of its own.
    assert (await ask_cluster(path, 60)).cluster_id == "other"
    relay.is_connected = True
    assert (await ask_cluster(path, 60)).cluster_id == "own"
    await path.close()
