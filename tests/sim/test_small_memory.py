"""Simulations in which a few batches fill the memory of a node."""

from dataclasses import replace

import pytest

from quorumlog._base.runtime.budgets import Budgets
from quorumlog.replication import batch_memory, pipeline
from quorumlog.server.groups import read_ahead, reading
from quorumlog.server.partition import key_index, key_memory
from sim.groups.workload import with_members
from sim.simulation import Simulation, run
from sim.swarm import Swarm
from support.faults.group_programs import ORDERED, WORKERS
from support.thorough import times


@pytest.mark.long
def test_the_cluster_keeps_its_guarantees_while_followers_omit_batches(monkeypatch):
    omitted, keep_contact = [], pipeline._keep_contact

    def counted(replica, *more):
        omitted.append(replica.group)
        keep_contact(replica, *more)

    monkeypatch.setattr(Budgets, "batch_bytes", 800)
    monkeypatch.setattr(Budgets, "tail_bytes", 1 << 20)
    monkeypatch.setattr(Budgets, "uncommitted_bytes", 1 << 20)
    monkeypatch.setattr(batch_memory, "SMALL_BYTES", 500)
    monkeypatch.setattr(pipeline, "SMALL_BYTES", 0)
    monkeypatch.setattr(pipeline, "_keep_contact", counted)
    for seed in range(times(3, 20)):
        run(seed)
    assert omitted


@pytest.mark.long
def test_the_cluster_keeps_its_guarantees_while_keys_lack_memory(monkeypatch):
    monkeypatch.setattr(Budgets, "recent_key_bytes", 2000)
    monkeypatch.setattr(key_memory, "SMALL_BYTES", 0)
    monkeypatch.setattr(key_index, "_COUNT_STEP_BYTES", 0)
    for seed in range(times(3, 20)):
        run(seed)


@pytest.mark.slow
def test_queues_keep_their_guarantees_without_memory_to_read_ahead(monkeypatch):
    monkeypatch.setattr(Budgets, "queue_read_ahead_bytes", 1000)
    monkeypatch.setattr(read_ahead, "MIN_LANE_BYTES", 0)
    monkeypatch.setattr(reading, "MIN_LANE_BYTES", 1)
    swarm = with_members(Swarm.drawn(13), WORKERS, ORDERED, ORDERED)
    assert Simulation(replace(swarm, fault_duration_s=2.0)).run().coordination["jobs"] > 0
