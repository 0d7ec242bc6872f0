"""A node that starts without its data at the address of a member does not serve a second cluster,
and no stray node stops an established one."""

import asyncio
import re
import subprocess
from contextlib import AsyncExitStack
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

import quorumlog
from examples.local_cluster import free_address
from quorumlog._base.ports import Member, MemberState
from quorumlog._base.runtime.system import SystemDisk
from quorumlog._shared.net.peer_calls import Introduction
from quorumlog.backups import back_up_node, restore_node
from quorumlog.cli.main import run
from quorumlog.errors import Unavailable, WrongCluster
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.joining import claims
from quorumlog.server.node.joining.claims import Claim, Standing, check_not_claimed, save_claim
from quorumlog.server.node.joining.other_clusters import MAX_SUSPECTS, OtherClusters
from quorumlog.server.node.node import Node
from support.local_nodes import config_in
from support.virtual_time import simulated

NEW = Standing(age_s=1, is_unused=True, is_alone=True)
ESTABLISHED = Standing(age_s=86_400, is_unused=False, is_alone=True)


@pytest.mark.parametrize(
    ("standing", "to_a_cluster", "to_a_leftover"),
    [
        (NEW, True, True),
        (replace(NEW, is_alone=False), True, True),
        (replace(NEW, is_unused=False), True, False),
        (replace(NEW, age_s=None), False, False),
        (ESTABLISHED, False, False),
        (replace(ESTABLISHED, age_s=-86_400), False, False),
        (replace(ESTABLISHED, is_unused=True), True, True),
        (replace(ESTABLISHED, is_unused=True, is_alone=False), False, False),
    ],
)
def test_which_nodes_yield(standing, to_a_cluster, to_a_leftover):
    assert standing.yields_to(Claim("old", "b:1", has_leader=True)) == to_a_cluster
    assert standing.yields_to(Claim("old", "b:1")) == to_a_leftover


def test_a_stored_claim_stops_only_the_node_that_has_yielded(tmp_path):
    disk, directory = SystemDisk(), str(tmp_path)
    save_claim(disk, directory, "new", Claim("old", "b:1"))
    with pytest.raises(WrongCluster, match="gossip address of the node at b:1"):
        check_not_claimed(disk, directory, "new", "a:1")
    check_not_claimed(disk, directory, "the member, whose disk was mounted meanwhile", "a:1")
    (tmp_path / claims.CLAIM_NAME).write_text("[")
    check_not_claimed(disk, directory, "new", "a:1")


class OldCluster:
    """The calls to a cluster whose node runs at b:1."""

    def __init__(self):
        self.is_up, self.member_address, self.asked = True, "a:1", []

    async def identify(self, address):
        self.asked.append(address)
        if not self.is_up or address != "b:1":
            raise Unavailable("nobody is there")
        return Introduction("b", "old", address)

    async def call(self, address, method, request, timeout_s):
        member = pb.Node(id="lost", address=self.member_address, standing="active")
        return pb.Metadata(cluster_id="old", nodes=[member], leader="b")


def watcher(old, standing):
    return OtherClusters(
        name="a",
        address="a:1",
        gossip_address="a:2",
        metadata=MetadataState(),
        calls=old,
        standing=lambda: standing,
    )


GOSSIPING = Member("b", "b", 2, MemberState.ALIVE, {"cluster": "old", "rpc": "b:1"})
HELLO = peer_pb2.Hello(cluster_id="old", address="b:1")


@simulated
async def test_a_call_from_before_the_node_had_a_cluster_counts():
    old = OldCluster()
    old.member_address = "another-name-of-a:1"
    others = watcher(old, NEW)
    others.called_by(HELLO)
    assert await others.watch("new") == Claim("old", "b:1", "", "", True, "a:1")


@pytest.mark.parametrize(("callee", "command"), [("lost", "remove lost"), ("", "members")])
@simulated
async def test_the_advice_needs_no_list_of_members(callee, command):
    old = OldCluster()
    old.call = AsyncMock(side_effect=Unavailable("no majority since the start"))
    others = watcher(old, NEW)
    others.called_by(peer_pb2.Hello(cluster_id="old", address="b:1", callee_id=callee))
    error = claims.refusal(await others.watch("new"), "data")
    assert advised(error, "quorumlog") == f"quorumlog cluster {command} --server b:1"


@simulated
async def test_gossip_counts_only_if_that_cluster_lists_the_address():
    old = OldCluster()
    old.member_address = "elsewhere:1"
    others = watcher(old, NEW)
    watching = asyncio.create_task(others.watch("new"))
    others.member_changed(GOSSIPING)
    await asyncio.sleep(60)
    assert not watching.done()
    assert not others.conflicts()
    assert old.asked == ["b:1"]
    old.member_address = "a:1"
    others.member_changed(GOSSIPING)
    assert await watching == Claim("old", "b:1", "b:2", "lost", True, "a:1")


@simulated
async def test_callers_that_no_node_confirms_change_nothing():
    old = OldCluster()
    others = watcher(old, NEW)
    others.called_by(peer_pb2.Hello(cluster_id="invented", address="b:1"))
    others.called_by(peer_pb2.Hello(cluster_id="old", address="not an address"))
    others.called_by(peer_pb2.Hello(cluster_id="new", address="own-node:1"))
    for number in range(100):
        others.called_by(peer_pb2.Hello(cluster_id="old", address=f"nobody:{number}"))
    watching = asyncio.create_task(others.watch("new"))
    await asyncio.sleep(60)
    assert not watching.done()
    assert not others.conflicts()
    assert len(old.asked) == MAX_SUSPECTS - 1
    watching.cancel()


@pytest.mark.parametrize("remedy", [{"is_up": False}, {"member_address": "elsewhere:1"}])
@simulated
async def test_an_established_node_reports_a_claim_while_it_lasts(remedy):
    old = OldCluster()
    others = watcher(old, ESTABLISHED)
    watching = asyncio.create_task(others.watch("new"))
    others.called_by(HELLO)
    await asyncio.sleep(120)
    (conflict,) = others.conflicts()
    assert "`quorumlog cluster remove lost --server b:1`" in conflict.action
    vars(old).update(remedy)
    await asyncio.sleep(2)
    assert not watching.done()
    assert not others.conflicts()
    watching.cancel()


# -- real nodes ------------------------------------------------------------------------------------


class Site:
    """Nodes at fixed addresses. As in the tutorial, a has no seeds, and the others join it."""

    def __init__(self, directory, stack):
        self.directory, self._stack = directory, stack
        self.listen = {name: free_address() for name in "abc"}
        self.gossip = {name: free_address() for name in "abc"}
        self.nodes = {}

    async def start(self, name, folder="", **settings):
        settings = {"join": () if name == "a" else (self.gossip["a"],)} | settings
        addresses = {"listen": self.listen[name], "gossip": self.gossip[name]}
        config = config_in(self.directory / (folder or name), name=name, **addresses, **settings)
        node = self.nodes[name] = Node(replace(config, election_timeout_ms=1000))
        self._stack.push_async_callback(node.close)
        await node.start()
        return node

    async def grow(self):
        for node in [await self.start(name) for name in "abc"]:
            await node.wait_ready(60)
        async with quorumlog.AsyncClient(self.listen["b"]) as client, asyncio.timeout(60):
            await client.create_topic("orders")
            while not (await client.can_stop("a")).can_stop:
                await asyncio.sleep(0.2)

    async def problems(self, name, condition):
        """Return the problems at a node, by name, as soon as ``condition`` holds for them."""
        async with quorumlog.AsyncClient(self.listen[name]) as client:
            for _ in range(120):
                found = {each.name: each for each in (await client.cluster_status()).problems}
                if condition(found):
                    return found
                await asyncio.sleep(0.5)
        raise AssertionError(found)


@pytest.fixture
async def site(tmp_path):
    async with AsyncExitStack() as stack:
        yield Site(tmp_path / "a site", stack)


def advised(text, beginning):
    return next(each for each in re.findall("`(.*?)`", str(text)) if each.startswith(beginning))


async def in_shell(command):
    await asyncio.to_thread(subprocess.run, command, shell=True, check=True)


@pytest.mark.slow
async def test_the_first_node_without_its_data_never_serves_and_its_advice_works(site):
    await site.grow()
    await site.nodes["a"].close()
    node = await site.start("a", "new-disk")
    with pytest.raises(WrongCluster, match="does not serve"):
        await node.wait_ready(60)
    async with quorumlog.AsyncClient(node.address, connect_timeout_s=1) as client:
        with pytest.raises(Unavailable):
            await client.list_topics()
    await node.close()
    with pytest.raises(WrongCluster) as raised:
        await site.start("a", "new-disk")

    # The mount is back.
    await (await site.start("a")).wait_ready(60)
    await site.nodes["a"].close()

    # The disk is lost.
    await in_shell(advised(raised.value, "mkdir"))
    seed = advised(raised.value, "--join").split()[1]
    await (await site.start("a", "new-disk", join=(seed,))).wait_ready(60)
    removal = advised(raised.value, "quorumlog cluster remove").split()[1:]
    assert await asyncio.to_thread(run, removal) == 0
    await site.problems("a", lambda found: not found)


@pytest.mark.slow
async def test_a_new_cluster_can_take_the_address_after_the_old_one_has_stopped(site):
    for node in [await site.start(name) for name in "ab"]:
        await node.wait_ready(60)
    await site.nodes["a"].close()
    node = await site.start("a", "new")
    with pytest.raises(WrongCluster) as raised:
        await node.wait_ready(60)
    await node.close()
    await site.nodes["b"].close()
    await in_shell(advised(raised.value, "rm"))
    await (await site.start("a", "new")).wait_ready(60)


@pytest.mark.slow
async def test_a_node_that_has_yielded_starts_at_another_address(site):
    for node in [await site.start(name) for name in "ab"]:
        await node.wait_ready(60)
    await site.nodes["a"].close()
    node = await site.start("a", "new")
    with pytest.raises(WrongCluster, match="at another address"):
        await node.wait_ready(60)
    await node.close()
    await (await site.start("c", "new", join=())).wait_ready(60)
    assert not (site.directory / "new" / claims.CLAIM_NAME).exists()


@pytest.mark.slow
async def test_old_nodes_neither_stop_an_established_node_nor_are_stopped(site, monkeypatch):
    await site.grow()
    for node in site.nodes.values():
        await node.close()
    monkeypatch.setattr(claims, "NEW_S", 0)
    await (await site.start("a", "new")).wait_ready(60)
    async with quorumlog.AsyncClient(site.listen["a"]) as client:
        await client.create_topic("in-use")
    await site.start("b")
    await site.problems("a", lambda found: "TwoClusters" in found)
    await (await site.start("c")).wait_ready(60)
    found = await site.problems("b", lambda found: "TwoClusters" in found)
    stop = f"Stop the node at {site.listen['a']}, and leave the other nodes as they are"
    assert found["TwoClusters"].action.startswith(stop)

    await site.nodes["a"].close()
    await (await site.start("a", "new")).wait_ready(60)
    assert [node.failure for node in site.nodes.values()] == [None] * 3
    for name in "bc":
        await site.nodes[name].close()
    await site.problems("a", lambda found: not found)


@pytest.mark.slow
async def test_a_restored_node_serves_at_its_old_address_while_old_nodes_run(site):
    await site.grow()
    await site.nodes["a"].close()
    back_up_node(site.directory / "a", site.directory / "backup")
    restore_node([site.directory / "backup"], site.directory / "restored")
    node = await site.start("a", "restored", join=tuple(site.gossip.values()))
    await node.wait_ready(60)
    found = await site.problems("a", lambda found: "TwoClusters" in found)
    assert "stop all nodes of cluster" in found["TwoClusters"].action
    for name in "bc":
        assert site.nodes[name].failure is None
        await site.nodes[name].close()
    await site.problems("a", lambda found: not found)


@pytest.mark.slow
async def test_a_directory_becomes_the_first_node_although_it_has_seeds(site):
    """The tutorial does this, so that the node never forms a cluster of its own."""
    site.directory.mkdir()
    async with quorumlog.connect_async(f"file:{site.directory}/a?exclusive=1") as client:
        await client.create_topic("orders")
    for node in [await site.start("a", join=(site.gossip["b"],)), await site.start("b")]:
        await node.wait_ready(60)
    async with quorumlog.AsyncClient(site.listen["b"]) as client:
        await client.describe_topic("orders")


@pytest.mark.slow
async def test_two_of_three_nodes_without_their_data_wait_for_their_disks(site):
    settings = {"join": tuple(site.gossip.values()), "bootstrap_expect": 3}
    for node in [await site.start(name, **settings) for name in "abc"]:
        await node.wait_ready(60)
    for name in "ab":
        await site.nodes[name].close()
    await site.problems("c", lambda found: "NoMetadataLeader" in found)
    for name in "ab":
        await site.start(name, f"empty-{name}", **settings)
    await asyncio.sleep(3)
    for name in "ab":
        assert not site.nodes[name]._bootstrap.identity.cluster_id
        await site.nodes[name].close()
    for node in [await site.start(name, **settings) for name in "ab"]:
        await node.wait_ready(60)
    await site.problems("c", lambda found: not found)
