"""Each case of `tests/twins`: a compiled loop returns and raises what its plain twin does."""

from functools import partial
from random import Random
from typing import Final

from fuzz.target import Target, expect
from quorumlog._base.runtime.interpreter import is_installed
from twins.case import PACKAGE, Case
from twins.cases import CASES


def _check(case: Case, data: bytes) -> None:
    expected = case.outcome(case.plain(), data)
    if is_installed(f"{PACKAGE}.compiled.{case.subject}"):
        expect(case.outcome(case.compiled(), data) == expected, "the twins agree")


def _seeds(case: Case) -> list[bytes]:
    rng = Random(case.name)
    return [case.sample(rng) for _ in range(20)]


LOOP_TARGETS: Final = tuple(
    Target(
        f"loops.{case.subject}.{case.name}",
        partial(_check, case),
        (),
        partial(_seeds, case),
        case.repair,
    )
    for case in CASES
)
