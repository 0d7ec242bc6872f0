"""Known bugs of conditional appends to keys, which the simulator must find."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Any, Final

from quorumlog.log.key_index import joining
from quorumlog.log.key_index.appends import KeyedAppends
from quorumlog.log.key_index.recent import PreparedBatch
from quorumlog.protocol.doubt import Doubt, KnownEpochs
from quorumlog.server.partition.key_lookups import KeyLookups
from sim.mutant import Mutant
from sim.swarm import Swarm


def _with_keys(drawn: Swarm) -> Swarm:
    """Let four clients append to the same keys, and break many connections, with little else."""
    return replace(
        drawn,
        nodes=3,
        moves=False,
        churns=False,
        replaces=False,
        recreates_topic=False,
        slow_disks=False,
        faults=("reset", "kill"),
        fault_interval_s=0.3,
        fault_duration_s=5.0,
        surveyors=0,
        holders=0,
        keyed=4,
        link=replace(drawn.link, stream_break=0.15),
    )


def _with_many_late_attempts(drawn: Swarm) -> Swarm:
    """A late attempt must find its key deleted again, which takes many appends."""
    return replace(_with_keys(drawn), keyed=8, faults=("reset",), fault_duration_s=10.0)


def _with_cold_keys(drawn: Swarm) -> Swarm:
    return replace(_with_keys(drawn), keyed=8, cache_misses=1.0)


def _versions_not_compared(check: Any) -> Any:
    def mutant(self: KeyedAppends, append: object, stamp: object) -> None:
        """Every condition is met."""

    return mutant


def _ids_not_compared(check_record_ids: Any) -> Any:
    def mutant(self: KeyedAppends, append: object, stamp: object) -> None:
        """A repeated append is a new one."""

    return mutant


def _always_independent(shares_of: Any) -> Any:
    def mutant(appends: Sequence[Any], prepared: PreparedBatch, checks: object) -> Any:
        """Appends to the same key share a batch, and one check of their conditions."""
        bounds = pairwise(accumulate((draft.record_count for draft, _ in appends), initial=0))
        return [(begin, prepared.versions[begin:end]) for begin, end in bounds]

    return mutant


def _nothing_claimed(claims_on: Any) -> Any:
    def mutant(self: KeyLookups, names: object) -> list[object]:
        """An append overtakes one with the same key that a thread is checking."""
        return []

    return mutant


def without_epoch(attempt: Any) -> Any:
    async def mutant(
        self: KnownEpochs, request: Any, partition: int, doubt: Doubt, send: Any
    ) -> Any:
        """An attempt is valid for ever, but the client takes each refusal for final."""
        doubt.is_fenced = True
        return await send()

    return mutant


KEY_MUTANTS: Final = (
    Mutant(
        "refused append stored by its late attempt",
        KnownEpochs,
        "attempt",
        without_epoch,
        10,
        shape=_with_many_late_attempts,
    ),
    Mutant(
        "versions of keys not compared",
        KeyedAppends,
        "_check",
        _versions_not_compared,
        5,
        shape=_with_keys,
    ),
    Mutant(
        "ids of records not compared",
        KeyedAppends,
        "_check_record_ids",
        _ids_not_compared,
        5,
        shape=_with_keys,
    ),
    Mutant(
        "appends to one key joined",
        joining,
        "shares_of",
        _always_independent,
        5,
        shape=_with_keys,
    ),
    Mutant(
        "append during the lookup of its key",
        KeyLookups,
        "_claims_on",
        _nothing_claimed,
        10,
        shape=_with_cold_keys,
    ),
)
