"""`python -m twins.search SEED MUTATIONS SUBJECT`: what `twins.sanitizers` runs."""

import sys
from random import Random

from twins.cases import CASES
from twins.inputs import inputs_of
from twins.wrong_arguments import call_wrongly


def search(case, seed, mutations):
    rng, plain, compiled = Random(f"{seed} {case.name}"), case.plain(), case.compiled()
    for data in inputs_of(case, rng, mutations):
        if case.outcome(compiled, data) != case.outcome(plain, data):
            sys.exit(f"the twins disagree on {data!r}")
    call_wrongly(case, rng, mutations)


def main(seed, mutations, subject):
    for case in CASES:
        if case.subject == subject:
            print(f"{case.subject}.{case.name}", flush=True)
            search(case, int(seed), int(mutations))


if __name__ == "__main__":
    main(*sys.argv[1:])
