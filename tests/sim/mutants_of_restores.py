"""Known bugs of backups and restores, which the simulator must find."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from quorumlog.backups import repair, restore
from quorumlog.backups.cluster.restoring.point import LogAtPoint
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.taking.log_copy import LogCopy
from quorumlog.backups.cluster.taking.object_copy import ObjectCopies
from quorumlog.backups.history import History
from quorumlog.backups.kafka_transactions import decisions
from quorumlog.backups.repair import Repair
from quorumlog.server.broker.backups.staging import Staging
from sim.executor import ExecutorSpeed
from sim.mutant import Mutant
from sim.network import LinkQuality
from sim.restore.simulation import LOCKERS, TELLERS, with_load
from sim.swarm import Swarm
from support.faults.group_programs import COPIERS, READERS, WORKERS

_WITHIN: Final = 30


def _with(*groups: str, kinds: tuple[str, ...] = ()) -> Callable[[Swarm], Swarm]:
    """Use three nodes with these groups and clients of tables, and few faults."""

    def shape(drawn: Swarm) -> Swarm:
        return replace(
            with_load(drawn, groups, kinds),
            nodes=3,
            moves=False,
            churns=False,
            replaces=False,
            faults=("transfer",),
            fault_interval_s=0.5,
            fault_duration_s=5.0,
            max_skew_ms=0,
            link=LinkQuality(),
            executor=ExecutorSpeed(),
        )

    return shape


def _over_the_network(drawn: Swarm) -> Swarm:
    return replace(_with(kinds=TELLERS)(drawn), backs_up_cluster=True, fault_duration_s=2.0)


def with_bucket(drawn: Swarm) -> Swarm:
    """Use topics that upload their records, and delete none."""
    plain = replace(_over_the_network(drawn), retention_records=-1, retention_ms=-1, trims=False)
    return replace(plain, tiers=True, fault_duration_s=4.0, records_per_producer=200)


def _only_newest_page(copy_pages: Any) -> Any:
    async def mutant(self: ObjectCopies, catalog: Any, end_offset: int) -> None:
        first_number = catalog.recent_page * catalog.page_objects
        await copy_pages(self, catalog._replace(first_number=first_number), end_offset)

    return mutant


def _only_chunks(later_parts: Any) -> Any:
    def mutant(self: LogAtPoint) -> Any:
        self._uploads = {}
        return later_parts(self)

    return mutant


def _only_once(update: Any) -> Any:
    async def mutant(self: LogCopy, *arguments: Any, **options: Any) -> None:
        if self.entry is None:
            await update(self, *arguments, **options)

    return mutant


def _drops_shared_objects(drop_before: Any) -> Any:
    async def mutant(self: Archive, time_ms: int, backups: Any, objects: Any) -> Any:
        await self._delete(objects)
        return await drop_before(self, time_ms, backups, objects)

    return mutant


def _last_write_lost(write: Any) -> Any:
    async def mutant(self: Staging, *arguments: Any, is_last: bool) -> None:
        if not is_last:
            await write(self, *arguments, is_last=is_last)

    return mutant


def _nothing(right: Any) -> Any:
    return lambda *arguments: None


def _no_writes(right: Any) -> Any:
    return lambda *arguments: {}


def _without_cut(name: str, shape: Callable[[Swarm], Swarm]) -> Mutant:
    """Each partition is restored as it was copied, and nothing is repaired or reported."""
    silent = Mutant("", Repair, "_warn", _nothing, 0)
    not_rewound = Mutant("", repair, "rewinding_writes", _no_writes, 0, also=silent)
    return Mutant(name, decisions, "cut", _nothing, _WITHIN, shape, not_rewound)


def _no_groups_skipped(continued: Any) -> Any:
    def mutant(self: Any, metadata: Any) -> Any:
        return replace(continued(self, metadata), next_group=metadata.next_group)

    return mutant


RESTORE_MUTANTS: Final = (
    _without_cut("restored position beyond its topic", _with(READERS)),
    _without_cut("restored queue and its topics disagree", _with(WORKERS)),
    _without_cut("restored outputs and positions disagree", _with(COPIERS)),
    _without_cut("restored part without its transaction", _with(kinds=TELLERS)),
    Mutant(
        "restore does not deliver lacking parts again",
        Repair,
        "_undelivered",
        _no_writes,
        _WITHIN,
        _with(kinds=TELLERS),
        also=Mutant("", History, "_note_late", _nothing, 0),
    ),
    Mutant(
        "revisions go back after a restore",
        restore,
        "skip_lost_revisions",
        _nothing,
        _WITHIN,
        _with(READERS),
    ),
    Mutant(
        "tokens go back after a restore",
        restore,
        "skip_lost_revisions",
        _nothing,
        _WITHIN,
        _with(kinds=LOCKERS),
    ),
    Mutant(
        "table created after a restore repeats tokens",
        restore._Restore,
        "_continued",
        _no_groups_skipped,
        _WITHIN,
        _with(),
    ),
    *(
        Mutant(*bug, _WITHIN, _over_the_network)
        for bug in (
            ("backup keeps the previous copy of a log", LogCopy, "update", _only_once),
            ("backup drops objects that it shares", Archive, "drop_before", _drops_shared_objects),
            ("restore ignores its time", LogAtPoint, "_is_in_time", lambda _: lambda *_: True),
            ("restored topic is activated too early", Staging, "write", _last_write_lost),
        )
    ),
    *(
        Mutant(*bug, _WITHIN, with_bucket)
        for bug in (
            (
                "backup copies only the newest objects",
                ObjectCopies,
                "_copy_pages",
                _only_newest_page,
            ),
            ("restore to a time ignores objects", LogAtPoint, "_later_parts", _only_chunks),
        )
    ),
)
