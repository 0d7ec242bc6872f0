"""Bugs between features that releases have had. Each has the commands that meet it."""

from collections.abc import Callable
from typing import Any, Final

from quorumlog.backups.cluster.restoring import node as restoring
from quorumlog.replication.space_reserve import SpaceReserve
from quorumlog.server.control.purge import PurgeReconciler
from quorumlog.server.tiering import erasure
from sim.mutant import Mutant
from year.scenario import Script


def _with_commands(*names: str) -> Callable[[Script], Script]:
    return lambda script: Script(script.seed, listed=names)


def _no_object_has_deleted_records(right: Any) -> Any:
    async def wrong(*arguments: Any) -> bool:
        return False

    return wrong


def _any_topic_may_be_purged(right: Any) -> Any:
    async def wrong(self: PurgeReconciler, topics: list[Any]) -> list[Any]:
        return topics

    return wrong


MUTANTS: Final = (
    Mutant(
        "a restored cluster lacks the records that were in the bucket",
        restoring,
        "_add_catalog",
        lambda right: lambda *arguments: None,
        within=3,
        shape=_with_commands("back_up", "back_up", "restore_cluster"),
    ),
    Mutant(
        "a deleted stream stays in the bucket",
        erasure._Leader,
        "_may_have_deleted",
        _no_object_has_deleted_records,
        within=3,
        shape=_with_commands("erase_stream"),
    ),
    Mutant(
        "a full disk purges a history in the bucket",
        PurgeReconciler,
        "_without_uploaded",
        _any_topic_may_be_purged,
        within=3,
        shape=_with_commands("fill_disk"),
        also=Mutant(
            "any purge ends a shortage",
            SpaceReserve,
            "missing_bytes",
            lambda right: lambda self: 0,
            within=0,
        ),
    ),
)
