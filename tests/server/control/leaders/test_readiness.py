"""A replica leads only when it has loaded its table or its key index. In virtual time."""

import asyncio
from functools import partial
from math import inf

import pytest

from quorumlog.errors import StorageError, Unavailable
from quorumlog.eventstore import NewEvent
from quorumlog.log.key_index import index as key_index
from quorumlog.log.key_index.runs import layers
from quorumlog.replication import readiness
from quorumlog.replication.driver import CoreDriver
from quorumlog.server.control.controller import Controller
from quorumlog.server.control.placement.reassignment import ReassignmentReconciler
from sim.mutant import Mutant
from support.coordinators import on_nodes

RECORDS = 300
LONG_S = 4
"""Longer than a preferred leader has to be up, and than a round of loading."""

both_kinds = pytest.mark.parametrize("kind", ["table", "key_index"])


@pytest.fixture(autouse=True)
def small_loads_are_problems(monkeypatch):
    monkeypatch.setattr("quorumlog.api.admin.cluster_status._LEAST_LOAD", RECORDS)


class Grown:
    """The topic ``s``, with more than a small backlog of records."""

    def __init__(self, cluster, client, kind):
        self.cluster, self.client, self.kind = cluster, client, kind

    @classmethod
    async def on(cls, cluster, client, kind, replicas=("n1", "n2", "n3")):
        self = cls(cluster, client, kind)
        await client.create_topic("s", config={kind: True}, assignments=[replicas])
        await self.write()
        await self.until_led_by(replicas[0])
        await asyncio.sleep(1.5)
        return self

    async def write(self):
        if self.kind == "table":
            transaction = self.client.table("s").transaction()
            for number in range(RECORDS):
                transaction.put(f"k{number}", b"v")
            await transaction.commit()
        else:
            events = [(f"k{number}", NewEvent(1, "E")) for number in range(RECORDS)]
            await self.client.event_store("s").append_batch(events)

    @property
    def partition(self):
        return self.cluster.metadata.partition("s", 0)

    @property
    def leader(self):
        node = self.cluster.leader(self.partition.group)
        return node and node.node_id

    def replica(self, name):
        return self.cluster.replica(self.cluster.nodes[name], self.partition.group)

    async def until_led_by(self, *names):
        await self.cluster.until(lambda: self.leader in names)

    async def restart_loading(self, *names):
        """One after the other. They load nothing before :meth:`finish`."""
        for name in names:
            node = self.cluster.nodes[name]
            self.cluster.crash(node)
            await asyncio.sleep(1.5)
            for group in node._key_stores.stored():
                node._key_stores.remove(group)
            node.loading.loading_s = inf
            self.cluster.restart(node)
            await asyncio.sleep(LONG_S)

    def finish(self, name, error=None):
        loading = self.cluster.nodes[name].loading
        loading.loading_s, loading.error = 0, error

    async def problems(self):
        await asyncio.sleep(2.5)
        status = await self.client.cluster_status()
        return [each for each in status.problems if each.name == "ReplicasLoading"]

    async def stoppable(self):
        return [it for it in ("n1", "n2", "n3") if (await self.client.can_stop(it)).can_stop]


@both_kinds
@on_nodes(3)
async def test_the_preferred_leader_returns_when_it_has_loaded(cluster, client, kind):
    grown = await Grown.on(cluster, client, kind)
    await grown.restart_loading("n1")
    leader = grown.replica(grown.leader)
    assert grown.leader != "n1"
    # Even an attempt would hold up the writers, and end the lease.
    assert leader.core.quiesced
    assert not leader.core.leadership._lease_ended
    progress = f"is loading its {kind.replace('_', ' ')}: 0 of 300 offsets are done"
    (problem,) = await grown.problems()
    assert problem.message == f"the replica of s/0 on n1 {progress}"
    (partition,) = (await client.describe_topic("s")).partitions
    assert [each.reason for each in partition.replica_states] == [f"it {progress}", "", ""]
    assert await grown.stoppable() == ["n1"]

    grown.finish("n1")
    await grown.until_led_by("n1")
    assert await grown.problems() == []
    assert await grown.stoppable() == ["n1", "n2", "n3"]


@on_nodes(3)
async def test_a_transfer_waits_for_its_target_or_chooses_a_ready_one(cluster, client):
    grown = await Grown.on(cluster, client, "table")
    await grown.restart_loading("n2")
    with pytest.raises(Unavailable, match="its replica is loading"):
        await client.transfer_leadership("s", 0, "n2")
    assert await client.transfer_leadership("s", 0) == "n3"
    cluster.loop.call_later(2, grown.finish, "n2")
    assert await client.transfer_leadership("s", 0, "n2") == "n2"


@on_nodes(3)
async def test_a_drain_and_a_stop_wait_for_a_ready_successor(cluster, client):
    grown = await Grown.on(cluster, client, "table")
    controller = cluster.nodes["n1"].controller
    await grown.restart_loading("n2")
    assert not controller.awaits_successors()
    assert controller.successor_of(grown.replica("n1")) == "n3"
    await grown.restart_loading("n3")
    assert controller.awaits_successors()
    await client.drain_node("n1")
    await asyncio.sleep(LONG_S)
    assert grown.leader == "n1"
    grown.finish("n3")
    await grown.until_led_by("n3")


@both_kinds
@on_nodes(3)
async def test_a_move_waits_for_the_new_replica(cluster, client, kind):
    grown = await Grown.on(cluster, client, kind, ["n1"])
    cluster.nodes["n2"].loading.loading_s = inf
    await client.assign_replicas("s", 0, ["n2"])
    await asyncio.sleep(LONG_S)
    assert (grown.leader, grown.partition.replicas) == ("n1", ("n1",))
    assert [each.node for each in await grown.problems()] == ["n2"]
    grown.finish("n2")
    await grown.until_led_by("n2")


@pytest.mark.parametrize(("loading", "ready"), [("n2", "n3"), ("n3", "n2")])
@on_nodes(3)
async def test_a_removed_leader_chooses_a_ready_successor(cluster, client, loading, ready):
    grown = await Grown.on(cluster, client, "table")
    await grown.restart_loading(loading)
    await client.assign_replicas("s", 0, [loading, ready])
    await cluster.until(lambda: grown.leader != "n1")
    await asyncio.sleep(0.1)  # less than an election timeout
    assert grown.leader == ready


@on_nodes(4)
async def test_a_node_that_is_loading_gets_no_other_leaderships_unasked(cluster, client):
    grown = await Grown.on(cluster, client, "table", ["n1", "n2", "n4"])
    await grown.restart_loading("n4")
    others = [name for name in ("n1", "n2", "n3") if name != (await cluster.led()).node_id]
    await cluster.move("n4", *others)
    await asyncio.sleep(LONG_S)
    assert cluster.partition.replicas[0] == "n4"
    assert cluster.replica(cluster.nodes["n4"], cluster.group).core.led_term is None
    grown.finish("n4")
    await cluster.until(lambda: cluster.leader(cluster.group) is cluster.nodes["n4"])


@on_nodes(3)
async def test_elections_prefer_a_ready_replica(cluster, client):
    grown = await Grown.on(cluster, client, "table")
    await grown.restart_loading("n2")
    for _ in range(8):
        cluster.isolate(cluster.nodes[grown.leader], 2)
        await asyncio.sleep(3)
        await grown.until_led_by("n1", "n3")
    assert grown.replica("n2").core.led_term is None


@both_kinds
@on_nodes(3)
async def test_a_loading_replica_with_the_newest_log_wins_and_hands_over(cluster, client, kind):
    grown = await Grown.on(cluster, client, kind)
    await grown.restart_loading("n2")
    cluster.network.cut("n1", "n3")
    await grown.write()
    cluster.crash(cluster.nodes["n1"])
    await grown.until_led_by("n3")
    assert grown.replica("n2").core.led_term is not None


@on_nodes(3)
async def test_replicas_that_are_all_loading_elect_a_leader_and_keep_it(cluster, client):
    grown = await Grown.on(cluster, client, "table")
    await grown.restart_loading("n3", "n2", "n1")
    leader = grown.replica(grown.leader)
    term = leader.core.term
    await asyncio.sleep(LONG_S)
    assert (leader.serving, leader.core.term) == (True, term)


@on_nodes(3)
async def test_a_stuck_replica_holds_only_the_last_ready_one(cluster, client):
    grown = await Grown.on(cluster, client, "table")
    await grown.restart_loading("n2", "n3")
    for name in ("n2", "n3"):
        grown.finish(name, StorageError("no key"))
    problem, _ = await grown.problems()
    assert problem.message.endswith("n2 cannot load its table beyond 0 of 300 offsets: no key")
    assert await grown.stoppable() == ["n2", "n3"]
    assert problem.action in (await client.can_stop("n1")).actions


@on_nodes(4)
async def test_replicas_that_are_all_stuck_can_stop_drain_and_move(cluster, client, monkeypatch):
    monkeypatch.setattr(readiness, "STUCK_S", 5)
    grown = await Grown.on(cluster, client, "table")
    await grown.restart_loading("n3", "n2", "n1")
    assert ["no progress" in each.message for each in await grown.problems()] == [True] * 3
    assert await grown.stoppable() == ["n1", "n2", "n3"]
    drained = grown.leader
    await client.drain_node(drained)
    await cluster.until(lambda: grown.leader not in (None, drained))
    cluster.nodes["n4"].loading.loading_s = inf
    await client.assign_replicas("s", 0, ["n4"])
    await grown.until_led_by("n4")


@on_nodes(3)
async def test_a_build_leaves_the_thread_to_other_indexes(cluster, client, monkeypatch):
    grown = await Grown.on(cluster, client, "key_index")
    for _ in range(3):
        await grown.write()
    await grown.restart_loading("n2")
    monkeypatch.setattr(key_index, "_STEP_BYTES", 1)
    index = cluster.nodes["n2"].controller.key_indexes[grown.partition.group]
    seen = set()
    cluster.loop.after_turn = lambda _: seen.add(index.covered_index)
    grown.finish("n2")
    await asyncio.sleep(0.2)
    assert seen == set(range(grown.replica("n2").applied_index + 1))


@on_nodes(3)
async def test_a_build_merges_its_runs_in_steps_of_their_own(cluster, client, monkeypatch):
    grown = await Grown.on(cluster, client, "key_index")
    for number in range(40):
        await client.event_store("s").append(f"k{number}", NewEvent(1, "E"))
    await grown.restart_loading("n2")
    monkeypatch.setattr(key_index, "_STEP_BYTES", 1)
    monkeypatch.setattr(layers, "SMALL_RUN_BYTES", 0)
    monkeypatch.setattr(layers, "_MAX_RUNS", 10)
    index = cluster.nodes["n2"].controller.key_indexes[grown.partition.group]
    runs = set()
    cluster.loop.after_turn = lambda _: runs.add(len(index._index._store._layers.view.runs))
    grown.finish("n2")
    await cluster.until(lambda: index.backlog is None)
    assert max(runs) == 8  # beyond 10, a step that adds would do a whole merge


MUTANTS = [
    Mutant(
        "the preferred leader is asked while it loads",
        Controller,
        "_cannot_serve",
        lambda _: lambda *_: False,
        check=partial(test_the_preferred_leader_returns_when_it_has_loaded, kind="table"),
    ),
    Mutant(
        "a move waits only for the log",
        ReassignmentReconciler,
        "_are_ready",
        lambda _: lambda *_: True,
        check=partial(test_a_move_waits_for_the_new_replica, kind="key_index"),
    ),
    Mutant(
        "a loading replica campaigns as early as a ready one",
        CoreDriver,
        "_yield_to_ready_voter",
        lambda _: lambda *_: None,
        check=test_elections_prefer_a_ready_replica,
    ),
]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_these_tests_find_known_bugs(mutant):
    assert mutant.failure_of(mutant.check)
