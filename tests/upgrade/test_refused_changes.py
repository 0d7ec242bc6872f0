"""A node refuses harmful changes for every client, unless they are forced."""

import asyncio
import os
import subprocess
import sys

import pytest

from quorumlog import AsyncClient
from quorumlog.cli.main import run
from quorumlog.eventstore import NewEvent
from support.http_calls import Api
from support.scrapes import node_in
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
