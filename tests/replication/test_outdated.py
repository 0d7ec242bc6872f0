"""A replica's files are put back from the time when it was the only voter."""

import asyncio

import pytest

from quorumlog.replication.catch_up.outdated import OutdatedReplica, is_outdated
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import VoteResponse
from quorumlog.replication.quarantine.groups import OneGroup
from quorumlog.replication.quarantine.reconciler import QuarantineReconciler
from sim.raft.single import ME, A, B, append_request, make_leader, vote_request
from support.moving_cluster import MovingCluster, without_checks
from support.replica_cluster import GROUP, Cluster, draft, values_of
from support.virtual_time import simulated
from year.accidents.things import TOP, Directory, part_of


async def grown_with_old_files(cluster: Cluster, *, knows_peers: bool) -> None:
    """Leave the first node stopped, with its old files. The others have a leader."""
    first, *others = cluster.nodes
    alone, files = Members((first,)), Directory(cluster.disks[first], "groups")
    await cluster.open_node(first, members=alone)
    for node in others:
        await cluster.open_node(node, members=Members(()))
    leader = await cluster.leader()
    await leader.propose(draft(b"early"))
    old = await files.read()
    await leader.change_members(Members((first,), tuple(others)))
    await asyncio.sleep(1)
    old = await files.read() if knows_peers else old
    await leader.change_members(Members(tuple(cluster.nodes)))
    await leader.propose(draft(b"late"))
    await asyncio.sleep(1)
    cluster.power_cut(first)
    cluster.wire.cut.add(first)
    await files.replace(TOP, old)
    await cluster.leader()


@pytest.mark.parametrize("knows_peers", [False, True])
@pytest.mark.parametrize("restarts", [1, 2, 5], ids=["same term", "higher term", "much higher"])
@simulated
async def test_the_majority_keeps_working_and_the_outdated_replica_resyncs(knows_peers, restarts):
    cluster = Cluster(3)
    first, *others = cluster.nodes
    await grown_with_old_files(cluster, knows_peers=knows_peers)
    for number in range(restarts):
        if number:
            cluster.power_cut(first)
        await cluster.open_node(first, members=Members((first,)))
        await asyncio.sleep(3)
    outdated = cluster.replicas[first]
    await outdated.propose(draft(b"astray"))

    cluster.wire.cut.clear()
    if not knows_peers:
        outdated.provoke(others)  # as a node does when its metadata names them
    await asyncio.sleep(10)
    assert isinstance(outdated.failure, OutdatedReplica)
    assert "Restart the node" in cluster.hosts[first].inactive()[GROUP]
    assert cluster.disks[first].exists(f"groups/{GROUP}.damaged-1")
    assert [cluster.replicas[node].failure for node in others] == [None, None]
    await (await cluster.leader()).propose(draft(b"next"))

    cluster.power_cut(first)
    await cluster.open_node(first, members=Members((first,)))
    await asyncio.sleep(10)
    assert not cluster.replicas[first].core.recovering
    expected = [bytes(draft(each).body) for each in (b"early", b"late", b"next")]
    assert [values_of(each) for each in cluster.replicas.values()] == [expected] * 3
    await cluster.close()


@simulated
async def test_a_replica_that_steps_down_before_the_leader_reaches_it_is_fenced_too():
    """It has led the same term twice, so its last batch seems to match the leader's log."""
    cluster = Cluster(3)
    first, *others = cluster.nodes
    alone, files = Members((first,)), Directory(cluster.disks[first], "groups")
    await cluster.open_node(first, members=alone)
    await (await cluster.leader()).propose(draft(b"early"))
    cluster.power_cut(first)
    old = await files.read()
    await cluster.open_node(first, members=alone)
    for node in others:
        await cluster.open_node(node, members=Members(()))
    leader = await cluster.leader()
    await leader.propose(draft(b"right"))
    for members in (Members((first,), tuple(others)), Members(tuple(cluster.nodes))):
        await leader.change_members(members)
        await asyncio.sleep(1)
    cluster.power_cut(first)
    cluster.wire.cut.add(first)
    await files.replace(TOP, old)
    term = (await cluster.leader()).core.term
    await cluster.open_node(first, members=alone)
    await asyncio.sleep(3)
    outdated = cluster.replicas[first]
    await outdated.propose(draft(b"wrong"))

    cluster.wire.cut.clear()
    outdated.provoke(others)
    outdated.receive(others[0], VoteResponse(term, granted=False, pre=True))
    await asyncio.sleep(10)
    assert isinstance(outdated.failure, OutdatedReplica), values_of(outdated)
    await cluster.close()


@pytest.mark.parametrize("writes", [1, 4, 9], ids=["shorter", "as long", "longer"])
@simulated
async def test_a_replica_that_has_led_a_term_twice_is_recognised_after_a_restart(writes):
    """The leader reaches it before it elects itself, and the terms of both logs match."""
    cluster = Cluster(3)
    first, *others = cluster.nodes
    alone, files = Members((first,)), Directory(cluster.disks[first], "groups")
    await cluster.open_node(first, members=alone)
    await (await cluster.leader()).propose(draft(b"early"))
    cluster.power_cut(first)
    old = await files.read()
    await cluster.open_node(first, members=alone)
    for node in others:
        await cluster.open_node(node, members=Members(()))
    leader = await cluster.leader()
    await leader.propose(draft(b"right"))
    for members in (Members((first,), tuple(others)), Members(tuple(cluster.nodes))):
        await leader.change_members(members)
        await asyncio.sleep(1)
    cluster.power_cut(first)
    cluster.wire.cut.add(first)
    await files.replace(TOP, old)
    await cluster.open_node(first, members=alone)
    await asyncio.sleep(3)
    for _ in range(writes):
        await cluster.replicas[first].propose(draft(b"wrong"))
    cluster.power_cut(first)

    cluster.wire.cut.clear()
    await cluster.open_node(first, members=alone)
    outdated = cluster.replicas[first]
    await asyncio.sleep(10)
    assert outdated.core.led_term is None
    assert isinstance(outdated.failure, OutdatedReplica)
    kept = part_of(await files.read(), f"{GROUP}.damaged-1")
    assert sum((data or b"").count(b"wrong") for data in kept.values()) == writes
    cluster.power_cut(first)
    await cluster.open_node(first, members=alone)
    await asyncio.sleep(10)
    expected = [bytes(draft(each).body) for each in (b"early", b"right")]
    assert [values_of(each) for each in cluster.replicas.values()] == [expected] * 3

    quarantine = QuarantineReconciler(cluster.hosts[first], OneGroup(), None)
    await quarantine.reconcile()
    kept = b"".join(it or b"" for it in part_of(await files.read(), f"{GROUP}.damaged-1").values())
    assert (kept.count(b"early"), kept.count(b"wrong")) == (0, writes)
    assert [bool(each.reason) for each in quarantine.remains] == [True] * bool(writes)
    await cluster.close()


def test_an_only_voter_follows_a_removed_member_that_it_has_elected():
    core, log = make_leader(members=Members((ME,)))
    core.receive(A, vote_request(2, 1, 1, force=True), 1.0)
    assert not is_outdated(core, log, A, append_request(2, 1, 1))
    assert not is_outdated(core, log, B, append_request(1, 1, 1))
    assert is_outdated(core, log, B, append_request(2, 1, 1))
    assert is_outdated(core, log, A, append_request(3, 1, 1))


@pytest.mark.long
def test_a_node_that_starts_cut_off_learns_from_the_metadata_that_its_partition_has_grown():
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1")
        node, group = cluster.nodes["n1"], cluster.group
        files = Directory(node.disk, "data/groups")
        cluster.crash(node)
        await cluster.until(lambda: not node.up)
        old = part_of(await files.read(), str(group))
        cluster.restart(node)
        await asyncio.sleep(5)
        await cluster.move("n1", "n2", "n3")
        await cluster.until(lambda: len(cluster.partition.replicas) == 3)
        cluster.crash(node)
        await asyncio.sleep(10)
        await files.replace(str(group), {it: old[it] for it in old if it != TOP})
        cluster.isolate(node, 8)
        cluster.restart(node)
        await asyncio.sleep(7)
        assert cluster.replica(node, group).serving
        await asyncio.sleep(10)
        assert isinstance(cluster.replica(node, group).failure, OutdatedReplica)
        assert cluster.leader(group) not in (None, node)
        cluster.crash(node)
        await cluster.until(lambda: not node.up)
        cluster.restart(node)
        await asyncio.sleep(10)
        assert not cluster.replica(node, group).core.recovering
        assert cluster.replica(node, group).core.members.voters == ("n1", "n2", "n3")

    without_checks().run(scenario)
