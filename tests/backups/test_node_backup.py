"""Backups of running nodes, and new clusters that are restored from them."""

import asyncio
import errno
import json
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import date
from pathlib import Path

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.backups import back_up_node, restore_node, restore_partition
from quorumlog.errors import DiskFull, InvalidArgument, KeyMissing, NotFound, UnusableDirectory
from quorumlog.log.segments.key_ring import write_new_key
from quorumlog.replicated.replicated import GROUP
from quorumlog.server.node.identity import Identity, IdentityFile
from quorumlog.server.node.node import Node
from quorumlog.types import NodeId
from support.local_nodes import config_in, produce, read_all


@asynccontextmanager
async def cluster_of(size: int, directory: Path) -> AsyncIterator[list[Node]]:
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        for number in range(size):
            seeds = tuple(node.gossip_address for node in nodes[:1])
            node = Node(config_in(directory / str(number), bootstrap_expect=size, join=seeds))
            nodes.append(node)
            await node.start()
            stack.push_async_callback(node.close)
        for node in nodes:
            await node.wait_ready(30)
        yield nodes


def raise_no_space(*_: object) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.slow
async def test_a_running_node_can_be_backed_up_and_restored_as_a_new_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        Node(config_in(tmp_path / "old")) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        await client.create_topic("events", partitions=3)
        await produce(client, "events", 0, 100)
        expected = await read_all(client, "events")
        writing = asyncio.create_task(produce(client, "events", 100, 400))
        await asyncio.sleep(0.05)
        first = await asyncio.to_thread(back_up_node, tmp_path / "old", tmp_path / "backup")
        await writing
        second = await asyncio.to_thread(back_up_node, tmp_path / "old", tmp_path / "backup")
        everything = await read_all(client, "events")
        old_ids = node.node_id, first.cluster_id
    assert first.partitions == second.partitions == 3
    assert expected.items() <= everything.items()
    with monkeypatch.context() as full_disk:
        full_disk.setattr(SystemDisk, "make_directory", raise_no_space)
        for use in (
            lambda: back_up_node(tmp_path / "old", tmp_path / "backup"),
            lambda: restore_node([tmp_path / "backup"], tmp_path / "new"),
            lambda: restore_partition(tmp_path / "backup", "events/0", tmp_path / "log"),
        ):
            with pytest.raises(DiskFull):
                use()
    restored = restore_node([tmp_path / "backup"], tmp_path / "new")
    assert (restored.topics, restored.partitions, restored.missing) == (1, 3, ())
    assert restored.node_id != old_ids[0]
    assert restored.cluster_id != old_ids[1]
    for _ in range(2):
        async with (
            Node(config_in(tmp_path / "new")) as node,
            quorumlog.AsyncClient(node.address) as client,
        ):
            assert node.node_id == restored.node_id
            assert everything.items() <= (await read_all(client, "events")).items()
            await produce(client, "events", 400, 410)
            await client.create_topic("later", partitions=1)
            await client.delete_topic("later")
            (member,) = (await client.cluster_status()).nodes
            assert member.address == node.address


async def create_on_all_nodes(client: quorumlog.AsyncClient, topic: str) -> None:
    """Create three partitions with two replicas. Just after the start of a cluster, the placement
    can still leave out its last node."""
    while True:
        await client.create_topic(topic, partitions=3, replicas=2)
        partitions = (await client.describe_topic(topic)).partitions
        if len({node for each in partitions for node in each.replicas}) == 3:
            return
        await client.delete_topic(topic)
        await asyncio.sleep(0.2)


@pytest.mark.slow
async def test_a_cluster_restored_from_all_nodes_can_be_extended(tmp_path: Path) -> None:
    """Two replicas on three nodes, so no node has all partitions."""
    async with (
        cluster_of(3, tmp_path / "old") as nodes,
        quorumlog.AsyncClient(nodes[0].address) as client,
    ):
        await create_on_all_nodes(client, "events")
        await produce(client, "events", 0, 200)
        await client.commit_checkpoint("events", "billing", {0: 5})
        expected = await read_all(client, "events")
        copies = [
            await asyncio.to_thread(
                back_up_node, tmp_path / "old" / str(number), tmp_path / f"backup-{number}"
            )
            for number in range(3)
        ]
    assert sum(copied.partitions for copied in copies) == 6
    backups = [tmp_path / f"backup-{number}" for number in range(3)]
    with pytest.raises(UnusableDirectory, match=r"events/\d"):
        restore_node(backups[:1], tmp_path / "new")
    partial = restore_node(backups[:1], tmp_path / "partial", allow_missing=True)
    assert len(partial.missing) == 1
    restore_node(backups, tmp_path / "new")
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(Node(config_in(tmp_path / "new")))
        client = await stack.enter_async_context(quorumlog.AsyncClient(first.address))
        assert await read_all(client, "events") == expected
        assert (await client.checkpoints("events"))["billing"] == {0: 5}
        joined = config_in(tmp_path / "joined", bootstrap_expect=0, join=(first.gossip_address,))
        await stack.enter_async_context(Node(joined))
        async with asyncio.timeout(60):
            while len((await client.cluster_status()).nodes) < 2:
                await asyncio.sleep(0.05)
            replicas = [1]
            while min(replicas) < 2:
                # This is refused until the new node is known to be alive.
                with suppress(InvalidArgument):
                    await client.alter_topic("events", replicas=2)
                await asyncio.sleep(0.2)
                described = await client.describe_topic("events")
                replicas = [len(each.replicas) for each in described.partitions]
        assert await read_all(client, "events") == expected


@pytest.mark.long
async def test_a_restored_node_is_known_only_by_its_address(tmp_path: Path) -> None:
    async with Node(config_in(tmp_path / "old")):
        back_up_node(tmp_path / "old", tmp_path / "backup")
    restore_node([tmp_path / "backup"], tmp_path / "new")
    node = Node(config_in(tmp_path / "new"))
    await node.start()
    try:
        async with quorumlog.AsyncClient(node.address) as client:
            ready = asyncio.create_task(node.wait_ready(30))
            while not ready.done():
                status = await client.cluster_status()
                assert {each.address for each in status.nodes} <= {node.address}
            await ready
        joined = Node(config_in(tmp_path / "joined", join=(node.gossip_address,)))
        async with joined:
            await joined.wait_ready(30)
        identity = IdentityFile(SystemDisk(), str(tmp_path / "joined")).load_or_create()
        assert [each.address for each in identity.voters] == [node.address]
    finally:
        await node.close()


async def test_one_partition_of_a_backup_can_be_restored_as_a_log(tmp_path: Path) -> None:
    async with (
        Node(config_in(tmp_path / "old")) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        await client.create_topic("events", partitions=1)
        await produce(client, "events", 0, 20)
        back_up_node(tmp_path / "old", tmp_path / "backup")
    with pytest.raises(NotFound, match="events/0"):
        restore_partition(tmp_path / "backup", "events/1", tmp_path / "log")
    restore_partition(tmp_path / "backup", "events/0", tmp_path / "log")
    with quorumlog.open(tmp_path / "log") as log:
        assert [record.value for record in log.read()] == [b"%d" % number for number in range(20)]
        assert log.append(b"more") == 20


async def test_a_node_does_not_start_in_a_backup(tmp_path: Path) -> None:
    async with Node(config_in(tmp_path / "old")):
        back_up_node(tmp_path / "old", tmp_path / "backup")
    node = Node(config_in(tmp_path / "backup"))
    with pytest.raises(UnusableDirectory, match="quorumlog restore"):
        await node.start()
    with pytest.raises(UnusableDirectory):
        restore_node([tmp_path / "old"], tmp_path / "new")
    assert "node_id" in json.loads((tmp_path / "backup" / "backup.json").read_text())


async def test_a_node_without_metadata_cannot_be_backed_up(
    tmp_path: Path,
) -> None:
    with pytest.raises(UnusableDirectory, match="not the data directory"):
        back_up_node(tmp_path, tmp_path / "backup")
    of_machine = f"Replicated.*`quorumlog backup {tmp_path}/billing.1/groups/{GROUP} "
    for node_id, cluster_id, reason in (("a", "", "no cluster"), ("billing.1", "c", of_machine)):
        identity = Identity(NodeId(node_id), cluster_id)
        (tmp_path / node_id).mkdir()
        IdentityFile(SystemDisk(), str(tmp_path / node_id)).save(identity)
        with pytest.raises(UnusableDirectory, match=reason):
            back_up_node(tmp_path / node_id, tmp_path / "backup")
    assert not (tmp_path / "backup").exists()


def test_the_backup_of_a_log_cannot_be_restored_as_a_node(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path / "log") as log:
        log.append(b"x")
        log.backup(tmp_path / "backup")
    with pytest.raises(UnusableDirectory, match="is the backup of a log: run"):
        restore_partition(tmp_path / "backup", "events/0", tmp_path / "new")
    with pytest.raises(UnusableDirectory, match="is the backup of a log: run"):
        restore_node([tmp_path / "backup"], tmp_path / "new")


@pytest.mark.long
async def test_an_encrypted_node_is_restored_with_its_keys(tmp_path: Path) -> None:
    write_new_key(str(tmp_path / "keys"), None, date(2026, 12, 1))
    async with (
        Node(config_in(tmp_path / "old", keys=str(tmp_path / "keys"))) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        await client.create_topic("events", partitions=1)
        await produce(client, "events", 0, 20)
        back_up_node(tmp_path / "old", tmp_path / "backup")
    with pytest.raises(KeyMissing):
        restore_node([tmp_path / "backup"], tmp_path / "new")
    restore_node([tmp_path / "backup"], tmp_path / "new", keys=tmp_path / "keys")
    async with (
        Node(config_in(tmp_path / "new", keys=str(tmp_path / "keys"))) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        assert len(await read_all(client, "events")) == 20
