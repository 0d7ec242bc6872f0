"""A directory that becomes a cluster has the protections of a new one."""

import asyncio
import os
import subprocess
import sys

import pytest

import quorumlog
from quorumlog.protocol.shared_directory import is_served
from support.local_nodes import client_of
from support.waiting import until
from upgrade.release import RELEASE_0_3, environment_of

pytestmark = pytest.mark.cluster


async def settings_of(client):
    return (await client.cluster_status()).settings


@pytest.mark.long
async def test_a_directory_gets_the_settings_of_a_new_cluster_once(tmp_path):
    async with client_of(tmp_path / "new") as client:
        expected = await settings_of(client)
    async with quorumlog.connect_async(tmp_path / "data") as client:
        assert (await settings_of(client)).keep_deleted_s == 0
    async with client_of(tmp_path / "data") as client:
        assert await settings_of(client) == expected
        await client.create_topic("orders")
        await client.delete_topic("orders")
        await client.undelete_topic("orders")
        await client.alter_cluster(keep_deleted_s=0)
    async with client_of(tmp_path / "data") as client:
        assert (await settings_of(client)).keep_deleted_s == 0


@pytest.mark.slow
async def test_a_cluster_of_one_node_purges_deleted_topics(tmp_path):
    async with client_of(tmp_path) as client:
        await client.alter_cluster(keep_deleted_s=1)
        await client.create_topic("orders")
        await client.delete_topic("orders")
        await until(lambda: not (tmp_path / "groups/1").exists())


@pytest.mark.slow
async def test_a_directory_of_release_0_3_gets_them_too(tmp_path):
    program = (
        "import sys, quorumlog\nwith quorumlog.connect(sys.argv[1]) as it: it.create_topic('t')"
    )
    environment = os.environ | environment_of(RELEASE_0_3)
    command = [sys.executable, "-c", program, f"file:{tmp_path}"]
    await asyncio.to_thread(subprocess.run, command, env=environment, check=True, timeout=60)
    await until(lambda: not is_served(str(tmp_path)), timeout_s=60)
    async with client_of(tmp_path) as client:
        await client.delete_topic("t")
        await client.undelete_topic("t")
