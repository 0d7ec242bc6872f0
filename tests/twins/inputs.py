"""Valid and invalid bytes for a case."""

from fuzz.mutate import mutate

_SAMPLES = 30


def inputs_of(case, rng, mutations):
    samples = [case.sample(rng) for _ in range(_SAMPLES)]
    yield from samples
    for _ in range(mutations):
        changed = mutate(samples, rng)
        yield changed
        repaired = case.repair(changed)
        if repaired != changed:
            yield repaired
