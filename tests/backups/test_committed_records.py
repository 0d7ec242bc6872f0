"""The programs that read the files of a replica know how far it is committed, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from quorumlog._base.runtime.durable_files import replace_file
from quorumlog._base.runtime.system import SystemClock, SystemDisk
from quorumlog.backups.copying import copy_node
from quorumlog.backups.verifying import verify_directory
from quorumlog.embedded.background import Stop
from quorumlog.embedded.following import LogFollower
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.log.inspection.dump import dump
from quorumlog.log.replica.commit_file import (
    KnownCommit,
    commit_path_of,
    encode_commit,
    load_commits,
)
from quorumlog.log.replica.following import follow_log
from quorumlog.log.replica.reader import ReplicaReader, is_single_node
from quorumlog.server.node.identity import Identity, IdentityFile
from quorumlog.server.node.node import Node
from quorumlog.types import RecordData
from sim.disk import SimDisk
from sim.node import SimNode
from support.local_nodes import config_in
from support.moving_cluster import RECORDS, MovingCluster
from support.waiting import until

pytestmark = pytest.mark.long

DATA = "data"
GROUPS = f"{DATA}/groups"
REPLICA = f"{GROUPS}/1"
CLOCK = SystemClock()
SOON_S = 0.5


def run(scenario: Callable[[MovingCluster], Awaitable[None]], *replicas: str) -> None:
    async def begin(cluster: MovingCluster) -> None:
        await cluster.start(*replicas)
        for node in cluster.nodes.values():
            node.host.commits.start()
            node.disk.lock(f"{DATA}/node.lock")
            IdentityFile(node.disk, DATA).save(
                Identity(node.node_id, node.world.cluster_id, lists_groups=True)
            )
        await scenario(cluster)

    MovingCluster(3).run(begin)


def propose(cluster: MovingCluster, node: SimNode, value: bytes) -> "asyncio.Future[object]":
    draft = Draft.of(encode_body([RecordData(value)]), 1, Kind.RECORDS)
    return node.process.context().run(cluster.replica(node, cluster.group).propose, draft)


def follower_of(disk: SimDisk) -> LogFollower[bytes]:
    return LogFollower(follow_log(disk, REPLICA, CLOCK, None), 0.001, Stop())


def new_values(follower: LogFollower[bytes]) -> list[bytes | None]:
    values = [record.value for record in follower.read(RECORDS)]
    assert [record.value for record in follower.read(RECORDS, reverse=True)] == values[::-1]
    assert [record.value for record in follower.read(RECORDS, since=0)] == values
    return values


async def leave_uncommitted(cluster: MovingCluster, leader: SimNode) -> None:
    cluster.isolate(leader, 10)
    await asyncio.sleep(0.001)
    propose(cluster, leader, b"lost").add_done_callback(lambda done: done.exception())
    await asyncio.sleep(SOON_S)
    log = cluster.replica(leader, cluster.group).log
    assert log.durable_index == log.last_index > log.commit_floor


def test_no_program_takes_a_record_for_committed_that_a_failover_replaces():
    async def scenario(cluster: MovingCluster) -> None:
        old = await cluster.led()
        await propose(cluster, old, b"kept")
        await leave_uncommitted(cluster, old)
        disk = old.disk
        with follower_of(disk) as follower:
            assert new_values(follower) == [b"kept"]
            *_, kept, lost = dump(disk, REPLICA, with_journal=True)
            assert (kept.is_committed, lost.is_committed) == (True, False)
            copy_node(disk, DATA, "backup", CLOCK)
            assert ReplicaReader(disk, "backup/groups/1").committed().end_offset == RECORDS + 1

            await cluster.until(lambda: cluster.leader(cluster.group) not in (None, old))
            await propose(cluster, await cluster.led(), b"acknowledged")
            await cluster.until(lambda: follower.end_offset > RECORDS + 1)
            assert new_values(follower) == [b"kept", b"acknowledged"]
        # The earlier backup has only that record more, so it may be replaced.
        copy_node(disk, DATA, "backup", CLOCK)

    run(scenario, "n1", "n2", "n3")


def test_each_replica_shows_the_last_record_of_an_idle_partition_and_then_writes_nothing():
    async def scenario(cluster: MovingCluster) -> None:
        await propose(cluster, await cluster.led(), b"last")
        await asyncio.sleep(SOON_S)
        for node in cluster.nodes.values():
            with follower_of(node.disk) as follower:
                assert new_values(follower) == [b"last"]
            node.disk.remove(commit_path_of(GROUPS))
        await asyncio.sleep(5)
        assert not any(node.disk.exists(commit_path_of(GROUPS)) for node in cluster.nodes.values())

    run(scenario, "n1", "n2", "n3")


def test_an_only_member_shows_records_at_once_until_it_gets_peers():
    async def scenario(cluster: MovingCluster) -> None:
        node = await cluster.led()
        await propose(cluster, node, b"first")
        await asyncio.sleep(SOON_S)
        outdated = node.disk.content(commit_path_of(GROUPS))
        await propose(cluster, node, b"second")
        with follower_of(node.disk) as follower:
            assert new_values(follower) == [b"first", b"second"]
        await cluster.move("n1", "n2", "n3")
        await cluster.until(lambda: len(cluster.partition.replicas) == 3)
        await asyncio.sleep(SOON_S)
        assert await cluster.led() is node
        await leave_uncommitted(cluster, node)
        replace_file(node.disk, commit_path_of(GROUPS), outdated)
        with follower_of(node.disk) as follower:
            assert new_values(follower) == [b"first", b"second"]

    run(scenario, "n1")


def test_a_first_node_that_has_got_peers_is_no_single_node(tmp_path):
    def is_single(name: str) -> bool:
        return is_single_node(SystemDisk(), str(tmp_path / name / "groups"))

    async def grow() -> None:
        async with Node(config_in(tmp_path / "a")) as first:
            assert is_single("a")
            async with Node(config_in(tmp_path / "b", join=(first.gossip_address,))):
                assert not is_single("b")
                await until(lambda: not is_single("a"))
        assert not is_single("a")

    asyncio.run(grow())
    assert not is_single("missing")


def test_verify_and_backup_raise_no_alarm_at_any_moment_of_a_move():
    async def scenario(cluster: MovingCluster) -> None:
        seen: dict[str, int] = {}

        def check() -> None:
            for name, node in cluster.nodes.items():
                if seen.get(name) == node.disk.changes:
                    continue
                copied = copy_node(node.disk, DATA, "backup", CLOCK)
                assert not copied.skipped
                reports = verify_directory(node.disk, DATA, CLOCK, sleep=lambda _: None)
                assert all(report.is_clean for report in reports), reports
                seen[name] = node.disk.changes

        cluster.after_turn = check
        for wanted in ("n2", "n1"):
            await cluster.move(wanted)
            await cluster.until_whole()

    run(scenario, "n1")


def test_a_torn_entry_of_the_commit_file_is_ignored():
    disk = SimDisk(Random(1))
    entries = [KnownCommit(group, 5, 2, is_alone=False) for group in (1, 2)]
    disk.make_directory(DATA)
    replace_file(disk, commit_path_of(GROUPS), b"".join(encode_commit(*each) for each in entries))
    disk.flip_bit(commit_path_of(GROUPS), 14, 0)
    assert load_commits(disk, GROUPS) == entries[1:]
