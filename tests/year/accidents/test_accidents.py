"""Some of the accidents. `make accidents` runs all of them."""

import pytest

from sim.mutant import find_failing_seed
from year.accidents.mutants import MUTANTS
from year.accidents.scenario import Accident
from year.runs import run_with_processes, simulate

REPORTED = "accidents that the checks have reported"
PASTED = "commands that were pasted"

WITH_ADVICE = (
    "1of1:node:stopped:groups/N:missing",
    "1of1:node:stopped:groups/N/LAST.log:older",
    "1of1:bucket:running:.:missing",
    "2of3:machines:killed:1:missing",
)

FURTHER = (
    "1of1:node:stopped:node.json:missing",
    "1of1:node:stopped:groups/0:emptied",
    "1of1:node:killed:groups.journal:missing",
    "1of1:node:killed:groups:older",
    "1of1:node:running:groups/N:missing",
    "1of1:node:running:groups/N/LAST.log:emptied",
    "1of3:machines:killed:1:missing",
    "2of3:node:killed:groups.journal/LAST.log:older",
    "2of3:node:killed:groups:missing",
    "3of3:node:killed:groups/N/N.log:missing",
    "3of3:node:running:groups/N/hard-state:missing",
    "3of3:node:running:groups/0/LAST.log:older",
    "3of3:node:stopped:.:older",
    "3of3:worker:stopped:workers/N:missing",
    "3of3:bucket:running:N/N:emptied",
    "3of3:machines:killed:2:emptied",
    "3of5:machines:killed:2:missing",
    "3of5:machines:killed:3:missing",
    "5of5:node:killed:groups/0:missing",
)


@pytest.mark.long
@pytest.mark.parametrize("name", WITH_ADVICE)
def test_the_checks_report_a_loss_and_their_advice_works(name):
    counts = simulate(Accident.parse(name)).counts
    assert counts[REPORTED]
    assert counts[PASTED]


@pytest.mark.slow
@pytest.mark.parametrize("name", FURTHER)
def test_an_accident_ends_with_a_working_cluster(name):
    simulate(Accident.parse(name))


@pytest.mark.slow
def test_the_first_node_of_the_tutorial_returns_with_an_empty_disk():
    assert simulate(Accident.parse("3of3:node:stopped:.:emptied", seed=1)).counts[PASTED]


@pytest.mark.slow
def test_the_first_node_returns_with_the_files_from_when_it_was_the_only_voter():
    lines: list[str] = []
    simulate(Accident.parse("3of3:node:stopped:.:older", seed=1), log=lines.append)
    assert [line for line in lines if "outdated_log_set_aside" in line]


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("harm", ["missing", "emptied", "older"])
@pytest.mark.parametrize("place", ["node:stopped", "bucket:running", "backups:running"])
def test_each_kind_of_thing_of_a_single_node(place, harm):
    """This finds a new kind of file by itself."""
    possible = simulate(Accident.parse(f"1of1:{place}")).possible
    accidents = [each for each in possible if each.harm == harm]
    assert accidents
    for accident in accidents:
        simulate(accident)


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "name",
    [
        "1of1:node:running:groups/N:missing",
        "1of1:node:stopped:key-indexes:older",
        "2of3:machines:killed:1:emptied",
    ],
)
def test_an_accident_of_real_processes(name, tmp_path):
    run_with_processes(Accident.parse(name), tmp_path)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_the_function_of_each_mutant_exists(mutant):
    with mutant.applied():
        pass


@pytest.mark.mutants
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_the_accidents_find_every_known_bug(mutant):
    found = find_failing_seed(mutant, lambda mutant, seed: simulate(mutant.shape(seed)))
    assert found is not None
    print(f"{mutant.name}: seed {found[0]} of {mutant.within}: {found[1]}")
