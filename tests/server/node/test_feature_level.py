"""The feature level of running nodes: where it begins, how it is raised, and what is stored."""

import asyncio
import errno
import json
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

import quorumlog
from quorumlog import AsyncClient, NodeConfig
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.errors import (
    ConfigError,
    InvariantViolation,
    LogLocked,
    UnsafeChange,
    UnusableDirectory,
)
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.server.admin import cluster as cluster_admin
from quorumlog.server.metadata import level_raise, levels
from quorumlog.server.metadata.levels import OLDEST
from quorumlog.server.node import identity
from quorumlog.server.node.joining.peer_port import NodePeerPort
from quorumlog.server.node.storage import DataDirectory
from support.scrapes import node_in
from support.waiting import until

NEXT = (0, 9)


@pytest.fixture
def next_level(monkeypatch):
    """This release knows one more level, and new clusters still begin below it."""
    known = (*levels.LEVELS, NEXT)
    for module in (levels, level_raise, cluster_admin):
        monkeypatch.setattr(module, "LEVELS", known)
    for module in (cluster_admin, identity):
        monkeypatch.setattr(module, "NEWEST", NEXT)


def identity_of(node):
    with open(f"{node.config.data_dir}/node.json") as file:
        return json.load(file)


def format_of(node):
    return identity_of(node)["format"]


def mark_of(node):
    """The first release that accepts the directory."""
    return tuple(identity_of(node)["level"])


async def start(stack, directory, names):
    nodes = []
    for name in names:
        node = node_in(
            directory / name,
            name=name,
            bootstrap_expect=len(names),
            join=tuple(each.gossip_address for each in nodes),
        )
        nodes.append(await stack.enter_async_context(node))
    for node in nodes:
        await node.wait_ready(60)
    return nodes


@pytest.mark.long
async def test_a_new_cluster_has_the_level_of_its_release_and_so_has_a_node_that_joins(tmp_path):
    async with node_in(tmp_path / "a") as first, AsyncClient(first.address) as client:
        status = await client.cluster_status()
        assert (status.feature_level, status.available_feature_level) == ("0.6", "0.6")
        async with node_in(tmp_path / "b", join=(first.gossip_address,)) as second:
            await until(lambda: second._broker.known_metadata.nodes())
            assert (format_of(first), format_of(second)) == (2, 2)
            assert (mark_of(first), mark_of(second)) == (OLDEST, OLDEST)


@pytest.mark.long
async def test_a_cluster_keeps_its_level_until_it_is_raised(tmp_path, next_level):
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        status = await client.cluster_status()
        assert (status.feature_level, status.available_feature_level) == ("0.6", "0.9")
        assert mark_of(node) == OLDEST
        assert [await client.raise_feature_level() for _ in range(2)] == ["0.9", "0.9"]
        assert mark_of(node) == NEXT
    async with node_in(tmp_path) as node:
        assert node._broker.metadata.level == NEXT


async def test_a_raise_needs_the_release_on_every_node(tmp_path, next_level, monkeypatch):
    monkeypatch.setattr(quorumlog, "__version__", "0.8.0")
    async with node_in(tmp_path, name="a") as node, AsyncClient(node.address) as client:
        assert (await client.cluster_status()).available_feature_level == "0.6"
        with pytest.raises(UnsafeChange, match=r"level 0\.9 needs .* a runs 0\.8\.0"):
            await client.raise_feature_level()
        assert mark_of(node) == OLDEST


@pytest.mark.slow
async def test_a_raise_needs_every_node_and_a_refused_one_leaves_no_trace(tmp_path, next_level):
    async with AsyncExitStack() as stack:
        a, b, c = await start(stack, tmp_path, "abc")
        client = await stack.enter_async_context(AsyncClient(a.address, b.address))
        await c.close()
        with pytest.raises(UnsafeChange, match=r"confirm feature level 0\.9, but c does not"):
            await client.raise_feature_level()
        assert [mark_of(node) for node in (a, b, c)] == [OLDEST] * 3
        assert a._broker.metadata.level == OLDEST
        again = replace(c.config, listen=c.address, gossip=c.gossip_address)
        c = await stack.enter_async_context(quorumlog.Node(again))
        await c.wait_ready(60)
        await until(lambda: is_raised(client))
        assert [mark_of(node) for node in (a, b, c)] == [NEXT] * 3


@pytest.mark.slow
async def test_a_raise_names_a_node_that_is_silent(tmp_path, next_level, monkeypatch):
    monkeypatch.setattr(NodePeerPort, "require_level", lambda *_: asyncio.Event().wait())
    async with AsyncExitStack() as stack:
        a, b = await start(stack, tmp_path, "ab")
        client = await stack.enter_async_context(AsyncClient(a.address))
        with pytest.raises(UnsafeChange, match=r"but [ab] does not \(no response at"):
            await client.raise_feature_level()
        assert [mark_of(node) for node in (a, b)] == [OLDEST] * 2


async def is_raised(client):
    try:
        return await client.raise_feature_level() == "0.9"
    except UnsafeChange:  # the leader has not connected to the restarted node yet
        return False


async def test_a_raise_that_was_interrupted_can_be_repeated(tmp_path, next_level):
    async with node_in(tmp_path) as node:
        await node._bootstrap.require_level(NEXT)
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        assert (await client.cluster_status()).feature_level == "0.6"
        assert await client.raise_feature_level() == "0.9"


async def test_a_node_that_has_missed_the_raise_marks_its_directory(tmp_path, next_level):
    async with node_in(tmp_path) as node:
        await node._controller._proposer.set_first_level(NEXT)
        await until(lambda: mark_of(node) == NEXT)


@pytest.mark.long
async def test_an_unknown_metadata_command_stops_the_node(tmp_path):
    async with node_in(tmp_path) as node:
        with pytest.raises(quorumlog.QuorumlogError):
            await node._controller.replica.propose(Draft.of(b"\xfa\x7f\x00", kind=Kind.COMMAND))
        await until(node.failed.is_set)
        assert type(node.failure) is InvariantViolation
        assert "upgrade quorumlog" in str(node.failure)


def test_a_directory_of_a_higher_level_is_refused_and_not_changed(tmp_path):
    (tmp_path / "node.json").write_text(text := '{"format": 9, "level": [0, 7]}')
    with pytest.raises(UnusableDirectory, match=r"feature level 0\.7.*run release 0\.7 or later"):
        DataDirectory.open(SystemDisk(), str(tmp_path))
    assert (tmp_path / "node.json").read_text() == text


@pytest.mark.parametrize("level", ["0.1", "0.4", "0.5", "new"])
def test_an_unknown_initial_level_is_refused(level):
    with pytest.raises(ConfigError, match=rf"must be 0\.6, not '{level}': remove the setting"):
        NodeConfig(initial_feature_level=level)


def test_a_process_that_has_opened_the_lock_as_a_file_still_excludes_others(tmp_path):
    disk = SystemDisk()
    DataDirectory.open(disk, str(tmp_path)).release()
    held = disk.lock(f"{tmp_path}/node.lock/lock")
    with pytest.raises(LogLocked):
        DataDirectory.open(disk, str(tmp_path))
    held.release()
    DataDirectory.open(disk, str(tmp_path)).release()


def test_a_full_disk_postpones_the_change_of_the_lock(tmp_path):
    class FullDisk(SystemDisk):
        def make_directory(self, path):
            if path.endswith(".new"):
                raise OSError(errno.ENOSPC, "No space left on device")
            super().make_directory(path)

    data = DataDirectory.open(FullDisk(), str(tmp_path))
    with pytest.raises(LogLocked):
        DataDirectory.open(SystemDisk(), str(tmp_path))
    data.release()
    assert (tmp_path / "node.lock").is_file()
    DataDirectory.open(SystemDisk(), str(tmp_path)).release()
    assert (tmp_path / "node.lock").is_dir()
