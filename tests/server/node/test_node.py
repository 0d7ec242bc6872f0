"""Complete nodes in one process, with real sockets on the loopback interface."""

import asyncio
import errno
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from datetime import date
from pathlib import Path

import pytest

import quorumlog
from examples.local_cluster import free_address
from quorumlog.errors import (
    AddressInUse,
    Closed,
    ConfigError,
    DiskFull,
    DuplicateNode,
    InvariantViolation,
    KeyMissing,
    LogLocked,
    OffsetOutOfRange,
    TimedOut,
    UnknownTopic,
    WrongCluster,
)
from quorumlog.log.segments.key_ring import write_new_key
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.identity import Identity
from quorumlog.server.node.node import Node
from quorumlog.server.node.storage import DataDirectory
from quorumlog.server.status.gossip_view import INELIGIBLE_TAG
from quorumlog.types import METADATA_GROUP
from support.waiting import until


def config_in(directory: Path, **settings: object) -> NodeConfig:
    values = {"listen": "127.0.0.1:0", "gossip": "127.0.0.1:0", **settings}
    return NodeConfig(data_dir=str(directory), **values)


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
            await node.wait_ready(20)
        yield nodes


def lose_list(directory: Path) -> None:
    (path,) = directory.rglob("groups.list")
    path.unlink()


@pytest.mark.long
async def test_an_embedded_node_keeps_records_after_a_restart(
    tmp_path: Path,
) -> None:
    async with Node(config_in(tmp_path)) as node, quorumlog.AsyncClient(node.address) as client:
        await client.create_topic("events", partitions=1)
        async with client.producer("events") as producer:
            metadata = [await producer.send(b"%d" % number, key=b"k") for number in range(10)]
        assert [each.offset for each in metadata] == list(range(10))
    async with Node(config_in(tmp_path)) as node, quorumlog.AsyncClient(node.address) as client:
        async with client.consumer("events", start="earliest", follow=False) as consumer:
            values = [record.value async for record in consumer]
        assert values == [b"%d" % number for number in range(10)]
        with pytest.raises(UnknownTopic):
            await client.describe_topic("nothing")
        with pytest.raises(OffsetOutOfRange):
            async with client.consumer("events", start=11):
                pass


async def test_a_bug_during_the_start_fails_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def broken(*args: object, **kwargs: object) -> None:
        raise KeyError("a bug")

    monkeypatch.setattr(quorumlog.server.node.node, "announce", broken)
    node = Node(config_in(tmp_path))
    await node.start()
    try:
        with pytest.raises(InvariantViolation, match="after KeyError") as raised:
            await node.wait_ready(5)
        assert str(raised.value.__cause__) == "'a bug'"
    finally:
        await node.close()


async def test_a_node_reports_its_rack_in_gossip_and_status(tmp_path: Path) -> None:
    async with (
        Node(config_in(tmp_path, rack="eu-1b")) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        (found,) = (await client.cluster_status()).nodes
        assert found.rack == "eu-1b"


@pytest.mark.long
async def test_a_node_reports_a_lost_group_list_in_gossip(tmp_path: Path) -> None:
    async with Node(config_in(tmp_path)) as node:
        (member,) = node._gossip.members()
        assert INELIGIBLE_TAG not in member.tags
    lose_list(tmp_path)
    for _ in range(2):
        async with Node(config_in(tmp_path)) as node:
            (member,) = node._gossip.members()
            assert INELIGIBLE_TAG in member.tags


@pytest.mark.long
async def test_a_node_with_keys_stores_only_encrypted_data_and_requires_them(
    tmp_path: Path,
) -> None:
    keys = str(tmp_path / "keys.toml")
    write_new_key(keys, None, date(2026, 11, 21))
    directory = tmp_path / "data"
    async with (
        Node(config_in(directory, keys=keys)) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        await client.create_topic("events", partitions=1)
        async with client.producer("events") as producer:
            await producer.send_many([b"plain text"] * 100)
    stored = b"".join(path.read_bytes() for path in directory.rglob("*.log"))
    assert b"plain text" not in stored
    with pytest.raises(KeyMissing, match="none was given"):
        async with Node(config_in(directory)):
            pass
    write_new_key(keys, "another", date(2026, 11, 22))
    async with (
        Node(config_in(directory, keys=keys)) as node,
        quorumlog.AsyncClient(node.address) as client,
        client.consumer("events", start="earliest", follow=False) as consumer,
    ):
        assert [record.value async for record in consumer] == [b"plain text"] * 100


async def test_a_node_does_not_start_without_its_key_file(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    with pytest.raises(ConfigError, match="there is no key file"):
        await Node(config_in(directory, keys=str(tmp_path / "keys.toml"))).start()
    assert not directory.exists()


async def test_a_node_fails_if_its_gossip_ends(tmp_path: Path) -> None:
    async with Node(config_in(tmp_path)) as node:
        node._gossip._tasks.fail(RuntimeError("worn out"))
        await asyncio.wait_for(node.failed.wait(), 5)
        assert "gossip stopped because of RuntimeError" in str(node.failure)


@pytest.mark.long
async def test_only_nodes_with_the_gossip_key_join_the_cluster(
    tmp_path: Path,
) -> None:
    keys = tmp_path / "gossip.json"
    keys.write_text('["MTIzNDU2Nzg5MDEyMzQ1Ng=="]')
    keys.chmod(0o600)
    async with AsyncExitStack() as stack:
        one = Node(config_in(tmp_path / "1", bootstrap_expect=2, gossip_keys=str(keys)))
        await one.start()
        stack.push_async_callback(one.close)
        seeds = (one.gossip_address,)
        plain = Node(config_in(tmp_path / "plain", join=seeds))
        await plain.start()
        stack.push_async_callback(plain.close)
        two = Node(config_in(tmp_path / "2", bootstrap_expect=2, join=seeds, gossip_keys=str(keys)))
        await two.start()
        stack.push_async_callback(two.close)
        await one.wait_ready(20)
        await two.wait_ready(20)
        with pytest.raises(TimedOut, match="has not formed yet"):
            await plain.wait_ready(0)


async def test_a_node_does_not_start_without_its_gossip_key_file(
    tmp_path: Path,
) -> None:
    directory = tmp_path / "data"
    with pytest.raises(ConfigError, match="gossip key file"):
        await Node(config_in(directory, gossip_keys=str(tmp_path / "keys.json"))).start()
    assert not directory.exists()


async def test_three_nodes_serve_a_topic_after_the_loss_of_one(
    tmp_path: Path,
) -> None:
    async with (
        cluster_of(3, tmp_path) as nodes,
        quorumlog.AsyncClient(*(node.address for node in nodes)) as client,
    ):
        await client.create_topic("t", partitions=3, replicas=3)
        async with client.producer("t") as producer:
            await producer.send_many([b"%d" % number for number in range(1000)])
            await nodes[0].close()
            await producer.send_many([b"%d" % number for number in range(1000, 2000)])
        async with client.consumer("t", start="earliest", follow=False) as consumer:
            values = [record.value async for record in consumer]
        assert sorted(int(value or b"") for value in values) == list(range(2000))


@pytest.mark.long
async def test_a_new_node_joins_and_receives_replicas(tmp_path: Path) -> None:
    async with cluster_of(1, tmp_path) as (first,):
        late = Node(config_in(tmp_path / "late", join=(first.gossip_address,)))
        await late.start()
        try:
            await late.wait_ready(20)
            async with quorumlog.AsyncClient(late.address) as client:
                status = await client.cluster_status()
                assert {node.id for node in status.nodes} == {first.node_id, late.node_id}
                topic = await client.create_topic("t", partitions=2, replicas=2)
                assert {len(partition.replicas) for partition in topic.partitions} == {2}
                async with client.producer("t") as producer:
                    await producer.send_many([b"x"] * 100)
        finally:
            await late.close()


@pytest.mark.long
async def test_a_node_that_expects_1_joins_the_cluster_of_its_seeds(tmp_path: Path) -> None:
    """Even if its id is smaller, and its own address is among its seeds."""
    async with cluster_of(1, tmp_path) as (first,):
        own = free_address()
        joins = (own, first.gossip_address)
        config = config_in(tmp_path / "late", gossip=own, join=joins, bootstrap_expect=1)
        async with Node(config) as late:
            assert late._broker.cluster_status().cluster_id == (
                first._broker.cluster_status().cluster_id
            )


@pytest.mark.long
async def test_a_node_that_expects_1_and_is_its_only_seed_forms_a_cluster(tmp_path: Path) -> None:
    own = free_address()
    async with Node(config_in(tmp_path, gossip=own, join=(own,), bootstrap_expect=1)) as node:
        assert node._broker.cluster_status().cluster_id


@pytest.mark.parametrize("gossip_advertise", ["", "127.0.0.2:0"])
async def test_a_node_that_listens_on_all_interfaces_uses_its_advertised_address(
    tmp_path: Path, gossip_advertise: str
) -> None:
    settings = {"listen": "0.0.0.0:0", "advertise": "127.0.0.1:0", "gossip": "0.0.0.0:0"}
    async with Node(config_in(tmp_path, **settings, gossip_advertise=gossip_advertise)) as node:
        host, _, port = node.address.rpartition(":")
        assert host == "127.0.0.1"
        assert port != "0"
        [member] = node._broker.cluster_status().members
        assert member.address == (gossip_advertise or node.address).rpartition(":")[0]
        assert member.port == int(node.gossip_address.rpartition(":")[2])


@pytest.mark.long
async def test_a_node_with_its_own_address_as_seed_forms_a_cluster(
    tmp_path: Path,
) -> None:
    """Other processes use another port."""
    gossip = free_address()
    config = config_in(tmp_path, gossip=gossip, gossip_advertise="127.0.0.2:17946", join=(gossip,))
    async with Node(replace(config, bootstrap_expect=1)) as node:
        await node.wait_ready(20)


@pytest.mark.slow
async def test_a_node_is_found_at_its_new_address(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path) as nodes:
        await nodes[2].close()
        again = Node(config_in(tmp_path / "2", join=(nodes[0].gossip_address,)))
        await again.start()
        try:
            assert again.address != nodes[2].address
            await again.wait_ready(20)

            async def known() -> bool:
                node = nodes[0]._broker.metadata.node(again.node_id)
                return node is not None and node.address == again.address

            await until(known)
            async with quorumlog.AsyncClient(nodes[0].address) as client:
                await client.create_topic("t", partitions=3, replicas=3)
                async with client.producer("t") as producer:
                    await producer.send_many([b"x"] * 300)
        finally:
            await again.close()


@pytest.mark.long
async def test_a_restarted_node_is_ready_if_the_metadata_has_not_changed(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path) as nodes:
        follower = next(node for node in nodes if not node._host.replicas[METADATA_GROUP].serving)
        number = nodes.index(follower)
        await follower.close()
        again = Node(
            config_in(
                tmp_path / str(number),
                listen=follower.address,
                gossip=follower.gossip_address,
                join=tuple(node.gossip_address for node in nodes if node is not follower),
            )
        )
        await again.start()
        try:
            await again.wait_ready(20)
        finally:
            await again.close()


@pytest.mark.long
async def test_a_port_in_use_is_an_error_that_releases_everything(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async with Node(config_in(tmp_path / "a")) as node:
        with pytest.raises(AddressInUse, match=f"{node.address}.*another process listens there"):
            await Node(config_in(tmp_path / "b", listen=node.address)).start()
        with pytest.raises(AddressInUse, match=r"192.0.2.1:0.*choose an address of this machine"):
            await Node(config_in(tmp_path / "b", listen="192.0.2.1:0")).start()
        with pytest.raises(AddressInUse, match=node.gossip_address):
            await Node(config_in(tmp_path / "b", gossip=node.gossip_address)).start()
        async with Node(config_in(tmp_path / "b")):
            pass
    assert capfd.readouterr() == ("", "")


async def test_two_nodes_cannot_use_the_same_directory(tmp_path: Path) -> None:
    async with Node(config_in(tmp_path)):
        with pytest.raises(LogLocked, match="--data-dir"):
            await Node(config_in(tmp_path)).start()


@pytest.mark.long
async def test_start_and_close_of_a_node_can_be_called_in_any_order(tmp_path: Path) -> None:
    node = Node(config_in(tmp_path))
    with pytest.raises(Closed, match="not started"):
        await node.wait_ready()
    starting = asyncio.create_task(node.start())
    await asyncio.sleep(0)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    async with node:
        await node.start()
        await node.wait_ready()
        assert node.failure is None
        await node.close()
    begun = Node(config_in(tmp_path))
    starting = asyncio.create_task(begun.start())
    await begun.wait_ready()
    await starting
    await begun.close()
    with pytest.raises(Closed, match="create a new one"):
        await node.start()
    waiting = Node(config_in(tmp_path / "waiting", bootstrap_expect=2))
    await waiting.start()
    ready = asyncio.create_task(waiting.wait_ready())
    await asyncio.sleep(0)
    await waiting.close()
    with pytest.raises(Closed):
        await ready


@pytest.mark.slow
async def test_a_copy_of_a_running_node_is_refused(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path) as nodes:
        shutil.copytree(tmp_path / "1", tmp_path / "copy")
        copy = Node(config_in(tmp_path / "copy", join=(nodes[0].gossip_address,)))
        await copy.start()
        with pytest.raises(DuplicateNode, match="node id"):
            await copy.wait_ready(20)
        await copy.close()
        async with quorumlog.AsyncClient(nodes[0].address) as client:
            await client.create_topic("t", partitions=3, replicas=3)


@pytest.mark.slow
async def test_a_node_of_another_cluster_is_refused(tmp_path: Path) -> None:
    async with cluster_of(1, tmp_path / "one"), cluster_of(1, tmp_path / "two") as (second,):
        pass
    async with cluster_of(1, tmp_path / "two") as (second,):
        alien = Node(config_in(tmp_path / "one" / "0", join=(second.gossip_address,)))
        await alien.start()
        with pytest.raises(
            WrongCluster,
            match=r"start it with --join of its own cluster, or with an empty data directory",
        ):
            await alien.wait_ready(20)
        await alien.close()


async def test_a_node_fails_if_it_cannot_store_its_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(self: DataDirectory, identity: Identity) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(DataDirectory, "save", full)
    node = Node(config_in(tmp_path))
    await node.start()
    with pytest.raises(DiskFull, match="free some space"):
        await node.wait_ready(10)
    await node.close()
