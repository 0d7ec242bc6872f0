"""Known bugs of the repair of single batches, each with the scenario that finds it."""

from typing import Final

from quorumlog.log.holes.patcher import Patcher
from quorumlog.replication.opening import Opener
from quorumlog.replication.repair.gathering import Gatherer
from quorumlog.replication.repair.mender import Mender
from sim import repair_scenarios as scenarios
from sim.mutant import Edit, Mutant

REPAIR_MUTANTS: Final = (
    Mutant(
        "copy of another history accepted",
        Gatherer,
        "_is_same_history",
        lambda right: lambda *arguments: True,
        check=scenarios.another_history,
    ),
    Mutant(
        "less compacted copy accepted",
        Gatherer,
        "_is_clean",
        Edit("answer.cleaned_to >= self._cleaned_to", "True"),
        check=scenarios.less_compacted_peer,
    ),
    Mutant(
        "unpurged copy accepted",
        Gatherer,
        "_is_clean",
        Edit("header.flags & TRANSACTIONAL and", "False and"),
        check=scenarios.unpurged_peer,
    ),
    Mutant(
        "replica leads although a hole may hide its members",
        Opener,
        "_make_replica",
        Edit("configurations.hiding is not None", "False"),
        check=scenarios.hidden_members,
    ),
    Mutant(
        "repair not synced",
        Patcher,
        "_write",
        Edit("file.sync()", "pass"),
        check=scenarios.power_cut_after_a_repair,
    ),
    Mutant(
        "repair ignores a truncation",
        Patcher,
        "is_unchanged",
        Edit("layout.truncations == written.truncations and", ""),
        check=scenarios.truncation_during_a_repair,
    ),
    Mutant(
        "log given up without confirmation",
        Mender,
        "_is_confirmed",
        Edit("self._confirmed_to > commit_index", "True"),
        check=scenarios.last_copy_in_a_log_beyond_repair,
    ),
)
