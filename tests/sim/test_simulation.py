"""Simulations of a whole cluster. A failing seed prints the command that repeats it."""

from collections.abc import Callable
from dataclasses import replace
from itertools import islice
from typing import Any

import pytest

from quorumlog.errors import Corrupt
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.log.segments.segment import DATA_START
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.group_list import GroupList, list_path_of
from quorumlog.types import METADATA_GROUP, RecordData
from sim.determinism import outputs_of
from sim.history import Violation
from sim.holes import stored_segments
from sim.node import DATA_DIRECTORY
from sim.simulation import Simulation, run, swarm_of
from sim.swarm import Swarm
from support.moving_cluster import SETTINGS, TOPIC, MovingCluster
from support.thorough import times

SEEDS = times(5, 30)


def drawn(keep: Callable[[Swarm], bool], count: int) -> list[Swarm]:
    """Return the settings of the first ``count`` seeds that ``keep`` accepts."""
    return list(islice(filter(keep, map(Swarm.drawn, range(1000))), count))


CHURNING = drawn(lambda swarm: swarm.churns, 3)
DELETING = drawn(lambda swarm: swarm.deletes and not swarm.churns, 80)
CRASHING = drawn(lambda swarm: swarm.fsync == "interval" and "crash_at_message" in swarm.faults, 2)
ONCE = {8, *(swarm.seed for swarm in CRASHING)}
"""Seeds that other tests run."""


@pytest.mark.long
@pytest.mark.parametrize("seed", [seed for seed in range(SEEDS) if seed not in ONCE])
def test_the_cluster_keeps_its_guarantees_and_recovers_from_faults(seed: int) -> None:
    swarm = swarm_of(seed)
    result = run(seed)
    if swarm.partitions >= 3 and swarm.fsync == "always":
        assert result.journal_writes


@pytest.mark.parametrize(("seed", "cleanup"), [(1000, "compact"), (1003, "scavenge")])
@pytest.mark.slow
def test_the_replicas_of_a_compacted_topic_agree_after_faults(seed: int, cleanup: str) -> None:
    simulation = Simulation(replace(Swarm.drawn(seed), cleanup=cleanup))
    simulation.run()
    assert any(any(history.compaction) for history in simulation.checker.histories.values())


def test_the_simulator_knows_the_metadata_while_all_nodes_restart() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        nodes = cluster.nodes.values()
        for node in nodes:
            cluster.crash(node)
            cluster.restart(node, 0.1)
        await cluster.until(lambda: not any(node.metadata.has_topic(TOPIC) for node in nodes))
        assert cluster.machines.metadata.has_topic(TOPIC)

    MovingCluster(3).run(scenario)


@pytest.mark.parametrize("obstacle", ["slow disk", "pause"])
def test_a_fault_that_begins_during_a_stop_extends_its_time_limit(obstacle: str) -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        node = cluster.nodes["n2"]
        if obstacle == "pause":
            cluster.loop.call_outside(0.0, node.pause)
            cluster.loop.call_outside(11.0, node.resume)
        else:
            cluster.loop.call_outside(0.0, setattr, node, "flush_s", lambda: 3.0)
        began_s = cluster.loop.time()
        await node.stop()
        assert cluster.loop.time() > began_s + 10.0

    MovingCluster(3).run(scenario)


def test_a_new_node_has_a_complete_list_of_groups_before_its_first_vote() -> None:
    """As a real node has. Otherwise a directory that a fault copies to it means a lost list."""
    simulation = Simulation(Swarm.drawn(0))
    simulation.loop.close()
    for node in simulation.nodes.values():
        assert node.disk.exists(list_path_of(DATA_DIRECTORY))
        assert GroupList(node.disk, DATA_DIRECTORY).is_complete


def test_a_batch_counts_as_durable_on_a_replica_that_fails_right_after_acknowledging_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A follower flushes and responds in one pass, whose later stages can find damage."""

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        leader, damaged, other = cluster.nodes.values()
        cluster.crash(other)
        await cluster.until(lambda: not other.up)
        replica, follower = (cluster.replica(each, cluster.group) for each in (leader, damaged))
        index, persisted = replica.log.last_index + 1, RaftCore.persisted

        def find_damage(core: RaftCore, *arguments: Any) -> None:
            if core is follower.core and follower.log.durable_index == index:
                raise Corrupt("a segment", 0, "a batch", "something else")
            persisted(core, *arguments)

        damaged.was_corrupted = True
        monkeypatch.setattr(RaftCore, "persisted", find_damage)
        draft = Draft.of(encode_body([RecordData(b"last")]), 1, Kind.RECORDS)
        await leader.process.context().run(replica.propose, draft)
        assert isinstance(follower.failure, Corrupt)
        await cluster.until(lambda: len(cluster.checker.history(cluster.group).committed) == index)

    replication = replace(SETTINGS.replication, loop_flush_s=0.001)
    MovingCluster(3, replace(SETTINGS, replication=replication)).run(scenario)


def test_an_unassigned_replica_may_be_deleted_again_unless_its_node_votes() -> None:
    """A leader with old metadata can add the node again, and the next leader removes it."""

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        await cluster.move("n1", "n2", "n4")
        await cluster.until_whole()
        left, group = cluster.checker._metadata.left, cluster.group
        await cluster.until(lambda: group not in cluster.nodes["n3"].host.replicas)
        left("n3", group)
        assert left("n3", group)
        assert not left("n2", group)
        committed = cluster.checker.history(group).committed
        learning, joint, _ = [each for each in committed if each.header.kind is Kind.CONFIG]
        left("n4", group)  # uses up the deletion from before its assignment
        for config, node in ((joint, "n3"), (learning, "n4")):
            committed.append(config)
            assert not left(node, group)
            committed.pop()

    MovingCluster(4).run(scenario)


def test_the_checkers_read_past_a_hole_only_if_a_fault_has_made_it() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        node = cluster.nodes["n3"]
        await cluster.until_whole()
        log = cluster.replica(node, METADATA_GROUP).log
        await cluster.until(lambda: log.written_index == log.last_index)
        log.maintenance.drop_cache()
        before = list(log.batches(1))
        segment = stored_segments(node.disk, log.directory)[0]
        node.disk.zero(segment.path, DATA_START, before[0].size_bytes + before[1].size_bytes)
        node.holes.remember(log.directory, before[:1])
        with pytest.raises(Violation, match="no fault has touched batch 2"):
            list(node.holes.batches(log, 1))
        node.holes.remember(log.directory, before[1:2])
        assert list(node.holes.batches(log, 1)) == before
        assert not node.host.repairs.is_examining(METADATA_GROUP)

    MovingCluster(3).run(scenario)


def test_seeds_have_all_kinds_of_settings() -> None:
    swarms = [Swarm.drawn(seed) for seed in range(1000)]
    weak = [swarm for swarm in swarms if swarm.fsync == "interval"]
    assert 100 < len(weak) < 200
    assert not any("power" in swarm.faults for swarm in weak)
    assert 300 < sum(swarm.deletes for swarm in swarms) < 420
    assert 30 < sum(swarm.replaces for swarm in swarms) < 100
    assert 100 < sum(swarm.churns for swarm in swarms) < 200


@pytest.mark.slow
def test_with_fsync_interval_nodes_lose_power_only_at_the_end() -> None:
    killed = 0
    for swarm in CRASHING:
        lines: list[str] = []
        run(swarm.seed, echo=lines.append)
        healed = next(at for at, line in enumerate(lines) if "heals everything" in line)
        killed += sum("is killed" in line for line in lines[:healed])
        assert not any("loses power" in line for line in lines[:healed])
        assert sum("loses power" in line for line in lines[healed:]) >= 3
    assert killed > 0


@pytest.mark.slow
def test_in_some_seeds_records_are_deleted_before_consumers_read_them() -> None:
    """Which seeds do so changes with every change of timing. So this runs as many as it takes."""
    moved = freed = skipped = trimmed = 0
    for swarm in DELETING:
        each = Simulation(swarm)
        each.run()
        starts = [history.starts[-1] for history in each.checker.histories.values()]
        moved += any(start.offset > 0 for start in starts)
        freed += any(start.free_index > 0 for start in starts)
        skipped += each.workload.skipped
        trimmed += sum(
            replica.log.start_index > 1
            for node in each.nodes.values()
            for replica in (node.host.replicas.values() if node.host else ())
        )
        if moved > 3 and freed > 2 and skipped > 0 and trimmed > 10:
            return
    pytest.fail(f"too few deletions: {moved=}, {freed=}, {skipped=}, {trimmed=}")


def test_the_same_seed_gives_the_same_run() -> None:
    first = run(8)
    assert run(8) == first
    assert run(6).digest != first.digest


@pytest.mark.slow
def test_a_run_does_not_depend_on_hashes_or_addresses() -> None:
    # Together, these seeds contain all faults and all kinds of clients.
    seeds = (5, 13, 31, 39)[: times(1, 4)]
    code = f"from sim.simulation import run; print([run(seed).digest for seed in {seeds}])"
    assert len(outputs_of(code)) == 1


@pytest.mark.slow
def test_in_some_seeds_failed_nodes_are_replaced() -> None:
    for swarm in drawn(lambda swarm: swarm.replaces, 20):
        lines: list[str] = []
        Simulation(swarm, lines.append).run()
        if any("failed_replica_replaced" in line for line in lines):
            return
    pytest.fail("no replica was replaced")


@pytest.mark.slow
def test_in_some_seeds_nodes_join_and_are_removed() -> None:
    runs = [Simulation(swarm) for swarm in CHURNING]
    for each in runs:
        each.run()
    nodes = [node for each in runs for node in each.nodes.values()]
    removed = [node for node in nodes if node.removed]
    assert [node.node_id for node in removed if node.up] == []
    assert {node.node_id for node in removed} == {n for each in runs for n in each.churn.removed}
    assert sum(len(each.churn.joined) for each in runs) > 5
    assert any(node.destroyed for node in removed)
    assert any(not node.destroyed for node in removed)
    taken_over = [
        replica
        for each in runs
        for name in each.churn.joined
        if not each.nodes[name].removed and (host := each.nodes[name].host) is not None
        for replica in host.replicas.values()
        if replica.core.members.voters
    ]
    assert len(taken_over) > 5
