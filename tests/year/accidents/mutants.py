"""Checks that say clean, and advice that does not work. Each has an accident that meets it."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from quorumlog.backups import verifying
from quorumlog.backups.cluster.stored.damage import DamageSearch
from quorumlog.cli.cluster import check_objects, recover_partitions
from sim.mutant import Mutant
from year.accidents.scenario import Accident


def _after(accident: str) -> Callable[[int], Accident]:
    return lambda seed: Accident.parse(accident, seed)


def _no_object_is_read(right: Any) -> Any:
    async def wrong(self: DamageSearch, manifest: Any) -> None:
        pass

    return wrong


def _trim_is_too_short(right: Any) -> Any:
    def wrong(partition: Any) -> None:
        lost = [replace(each, next_offset=each.next_offset - 1) for each in partition.lost]
        right(replace(partition, lost=lost))

    return wrong


MUTANTS: Final = (
    Mutant(
        "log verify checks only the replicas that are there",
        verifying._NodeCheck,
        "findings",
        lambda right: lambda self: [],
        within=1,
        shape=_after("1of1:node:stopped:groups/N:missing"),
    ),
    Mutant(
        "a backup verifies without its objects",
        DamageSearch,
        "verify",
        _no_object_is_read,
        within=1,
        shape=_after("1of1:backups:running:logs:missing"),
    ),
    Mutant(
        "the advised trim ends in the lost object",
        check_objects,
        "_print_last_resort",
        _trim_is_too_short,
        within=1,
        shape=_after("1of1:bucket:running:N/N:missing"),
    ),
    Mutant(
        "the recovery of a partition does not name its loss",
        recover_partitions,
        "_fate",
        lambda right: lambda step: right(step) if step.obstacle else "continues",
        within=1,
        shape=_after("1of3:machines:killed:1:missing"),
    ),
)
