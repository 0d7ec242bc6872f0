"""The histories that are checked for linearizability contain all operations, and reveal stale
reads."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from quorumlog.replication.core.leadership import Leadership
from quorumlog.replication.replica import Replica
from sim.mutant import Mutant, find_failing_seed
from sim.simulation import Simulation, SimulationFailed
from sim.swarm import NEVER_S, Swarm
from support.history.operations import Append, EndOfLog, Read, Refused


def _read_locally(self: Replica) -> "asyncio.Future[Any]":
    future = asyncio.get_running_loop().create_future()
    future.set_result(self.core.commit_index)
    return future


STALE_ENDS = Mutant(
    "deposed leader reads without asking its group",
    Replica,
    "read_barrier",
    lambda right: _read_locally,
    80,
    also=Mutant("", Leadership, "has_quorum_contact", lambda right: lambda self, now: True, 0),
)


def with_partitions(seed: int) -> Swarm:
    """Return the settings of ``seed`` with long partitions, no other faults, and more clients."""
    return replace(
        Swarm.drawn(seed),
        faults=("isolate", "partition"),
        fault_interval_s=0.4,
        fault_duration_s=5.0,
        surveyors=4,
    )


@pytest.mark.long
def test_histories_contain_all_operations_in_spite_of_faults() -> None:
    simulation = Simulation(with_partitions(0))
    simulation.run()
    calls = [operation.call for operation in simulation.survey.recorder.operations]
    assert len({operation.client for operation in simulation.survey.recorder.operations}) == 5
    for kind in (Append, EndOfLog, Read):
        assert sum(isinstance(call, kind) for call in calls) >= 10
    assert any(isinstance(call, Refused) for call in calls)
    assert any(isinstance(call, Append) and call.expected == call.offset for call in calls)


@pytest.mark.mutants
def test_stale_ends_of_deposed_leaders_that_do_not_ask_the_group_are_found() -> None:
    assert find_failing_seed(STALE_ENDS, _run_until_a_stale_end) is not None


def _with_isolated_leaders(seed: int) -> Swarm:
    """Many clients ask a node that is cut off for long enough to get a successor. Little else
    happens, so that a seed is short."""
    return replace(
        with_partitions(seed),
        faults=("isolate",),
        fault_interval_s=1.0,
        surveyors=8,
        quiesce_after_s=NEVER_S,
        election_timeout_s=0.15,
        nodes=3,
        producers=1,
        records_per_producer=10,
        holders=0,
        keyed=0,
        slow_disks=False,
        moves=False,
        churns=False,
        replaces=False,
        recreates_topic=False,
    )


def _run_until_a_stale_end(mutant: Mutant, seed: int) -> None:
    try:
        Simulation(_with_isolated_leaders(seed)).run()
    except SimulationFailed as failure:
        if "end_of_log" in str(failure):
            raise
