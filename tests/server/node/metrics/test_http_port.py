"""Which nodes have an HTTP port, and its probes."""

import asyncio
import socket

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from structlog.testing import capture_logs

from quorumlog import AddressInUse, ConfigError, Node, NodeConfig
from quorumlog._shared.net.channels import open_channel
from quorumlog.server.node import main
from quorumlog.server.node import node as node_module
from quorumlog.server.node.ports import http_port
from quorumlog.server.node.ports.server import Health
from quorumlog.testing import Cluster
from quorumlog.testing.ports import reserve_port, text_of
from support.scrapes import get, node_in, scrape
from support.waiting import until

PROBES = {"/livez": "liveness", "/readyz": "readiness", "/startupz": "startup"}


@pytest.fixture
def default_address(monkeypatch):
    """The default port is one that this test has reserved."""
    with reserve_port() as reserved:
        monkeypatch.setattr(http_port, "DEFAULT_PORT", reserved.getsockname()[1])
        yield reserved.getsockname()


async def test_a_node_in_a_program_has_no_port_by_default(tmp_path, default_address):
    async with node_in(tmp_path, http=NodeConfig().http) as node:
        assert node.http_address == ""


@pytest.mark.parametrize("http", ["", "off"])
async def test_serve_has_the_default_port_unless_it_is_off(
    tmp_path, default_address, monkeypatch, http
):
    addresses = []

    def on_start(node: Node) -> None:
        addresses.append(node.http_address)
        node.failed.set()

    monkeypatch.setattr(main, "shorten_switch_interval", lambda: None)
    monkeypatch.setattr(main, "tune_garbage_collector", lambda loop: None)
    config = node_in(tmp_path, http=http, listen=f"{default_address[0]}:0").config
    assert await main.serve(Node(main.with_http(config)), asyncio.Event(), on_start) == 0
    assert addresses == ["" if http else text_of(default_address)]


@pytest.mark.long
async def test_a_port_in_use_is_a_warning_by_default_and_an_error_if_configured(
    tmp_path, default_address
):
    listen = f"{default_address[0]}:0"
    with socket.create_server(default_address):
        with capture_logs() as lines:
            async with node_in(tmp_path, http="auto", listen=listen) as node:
                assert node.http_address == ""
        (line,) = [each for each in lines if each["event"] == "http_port_unavailable"]
        assert (line["log_level"], line["port"]) == ("warning", default_address[1])
        node = node_in(tmp_path, http=text_of(default_address))
        with pytest.raises(AddressInUse, match=r"HTTP port .* another process listens"):
            await node.start()
    for again in (node, node_in(tmp_path, http=text_of(default_address))):
        async with again:
            assert await get(again.http_address, "/readyz") == (200, "SERVING\n")


async def test_the_probes_agree_with_the_health_service(tmp_path, monkeypatch):
    monkeypatch.setattr(node_module, "_HEALTH_S", 0.01)
    async with node_in(tmp_path, bootstrap_expect=3) as node, open_channel(node.address) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        serving = health_pb2.HealthCheckResponse.SERVING
        watch = stub.Watch(health_pb2.HealthCheckRequest(service="readiness"))
        assert (await watch.read()).status != serving
        assert await get(node.http_address, "/readyz") == (503, "NOT_SERVING\n")
        # Before it has a cluster.
        found = await scrape(node)
        assert (found("node_ready"), found("metadata_has_leader")) == (0, 0)

        for health in (
            Health(True, False, False),
            Health(False, True, False),
            Health(readiness=True),
        ):
            monkeypatch.setattr(node, "_health", lambda health=health: health)
            await until(lambda health=health: node._server._reported == health)
            for path, service in PROBES.items():
                status, _ = await get(node.http_address, path)
                checked = await stub.Check(health_pb2.HealthCheckRequest(service=service))
                assert (checked.status == serving) is health.of(service)
                assert status == (200 if health.of(service) else 503)
        assert (await watch.read()).status == serving
        watch.cancel()

        assert (await get(node.http_address, "/other"))[0] == 404
        assert (await get(node.http_address, "/metrics", "POST"))[0] == 405
        assert await get(node.http_address, "/livez?verbose", "HEAD") == (200, "")
        assert (await scrape(node))("http_responses_total", code="404") == 1


@pytest.mark.cluster
async def test_a_test_cluster_has_http_ports_only_on_request():
    with pytest.raises(ConfigError, match="http must be auto or off"):
        Cluster(http="127.0.0.1:7480")
    async with Cluster(nodes=1, http="auto") as cluster:
        assert (await scrape(*cluster.nodes))("node_ready") == 1
