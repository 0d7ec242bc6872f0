"""Complete nodes of a replicated state machine in this process, with gRPC on the loopback interface
and real disks."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
import structlog

from examples.local_cluster import free_address
from quorumlog import Replicated, ReplicatedConfig
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.errors import (
    AddressInUse,
    Closed,
    ConfigError,
    InvalidArgument,
    LogLocked,
    NotLeader,
    Refused,
    TimedOut,
    Unavailable,
)
from quorumlog.server.node.storage import DataDirectory
from support.events import logged
from support.replicated_group import Ledger
from support.waiting import until

_TIMEOUT_S = 20.0


class Nodes:
    """Nodes by name, each with a directory and an address."""

    def __init__(self, directory: Path, names: str) -> None:
        self.directory = directory
        self.peers = {name: free_address() for name in names}
        self.running: dict[str, Replicated] = {}

    def make(self, name: str, **options: object) -> Replicated:
        return Replicated(
            Ledger(),
            node=name,
            peers=self.peers,
            data_dir=str(self.directory / name),
            **options,
        )

    async def start(self, *names: str) -> None:
        for name in names:
            self.running[name] = node = self.make(name)
            await node.start()

    async def ready(self) -> None:
        for node in self.running.values():
            await node.wait_ready(_TIMEOUT_S)

    async def stop(self, *names: str) -> None:
        for name in names or tuple(self.running):
            await self.running.pop(name).close()

    async def leader(self) -> Replicated:
        async with asyncio.timeout(_TIMEOUT_S):
            while True:
                for node in self.running.values():
                    if node.is_leader:
                        return node
                await asyncio.sleep(0.01)

    async def follower(self) -> Replicated:
        leader = await self.leader()
        return next(node for node in self.running.values() if node is not leader)

    async def lines(self, name: str) -> list[str]:
        node = self.running[name]
        await node.read(timeout_s=_TIMEOUT_S)
        machine = node.machine
        assert isinstance(machine, Ledger)
        return machine.lines


@pytest_asyncio.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    nodes = Nodes(tmp_path, "abc")
    await nodes.start("a", "b", "c")
    await nodes.ready()
    yield nodes
    await nodes.stop()


@pytest.mark.long
async def test_commands_survive_the_leader_and_a_restart_of_all(nodes: Nodes) -> None:
    for name in nodes.peers:
        await nodes.running[name].propose(name.encode(), request_id=name)
    with pytest.raises(Refused):
        await (await nodes.follower()).propose(b"no")
    leader = await nodes.leader()
    await nodes.stop(leader.node)
    follower = await nodes.follower()
    assert await follower.propose(b"a", request_id="a") == b"1"
    assert await follower.propose(b"d") == b"4"
    await nodes.stop()
    with pytest.raises(Closed):
        await follower.propose(b"e")
    await nodes.start(*nodes.peers)
    for name in nodes.peers:
        assert await nodes.lines(name) == ["a", "b", "c", "d"]


@pytest.mark.long
async def test_a_node_that_lost_its_disk_is_no_member_until_it_is_admitted(nodes: Nodes) -> None:
    await nodes.running["a"].propose(b"x")
    lost = (await nodes.follower()).node
    await nodes.stop(lost)
    shutil.rmtree(nodes.directory / lost)
    leader = await nodes.leader()
    before = leader._host.replicas[1].core.members.voters
    # It may still be starting.
    admitting = asyncio.create_task(leader.admit(lost, timeout_s=_TIMEOUT_S))
    await nodes.start(lost)
    await admitting
    follower = nodes.running[lost]
    after = leader._host.replicas[1].core.members.voters
    assert leader.voters == ("a", "b", "c")
    assert len(set(before) & set(after)) == 2
    assert await nodes.lines(lost) == ["x"]
    # The three new nodes have a majority, so an old one can be removed.
    await nodes.stop(next(n for n in nodes.running if n not in (lost, leader.node)))
    assert await follower.propose(b"y") == b"2"


@pytest.mark.long
async def test_a_quarantined_log_is_deleted_after_the_resync(nodes: Nodes) -> None:
    await nodes.running["a"].propose(b"x")
    name = (await nodes.follower()).node
    assert await nodes.lines(name) == ["x"]
    await nodes.stop(name)
    (nodes.directory / name / "groups/1/hard-state").unlink()
    with logged("quarantine_cleared") as events:
        await nodes.start(name)
        await until(lambda: not events.empty(), _TIMEOUT_S)
    assert not list((nodes.directory / name).glob("groups/*.damaged-*"))
    assert await nodes.lines(name) == ["x"]


@pytest.mark.long
async def test_a_new_node_is_admitted_and_an_old_one_removed(nodes: Nodes) -> None:
    await nodes.running["a"].propose(b"x")
    nodes.peers["d"] = free_address()
    for name in "abc":
        await nodes.stop(name)
        await nodes.start(name)
        await nodes.running[name].wait_ready(_TIMEOUT_S)
    await nodes.start("d")
    leader = await nodes.leader()
    await leader.admit("d", timeout_s=_TIMEOUT_S)
    assert leader.voters == ("a", "b", "c", "d")
    assert await nodes.lines("d") == ["x"]
    await leader.remove(leader.node, timeout_s=_TIMEOUT_S)
    await nodes.stop(leader.node)
    successor = await nodes.leader()
    assert len(successor.voters) == 3
    with pytest.raises(InvalidArgument):
        await successor.remove(leader.node)


@pytest.mark.long
async def test_a_leadership_is_transferred_to_the_named_node(nodes: Nodes) -> None:
    leader, follower = await nodes.leader(), await nodes.follower()
    for change in (follower.transfer, follower.admit):
        with pytest.raises(NotLeader) as refusal:
            await change(leader.node)
        assert refusal.value.leader == nodes.peers[leader.node]
    with pytest.raises(InvalidArgument, match="'typo' is not in `peers`"):
        await leader.admit("typo")
    await leader.transfer(follower.node)
    assert leader.leader == follower.node
    with pytest.raises(NotLeader) as refusal:
        await leader.propose(b"x", forward=False)
    assert refusal.value.leader == nodes.peers[follower.node]


@pytest.mark.long
async def test_an_unreachable_node_transfers_its_leadership(nodes: Nodes) -> None:
    """It listens at another port than the others know, and is connected because it opens the
    streams."""
    wrong = min(nodes.running, key=lambda name: nodes.running[name].node)
    await nodes.stop(wrong)
    nodes.running[wrong] = node = nodes.make(wrong, listen=free_address())
    with structlog.testing.capture_logs() as logs:
        await node.start()
        await node.wait_ready(_TIMEOUT_S)
        leader = await nodes.leader()
        if leader is not node:
            await leader.transfer(wrong)
        async with asyncio.timeout(_TIMEOUT_S):
            while "not_reachable" not in {line["event"] for line in logs}:
                await asyncio.sleep(0.05)
            while (await nodes.leader()) is node:
                await asyncio.sleep(0.05)
    for name in nodes.peers:
        await nodes.running[name].propose(name.encode())
    errors = [line["error"] for line in logs if line["event"] == "not_reachable"]
    assert all(nodes.peers[wrong] in error for error in errors)


async def test_one_node_is_a_group_by_itself(tmp_path: Path) -> None:
    peers = {"only": free_address()}
    directory = str(tmp_path)
    config = ReplicatedConfig(election_timeout_s=0.1, heartbeat_s=0.02)
    for expected in (b"1", b"2"):
        async with Replicated(
            Ledger(), node="only", peers=peers, data_dir=directory, config=config
        ) as group:
            assert await group.propose(b"x") == expected
            assert (group.leader, group.voters, group.failure) == ("only", ("only",), None)


async def test_a_relative_data_dir_names_the_same_directory_after_chdir(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Write more than one file of the log, because the first one is open already."""
    for name in ("here", "there"):
        (tmp_path / name).mkdir()
    peers = {"only": free_address()}
    config = ReplicatedConfig(election_timeout_s=0.1, heartbeat_s=0.02, snapshot_bytes=1 << 16)
    monkeypatch.chdir(tmp_path / "here")
    group = Replicated(Ledger(), node="only", peers=peers, data_dir=Path("data"), config=config)
    monkeypatch.chdir(tmp_path / "there")
    async with group:
        for number in range(1, 9):
            assert await group.propose(b"x" * 20_000) == b"%d" % number
    assert list((tmp_path / "there").iterdir()) == []
    absolute = tmp_path / "here" / "data"
    async with Replicated(
        Ledger(), node="only", peers=peers, data_dir=absolute, config=config
    ) as again:
        assert await again.propose(b"x") == b"9"


async def test_a_group_does_not_form_until_all_nodes_are_up(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path, "abc")
    await nodes.start("a", "b")
    with pytest.raises(Unavailable, match="has not formed"):
        await nodes.running["a"].propose(b"x", timeout_s=0.5)
    with pytest.raises(TimedOut, match="has not formed"):
        await nodes.running["a"].wait_ready(0)
    assert nodes.running["a"].voters == ()
    await nodes.stop()


@pytest.mark.long
async def test_the_directory_of_another_node_is_refused(nodes: Nodes, tmp_path: Path) -> None:
    with pytest.raises(LogLocked):
        await nodes.make("a", listen=free_address()).start()
    await nodes.stop("a")
    wrong = Replicated(Ledger(), node="b", peers=nodes.peers, data_dir=str(nodes.directory / "a"))
    with pytest.raises(ConfigError, match="belongs to node 'a', not 'b'"):
        await wrong.start()
    elsewhere = Replicated(
        Ledger(),
        node="a",
        peers=nodes.peers,
        data_dir=str(tmp_path / "new"),
        listen=nodes.peers["b"],
    )
    with pytest.raises(AddressInUse):
        await elsewhere.start()
    # Everything was released, including the directory.
    await nodes.start("a")
    await nodes.running["a"].wait_ready(_TIMEOUT_S)


async def test_the_directory_of_a_cluster_node_is_refused(tmp_path: Path) -> None:
    DataDirectory.open(SystemDisk(), str(tmp_path)).release()
    group = Replicated(Ledger(), node="a", peers={"a": free_address()}, data_dir=tmp_path)
    with pytest.raises(ConfigError, match="belongs to a node of `quorumlog serve`, not 'a'"):
        await group.start()


@pytest.mark.long
async def test_start_and_close_of_a_group_can_be_called_in_any_order(tmp_path: Path) -> None:
    def make() -> Replicated:
        return Replicated(Ledger(), node="a", peers=peers, data_dir=tmp_path)

    peers = {"a": free_address()}
    group = make()
    assert (group.leader, group.is_leader, group.voters, group.failure) == (None, False, (), None)
    for call in (group.propose(b"x"), group.read(), group.wait_ready(), group.admit("a")):
        with pytest.raises(Closed, match="not started"):
            await call
    starting = asyncio.create_task(group.start())
    await asyncio.sleep(0)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    async with group:
        await group.start()
        assert await group.propose(b"x") == b"1"
        await group.close()
    with pytest.raises(Closed, match="create a new one"):
        await group.start()
    async with make() as group:
        assert await group.propose(b"x") == b"2"
