"""TLS in everything that connects to a node: commands, helpers, and replicated state machines."""

import click
import pytest
from eventsourcing.persistence import Tracking
from structlog.testing import capture_logs

from examples.local_cluster import free_address
from quorumlog import AsyncClient, Replicated
from quorumlog._shared.net.tls.certificates import NodeCertificates
from quorumlog.cli.main import cli
from quorumlog.eventsourcing import QuorumlogFactory
from quorumlog.server.node.ports.clear_text import warn_if_exposed
from quorumlog.testing import Cluster, MemoryNode
from support.certificates import environment_of, flags_of, settings_of
from support.command_line import environment_for, run, serve, succeed
from support.forked_command import run_forked
from support.renewer import is_renewed_externally
from support.replicated_group import Ledger
from support.waiting import until


def options_of_commands(command):
    yield {option for parameter in command.params for option in parameter.opts}
    for each in command.commands.values() if isinstance(command, click.Group) else ():
        yield from options_of_commands(each)


def test_every_command_that_connects_has_the_options():
    connecting = [options for options in options_of_commands(cli) if "--server" in options]
    assert len(connecting) > 30
    assert all(options >= {"--tls-ca", "--tls-cert", "--tls-key"} for options in connecting)


@pytest.mark.long
@pytest.mark.cluster
def test_commands_and_helpers_use_a_node_with_tls(ours):
    with Cluster(1, **settings_of(ours.node)) as cluster:
        servers, flags = cluster.servers, flags_of(ours.client)
        environment = environment_for(servers) | environment_of(ours.client)
        cluster.client().create_topic("orders")
        assert cluster.leader_of("orders") is cluster.nodes[0]

        succeed(servers, "produce", "orders", *flags, stdin="one\n")
        status = run_forked(["cluster", "status"], environment, timeout_s=60).stdout
        assert " TLS " in status
        assert " require " in status
        refused = run(servers, "topic", "list", "--timeout=0.5")
        assert refused.returncode == 1
        assert "accepts only TLS" in refused.stderr
        assert "set --tls-key as well" in run(servers, "topic", "list", *flags[:2]).stderr

        factory = QuorumlogFactory(environment)
        recorder = factory.tracking_recorder()
        recorder.insert_tracking(Tracking("orders", 7))
        assert recorder.max_tracking_id("orders") == 7
        factory.close()


@pytest.mark.cluster
def test_a_node_with_an_unusable_certificate_ends_with_the_code_for_settings(ours, tmp_path):
    result = serve(tmp_path, *flags_of(ours.issue("other", "other.example")))
    assert result.returncode == 2
    assert "other.pem is not valid for the host 127.0.0.1" in result.stderr


@pytest.mark.parametrize(
    ("listen", "mode", "warnings"),
    [
        ("127.0.0.1:7400", None, 0),
        ("localhost:7400", "accept", 0),
        ("0.0.0.0:7400", None, 1),
        ("node.example:7400", "prefer", 1),
        ("0.0.0.0:7400", "require", 0),
    ],
)
def test_clear_text_beyond_loopback_is_a_warning(ours, listen, mode, warnings):
    with capture_logs() as logs:
        warn_if_exposed(listen, mode and NodeCertificates(ours.node, mode))
    assert [each["event"] for each in logs] == ["clear_text_accepted"] * warnings


@pytest.mark.cluster
def test_an_exposed_node_says_so_at_its_start_and_in_the_status(monkeypatch):
    monkeypatch.setattr("quorumlog.server.node.ports.clear_text.is_loopback", lambda host: False)
    with capture_logs() as logs, MemoryNode(name="a") as node:
        status = succeed([node.address], "cluster", "status")
    assert "a accepts clear text from other machines, without authentication" in status
    assert "clear_text_accepted" in [each["event"] for each in logs]


async def test_the_stream_of_a_producer_moves_to_the_stream_port(ours):
    async with (
        MemoryNode(**settings_of(ours.node)) as node,
        AsyncClient(node.address, tls=ours.client) as client,
    ):
        await client.create_topic("orders")
        async with client.producer("orders") as producer:
            with capture_logs() as logs:

                async def has_switched():
                    await producer.send(b"value")
                    return any(each["event"] == "stream_switched" for each in logs)

                await until(has_switched)


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.parametrize("modes", [("accept", "prefer"), ("prefer", "require")])
async def test_a_replicated_state_machine_works_across_neighbouring_modes(ours, tmp_path, modes):
    peers = {name: free_address() for name in "ab"}
    a, b = (
        Replicated(
            Ledger(), node=name, peers=peers, data_dir=tmp_path / name, tls=ours.node, tls_mode=mode
        )
        for name, mode in zip(peers, modes, strict=True)
    )
    try:
        await a.start()
        await b.start()
        for node in (a, b):
            await node.wait_ready(20)
            await node.propose(node.node.encode())
        await until(lambda: a.machine.snapshot() == b.machine.snapshot())
    finally:
        await a.close()
        await b.close()


@pytest.mark.slow
@pytest.mark.cluster
def test_the_renewer_of_leases_has_the_certificate_of_its_client(ours):
    with Cluster(1, **settings_of(ours.node)) as cluster, cluster.client() as client:
        assert is_renewed_externally(client)
