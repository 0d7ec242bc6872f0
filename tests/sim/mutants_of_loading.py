"""Known bugs of readiness. ``tests/server/control/leaders/test_readiness.py`` has more."""

from dataclasses import replace
from typing import Final

from quorumlog.replication.readiness import Readiness
from quorumlog.replication.replica import Replica
from sim.mutant import Edit, Mutant
from sim.mutants_of_keys import _with_keys
from sim.swarm import Swarm


def _with_slow_indexes(drawn: Swarm) -> Swarm:
    return replace(_with_keys(drawn), faults=("kill", "transfer"), loading_s=3.0)


LOADING_MUTANTS: Final = (
    Mutant(
        "a loading replica accepts the leadership",
        Replica,
        "_declines_transfer",
        Edit("is_less_ready or ", ""),
        30,
        _with_slow_indexes,
    ),
    Mutant(
        "a round of loading ends before its goal",
        Readiness,
        "_count_round",
        Edit("each.done >= goals", "each.total >= goals"),
        30,
        _with_slow_indexes,
    ),
)
