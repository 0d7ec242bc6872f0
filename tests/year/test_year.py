"""Short forms of the year. `make year` runs the long ones."""

import pytest

from sim.determinism import outputs_of
from sim.mutant import find_failing_seed
from year.mutants import MUTANTS
from year.runs import run_with_processes, simulate
from year.scenario import COMMANDS, Script


@pytest.mark.long
def test_no_record_is_lost_in_a_simulated_year_of_two_commands():
    result = simulate(Script(0, listed=("erase_stream", "restore_cluster")))
    assert result.days >= 365


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_no_record_is_lost_in_a_simulated_year_of_all_commands():
    result = simulate(Script(0))
    assert all(result.counts[name] for name in COMMANDS)


@pytest.mark.slow
def test_a_seed_repeats_its_year_in_every_process():
    script = Script(1, listed=("back_up", "kill_node"))
    code = f"from year.runs import Script, simulate; print(simulate({script!r}))"
    assert outputs_of(code) == {f"{simulate(script)}\n"}


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(900)
def test_no_record_is_lost_by_real_processes(tmp_path):
    commands = ("back_up", "erase_stream", "kill_node", "restore_point_in_time", "recover_survivor")
    result = run_with_processes(Script(0, listed=commands), tmp_path)
    assert result.counts["audits"] > len(commands)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_the_function_of_each_mutant_exists(mutant):
    with mutant.applied():
        pass


@pytest.mark.mutants
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_the_ledger_finds_every_known_bug(mutant):
    found = find_failing_seed(mutant, lambda mutant, seed: simulate(mutant.shape(Script(seed))))
    assert found is not None
    print(f"{mutant.name}: seed {found[0]} of {mutant.within}: {found[1]}")
