"""Simulations in which a few batches fill the memory of a node."""

import pytest

from quorumlog.groups import read_ahead, reading
from quorumlog.partition import key_index, key_memory
from quorumlog.replication import batch_memory, pipeline
from quorumlog.runtime.budgets import Budgets
from sim.simulation import run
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
def test_the_cluster_keeps_its_guarantees_while_keys_and_jobs_lack_memory(monkeypatch):
    monkeypatch.setattr(Budgets, "recent_key_bytes", 2000)
    monkeypatch.setattr(Budgets, "queue_read_ahead_bytes", 1000)
    monkeypatch.setattr(key_memory, "SMALL_BYTES", 0)
    monkeypatch.setattr(key_index, "_COUNT_STEP_BYTES", 0)
    monkeypatch.setattr(read_ahead, "MIN_LANE_BYTES", 0)
    monkeypatch.setattr(reading, "MIN_LANE_BYTES", 1)
    for seed in range(times(3, 20)):
        run(seed)
