"""Clients that reach a node at another address than it advertises, or only one of the nodes."""

from contextlib import ExitStack

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import Client, OutcomeUnknown, QuorumlogError
from quorumlog._shared.net import channels
from quorumlog.testing import Cluster
from quorumlog.testing.ports import reserve_port, text_of
from support.command_line import succeed
from support.proxies import unreachable

pytestmark = pytest.mark.slow


def write(client, partitions=1, **options):
    with client.producer("t", **options) as producer:
        for partition in range(partitions):
            producer.send(b"v", partition=partition)


def stored(client):
    with client.consumer("t", follow=False) as consumer:
        return len(list(consumer))


@pytest.fixture
def start(tmp_path):
    node = NodeProcess("a", tmp_path / "a", listen=free_address(2), gossip=free_address(2))

    def start_node(**environment):
        node.start(environment)
        stack.callback(node.kill)
        node.wait_serving(60)
        return node.listen

    with ExitStack() as stack:
        yield start_node


def test_commands_work_at_a_mapped_port(start):
    with reserve_port() as inner:
        servers = [start(QUORUMLOG_ADVERTISE=text_of(inner.getsockname()))]
        succeed(servers, "topic", "create", "t")
        succeed(servers, "produce", "t", stdin="one\n")
        assert succeed(servers, "consume", "t") == "one\n"
        succeed(servers, "cluster", "status")


def test_the_port_of_one_worker_is_enough(start):
    with Client(start(QUORUMLOG_WORKERS="2")) as operator:
        operator.create_topic("t", partitions=2)
        first, second = operator.cluster_status().nodes[0].workers
    with unreachable([second.address]), Client(first.address) as client:
        write(client, partitions=2)
        assert stored(client) == 2
        assert client._client._nodes.connection(second.address).is_relayed


def test_another_cluster_at_the_advertised_address_is_not_used(monkeypatch):
    with Cluster(1) as own, Cluster(1) as other:
        mapped = free_address()
        monkeypatch.setitem(channels.routes, mapped, own.servers[0])
        monkeypatch.setitem(channels.routes, own.servers[0], other.servers[0])
        with Client(mapped) as client:
            client.create_topic("t")
            write(client)
            assert stored(client) == 1
        assert not other.client().list_topics()


def test_a_relayed_producer_leaves_a_silent_leader():
    with Cluster() as cluster:
        cluster.client().create_topic("t")
        leader = cluster.leader_of("t")
        entry, third = (node.address for node in cluster.nodes if node is not leader)
        with unreachable([leader.address, third]), Client(entry) as client:
            write(client)
            with client.producer("t") as producer:
                producer.send(b"v")
                leader.pause()

                producer.send(b"v")
            assert stored(client) == 3


def test_a_client_leaves_a_silent_relay():
    with Cluster() as cluster:
        cluster.client().create_topic("t", replicas=1)
        leader = cluster.leader_of("t")
        others = {node.address: node for node in cluster.nodes if node is not leader}
        with unreachable([leader.address]), Client(*others) as client:
            with client.producer("t") as producer:
                producer.send(b"v")
                others[client._client._nodes.connection(leader.address)._server].pause()
                producer.send(b"v")
            assert stored(client) == 2


@pytest.mark.parametrize("way", ["direct", "relayed", "never found"])
def test_a_write_that_never_connected_has_definitely_failed(way):
    with Cluster() as cluster, ExitStack() as stack:
        operator = cluster.client()
        operator.create_topic("t", replicas=1)
        leader = cluster.leader_of("t")
        servers = cluster.servers
        if way != "direct":
            servers.remove(leader.address)
            stack.enter_context(unreachable([leader.address], is_silent=True))
        client = stack.enter_context(Client(*servers))
        if way != "never found":
            write(client)
        leader.kill()
        operator.create_topic("other", replicas=1)  # waits for a leader of the metadata
        with pytest.raises(QuorumlogError) as failed:
            write(client, delivery_timeout_s=3)
        assert not isinstance(failed.value, OutcomeUnknown)
