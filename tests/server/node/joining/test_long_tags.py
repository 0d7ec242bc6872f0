"""The longest legal settings fit into gossip, and other nodes learn all tags."""

import asyncio
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from examples.local_cluster import free_address
from quorumlog import Client, NodeConfig
from quorumlog._base.ports import Member, MemberState
from quorumlog._shared.net.peer_calls import Introduction
from quorumlog.discovery.wire.tags import encode_tags
from quorumlog.errors import ConfigError, Unavailable
from quorumlog.server.metadata.capacity import PartitionCapacity
from quorumlog.server.node.joining.long_tags import LongTags, split_tags
from quorumlog.server.node.node import Node
from quorumlog.server.node.workers.settings import config_of
from support.machines import Machine
from support.virtual_time import simulated
from support.waiting import wait_for


def longest_host(letter):
    return ".".join([letter * 63] * 3 + [letter * 53, "invalid."])


def longest_tags(cluster_id="c" * 32):
    """Those of a further worker with everything on."""
    node = SimpleNamespace(
        config=SimpleNamespace(rack="r" * 64, expect=9),
        node_id="n" * 32 + "+255-" + "w" * 32,
        address=f"{longest_host('a')}:65535",
        kafka_address=f"{longest_host('k')}:65535",
        http_address="[" + ":".join(["ffff"] * 8) + "]:65535",
        _capacity=PartitionCapacity(400_000),
        _certificates=SimpleNamespace(mode="require"),
        _initial_level="0.4",
        _bucket_token="t" * 8,
        _access=SimpleNamespace(tags=lambda: dict.fromkeys(("auth", "exposed", "public"), "1")),
    )
    return Node._tags(node, cluster_id) | {"lacks": "groups"}


@pytest.mark.parametrize("cluster_id", ["", "c" * 32])
def test_the_longest_tags_fit_without_those_that_other_nodes_can_fetch(cluster_id):
    tags = longest_tags(cluster_id)
    split = split_tags(tags)
    assert len(encode_tags(split.published)) <= 512
    assert "kafka" in split.left_out.keys() <= {"rack", "kafka", "http"}
    assert (split.published | split.left_out).items() > tags.items()


def test_tags_that_fit_are_those_of_release_0_3():
    tags = longest_tags() | {"rpc": "10.0.0.1:7400", "kafka": "10.0.0.1:9092"}
    assert split_tags(tags).published == tags


def test_longer_hosts_and_names_are_refused_as_settings():
    NodeConfig(advertise=f"{longest_host('a')}:7400")
    with pytest.raises(ConfigError, match="host of advertise must have at most 254 bytes"):
        NodeConfig(advertise=f"a{longest_host('a')}:7400")
    with pytest.raises(ConfigError, match="at most 128 bytes"):
        NodeConfig(name="語" * 43)
    assert config_of(NodeConfig(), 255, "語" * 42).name == "語" * 41 + "+255"


class Gossiping:
    """A ``Membership`` with one other member."""

    def __init__(self):
        self.other = Member("other", "10.0.0.2", 7946, MemberState.ALIVE, {})

    def members(self):
        return [self.other]

    def set_tags(self, tags):
        encode_tags(tags)

    def on_change(self, handler):
        self.handler = handler

    def publish(self, tags):
        self.other = Member("other", "10.0.0.2", 7946, MemberState.ALIVE, tags)
        self.handler(self.other)


@simulated
async def test_a_node_asks_until_it_has_the_tags_of_the_present_process():
    gossip, split, seen = Gossiping(), split_tags(tags := longest_tags()), []
    answers = [Unavailable("it starts"), {"kafka": "another process:9092"}, split.left_out]

    async def identify(address):
        if isinstance(answer := answers.pop(0), Exception):
            raise answer
        return Introduction("other", "", address, more_tags=answer)

    members = LongTags(gossip, {}, identify)
    members.on_change(lambda member: seen.append(member.tags.get("kafka")))
    gossip.publish(split.published)
    await asyncio.sleep(60)
    assert members.members()[0].tags.items() > tags.items()
    assert (seen, answers) == ([None, tags["kafka"]], [])
    await members.close()


@pytest.mark.slow
@pytest.mark.cluster
def test_nodes_whose_tags_overflow_form_a_cluster_and_know_all_of_them(tmp_path):
    (tmp_path / "bucket").mkdir()
    machines = [Machine(tmp_path, letter * 64) for letter in "ab"]
    https = [free_address() for _ in machines]
    with ExitStack() as stack:
        for machine, http in zip(machines, https, strict=True):
            machine.configure(
                machines,
                expect=2,
                rack=machine.name,
                http=http,
                kafka=free_address(),
                kafka_advertise=f"{longest_host(machine.name[0])}:19092",
                object_storage=str(tmp_path / "bucket"),
            )
            stack.callback(machine.kill)
            machine.start()
        for machine in machines:
            machine.wait_serving()
        client = stack.enter_context(Client(machines[0].listen))

        def settings():
            return sorted((node.rack, node.http_address) for node in client.cluster_status().nodes)

        expected = [(machine.name, http) for machine, http in zip(machines, https, strict=True)]
        wait_for("all tags", lambda: settings() == expected)
