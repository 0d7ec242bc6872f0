"""A cluster goes from one node to three, nine and three again, while records flow."""

import threading
from collections import Counter
from contextlib import ExitStack

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import Client
from support.command_line import succeed
from support.waiting import wait_for

PARTITIONS = 9
WAIT_S = 180


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_cluster_balances_itself_and_keeps_every_record(tmp_path):
    nodes = []
    with ExitStack() as stack:

        def add(count):
            for number in range(len(nodes), len(nodes) + count):
                joins = ["--join", nodes[0].gossip] if nodes else []
                node = NodeProcess(
                    f"node-{number}",
                    tmp_path / str(number),
                    listen=free_address(),
                    gossip=free_address(),
                    arguments=["--bootstrap-expect", "0" if nodes else "1", *joins],
                    environment={
                        "QUORUMLOG_RACK": f"rack-{number % 3}",
                        "QUORUMLOG_LEADER_RETURN_MS": "1000",
                    },
                )
                node.start()
                stack.callback(lambda node=node: node.running and node.kill())
                nodes.append(node)
            for node in nodes:
                node.wait_serving(WAIT_S)

        def is_even():
            partitions = client.describe_topic("t").partitions
            racks = {node.id: node.rack for node in client.cluster_status().nodes}
            replicas = Counter(node for each in partitions for node in each.replicas)
            leads = Counter(each.leader for each in partitions)
            return (
                not any(each.wanted for each in partitions)
                and all(len({racks.get(it) for it in each.replicas}) == 3 for each in partitions)
                and set(replicas.values()) == {3 * PARTITIONS // len(nodes)}
                and max(leads.values()) <= PARTITIONS // len(nodes) + 1
            )

        def produce():
            with client.producer("t") as producer:
                while not is_over.wait(0.02):
                    sent.append(producer.send(b"%d" % len(sent), partition=len(sent) % PARTITIONS))

        add(1)
        servers = [nodes[0].listen]
        client = stack.enter_context(Client(*servers, request_timeout_s=60))
        client.create_topic("t", PARTITIONS)
        sent, is_over = [], threading.Event()
        producing = threading.Thread(target=produce)
        producing.start()
        stack.callback(is_over.set)
        add(2)
        wait_for("three even nodes", is_even, WAIT_S)

        succeed(servers, "cluster", "settings", "--balance", "off")
        add(6)
        wait_for("a plan for all", lambda: client.plan_balance().moves, WAIT_S)
        shown = succeed(servers, "cluster", "balance")
        assert "partitions to move" in shown
        assert "balancing is off" in shown
        succeed(servers, "cluster", "settings", "--balance", "on")
        wait_for("nine even nodes", is_even, WAIT_S)

        while len(nodes) > 3:
            succeed(servers, "cluster", "remove", nodes.pop().name, "--wait", str(WAIT_S))
        wait_for("three even nodes again", is_even, WAIT_S)
        assert producing.is_alive()
        is_over.set()
        producing.join()
        with client.consumer("t", follow=False) as consumer:
            found = sorted((int(it.value), it.partition, it.offset) for it in consumer)
        assert found == [(n, it.partition, it.offset) for n, it in enumerate(sent)]
