"""Replication streams between real gRPC servers on loopback."""

import asyncio
import random
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import grpc
import pytest

from quorumlog.api.peers import streams as peers
from quorumlog.api.peers.frames import join_frame, split_frame
from quorumlog.api.peers.link import PeerLink
from quorumlog.api.peers.streams import GrpcPeers
from quorumlog.errors import DuplicateNode, ProtocolError, WrongCluster
from quorumlog.types import NodeId, RaftGroupId
from support.grpc_servers import stop_server
from support.virtual_time import simulated
from support.waiting import until


class Peer:
    """The transport of one node, with its own server."""

    def __init__(self, node_id: str, process_id: str, addresses: dict[str, str]) -> None:
        self.node_id = NodeId(node_id)
        self.received: asyncio.Queue[tuple[NodeId, RaftGroupId, bytes]] = asyncio.Queue()
        self.server = grpc.aio.server()
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.transport = GrpcPeers(
            node_id=self.node_id,
            process_id=process_id,
            address=self.address,
            resolve=addresses.get,
            rng=random.Random(1),
        )
        self.transport.cluster_id = "cluster"
        self.transport.on_message(
            lambda sender, group, payload: self.received.put_nowait((sender, group, bytes(payload)))
        )
        self.server.add_generic_rpc_handlers((self.transport.rpc_handler(),))

    async def close(self) -> None:
        await self.transport.close()
        await stop_server(self.server)


@asynccontextmanager
async def two_peers(says: Mapping[str, str] | None = None) -> AsyncIterator[tuple[Peer, Peer]]:
    """``says`` has the wrong addresses that nodes advertise to the other one."""
    addresses: dict[str, str] = {}
    pair = Peer("a", "process-a", addresses), Peer("b", "process-b", addresses)
    for peer in pair:
        addresses[peer.node_id] = (says or {}).get(peer.node_id, peer.address)
        await peer.server.start()
        peer.transport.set_peers([NodeId("a"), NodeId("b")])
    try:
        yield pair
    finally:
        for peer in pair:
            await peer.close()


async def connected(one: Peer, other: Peer) -> None:
    async with asyncio.timeout(10):
        while not (
            one.transport.connected(other.node_id) and other.transport.connected(one.node_id)
        ):
            await asyncio.sleep(0.01)


async def test_messages_of_any_size_arrive_in_order_in_both_directions() -> None:
    async with two_peers() as (a, b):
        await connected(a, b)
        payloads = [bytes([n % 256]) * size for n, size in enumerate([0, 1, 100, 3_000_000, 5] * 4)]
        for number, payload in enumerate(payloads):
            a.transport.send(b.node_id, RaftGroupId(number), payload)
            b.transport.send(a.node_id, RaftGroupId(number), payload)
        for sender, receiver in ((a, b), (b, a)):
            for number, payload in enumerate(payloads):
                got = await asyncio.wait_for(receiver.received.get(), 10)
                assert got == (sender.node_id, RaftGroupId(number), payload)


async def test_a_broken_stream_is_reconnected() -> None:
    async with two_peers() as (a, b):
        await connected(a, b)
        # The accepting side closes the stream. Only the other one reconnects.
        b.transport._links[a.node_id].disconnect()
        await until(lambda: not a.transport.connected(b.node_id), 10)
        await connected(a, b)
        a.transport.send(b.node_id, RaftGroupId(7), b"again")
        assert await asyncio.wait_for(b.received.get(), 10) == ("a", RaftGroupId(7), b"again")


async def test_only_the_node_that_opened_a_stream_knows_its_address() -> None:
    async with two_peers() as (a, b):
        await connected(a, b)
        assert a.transport._links[b.node_id].address == b.address
        assert b.transport._links[a.node_id].address is None


@simulated
async def test_an_absent_node_is_called_rarely_and_at_once_when_it_returns() -> None:
    calls, absent = [], {"b", "c"}
    transport = GrpcPeers(
        node_id="a", process_id="", address="", resolve=calls.append, rng=random.Random(1)
    )
    transport.is_absent = absent.__contains__
    transport.set_peers("bcd")
    await asyncio.sleep(100)
    calls.clear()
    await asyncio.sleep(60)
    assert (calls.count("b"), calls.count("c")) == (2, 2)
    assert calls.count("d") >= 60
    calls.clear()
    absent.remove("b")
    transport.set_peers("bcd")
    await asyncio.sleep(0.01)
    assert (calls.count("b"), calls.count("c")) == (1, 0)
    await transport.close()


async def test_two_nodes_connect_if_only_the_second_one_can(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The other node's ``advertise`` is wrong, or a firewall blocks one direction."""
    monkeypatch.setattr(peers, "_OTHER_NODE_DIALS_S", 0.1)
    async with two_peers(says={"b": "127.0.0.1:1"}) as (a, b):
        await connected(a, b)
        a.transport.send(b.node_id, RaftGroupId(7), b"there")
        assert await asyncio.wait_for(b.received.get(), 10) == ("a", RaftGroupId(7), b"there")


async def test_two_nodes_that_connect_at_the_same_time_use_one_stream(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peers, "_OTHER_NODE_DIALS_S", 0.0)
    dial, callers, open_calls = GrpcPeers._dial, set(), []

    async def dial_together(self: GrpcPeers, link: PeerLink, address: str) -> None:
        callers.add(self)
        await until(lambda: len(callers) == 2, 10)
        open_calls.append(self)
        try:
            await dial(self, link, address)
        finally:
            open_calls.remove(self)

    monkeypatch.setattr(GrpcPeers, "_dial", dial_together)
    async with two_peers() as (a, b), asyncio.timeout(10):
        for sender, receiver in ((a, b), (b, a)):
            while receiver.received.empty():
                sender.transport.send(receiver.node_id, RaftGroupId(7), b"there")
                await asyncio.sleep(0.01)
        links = a.transport._links[b.node_id], b.transport._links[a.node_id]
        await until(lambda: len(open_calls) == 1 and all(link.connected for link in links), 10)


async def test_a_node_that_is_no_longer_a_peer_is_not_reconnected() -> None:
    async with two_peers() as (a, b):
        await connected(a, b)
        a.transport.set_peers([b.node_id, *(NodeId(f"stranger-{each}") for each in range(50))])
        assert len(a.transport._dials) == 51
        a.transport.set_peers([NodeId("stranger-7")])
        # An existing stream is kept.
        assert a.transport._dials.keys() == {b.node_id, "stranger-7"}
        assert a.transport.connected(b.node_id)


async def test_a_stream_pauses_by_the_delay_of_its_own_peer() -> None:
    asked = []

    def timeout_slack_s(peer: NodeId) -> float:
        asked.append(peer)
        return 0.0

    async with two_peers() as (a, b):
        a.transport.timeout_slack_s = timeout_slack_s
        await connected(a, b)
        for node in (b.node_id, NodeId("c")):
            a.transport.send(node, RaftGroupId(7), b"once")
        async with asyncio.timeout(10):
            await b.received.get()
            while not asked:  # it may arrive before the sender continues
                await asyncio.sleep(0.001)
    assert asked == [b.node_id]


async def test_another_cluster_is_refused() -> None:
    async with two_peers() as (a, b):
        hello = b.transport.hello()
        hello.cluster_id = "other"
        with pytest.raises(WrongCluster, match="belongs to cluster other"):
            a.transport.check(hello)
        assert a.transport.answer(hello).error == "WRONG_CLUSTER"


async def test_a_second_process_with_a_connected_id_is_refused() -> None:
    async with two_peers() as (a, b):
        await connected(a, b)
        b.transport.send(a.node_id, RaftGroupId(1), b"alive")
        await asyncio.wait_for(a.received.get(), 10)
        hello = b.transport.hello()
        a.transport.check(hello)
        hello.process_id = "copy"
        with pytest.raises(DuplicateNode, match="belongs to one node"):
            a.transport.check(hello)


async def test_another_process_with_the_id_of_this_node_is_refused() -> None:
    async with two_peers() as (a, _):
        hello = a.transport.hello()
        hello.process_id = "copy"
        with pytest.raises(DuplicateNode):
            a.transport.check(hello)


async def test_a_full_queue_drops_messages() -> None:
    async with two_peers() as (a, b):
        await connected(a, b)
        link = a.transport._links[b.node_id]
        chunk = bytes(8 * 1024 * 1024)
        for _ in range(20):
            a.transport.send(b.node_id, RaftGroupId(1), chunk)
        assert link.dropped > 0


@pytest.mark.parametrize("cut", range(1, 30))
def test_a_truncated_frame_is_a_protocol_error(cut: int) -> None:
    frame = join_frame([(RaftGroupId(1), b"first"), (RaftGroupId(2), b"x")])
    assert [bytes(payload) for _, payload in split_frame(frame)] == [b"first", b"x"]
    complete = {0, 17, 30}
    if cut not in complete:
        with pytest.raises(ProtocolError):
            list(split_frame(frame[:cut]))
