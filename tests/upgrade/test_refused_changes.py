"""A node refuses harmful changes for every client, unless they are forced."""

import asyncio
import os
import subprocess
import sys
from contextlib import ExitStack

import grpc
import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import AsyncClient, Client, __version__
from quorumlog._shared.net.channels import open_channel
from quorumlog.cli.main import run
from quorumlog.eventstore import NewEvent
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from support.grpc_stubs import quorumlog_pb2_grpc
from support.http_calls import Api
from support.scrapes import node_in
from support.waiting import wait_for
from upgrade.release import RELEASE_0_2, source_of

OLD_PROGRAM = """
import sys, quorumlog
from quorumlog.eventstore import NewEvent

assert quorumlog.__version__.startswith("0.2")
with quorumlog.Client(sys.argv[1]) as client, client.lock("l"):
    client.event_store("store").append("s", NewEvent(1, "e"))
    for change in (
        lambda: client.alter_topic("store", partitions=2),
        lambda: client.alter_topic("store", cleanup="compact"),
        lambda: client.delete_before("store", 0, 1),
        lambda: client.delete_topic("quorumlog-locks"),
    ):
        try:
            change()
        except quorumlog.UnsafeChange:
            print("refused")
    client.table("unused").put("k", b"")
    client.delete_topic("unused")
"""


@pytest.mark.slow
async def test_a_client_of_release_0_2_is_refused(tmp_path):
    async with node_in(tmp_path) as node:
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", OLD_PROGRAM, node.address],
            env=os.environ | {"PYTHONPATH": str(source_of(RELEASE_0_2))},
            capture_output=True,
            text=True,
        )
    assert (done.returncode, done.stdout.split()) == (0, ["refused"] * 4), done.stderr


@pytest.mark.long
async def test_http_and_the_command_line_are_refused_without_force(tmp_path, capsys):
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        api = Api(node.http_address)
        await client.event_store("store").append("s", NewEvent(1, "e"))
        for table in ("a", "b"):
            await client.table(table).lock("l").acquire()
        for line, body in (("PATCH /topics/store", {"partitions": 2}), ("DELETE /topics/a", b"")):
            assert (await api.error(line, body))[1].startswith("UNSAFE_CHANGE")
            await api(f"{line}?force", body)
        for command in (
            "alter store --partitions 3",
            "trim store --partition 0 --before 1",
            "delete b --yes",
        ):
            arguments = ["topic", *command.split(), "--server", node.address]
            assert await asyncio.to_thread(run, arguments) != 0
            assert "--force" in capsys.readouterr().err
            assert await asyncio.to_thread(run, [*arguments, "--force"]) == 0
        assert [(t.name, len(t.partitions)) for t in await client.list_topics()] == [("store", 3)]


@pytest.mark.cluster
@pytest.mark.slow
def test_a_cluster_of_both_releases_expires_keys_and_guards_topics(tmp_path):
    gossip = free_address()
    new, old = (
        NodeProcess(
            name,
            tmp_path / name,
            listen=free_address(),
            gossip=gossip if name == "new" else free_address(),
            arguments=["--bootstrap-expect", "2", "--join", gossip],
            environment={} if name == "new" else {"PYTHONPATH": str(source_of(RELEASE_0_2))},
        )
        for name in ("new", "old")
    )
    with ExitStack() as stack:
        for node in (new, old):
            node.start()
            stack.callback(node.kill)
        client = stack.enter_context(Client(new.listen, connect_timeout_s=60))
        wait_for("both nodes", lambda: len(releases_of(client)) == 2, timeout_s=60)
        table = client.table("t")
        table.put("first", b"")
        client.transfer_leadership("t", 0, releases_of(client)[__version__[:3]])
        table.put("k", b"", ttl_s=2)
        client.transfer_leadership("t", 0, releases_of(client)["0.2"])
        wait_for("the expiry", lambda: table.get("k") is None)
        client.event_store("store").append("s", NewEvent(1, "e"))
        client.transfer_leadership("store", 0, releases_of(client)["0.2"])
        asyncio.run(change_at(new.listen))


async def change_at(address):
    """Not with a client, which may ask the node of release 0.2."""
    async with open_channel(address) as channel:
        admin = quorumlog_pb2_grpc.AdminStub(channel)
        with pytest.raises(grpc.RpcError, match="event store"):
            await admin.AlterTopic(pb.AlterTopicRequest(name="store", config={"retention_ms": 1}))
        await admin.DeleteTopic(pb.DeleteTopicRequest(name="t"))


def releases_of(client):
    """The ids of the registered nodes, by release."""
    return {node.version[:3]: node.id for node in client.cluster_status().nodes if node.standing}
