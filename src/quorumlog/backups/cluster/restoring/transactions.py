"""Makes plain records of Kafka's transactions in a topic that is restored into a running cluster.

That cluster has other producers and another coordinator, and may be below feature level 0.4. So the
batches of committed transactions lose their flag, and all others become gaps. The partitions were
copied at different times, and ``kafka_transactions/decisions.py`` chooses what counts as committed.

For that, all partitions and the table of transactional ids are read once more. This happens at the
first batch of a transaction, so other topics cost no further download.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from quorumlog._base.runtime.tasks import for_each
from quorumlog.backups.cluster.catalogs import start_command_in, with_command
from quorumlog.backups.cluster.restoring.partition import PartitionAtPoint
from quorumlog.backups.cluster.restoring.point import LogAtPoint, Point
from quorumlog.backups.kafka_transactions.decisions import Copies, Decisions, table_named
from quorumlog.backups.kafka_transactions.traces import PartitionTrace, TableTrace
from quorumlog.backups.repair import clock_margin_ms
from quorumlog.errors import NotFound
from quorumlog.log.cleaning.record_filter import without_aborted
from quorumlog.log.format.batch import TRANSACTIONAL, Batch, Draft, Kind
from quorumlog.log.format.transaction_end import is_transaction_end
from quorumlog.log.reading.aborted import AbortedRange, AbortedRanges
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.transaction_outcomes import TransactionOutcomes
from quorumlog.types import RaftGroupId


class _Partition(NamedTuple):
    """The outcomes in one partition. ``undone`` are the commits that the restore leaves out."""

    log: LogAtPoint
    trace: PartitionTrace
    outcomes: TransactionOutcomes
    undone: AbortedRanges


class TopicTransactions:
    """The transactions in the partitions of one topic.

    Attributes:
        notes: what the operator must know about the batches that have passed.
    """

    def __init__(
        self, point: Point, metadata: MetadataState, sources: Sequence[PartitionAtPoint]
    ) -> None:
        self.notes: list[str] = []
        self._point = point
        self._metadata = metadata
        self._sources = sources
        self._partitions: dict[int, _Partition] = {}
        self._deciding = asyncio.Lock()

    async def removed_from(self, source: PartitionAtPoint, batches: Sequence[Batch]) -> list[Batch]:
        """Return ``batches`` of ``source`` without any trace of transactions."""
        if any(batch.header.flags & TRANSACTIONAL for batch in batches):
            async with self._deciding:
                self._partitions = self._partitions or await self._decide()
            partition = self._partitions[source.group]
            kept = without_aborted(batches, partition.undone)
            batches = [partition.outcomes.for_readers(batch) for batch in kept]
        return [_without_command(batch) for batch in batches]

    async def _decide(self) -> dict[int, _Partition]:
        point = self._point
        margin_ms = clock_margin_ms(self._metadata)
        oldest_ms = point.started_ms - margin_ms
        partitions: dict[int, _Partition] = {
            source.group: _Partition(
                source.read_again(),
                PartitionTrace(oldest_ms),
                TransactionOutcomes(),
                AbortedRanges(),
            )
            for source in self._sources
        }
        await for_each(partitions.values(), _read)
        table, early_index = await self._read_table()
        times_ms = {group: each.log.reached_ms for group, each in partitions.items()}
        copies = Copies(times_ms, times_ms, oldest_ms, margin_ms, early_index)
        on_table = self._notes_on_table()
        if on_table:
            copies = copies.with_table_behind()
        traces = {group: each.trace for group, each in partitions.items()}
        decisions = Decisions(self._metadata, table, traces, copies)
        decisions.keep(can_undo=True)
        for partition in partitions.values():
            _follow(decisions, partition)
        names: dict[int, str] = {source.group: source.name for source in self._sources}
        self.notes = on_table + decisions.notes() + decisions.warnings(names)
        return partitions

    def _notes_on_table(self) -> list[str]:
        table = table_named(self._metadata, KAFKA_TRANSACTIONS)
        if table is None:
            return []
        return self._point.notes_on_unavailable(RaftGroupId(table), f"{KAFKA_TRANSACTIONS}/0")

    async def _read_table(self) -> tuple[TableTrace, int]:
        """Return the trace of the table of transactional ids, and ``Copies.early_index``."""
        point, trace = self._point, TableTrace()
        table = table_named(self._metadata, KAFKA_TRANSACTIONS)
        if table is None:
            return trace, 0
        group = RaftGroupId(table)
        # The topic can be restored to a time that the table cannot.
        with suppress(NotFound):
            async for batches in LogAtPoint(point, group, KAFKA_TRANSACTIONS).parts():
                for batch in batches:
                    trace.add(batch)
        entry = None if point.later else point.last.logs.get(group)
        return trace, 0 if entry is None else entry.point_index


async def _read(partition: _Partition) -> None:
    async for batches in partition.log.parts():
        for batch in batches:
            partition.trace.add(batch)
            partition.outcomes.add(batch)


def _follow(decisions: Decisions, partition: _Partition) -> None:
    """Undo the commits beyond the limit, and end the open transactions."""
    for commit in partition.trace.commits:
        if commit.revision > decisions.limit:
            partition.undone.add(
                AbortedRange(commit.key.producer_id, commit.first_offset, commit.place.offset)
            )
    last = partition.log.end
    for end in decisions.ends_for(partition.trace):
        partition.outcomes.add(
            end.draft().stamp(last.next_index, last.term, last.next_offset, last.timestamp_ms)
        )


def _without_command(batch: Batch) -> Batch:
    """An end becomes an empty batch, and a start command loses the state of transactions."""
    header = batch.header
    if header.kind is Kind.COMMAND and is_transaction_end(batch.body):
        empty = Draft.of(b"", kind=Kind.NOOP)
        return empty.stamp(header.index, header.term, header.base_offset, header.timestamp_ms)
    command = start_command_in(batch)
    if command is None or not command.transactions:
        return batch
    return with_command(batch, replace(command, transactions=b""))
