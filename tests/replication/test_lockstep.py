"""Random groups under faults keep the properties of figure 3 of the paper, and then recover."""

import os
import subprocess
import sys

import pytest

from sim.raft.conditions import (
    draw_abstaining_conditions,
    draw_conditions,
    draw_diverging_conditions,
    draw_former_end_conditions,
    draw_lease_conditions,
    draw_lost_log_conditions,
    draw_slow_disk_conditions,
)
from sim.raft.lockstep import FAULTY_S, run_seed
from sim.raft.quiescing import QuiescingGroup
from support.thorough import times

SEEDS = int(os.environ.get("RAFT_SEEDS", times(30, 90)))
CHUNKS = 30


@pytest.mark.parametrize("chunk", range(CHUNKS))
def test_random_groups_stay_safe_and_recover(chunk: int) -> None:
    for seed in range(chunk, SEEDS, CHUNKS):
        run_seed(seed)


@pytest.mark.long
def test_random_groups_on_slow_disks_stay_safe_and_recover() -> None:
    for seed in range(max(9, SEEDS // 10)):
        run_seed(seed, draw_slow_disk_conditions)


@pytest.mark.long
def test_random_groups_with_diverging_logs_stay_safe_and_recover() -> None:
    for seed in range(max(9, SEEDS // 10)):
        run_seed(seed, draw_diverging_conditions)


@pytest.mark.long
@pytest.mark.parametrize("draw", [draw_lost_log_conditions, draw_former_end_conditions])
def test_random_groups_that_lose_logs_stay_safe_and_recover_if_a_member_may_be_elected(draw):
    blocked = [run_seed(seed, draw).is_blocked for seed in range(SEEDS)]
    assert sum(blocked) < SEEDS / 2


@pytest.mark.long
def test_random_groups_whose_members_abstain_stay_safe_and_recover() -> None:
    for seed in range(max(9, SEEDS // 10)):
        run_seed(seed, draw_abstaining_conditions)
        QuiescingGroup(seed, draw_abstaining_conditions).run(FAULTY_S)


@pytest.mark.long
def test_leases_are_safe_if_clocks_drift_and_the_leader_is_cut_off() -> None:
    answered = 0
    for seed in range(max(4, SEEDS // 20)):
        answered += run_seed(seed, draw_lease_conditions).reads_answered
    assert answered > 100


@pytest.mark.long
def test_groups_that_replicate_while_they_are_quiesced_stay_safe_and_recover() -> None:
    quiesced_commits = 0
    for seed in range(max(12, SEEDS // 3)):
        group = QuiescingGroup(seed, draw_conditions if seed % 4 else draw_lease_conditions)
        print("seed", seed)
        group.run(FAULTY_S)
        quiesced_commits += group.quiesced_commits
    assert quiesced_commits > 20


@pytest.mark.long
def test_a_seed_gives_the_same_run_whatever_the_hash_seed() -> None:
    program = (
        "from sim.raft.lockstep import Lockstep\n"
        "for seed in range(8):\n"
        "    group = Lockstep(seed)\n"
        "    group.run(faulty_s=0.5)\n"
        "    print(group.now, *group.trace, sep='\\n')\n"
    )
    runs = [
        subprocess.run(
            [sys.executable, "-c", program],
            env={"PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join(sys.path)},
            capture_output=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert b"BecameLeader" in runs[0]
    assert runs[0] == runs[1]
