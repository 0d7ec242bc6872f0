"""The compose file, as ``docker compose config`` resolves it."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from deploy import image
from deploy.programs import DEPLOY, ROOT, output, program, run
from deploy.sandbox import Network, Sandbox
from quorumlog.server.node.config import unknown_variables
from support.waiting import wait_for

KAFKA_CLIENT = """
import confluent_kafka
producer = confluent_kafka.Producer({"bootstrap.servers": "node-2:9092"})
for partition in range(3):
    producer.produce("orders", b"pear", partition=partition)
assert producer.flush(20) == 0
"""


@pytest.fixture(scope="module")
def services() -> dict[str, Any]:
    has_plugin = shutil.which("docker") and run("docker", "compose", "version").returncode == 0
    compose = ["docker", "compose"] if has_plugin else [program("docker-compose")]
    result = run(*compose, "--file", DEPLOY / "compose.yaml", "config", "--format", "json")
    assert result.stderr == ""
    return json.loads(output(result))["services"]


def test_nodes_start_in_any_order_and_publish_ports_only_on_loopback(services) -> None:
    for service in services.values():
        assert "depends_on" not in service
        assert {port["host_ip"] for port in service["ports"]} == {"127.0.0.1"}
        assert unknown_variables(service["environment"]) == []
        assert Path(service["build"]["context"]) == ROOT
        assert (ROOT / service["build"]["dockerfile"]).is_file()


def up(network: Network, name: str, service: Any, number: int) -> Sandbox:
    (volume,) = service["volumes"]
    data = network.volume(volume["source"], (image.USER, image.GROUP), image.VOLUME_MODE)
    mounts = {volume["target"]: data}
    mounts |= {path: network.volume(f"{name}-tmp", mode=0o1777) for path in service["tmpfs"]}
    environment = image.ENVIRONMENT | service["environment"]
    container = Sandbox(network, number, environment, image.USER, mounts)
    container.start([*image.ENTRYPOINT, *service["command"]])
    return container


@pytest.mark.slow
@pytest.mark.cluster
def test_the_nodes_form_a_cluster_and_keep_its_records_at_new_addresses(
    services, network: Network
) -> None:
    network.publish([(name, number) for number, name in enumerate(services)])
    nodes = [up(network, *each, number) for number, each in enumerate(services.items())]
    for node, service in zip(nodes, services.values(), strict=True):
        node.wait_ready()
        kind, *check = service["healthcheck"]["test"]
        assert (kind, node.run(check).returncode) == ("CMD", 0)
        assert node.get(service["ports"][0]["target"], "/v1/topics") == 200
    nodes[0].quorumlog("topic", "create", "orders", "--partitions", "3")
    client = Sandbox(network, 4, image.ENVIRONMENT, image.USER)
    output(client.run(["python", "-c", KAFKA_CLIENT]))
    assert [node.stop() for node in nodes] == [0, 0, 0]

    # After `down` and `up`, a container can have the former address of another one.
    network.publish([(name, number) for number, name in enumerate(services, 1)])
    first, *others = enumerate(services.items(), 1)
    nodes = [up(network, *first[1], first[0])]
    assert nodes[0].run(check).returncode == 1
    nodes += [up(network, *each, number) for number, each in others]
    for node in nodes:
        node.wait_ready()
    assert client.quorumlog("consume", "orders", "--server", "node-3:7400") == "pear\n" * 3

    # The first node loses its volume, and starts while the others are down.
    assert [node.stop() for node in nodes] == [0, 0, 0]
    shutil.rmtree(nodes[0].writable[image.VOLUME])
    nodes[0].log.unlink()
    nodes = [up(network, *first[1], first[0])]
    wait_for("its wait", lambda: "waiting_for_nodes" in nodes[0].log.read_text(), 40)
    assert nodes[0].run(check).returncode == 1
    nodes += [up(network, *each, number) for number, each in others]
    nodes[1].wait_ready()
    assert client.quorumlog("consume", "orders", "--server", "node-2:7400") == "pear\n" * 3
