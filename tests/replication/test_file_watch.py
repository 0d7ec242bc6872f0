"""Files are deleted or replaced under a running host."""

import pytest

from quorumlog.errors import LogFenced
from quorumlog.log.hard_state import read_hard_state
from quorumlog.log.segments.paths import segment_name
from quorumlog.replication.file_watch import INTERVAL_S
from sim.corruption import copy_directory
from support.journal_nodes import PATHS, Node, three_nodes
from support.replica_cluster import values_of
from support.virtual_time import simulated
from support.waiting import until

REPLICA = f"{PATHS.groups}/1"
SEGMENT = f"{REPLICA}/{segment_name(1)}"


async def watch(node: Node) -> None:
    async def start() -> None:
        node.host.file_watch.start()

    await node.run(start())


async def only_node() -> Node:
    node = Node()
    await node.start()
    await watch(node)
    await node.write_together()
    return node


@simulated
async def test_a_node_that_works_rolls_and_drops_its_journal_has_no_findings():
    node = await only_node()
    for _ in range(12):
        await node.write()
        node.replica(1).log.roll()
        await node.wait(INTERVAL_S / 2)
    await node.wait(30)
    assert not node.has_journal
    assert (node.host.counts.corruptions, node.host.inactive()) == (0, {})


@pytest.mark.parametrize(
    "path", [SEGMENT, f"{REPLICA}/hard-state", f"{PATHS.journal}/{segment_name(1)}", PATHS.journal]
)
@simulated
async def test_an_only_copy_heals_and_reports_a_deleted_file(path):
    node = await only_node()
    (node.disk.remove_directory if path == PATHS.journal else node.disk.remove)(path)
    await node.wait(INTERVAL_S + 1)
    assert (node.host.counts.corruptions, node.host.inactive()) == (1, {})
    await node.write()
    node.crash()
    await node.start()
    node.check_complete()


@simulated
async def test_a_deleted_journal_takes_no_more_rounds():
    node = await only_node()
    node.disk.remove_directory(PATHS.journal)
    await node.wait(1)
    await node.write()
    await node.wait(0.5)
    node.crash()
    await node.start()
    node.check_complete()


@simulated
async def test_an_only_copy_without_its_directory_is_fenced():
    node = await only_node()
    node.disk.remove_directory(REPLICA)
    await node.wait(INTERVAL_S + 1)
    assert SEGMENT in node.host.inactive()[1]
    with pytest.raises(LogFenced):
        await node.write([1])
    await node.write([2, 3])


@simulated
async def test_no_repair_is_advised_for_a_directory_that_is_gone():
    node = await only_node()
    node.disk.remove_directory(PATHS.groups)
    await node.wait(INTERVAL_S + 1)
    assert [("put it back" in reason) for reason in node.host.inactive().values()] == [True] * 3


@simulated
async def test_a_missing_sealed_segment_of_an_only_copy_is_reported_once():
    node = await only_node()
    node.replica(1).log.roll()
    await node.write()
    node.disk.remove(SEGMENT)
    await node.wait(3 * INTERVAL_S)
    assert (node.host.counts.corruptions, node.host.inactive()) == (1, {})


@pytest.mark.parametrize("accident", ["sealed segment", "directory", "older copy"])
@simulated
async def test_a_replica_with_peers_gets_its_records_again(accident):
    leader, follower, _ = await three_nodes()
    await watch(follower)
    await leader.write()
    copy_directory(follower.disk, REPLICA, follower.disk, "older")
    before = follower.replica(1)
    before.log.roll()
    await leader.write()
    await leader.wait(0.1)
    if accident == "sealed segment":
        follower.disk.remove(SEGMENT)
    else:
        follower.disk.remove_directory(REPLICA)
    if accident == "older copy":
        follower.disk.rename("older", REPLICA)
    await follower.wait(INTERVAL_S + 1)
    await until(lambda: not follower.replica(1).core.recovering)
    assert follower.replica(1) is not before
    assert values_of(follower.replica(1)) == leader.acknowledged[1]
    if accident == "older copy":
        # Its term and vote may be older too.
        assert read_hard_state(follower.disk, f"{REPLICA}/hard-state")[0].term > before.core.term


@pytest.mark.parametrize("is_replaced", [False, True])
@simulated
async def test_a_node_without_its_directory_stops_all_replicas_and_writes_nothing(is_replaced):
    leader, follower, _ = await three_nodes()
    await watch(follower)
    for _ in range(3):
        await leader.write()
    disk = follower.disk
    for path in (PATHS.groups, PATHS.journal):
        disk.rename(path, f"moved-{path}")
        if is_replaced:
            copy_directory(disk, f"moved-{path}", disk, path)
    before = disk.copy()
    await follower.wait(60)
    reasons = follower.host.inactive()
    assert sorted(reasons) == follower.groups
    assert all("put it back" in reason for reason in reasons.values())
    for path in (PATHS.groups, PATHS.journal):
        assert disk.image(path) == before.image(path) if is_replaced else not disk.exists(path)
    await leader.write()
