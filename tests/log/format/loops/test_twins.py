"""Each compiled loop does what its plain twin does. `tests/twins` has the cases."""

from random import Random

import pytest

from fuzz.mutate import mutate
from support.thorough import times
from twins.builds import needs_compiled_loops
from twins.cases import CASES

ROUNDS = times(150, 3000)

pytestmark = [
    pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.subject}.{case.name}"),
    needs_compiled_loops,
]


def test_a_compiled_loop_handles_usual_input_itself(case, monkeypatch):
    rng, plain, compiled = Random(1), case.plain(), case.compiled()
    samples = [case.sample(rng) for _ in range(ROUNDS)]
    expected = [case.run(plain, data) for data in samples]
    for name in case.fallbacks():
        monkeypatch.delattr(plain, name)
    for data, result in zip(samples, expected, strict=True):
        assert case.run(compiled, data) == result, data


def test_the_twins_agree_on_changed_input_and_on_its_errors(case):
    rng, plain, compiled = Random(2), case.plain(), case.compiled()
    samples = [case.sample(rng) for _ in range(30)]
    for _ in range(3 * ROUNDS):
        changed = mutate(samples, rng)
        for data in {changed, case.repair(changed)}:
            assert case.outcome(compiled, data) == case.outcome(plain, data), data
