"""What a restore promises: the checks of the restored data, before any client uses it."""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import takewhile

from quorumlog._base.ports import Clock
from quorumlog._shared.tables.rows import Row, decode_rows
from quorumlog.backups.cluster.catalogs import batch_without_catalog
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.log import Log
from quorumlog.types import RaftGroupId
from sim.coordination.clients import Evidence
from sim.coordination.ledger import Ledger
from sim.disk import SimDisk
from sim.groups.ledgers import QueueLedger
from sim.groups.workload import Groups
from sim.history import GroupHistory, Violation, is_compacted
from sim.node import DATA_DIRECTORY
from sim.simulation import Simulation
from support.faults.group_programs import COPIERS, INPUTS
from support.history.groups import Place


@dataclass(frozen=True, slots=True)
class Promised:
    """What the old cluster had committed when the last round of backups began."""

    batches: dict[RaftGroupId, int]
    """The number of batches of each partition."""
    positions: dict[str, list[int]]
    finished: dict[str, set[Place]]
    refused: set[bytes]
    """The transfers that the cluster had refused."""

    @staticmethod
    def of(old: Simulation) -> "Promised":
        ledgers = old.groups.ledgers.items()
        partitions = (each for topic in old.machines.metadata.topics() for each in topic.partitions)
        return Promised(
            {each.group: len(old.checker.history(each.group).committed) for each in partitions},
            {name: ledger.all_positions for name, ledger in ledgers},
            {name: each.finished for name, each in ledgers if isinstance(each, QueueLedger)},
            set(old.coordination.evidence.refused),
        )

    def allow_for_clocks(self, groups: Groups, earliest_ms: float) -> None:
        """Groups go back to the earliest backup by wall clocks. So they may lose the commits that
        seem to be later than ``earliest_ms``, and repeat those records."""
        for name, ledger in groups.ledgers.items():
            group = RaftGroupId(ledger.history.group)
            batches = ledger.history.committed[: self.batches[group]]
            self.batches[group] = sum(each.header.timestamp_ms <= earliest_ms for each in batches)
            if self.batches[group] < len(batches):
                self.positions[name], self.finished[name] = [0] * len(groups.ends), set()


def read_restored(
    disk: SimDisk,
    clock: Clock,
    old: GroupHistory,
    promised: int,
    *,
    is_table: bool,
    lacks_catalogs: bool,
) -> list[Batch]:
    """Return the batches of a restored partition from index 1 on, with those of ``old`` in place
    of deleted and compacted ones. Checks that it begins with the first ``promised`` of ``old``.

    ``lacks_catalogs``: the restore has given it objects of its own.
    """
    log = Log.open(disk, f"{DATA_DIRECTORY}/{old.group}", LogConfig(), clock, is_complete=True)
    try:
        batches, stored = old.committed[: log.start_index - 1], list(log.batches(log.start_index))
    finally:
        log.close()
    if lacks_catalogs:
        batches = [*map(batch_without_catalog, batches)]
    copied = list(takewhile(lambda batch: is_compacted(batch) or is_copy(old, batch), stored))
    for batch in copied:
        is_run = lacks_catalogs and _replaces_commands(old, batch)
        batches += [batch] if is_run else old.originals("the restored node", batch) or [batch]
    batches += stored[len(copied) :]
    next_index = 1
    for batch in takewhile(lambda batch: is_copy(old, batch, is_committed=True), batches):
        next_index = batch.header.next_index
    for batch in old.committed[next_index - 1 : promised][:1]:
        raise Violation(
            f"group {old.group}: {batch.header} was committed before the backups, and is not "
            "restored"
        )
    if is_table and (found := _keys_in(stored)) != (expected := _keys_in(batches)):
        raise Violation(f"group {old.group}: the restored table has {found} instead of {expected}")
    return batches


def is_copy(old: GroupHistory, batch: Batch, *, is_committed: bool = False) -> bool:
    """Whether a node has appended ``batch``, or a restore may make it from committed ones."""
    if old.has(batch) and not is_committed:
        return True
    index = batch.header.index
    for original in old.committed[index - 1 : index]:
        if bytes(batch.head) in (bytes(original.head), bytes(batch_without_catalog(original).head)):
            return True
    return _replaces_commands(old, batch)


def _replaces_commands(old: GroupHistory, batch: Batch) -> bool:
    header = batch.header
    replaced = old.committed[header.index - 1 : header.last_index]
    has_records = header.record_count or any(each.header.record_count for each in replaced)
    return header.kind is Kind.GAP and len(replaced) == header.index_count and not has_records


def check_time(
    batches: list[Batch], old: GroupHistory, time_ms: int, at_most: int, at_least: int
) -> None:
    """Check a restore to ``time_ms``. After the first ``at_most`` batches, it has none from after
    that time. Of the first ``at_least``, it has all from before."""
    copied = list(takewhile(lambda batch: is_copy(old, batch), batches))
    later = (each for each in copied if each.header.index > at_most)
    if late := [each for each in later if each.header.timestamp_ms > time_ms]:
        raise Violation(f"group {old.group}: {late[0].header} is restored, after {time_ms}")
    last_index = copied[-1].header.last_index if copied else 0
    for batch in old.committed[last_index:at_least][:1]:
        # Without a note, a cut may remove batches that have no records.
        if batch.header.timestamp_ms <= time_ms and batch.header.record_count:
            raise Violation(f"group {old.group}: {batch.header} is not restored at {time_ms}")


def _keys_in(batches: Iterable[Batch]) -> dict[bytes, Row]:
    newest = {each.key: each.row for batch in batches for each in decode_rows(batch, 0)}
    return {key: row for key, row in newest.items() if row.value is not None}


def check_positions(groups: Groups, promised: Promised) -> None:
    """Check that no position is beyond the end of its partition, or has lost a commit."""
    for name, ledger in groups.ledgers.items():
        bounds = zip(promised.positions[name], ledger.all_positions, groups.ends, strict=True)
        for partition, (least, position, end) in enumerate(bounds):
            if not least <= position <= end:
                raise Violation(
                    f"{name}: the restored position of {INPUTS}/{partition} is {position}, but the "
                    f"partition ends at {end}, and {least} was committed before the backups"
                )


async def resume_groups(
    groups: Groups, old: Groups, promised: Promised, *, is_consistent: bool
) -> None:
    """Check that outputs and dead letters agree with the restored positions, once the cluster has
    delivered them. Then the checks of the members continue from these positions."""
    await groups.wait_until_delivered()
    if not is_consistent:
        groups.check_only_later_outputs()
    for name, ledger in groups.ledgers.items():
        if isinstance(ledger, QueueLedger):
            if again := sorted(promised.finished[name] - ledger.finished):
                raise Violation(
                    f"{name}: {again} were finished before the backups, but are not now"
                )
            if is_consistent:
                dead = groups.dead_letters(name)
                ledger.check.restore(old.ledgers[name].check, ledger.finished, dead)
            else:
                ledger.check.skip(ledger.finished)
            continue
        ledger.check.restore(old.ledgers[name].check, ledger.all_positions)
        if name == COPIERS:
            groups.check_copies(ledger.all_positions)


async def resume_transactions(evidence: Evidence) -> None:
    """Check that each transaction is whole or absent, once the cluster has delivered its parts."""
    while any(ledger.has_pending_parts for ledger in evidence.ledgers.values()):
        await asyncio.sleep(0.05)
    evidence.check_parts(is_complete=True)


def check_revisions(ledger: Ledger, restored: int, old: Ledger) -> None:
    """Check that the rows after the first ``restored`` have revisions above all of ``old``."""
    if old.rows and (first := ledger.rows[restored : restored + 1]):
        revision, highest = first[0].row.revision, old.rows[-1].row.revision
        if revision <= highest:
            raise Violation(
                f"{ledger.name}: the restored cluster gives out revision {revision}, but the old "
                f"one has reached {highest}"
            )
