"""Sends the ends of transactions to the leaders of their targets, and commits them there.

A target at this node needs no call. The targets at another node share one, if their ends leave in
the same turn of the event loop. Each target has a result of its own in the response.

The leader of a group's table may be waiting for the coordinator's confirmation of an offset when
the end of that transaction arrives. As in a partition, a *guard* notices that, and the offset is
refused (``partition/transactions.py``).
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import gather
from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.errors import InvariantViolation, QuorumlogError, Unavailable
from quorumlog.log.format.transaction_end import Outcome, TransactionEnd
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.names import GROUP_TABLE, SHARED_GROUPS, can_have_table
from quorumlog.protocol.topic_id import TopicId
from quorumlog.protocol.transaction_keys import Ending, Target
from quorumlog.protocol.wire_errors import clip, error_from, metadata_of, on_wire
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.broker.roles.writes import WriteBroker
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.partition.transactions import Guard
from quorumlog.server.transactions import pending_offsets
from quorumlog.server.transactions.pending_offsets import TransactionKey
from quorumlog.types import RaftGroupId

_log = get_logger(__name__)

_COMMIT_S: Final = 2.0
"""How long a call waits for one of its targets. The end is sent again after that."""
_TARGETS_PER_CALL: Final = 100


class _Place(NamedTuple):
    """A partition, as the calls of the broker name it."""

    topic: str
    partition: int
    topic_id: TopicId


class _SharedCall:
    """The call of several targets to one node. The task of the first one makes it."""

    def __init__(self) -> None:
        self.request = pb.EndTransactionsRequest()
        self.response: pb.EndTransactionsResponse | None = None
        self.done = asyncio.Event()


class Ends:
    """The sender and the receiver of ends at one node."""

    def __init__(
        self, broker: WriteBroker, tables: NodeTables, calls: PeerCalls, relay: LeaderRelay
    ) -> None:
        self._broker = broker
        self._tables = tables
        self._calls = calls
        self._relay = relay
        self._gathering: dict[str, _SharedCall] = {}
        """By address: the call that can still get further targets."""
        self._guards: dict[tuple[str, int], list[Guard]] = {}
        """By the id of a group and that of a producer."""

    # -- sending -------------------------------------------------------------------------------

    async def send(self, target: Target, endings: Sequence[Ending]) -> bool:
        """Return True when the target has committed these ends, or does not exist any more. Return
        False if it is a partition of a deleted topic that can come back."""
        message = pb.TargetEnds()
        for ending in endings:
            message.ends.add(
                producer_id=ending.producer_id,
                epoch=ending.epoch,
                is_commit=ending.is_commit,
                after_revision=ending.after_revision,
                revision=ending.revision,
            )
        if isinstance(target, str):
            await self._send_to_group(target, message)
        elif self._broker.metadata.is_kept(RaftGroupId(target)):
            return False
        elif not self._tables.is_deleted(target):
            message.raft_group = target
            await self._send_to_leader(message)
        return True

    async def _send_to_group(self, group: str, message: pb.TargetEnds) -> None:
        message.group = group
        while True:
            table = self._table_of(group)
            if table is not None:
                message.raft_group = table
                if await self._send_to_leader(message):
                    return
            # The offsets may be in a table that this node does not know yet.
            await apply_command(self._broker, BARRIER)
            if self._table_of(group) == table:
                return

    def _table_of(self, group: str) -> RaftGroupId | None:
        """The Raft group of the table that has a consumer group, as far as this node knows."""
        metadata = self._broker.metadata
        own = [GROUP_TABLE + group] if can_have_table(group) else []
        for name in (*own, SHARED_GROUPS):
            if metadata.has_topic(name) and metadata.topic(name).config.table:
                return metadata.partition(name, 0).group
        return None

    async def _send_to_leader(self, message: pb.TargetEnds) -> bool:
        """Return the result of :meth:`_receive` at the leader."""
        place = self._place_of(message.raft_group)
        return await self._relay.at_leader(
            place.topic,
            place.partition,
            lambda: self._receive(message),
            lambda address, limit_s: self._call(address, message, limit_s),
            place.topic_id,
        )

    async def _call(self, address: str, message: pb.TargetEnds, limit_s: float) -> bool:
        call = self._gathering.get(address)
        if call is None or len(call.request.targets) >= _TARGETS_PER_CALL:
            call = self._gathering[address] = _SharedCall()
        number = len(call.request.targets)
        call.request.targets.append(message)
        if number:
            await call.done.wait()
        else:
            await self._make(call, address, limit_s)
        if call.response is None:
            raise Unavailable(f"{address} has not responded")
        result = call.response.results[number]
        if result.HasField("error"):
            error = result.error
            raise error_from(error.reason, error.message, error.metadata, error.retryable)
        return result.had_offsets

    async def _make(self, call: _SharedCall, address: str, limit_s: float) -> None:
        try:
            try:
                await asyncio.sleep(0)  # the other targets of the transaction join
            finally:
                if self._gathering.get(address) is call:
                    del self._gathering[address]
            call.response = await self._calls.call(
                address, "EndTransactions", call.request, limit_s
            )
        finally:
            call.done.set()

    # -- receiving -----------------------------------------------------------------------------

    async def serve(self, request: pb.EndTransactionsRequest) -> pb.EndTransactionsResponse:
        results = await gather(*map(self._result_of, request.targets))
        return pb.EndTransactionsResponse(results=results)

    async def _result_of(self, message: pb.TargetEnds) -> pb.TargetResult:
        try:
            async with asyncio.timeout(_COMMIT_S):
                return pb.TargetResult(had_offsets=await self._receive(message))
        except TimeoutError:
            error: QuorumlogError = Unavailable(f"the end was not committed within {_COMMIT_S:g} s")
        except InvariantViolation:
            raise
        except QuorumlogError as failure:
            error = on_wire(failure)
        return pb.TargetResult(
            error=pb.Error(
                reason=error.reason,
                message=clip(str(error)),
                metadata=metadata_of(error),
                retryable=error.retryable,
            )
        )

    async def _receive(self, message: pb.TargetEnds) -> bool:
        """Commit the ends of a target that this node leads. Returns whether it is a group that had
        offsets of these transactions."""
        place = self._place_of(message.raft_group)
        if message.HasField("group"):
            return await self._end_in_group(place, message.group, message.ends)
        await self._end_in_partition(place, message.ends)
        return False

    async def _end_in_partition(self, place: _Place, ends: Sequence[pb.End]) -> None:
        transactions = self._broker.led(*place).machine.transactions
        commits: list[asyncio.Future[Any]] = []
        try:
            for end in ends:
                # A repetition needs no commit, which on a slow disk might never be in time.
                if transactions.has_applied(end.producer_id, end.revision):
                    continue
                outcome = Outcome.COMMIT if end.is_commit else Outcome.ABORT
                known = transactions.latest.open.get(end.producer_id)
                if known is not None and known.after_revision < end.after_revision:
                    # Ends arrive in their order, so a repair has removed that of the open
                    # transaction. It may have been an abort.
                    outcome = Outcome.ABORT
                    target = f"{place.topic}/{place.partition}"
                    _log.warning(
                        "kafka_transaction_lost", producer_id=end.producer_id, target=target
                    )
                command = TransactionEnd(end.producer_id, end.epoch, outcome, end.revision)
                topic, partition, topic_id = place
                commits.append(self._broker.end_transaction(topic, partition, command, topic_id))
            for commit in commits:
                await commit
        finally:
            for commit in commits:
                commit.cancel()  # it withdraws nothing, but asyncio would log an unread error

    async def _end_in_group(self, place: _Place, group: str, ends: Sequence[pb.End]) -> bool:
        server = await self._tables.served(place.topic, place.topic_id)
        replica = server.replica
        store = self._tables.group_store(place.topic, server, group)
        # A later leader may have the offsets, or be waiting for their confirmation.
        await replica.log.confirm()
        await replica.lead()
        self._tell_guards(group, ends)
        term = replica.term
        had_offsets = False
        is_batch_full = True
        while is_batch_full:
            await replica.lead()
            store.check_is_here()
            changes = replica.new_changes()
            for end in ends:
                transaction = TransactionKey(end.producer_id, end.after_revision)
                pending_offsets.end(changes, store.rows, transaction, is_commit=end.is_commit)
            had_offsets = had_offsets or bool(changes)
            is_batch_full = changes.size_bytes >= pending_offsets.BATCH_BYTES
            replica.append(changes, uses_reserve=True)  # the group's consumers wait for it
            await replica.committed()
            if replica.term != term:
                raise replica.log.not_leader()
        return had_offsets

    @contextmanager
    def guard(self, group: str, producer_id: int) -> Iterator[Guard]:
        """Take this at the leader of a group before asking the coordinator, and hold it until the
        offsets are appended in the same term."""
        guard, key = Guard(), (group, producer_id)
        self._guards.setdefault(key, []).append(guard)
        try:
            yield guard
        finally:
            self._guards[key].remove(guard)
            if not self._guards[key]:
                del self._guards[key]

    def _tell_guards(self, group: str, ends: Sequence[pb.End]) -> None:
        for end in ends:
            for guard in self._guards.get((group, end.producer_id), ()):
                guard.ended_revision = max(guard.ended_revision, end.revision)

    def _place_of(self, raft_group: int) -> _Place:
        metadata = self._broker.metadata
        partition = metadata.group(RaftGroupId(raft_group))
        if partition is None:
            raise Unavailable(f"this node knows no partition with the Raft group {raft_group}")
        topic = metadata.topic_of(partition.group).name
        return _Place(topic, partition.partition, metadata.topic_id(topic))
