"""Known bugs of queries and append conditions, which the simulator must find."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from quorumlog.eventstore import queries
from quorumlog.log.key_index import joining
from quorumlog.log.key_index.joining import EarlierRecords
from quorumlog.log.key_index.query_check import QueryCheck
from quorumlog.log.key_index.query_paging import QueryLoad
from quorumlog.log.key_index.recent import RecentKeys
from quorumlog.server.partition.keyed_records import KeyedPartition
from sim.decisions import with_decisions
from sim.mutant import Edit, Mutant
from sim.swarm import Swarm


def _deciding(drawn: Swarm, cleanup: str = "") -> Swarm:
    """Let four clients decide, while few faults delay them."""
    return replace(
        with_decisions(drawn),
        deciders=4,
        decision_cleanup=cleanup,
        nodes=3,
        moves=False,
        churns=False,
        replaces=False,
        slow_disks=False,
        tiers=False,
        faults=("transfer",),
        fault_interval_s=0.5,
        fault_duration_s=3.0,
    )


def _mutant(
    name: str,
    target: Any,
    attribute: str,
    edit: Edit,
    shape: Callable[[Swarm], Swarm] = _deciding,
) -> Mutant:
    return Mutant(name, target, attribute, edit, 30, shape=shape)


DECISION_MUTANTS: Final = (
    _mutant(
        "condition ignores uncommitted batches",
        RecentKeys,
        "may_match",
        Edit("matching(items, self._labels, self._entries, offsets, 1, reverse=False)", "False"),
    ),
    _mutant(
        "condition ignores the index",
        RecentKeys,
        "may_match",
        Edit("if self.is_recent(start):", "if True:"),
    ),
    _mutant(
        "condition starts one position late",
        RecentKeys,
        "may_match",
        Edit("range(start, ", "range(start + 1, "),
    ),
    _mutant(
        "condition starts one position early",
        queries,
        "condition_of",
        Edit("unless.position + 1", "max(unless.position, 0)"),
    ),
    _mutant(
        "joined appends ignore each other's records",
        joining,
        "shares_of",
        Edit("earlier.may_fail(checks[number])", "False"),
    ),
    _mutant(
        "joined appends ignore unions",
        EarlierRecords,
        "may_fail",
        Edit("for item in items)", "for item in items[:1])"),
    ),
    _mutant(
        "witnesses of a condition not checked",
        QueryCheck,
        "check",
        Edit("if witnesses and ", "if False and "),
    ),
    _mutant(
        "truncation deletes no witness",
        RecentKeys,
        "_add",
        Edit("hash(truncation.key)", "0"),
    ),
    _mutant(
        "query checked before the ids",
        KeyedPartition,
        "_check",
        Edit(
            "    if expected_end is None and",
            "    for query in queries:\n"
            "        self.index.lookups.check_query(query)\n"
            "    if expected_end is None and",
        ),
    ),
    _mutant(
        "expired condition accepted",
        QueryCheck,
        "check",
        Edit(
            "    if not recent.index.start_offset <=",
            "    self._start = max(self._start, recent.index.start_offset)\n"
            "    if not recent.index.start_offset <=",
        ),
        partial(_deciding, cleanup="retention"),
    ),
    _mutant(
        "witnesses of a load not checked",
        QueryLoad,
        "take",
        Edit("if page.deleted_key is not None:", "if False:"),
    ),
)
