"""Complete nodes in this process: which of their streams move to TCP."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from examples.local_cluster import free_address
from quorumlog import AsyncClient, Replicated, ReplicatedConfig
from quorumlog._shared.net import channels
from quorumlog.client.grpc_transport import SWITCH_AFTER_RESPONSES
from quorumlog.errors import AddressInUse
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.node import Node
from quorumlog.testing.ports import reserve_port, text_of
from support.replicated_group import Ledger
from support.waiting import until

Logs = list[dict[str, Any]]


@pytest.fixture
def logs() -> Iterator[Logs]:
    with capture_logs() as logs:
        yield logs


def count(logs: Logs, event: str) -> int:
    return sum(each["event"] == event for each in logs)


def node_in(directory: Path, **settings: Any) -> Node:
    addresses = {"listen": "127.0.0.1:0", "gossip": "127.0.0.1:0"}
    quick = {"election_timeout_ms": 100, "heartbeat_ms": 20}
    return Node(NodeConfig(data_dir=str(directory), **addresses | quick | settings))


@asynccontextmanager
async def pair_in(directory: Path) -> AsyncIterator[AsyncClient]:
    """Start two nodes, and return a client of them."""
    async with (
        node_in(directory / "1") as first,
        node_in(directory / "2", join=(first.gossip_address,)),
        AsyncClient(first.address) as client,
    ):
        yield client


@pytest.mark.long
async def test_the_streams_of_nodes_producers_and_tables_switch(tmp_path: Path, logs: Logs) -> None:
    async with pair_in(tmp_path) as client:
        await until(lambda: count(logs, "peer_stream_switched") >= 2)
        await client.create_topic("t", partitions=1, replicas=2)
        await client.create_topic("settings", replicas=2, config={"table": True})
        table = client.table("settings")
        async with client.producer("t") as producer:
            for use in (
                lambda: producer.send(b"v"),
                lambda: table.put("key", b"v"),
                lambda: table.get("key"),
            ):
                logs.clear()

                async def has_switched(use: Any = use) -> int:
                    await use()
                    return count(logs, "stream_switched")

                await until(has_switched)
                assert await use()


async def test_the_stream_of_consumers_at_the_end_switches(
    tmp_path: Path, logs: Logs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.client.consuming.tail._EMPTY_REQUESTS_S", (0.0, 0.0))
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        await client.create_topic("t", partitions=1)
        async with client.producer("t") as producer, client.consumer("t") as consumer:

            async def count_switches() -> int:
                sent = await producer.send(b"v")
                assert (await anext(consumer)).offset == sent.offset
                return count(logs, "stream_switched")

            async with asyncio.timeout(30):
                while await count_switches() < 2:
                    pass
            assert await count_switches() == 2


@pytest.mark.parametrize("reason", ["disabled", "mapped"])
async def test_a_node_without_a_stream_port_makes_no_offer(
    tmp_path: Path, logs: Logs, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    settings: dict[str, Any] = {"stream_port": 0}
    if reason == "mapped":
        settings = {"listen": free_address(), "advertise": free_address()}
        monkeypatch.setitem(channels.routes, settings["advertise"], settings["listen"])
    offers = []
    monkeypatch.setattr(
        "quorumlog._shared.net.tcp_streams.switching.SwitchingStream.connect",
        lambda stream, offered, *unused: offers.append(offered),
    )
    async with node_in(tmp_path, **settings) as node, AsyncClient(node.address) as client:
        await client.create_topic("t", partitions=1)
        async with client.producer("t") as producer:
            for _ in range(2 * SWITCH_AFTER_RESPONSES):
                await producer.send(b"v")
    assert offers == [""]


async def test_a_node_does_not_start_if_its_stream_port_is_taken(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(AddressInUse, match=f"stream port {port} .* another process"):
            await node_in(tmp_path, stream_port=port).start()
    async with node_in(tmp_path, stream_port=port):
        pass


@pytest.mark.long
@pytest.mark.parametrize("is_reachable", [True, False])
async def test_replicated_nodes_switch_if_they_reach_the_port(
    tmp_path: Path, logs: Logs, monkeypatch: pytest.MonkeyPatch, is_reachable: bool
) -> None:
    peers = {name: free_address() for name in "ab"}
    async with AsyncExitStack() as stack:
        closed = text_of(stack.enter_context(reserve_port()).getsockname())
        nodes = []
        for name in peers:
            address = stack.enter_context(reserve_port()).getsockname()
            if not is_reachable:
                monkeypatch.setitem(channels.routes, text_of(address), closed)
            config = ReplicatedConfig(
                election_timeout_s=0.1, heartbeat_s=0.02, stream_port=address[1]
            )
            node = Replicated(
                Ledger(), node=name, peers=peers, data_dir=tmp_path / name, config=config
            )
            await node.start()
            stack.push_async_callback(node.close)
            nodes.append(node)
        event = "peer_stream_switched" if is_reachable else "stream_port_unreachable"
        await until(lambda: count(logs, event) > is_reachable)
        for node in nodes:
            await node.wait_ready(20)
        await nodes[0].propose(b"1")
        assert bool(count(logs, "peer_stream_switched")) == is_reachable
