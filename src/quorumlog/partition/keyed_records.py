"""Conditional appends to partitions with a key index, and reads by key, at the leader.

These are the calls of an event store. Each record with a key has a *version*, its number within
that key. An append can require that its keys have certain versions. Records can also have *ids*, by
which the index recognises a repeated append, which then gets its first result again.

``Broker`` passes these calls on, and documents their arguments. An *admission* belongs to a write
that a client may repeat. It refuses the write if this leader cannot know whether an earlier attempt
was appended.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Final

from quorumlog.errors import (
    ConditionFailed,
    InvalidArgument,
    InvariantViolation,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    QuorumlogError,
    RecordIdReused,
    WrongExpectedOffset,
)
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.key_index.appends import IndexBehind, KnownRecordId, PreparedBatch
from quorumlog.log.key_index.conditions import prepare_if_met
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.reading import earlier_versions
from quorumlog.log.key_index.versions import versions_of
from quorumlog.partition.key_index import PartitionKeyIndex
from quorumlog.partition.key_lookups import after_lookups
from quorumlog.partition.leader import ClientStateHandler, Lead, LedPartition
from quorumlog.partition.uploaded import start_of
from quorumlog.partition.values import (
    GroupedOutcome,
    KeyedAck,
    KeyPage,
    ProduceAck,
)
from quorumlog.protocol.advice import SLOW_COMMIT
from quorumlog.protocol.leader_epochs import Admission, MayBeForgotten
from quorumlog.protocol.topic_id import TopicId
from quorumlog.quoting import command_line
from quorumlog.runtime.cached_reads import WouldBlock
from quorumlog.runtime.scheduler import Work, defer
from quorumlog.types import CheckpointMove, ExpectedVersions, RaftGroupId

_MAX_RECORDS: Final = 1000
_MAX_KEYS: Final = 1000
_BULK_RECORDS: Final = 100
"""An append with more records is work that can wait."""
_COMMIT_TIMEOUT_S: Final = 10.0

AppendRecords = Callable[
    [LedPartition, Draft, int, CheckpointMove | None], "asyncio.Future[ProduceAck]"
]


@dataclass(frozen=True, slots=True)
class KeyedRecordHandler:
    """The part of the broker that serves the calls by key, for all partitions of a node.

    Attributes:
        lead: finds a partition that this node leads.
        indexes: the key indexes of the partitions on this node, by their Raft groups.
        append_records: appends a batch with versions. Raises what :meth:`Broker.produce`
            raises.
        client_state: checks and raises fencing tokens.
        has_index: whether a topic has a key index, according to its settings.
    """

    lead: Lead
    indexes: Mapping[RaftGroupId, PartitionKeyIndex]
    append_records: AppendRecords
    client_state: ClientStateHandler
    has_index: Callable[[str], bool]

    async def append(
        self,
        topic: str,
        partition: int,
        draft: Draft,
        conditions: ExpectedVersions,
        expected_end: int | None,
        fencing_token: int,
        topic_id: TopicId,
        checkpoint: CheckpointMove | None,
        admission: Admission | None,
        order: asyncio.Lock | None,
    ) -> KeyedAck:
        """Append ``draft`` if the conditions are met, for :meth:`Broker.append_keyed`.

        No batch with one of its keys or ids comes between the check and the append, see
        :mod:`.key_lookups`. After each wait, everything else is checked again.
        """
        if draft.record_count > _BULK_RECORDS:
            await defer(Work.BULK_WRITE)
        led, index = self._admitted(topic, partition, topic_id, admission)

        def check() -> PreparedBatch:
            nonlocal led, index
            led, index = self._admitted(topic, partition, topic_id, admission)
            return prepare_if_met(
                partial(index.prepare, draft, conditions),
                expected_end,
                led.replica.log.end_offset,
                None if checkpoint is None else led.check_move(checkpoint),
            )

        while True:
            try:
                async with order or nullcontext():
                    prepared = await after_lookups(check)
            except KnownRecordId as known:
                earlier = await self._earlier(led, index, draft, known)
                if earlier is not None:
                    return earlier
                continue
            except IndexBehind:
                await index.catch_up(is_repeated=admission is not None)
                continue
            except (ConditionFailed, WrongExpectedOffset):
                _check_remembered(led, admission)
                # The refusal is only final when everything that it is based on is committed.
                await self._commit_through(led, led.replica.log.last_index)
                await led.read_barrier()
                raise
            _check_remembered(led, admission)
            ack = await self.append_records(led, prepared.draft, fencing_token, checkpoint)
            if led.replica.is_alone:
                index.follow_log()
            return KeyedAck(ack.base_offset, ack.timestamp_ms, prepared.versions)

    async def append_together(
        self,
        topic: str,
        partition: int,
        appends: Sequence[tuple[Draft, ExpectedVersions]],
        fencing_token: int,
        topic_id: TopicId,
        admission: Admission | None,
    ) -> Sequence[GroupedOutcome]:
        """Append several requests with few batches, for :meth:`Broker.append_together`."""
        from quorumlog.log.key_index.joining import Append, NotIndependent, joined, shares_of

        lead = partial(self._admitted, topic, partition, topic_id, admission)
        order = asyncio.Lock()

        def join(some: Sequence[Append]) -> Awaitable[list[KeyedAck]] | None:
            try:
                led, index = lead()
                prepared = index.prepare(*joined(some))
                shares = shares_of(some, prepared)
                _check_remembered(led, admission)
                return _acks(shares, self.append_records(led, prepared.draft, fencing_token, None))
            except InvariantViolation:
                raise
            except (QuorumlogError, KnownRecordId, IndexBehind, NotIndependent, MayBeForgotten):
                return None

        def alone(append: Append) -> Awaitable[KeyedAck]:
            return self.append(
                topic, partition, *append, None, fencing_token, topic_id, None, admission, order
            )

        from quorumlog.partition.append_groups import AppendGroup

        try:
            _, index = lead()
        except QuorumlogError as error:
            return [error] * len(appends)
        return await AppendGroup(appends, index.lookups, join, alone).outcomes()

    async def read(
        self,
        topic: str,
        partition: int,
        key: bytes,
        version: int,
        reverse: bool,
        max_records: int,
        min_offset: int,
        topic_id: TopicId,
    ) -> RecordPage:
        """Read one page of the records of ``key``, for :meth:`Broker.read_key`."""
        limit = _page_limit(max_records)
        while True:
            led = self.lead(topic, partition, topic_id)
            index = self._index_of(led, topic)
            await led.read_barrier()
            try:
                return RecordPage(
                    *await index.read(key, version, limit, reverse=reverse, min_offset=min_offset)
                )
            except OffsetOutOfRange as error:
                # The records were deleted in the meantime, unless a repair has left a hole.
                min_offset = max(min_offset, error.start)
                continue

    async def read_together(
        self, topic: str, partition: int, reads: Sequence[KeyRead], topic_id: TopicId
    ) -> Mapping[int, RecordPage]:
        """Make several reads behind one read barrier, for :meth:`Broker.read_together`."""
        index = await self._current_index(topic, partition, topic_id)
        limited = [
            read
            if 0 < read.max_records <= _MAX_RECORDS
            else read._replace(max_records=_MAX_RECORDS)
            for read in reads
        ]
        return await index.read_together(limited)

    def peek(
        self,
        led: LedPartition,
        key: bytes,
        version: int,
        reverse: bool,
        max_records: int,
        min_offset: int,
    ) -> RecordPage:
        """As :meth:`read`, for :meth:`Broker.peek_key`."""
        index = self.indexes.get(led.group)
        if index is None or index.replica is not led.replica or led.machine.transactions.is_used:
            raise WouldBlock
        limit = _page_limit(max_records)
        return RecordPage(*index.peek(key, version, limit, reverse=reverse, min_offset=min_offset))

    async def keys(
        self,
        topic: str,
        partition: int,
        prefix: bytes,
        after: bytes | None,
        max_keys: int,
        topic_id: TopicId,
    ) -> KeyPage:
        """List one page of the keys with ``prefix``, for :meth:`Broker.list_keys`."""
        index = await self._current_index(topic, partition, topic_id)
        return KeyPage(*await index.keys(prefix, after, min(max_keys or _MAX_KEYS, _MAX_KEYS)))

    async def truncate(
        self,
        topic: str,
        partition: int,
        key: bytes,
        before_version: int,
        topic_id: TopicId,
        fencing_token: int,
    ) -> None:
        """Delete the records of ``key`` before a version, for :meth:`Broker.truncate_key`."""
        index = await self._current_index(topic, partition, topic_id)
        command = await index.truncation(key, before_version)
        if command is None:
            # Nothing is to be deleted, but the token still has to be checked and raised.
            if fencing_token:
                await self.client_state.fence(topic, partition, fencing_token, topic_id)
            return
        # A thread may be checking that a key still has the records which this deletes.
        async with index.lookups.claim({key}):
            led = self.lead(topic, partition, topic_id)
        if led.replica is not index.replica:
            raise NotLeader("the partition was opened again during the truncation")
        if fencing_token:
            self.client_state.admit(led, fencing_token)
        try:
            async with asyncio.timeout(_COMMIT_TIMEOUT_S):
                await led.append(command.draft())
        except TimeoutError:
            raise OutcomeUnknown(
                f"the truncation was not committed within {_COMMIT_TIMEOUT_S:g} s: {SLOW_COMMIT}"
            ) from None

    def _admitted(
        self, topic: str, partition: int, topic_id: TopicId, admission: Admission | None
    ) -> tuple[LedPartition, PartitionKeyIndex]:
        led = self.lead(topic, partition, topic_id)
        index = self._index_of(led, topic)
        if admission is not None:
            admission.check(led.replica.core.term)
        return led, index

    async def _current_index(
        self, topic: str, partition: int, topic_id: TopicId
    ) -> PartitionKeyIndex:
        """The index, once its replica has applied all that was committed before the call."""
        led = self.lead(topic, partition, topic_id)
        index = self._index_of(led, topic)
        await led.read_barrier()
        return index

    def _index_of(self, led: LedPartition, topic: str) -> PartitionKeyIndex:
        index = self.indexes.get(led.group)
        if index is None and not self.has_index(topic):
            command = command_line("quorumlog topic alter {} --key-index on", topic)
            raise InvalidArgument(f"topic {topic} has no key index: enable it with `{command}`")
        if index is None or index.replica is not led.replica:
            raise NotLeader("the key index of this partition is being opened")
        if led.machine.transactions.is_used:
            # The first transaction came while the index was enabled, after the check for that.
            command = command_line("quorumlog topic alter {} --key-index off", topic)
            raise InvalidArgument(
                f"topic {topic} has had transactions, whose aborted records its key index would "
                f"show: disable it with `{command}`, and copy the records to a new topic"
            )
        return index

    async def _earlier(
        self, led: LedPartition, index: PartitionKeyIndex, draft: Draft, known: KnownRecordId
    ) -> KeyedAck | None:
        """The result of the earlier request with the same record ids, once it is committed. None:
        its record was erased or deleted since, so the append has to be checked again."""
        start_offset = start_of(led.replica)
        try:
            if await _is_erased(led, index, known.record_offset):
                await index.forget_record_id(known.record_id, known.record_offset)
                return None
            batch = await index.batch_at(known.offset)
        except OffsetOutOfRange:
            if start_of(led.replica) == start_offset:
                raise
            return None
        await self._commit_through(led, batch.header.index)
        versions = earlier_versions(batch, known.offset, draft)
        if versions is None:
            raise RecordIdReused(known.record_id, known.offset)
        return KeyedAck(known.offset, batch.header.timestamp_ms, versions, is_duplicate=True)

    async def _commit_through(self, led: LedPartition, last_index: int) -> None:
        """Wait until the batches through ``last_index`` are committed. Raises NotLeader if the
        leadership was lost first: then they may never be."""
        outcome = led.replica.follow_proposal(last_index)
        if outcome is not None:
            try:
                await outcome
            except OutcomeUnknown as error:
                raise NotLeader("the leader changed before the append") from error


async def _acks(
    shares: Sequence[tuple[int, tuple[int, ...]]], outcome: Awaitable[ProduceAck]
) -> list[KeyedAck]:
    ack = await outcome
    return [
        KeyedAck(ack.base_offset + delta, ack.timestamp_ms, versions) for delta, versions in shares
    ]


def _page_limit(max_records: int) -> int:
    return min(max_records or _MAX_RECORDS, _MAX_RECORDS)


async def _is_erased(led: LedPartition, index: PartitionKeyIndex, offset: int) -> bool:
    """Whether the keyed record at ``offset`` was erased from the bucket. Its id is then free again,
    but the index does not learn of that as it does of local compaction."""
    if offset >= min(led.replica.log.start_offset, led.machine.compaction.scavenged_to):
        return False
    batch = await index.batch_at(offset)
    if batch.header.kind is Kind.GAP:
        return True
    records, _ = versions_of(batch)
    return all(batch.header.base_offset + each.delta != offset for each in records)


def _check_remembered(led: LedPartition, admission: Admission | None) -> None:
    """Raise MayBeForgotten if an earlier attempt of this write may have left no trace.

    The index has the id of a record only until retention or compaction removes the record.
    """
    if admission is not None and admission.since is not None:
        removed = led.machine.compaction
        start_offset, _ = led.readable
        admission.check_remembered(max(start_offset, removed.compacted_to, removed.scavenged_to))
