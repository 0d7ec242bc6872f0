"""The calls by key at the leader of a partition with a key index: those of an event store.

The rules are in ``log/key_index/``. This module adds what a leader needs: read barriers, the wait
for commits, fencing tokens and checkpoints. An *admission* belongs to a write that a client may
repeat. It refuses the write if this leader cannot know whether an earlier attempt was appended.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from quorumlog._base.quoting import command_line
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog.errors import (
    ConditionFailed,
    InvalidArgument,
    InvariantViolation,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    QueryConflict,
    QuorumlogError,
    WrongExpectedOffset,
)
from quorumlog.log.format.batch import Draft
from quorumlog.log.key_index.appends import KnownRecordId, ParsedAppend
from quorumlog.log.key_index.conditions import prepare_if_met
from quorumlog.log.key_index.index import IndexBehind
from quorumlog.log.key_index.page_read import IdRead, present_keys
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import QueryPage, QueryRead, ReadNeeded
from quorumlog.log.key_index.recent import PreparedBatch
from quorumlog.protocol.advice import SLOW_COMMIT
from quorumlog.protocol.leader_epochs import Admission, MayBeForgotten
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.server.partition.key_index import PartitionKeyIndex
from quorumlog.server.partition.key_lookups import LookupNeeded, after_lookups
from quorumlog.server.partition.key_reads import committed_of, read_page, run_read
from quorumlog.server.partition.leader import ClientStateHandler, Lead, LedPartition
from quorumlog.server.partition.uploaded import losses_of, start_of
from quorumlog.server.partition.values import GroupedOutcome, KeyedAck, KeyPage, ProduceAck
from quorumlog.types import CheckpointMove, ExpectedVersions, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.key_index.joining import Append
    from quorumlog.log.key_index.query_check import QueryCheck

_MAX_KEYS: Final = 1000
_BULK_RECORDS: Final = 100
"""An append with more records is work that can wait."""
_COMMIT_TIMEOUT_S: Final = 10.0

_NOT_JOINED: Final = (QuorumlogError, KnownRecordId, IndexBehind, ReadNeeded, MayBeForgotten)

AppendRecords = Callable[
    [LedPartition, Draft, int, CheckpointMove | None], "asyncio.Future[ProduceAck]"
]


@dataclass(frozen=True, slots=True)
class KeyedPartitions:
    """The partitions with a key index that this node leads.

    Attributes:
        lead: finds a partition that this node leads.
        indexes: the key indexes of the partitions on this node, by their Raft groups.
        append_records: appends a batch with versions. Raises what :meth:`WriteBroker.produce`
            raises.
        client_state: checks and raises fencing tokens.
        has_index: whether a topic has a key index, according to its settings.
    """

    lead: Lead
    indexes: Mapping[RaftGroupId, PartitionKeyIndex]
    append_records: AppendRecords
    client_state: ClientStateHandler
    has_index: Callable[[str], bool]

    def find(self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC) -> "KeyedPartition":
        """The partition, for one request that begins before the next ``await``.

        Raises:
            InvalidArgument: the topic has no key index.
            UnknownTopic, TopicRecreated, PartitionOutOfRange, NotLeader, Unavailable
        """
        led = self.lead(topic, partition, topic_id)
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
        return KeyedPartition(led, index, self, (topic, partition, topic_id))


class _Removed(NamedTuple):
    """The offsets before which retention, compaction and scavenging may have removed records."""

    start_offset: int
    compacted_to: int
    scavenged_to: int


@dataclass(slots=True)
class KeyedPartition:
    """One partition, as a request has found it. Its methods raise as :meth:`KeyedPartitions.find`,
    and Unavailable while the index is being built."""

    led: LedPartition
    index: PartitionKeyIndex
    _partitions: KeyedPartitions
    _name: tuple[str, int, TopicId]

    async def append(
        self,
        draft: Draft,
        conditions: ExpectedVersions,
        expected_end: int | None = None,
        fencing_token: int = 0,
        checkpoint: CheckpointMove | None = None,
        admission: Admission | None = None,
        order: asyncio.Lock | None = None,
        query: "QueryCheck | None" = None,
    ) -> KeyedAck:
        """Append a batch if all conditions are met.

        If the partition has a record with the id of a new one, nothing is appended, and the result
        is that of the first request, whatever the conditions are. ``checkpoint`` moves together
        with the records. An append does not overtake a lookup of one with the same ``order``.

        No batch with one of its keys or ids comes between the check and the append, see
        :mod:`.key_lookups`. After each wait, everything else is checked again.

        Raises:
            ConditionFailed: keys or the checkpoint are not as expected.
            QueryConflict: the condition of ``query`` is not met.
            RecordIdReused: the partition has another record with one of the ids.
            MayBeForgotten: records of an earlier attempt may have been removed.
            All errors of :meth:`WriteBroker.append_at`.
        """
        led, index = self.led, self.index
        queries: Sequence[QueryCheck] = () if query is None else (query,)
        check = partial(
            self._check, draft, conditions, expected_end, checkpoint, admission, queries
        )
        if draft.record_count > _BULK_RECORDS:
            await defer(Work.BULK_WRITE)
            self._check_unchanged()
        # The removals up to this state have spared the earlier attempts.
        spared: _Removed | None = None
        while True:
            try:
                try:
                    prepared = check() if order is None else await self._in_order(check, order)
                except (ConditionFailed, QueryConflict, WrongExpectedOffset):
                    self._check_remembered(admission, spared)
                    # The refusal is only final when everything that it is based on is committed.
                    await self._commit_through(led.replica.log.last_index)
                    await led.read_barrier()
                    raise
                self._check_remembered(admission, spared)
                break
            except LookupNeeded as lookup:
                await lookup.wait()
            except ReadNeeded:
                await self._read_for(queries[0])
            except IndexBehind:
                await index.catch_up(is_repeated=admission is not None)
            except KnownRecordId as known:
                earlier = await self._earlier(draft, known)
                if earlier is not None:
                    return earlier
            except MayBeForgotten as doubt:
                spared = await self._spared(draft, doubt.since)
            self._check_unchanged()
        ack = await self._partitions.append_records(led, prepared.draft, fencing_token, checkpoint)
        if led.replica.is_alone:
            index.follow_log()
        return KeyedAck(ack.base_offset, ack.timestamp_ms, prepared.versions)

    async def append_together(
        self,
        appends: Sequence["Append"],
        fencing_token: int,
        admission: Admission | None,
        checks: "Mapping[int, QueryCheck] | None" = None,
    ) -> Sequence[GroupedOutcome]:
        """As :meth:`append` for each of ``appends``, which are not compressed. They share a batch
        where possible. ``checks`` has their query conditions, by their numbers."""
        from quorumlog.log.key_index.joining import NotIndependent, joined, shares_of
        from quorumlog.server.partition.append_groups import AppendGroup

        order, queries = asyncio.Lock(), checks or {}

        def join(numbers: Sequence[int]) -> Awaitable[list[KeyedAck]] | None:
            some = [appends[number] for number in numbers]
            theirs = {at: queries[number] for at, number in enumerate(numbers) if number in queries}
            try:
                self._check_unchanged()
                prepared = self._check(*joined(some), None, None, admission, theirs.values())
                shares = shares_of(some, prepared, theirs)
                self._check_remembered(admission, None)
                ack = self._partitions.append_records(self.led, prepared.draft, fencing_token, None)
            except InvariantViolation:
                raise
            except (*_NOT_JOINED, NotIndependent):
                return None
            return _acks(shares, ack)

        def alone(number: int) -> Awaitable[KeyedAck]:
            query = queries.get(number)
            return self.append(*appends[number], None, fencing_token, None, admission, order, query)

        return await AppendGroup(appends, queries, self.index.lookups, join, alone).outcomes()

    async def read(self, read: KeyRead | QueryRead) -> RecordPage:
        """One page of the records of a key or a query, with all that were committed before the
        call."""
        if isinstance(read, QueryRead):
            self._check_not_after_loss(read.start)
        await self.led.read_barrier()
        return await read_page(self.index, read)

    async def read_id(self, record_id: bytes) -> RecordPage:
        """As :meth:`read`, for the record with this id. Empty: there is none, or it is deleted."""
        await self.led.read_barrier()
        committed = committed_of(self.index)
        return await run_read(self.index, IdRead(self.index.recent, committed, record_id))

    async def read_together(self, reads: Sequence[KeyRead | QueryRead]) -> Mapping[int, RecordPage]:
        """As :meth:`read` for each of ``reads``, by their numbers. A read is omitted if it fails,
        or would delay the others."""
        from quorumlog.server.partition.read_groups import ReadGroup

        await self.led.read_barrier()
        return await ReadGroup(self.index, reads).pages()

    async def keys(
        self, prefix: bytes = b"", after: bytes | None = None, max_keys: int = 0
    ) -> KeyPage:
        """One page of the keys that begin with ``prefix``, after the key ``after``."""
        await self.led.read_barrier()
        limit = min(max_keys or _MAX_KEYS, _MAX_KEYS)
        query = partial(present_keys, self.index.recent.index, prefix, after, limit)
        return KeyPage(*await self.index.ask(query))

    async def truncate(self, key: bytes, before_version: int, fencing_token: int = 0) -> None:
        """Delete the records of ``key`` before ``before_version``, except its newest record.

        ``fencing_token`` is checked and stored as in :meth:`WriteBroker.produce`, even if no record
        is deleted.

        Raises:
            StaleFencingToken: the partition has a newer token.
            OutcomeUnknown: the records may still be deleted. The call can be repeated.
        """
        led, index, client_state = self.led, self.index, self._partitions.client_state
        await led.read_barrier()
        command = await index.ask(partial(index.recent.index.truncation, key, before_version))
        if command is None:
            # Nothing is to be deleted, but the token still has to be checked and raised.
            if fencing_token:
                topic, partition, topic_id = self._name
                await client_state.fence(topic, partition, fencing_token, topic_id)
            return
        # A thread may be checking that a key still has the records which this deletes.
        async with index.lookups.claim({key}):
            self._check_unchanged()
        if fencing_token:
            client_state.admit(led, fencing_token)
        try:
            async with asyncio.timeout(_COMMIT_TIMEOUT_S):
                await led.append(command.draft())
        except TimeoutError:
            raise OutcomeUnknown(
                f"the truncation was not committed within {_COMMIT_TIMEOUT_S:g} s: {SLOW_COMMIT}"
            ) from None

    def _check_unchanged(self) -> None:
        """Call this after a wait, before an append."""
        if self._partitions.find(*self._name).index is not self.index:
            raise NotLeader("the partition was opened again while the write was waiting")

    def _check(
        self,
        draft: Draft,
        conditions: ExpectedVersions,
        expected_end: int | None,
        checkpoint: CheckpointMove | None,
        admission: Admission | None,
        queries: "Iterable[QueryCheck]",
    ) -> PreparedBatch:
        led = self.led
        if admission is not None:
            admission.check(led.replica.core.term)
        if expected_end is None and checkpoint is None:
            prepared = self.index.prepare(draft, conditions)
        else:
            prepared = prepare_if_met(
                partial(self.index.prepare, draft, conditions),
                expected_end,
                led.replica.log.end_offset,
                None if checkpoint is None else led.check_move(checkpoint),
            )
        for query in queries:
            self._check_not_after_loss(query.condition.start)
            self.index.lookups.check_query(query)
        return prepared

    def _check_not_after_loss(self, start: int) -> None:
        """Raise HistoryLost if the caller has seen lost records. The end of a loss is also the end
        of the log that follows the recovery."""
        if any(loss.start < start < loss.stop for loss in losses_of(self.led.replica)):
            self.led.check_not_lost([start - 1])

    async def _read_for(self, query: "QueryCheck") -> None:
        await self._commit_through(self.led.replica.log.last_index)
        while query.take(cast("QueryPage", await read_page(self.index, query.read))):
            await defer(Work.READ)

    async def _in_order(
        self, check: Callable[[], PreparedBatch], order: asyncio.Lock
    ) -> PreparedBatch:
        def check_all() -> PreparedBatch:
            self._check_unchanged()
            return check()

        async with order:
            return await after_lookups(check_all)

    async def _earlier(self, draft: Draft, known: KnownRecordId) -> KeyedAck | None:
        """As ``KeyedAppends.repeated``, once the earlier append is committed."""
        replica, index = self.led.replica, self.index
        start_offset = start_of(replica)
        try:
            batch = await index.batch_at(known.offset)
        except OffsetOutOfRange:
            if start_of(replica) == start_offset:
                raise
            return None
        await self._commit_through(batch.header.index)
        earlier = index.appends.repeated(draft, known, batch)
        if earlier is not None:
            timestamp_ms = batch.header.timestamp_ms
            return KeyedAck(earlier.offset, timestamp_ms, earlier.versions, is_duplicate=True)
        if known.offset < replica.log.start_offset:
            # It was erased from the bucket, of which the index does not learn otherwise.
            await index.forget_record_id(known.record_id, known.offset)
        return None

    async def _commit_through(self, last_index: int) -> None:
        """Wait until the batches through ``last_index`` are committed. Raises NotLeader if the
        leadership was lost first: then they may never be."""
        outcome = self.led.replica.follow_proposal(last_index)
        if outcome is not None:
            try:
                await outcome
            except OutcomeUnknown as error:
                raise NotLeader("the leader changed before the append") from error

    # -- earlier attempts: the index has the id of a record only until that is removed ------------

    def _removed(self) -> _Removed:
        cleaned = self.led.machine.compaction
        return _Removed(start_of(self.led.replica), cleaned.compacted_to, cleaned.scavenged_to)

    def _check_remembered(self, admission: Admission | None, spared: _Removed | None) -> None:
        """Raise MayBeForgotten if an earlier attempt of this write may have left no trace."""
        if admission is not None and admission.since is not None:
            removed = self._removed()
            if removed != spared:
                admission.check_remembered(max(removed))

    async def _spared(self, draft: Draft, since: int) -> _Removed:
        """The present removals, if they cannot have removed an attempt of ``draft`` from the offset
        ``since`` on. Otherwise raise MayBeForgotten.

        Scavenging removes only deleted records, and never the newest one of a key. The index does
        not show what compaction has removed: a replica can still have an older record than that.
        """
        removed = self._removed()
        # An attempt has stored all its records or none. Of several with one id, the last counts.
        keys = [each.key for each in ParsedAppend(draft, None).records if each.record_id]
        if not keys or since < max(removed.start_offset, removed.compacted_to):
            raise MayBeForgotten(since)
        oldest = await self.index.ask(partial(self.index.recent.index.entries, keys[-1], 0, 1))
        if oldest and oldest[0].version > 0 and oldest[0].offset > since:
            raise MayBeForgotten(since)
        return removed


async def _acks(
    shares: Sequence[tuple[int, tuple[int, ...]]], outcome: Awaitable[ProduceAck]
) -> list[KeyedAck]:
    ack = await outcome
    return [
        KeyedAck(ack.base_offset + delta, ack.timestamp_ms, versions) for delta, versions in shares
    ]
