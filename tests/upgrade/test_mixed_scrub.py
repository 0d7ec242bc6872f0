"""A node of release 0.7 cannot scrub on request, and never counts as verified."""

import json
from contextlib import ExitStack

import pytest

from examples.local_cluster import LocalCluster
from quorumlog import Client
from support.command_line import run
from support.waiting import wait_for
from upgrade.release import RELEASE_0_7, environment_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]


def test_a_scrub_names_the_older_nodes_as_not_checked(tmp_path):
    cluster = LocalCluster(tmp_path, 3)
    with ExitStack() as stack:
        for node in cluster.nodes:
            node.start(None if node.name == "node-1" else environment_of(RELEASE_0_7))
            stack.callback(node.kill)
        for node in cluster.nodes:
            node.wait_serving(90)
        client = stack.enter_context(Client(cluster.nodes[0].listen))
        client.create_topic("t", 1, replicas=3)
        result = run(cluster.servers, "cluster", "scrub", "--json")
        report = json.loads(result.stdout)
        assert (result.returncode, report["is_intact"]) == (1, False)
        errors = {node["name"]: node["error"] for node in report["nodes"]}
        assert errors.pop("node-1") == ""
        assert ["needs release 0.8" in error for error in errors.values()] == [True, True]

        def verified():
            with Client(cluster.nodes[0].listen) as fresh:
                return {node.name: node.verified_ms for node in fresh.cluster_status().nodes}

        # A node of 0.7 that answers the call knows none of the times.
        times = wait_for("the status", lambda: (found := verified())["node-1"] and found)
        assert (times["node-2"], times["node-3"]) == (None, None)
