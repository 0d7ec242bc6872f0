"""What a client does when the metadata lists a node before release 0.8."""

import pytest

from quorumlog import NodeTooOld
from quorumlog.protocol._pb.permissions_pb2 import Identity
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


def cluster_with(responder_runs, **listed):
    """All nodes but the first have the ``listed`` fields, and the first one responds."""

    def list_nodes(address, metadata):
        for node in metadata.nodes:
            if node.id != "node1":
                node.MergeFrom(type(node)(**listed))

    cluster = HookedCluster()
    cluster.add_topic("t")
    cluster.intercept("GetMetadata", after=list_nodes)
    cluster.intercept("WhoAmI", before=lambda *_: Identity(release=responder_runs))
    return cluster


@simulated
async def test_nodes_of_release_0_8_cost_no_call():
    cluster = cluster_with("0.8.0", version="0.8.0", state="alive")
    async with client_of(cluster) as client:
        assert await client.offset("t", 0, "latest") == 0
    assert "WhoAmI" not in [method for _, method in cluster.calls]


@pytest.mark.parametrize(("responder_runs", "named"), [("0.7.0", "node1"), ("0.8.0", "node2")])
@simulated
async def test_an_older_node_that_may_lead_is_refused(responder_runs, named):
    cluster = cluster_with(responder_runs, version="0.7.0", state="alive")
    async with client_of(cluster) as client:
        with pytest.raises(NodeTooOld, match=f"{named}:7400 runs release 0.7"):
            await client.offset("t", 0, "latest")


@pytest.mark.parametrize(
    ("responder_runs", "listed"),
    [
        ("0.9.0", {"state": "alive"}),
        ("0.8.0", {"state": "failed"}),
        ("0.8.0", {"state": "alive", "standing": "removed"}),
    ],
    ids=["outdated", "down", "removed"],
)
@simulated
async def test_an_older_node_that_cannot_lead_does_no_harm(responder_runs, listed):
    async with client_of(cluster_with(responder_runs, version="0.7.0", **listed)) as client:
        assert await client.offset("t", 0, "latest") == 0
