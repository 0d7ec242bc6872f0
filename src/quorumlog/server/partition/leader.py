"""The partitions that this node leads: appending to them, and their client state."""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from quorumlog._base.runtime.tasks import shielded
from quorumlog.errors import (
    FailedOffset,
    HistoryLost,
    InvalidArgument,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    StaleFencingToken,
)
from quorumlog.log.format.batch import Draft
from quorumlog.protocol.advice import SLOW_COMMIT
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.replication.replica import Replica
from quorumlog.server.partition.client_state import (
    MAX_CHECKPOINTS,
    ClientState,
    check_checkpoint_name,
    check_fencing_token,
)
from quorumlog.server.partition.client_state_commands import (
    ClientStateCommand,
    ForgetCheckpoint,
    RaiseFence,
    SetCheckpoint,
    SetCheckpointWithRecords,
    client_state_draft,
)
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.transactions import Confirmation
from quorumlog.server.partition.uploaded import stable_offset_of, start_of
from quorumlog.server.partition.values import CheckpointAck
from quorumlog.types import LOSS_STEP, CheckpointMove, Offset, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.format.transaction_end import TransactionEnd


@dataclass(slots=True)
class LedPartition:
    """A partition that this node leads: its replica and its state machine.

    If the node has lost the leadership meanwhile, the calls raise NotLeader with the address of
    the new leader."""

    group: RaftGroupId
    replica: Replica
    machine: PartitionMachine
    leader_address: Callable[[], str | None]

    @property
    def readable(self) -> tuple[int, int]:
        """The first offset that can be read, and the stable offset, at which readers stop."""
        return start_of(self.replica), stable_offset_of(self.replica)

    def append(self, draft: Draft, *, uses_reserve: bool = False) -> "asyncio.Future[Any]":
        """Like :meth:`Replica.propose`, but NotLeader contains the leader's address."""
        try:
            return self.replica.propose(draft, uses_reserve=uses_reserve)
        except NotLeader as error:
            raise NotLeader(leader=self.leader_address()) from error

    def check_has_room(self, draft: Draft) -> None:
        """Raise as :meth:`append` would. Call it before costly work on ``draft``, because a refused
        batch comes again, and the work would add to the overload."""
        try:
            self.replica.check_has_room(len(draft.body))
        except NotLeader as error:
            raise NotLeader(leader=self.leader_address()) from error

    def append_moving(self, draft: Draft, move: CheckpointMove) -> "asyncio.Future[Any]":
        """Like :meth:`append`, and set a checkpoint together with the records."""
        command = SetCheckpointWithRecords(move.name, Offset(move.end))
        outcome = self._append_pair(client_state_draft(command), draft)
        self.machine.command_appended(command)
        return outcome

    def move_checkpoint(self, name: str, offset: int) -> "asyncio.Future[Any]":
        """Like :meth:`append_moving`, without records."""
        command = SetCheckpoint(name, Offset(offset), rewind=False)
        outcome = self.append(client_state_draft(command))
        self.machine.command_appended(command)
        return outcome

    def append_in_transaction(
        self, draft: Draft, confirmation: Confirmation | None
    ) -> "asyncio.Future[Any]":
        """Like :meth:`append`, for a transactional batch. Also raises as ``Transactions.admit``."""
        transactions, log = self.machine.transactions, self.replica.log
        earlier_end = transactions.admit(draft, confirmation)
        offset = log.end_offset
        if earlier_end is None:
            outcome = self.append(draft)
        else:
            outcome = self._append_pair(earlier_end.draft(), draft)
            transactions.end_appended(earlier_end, offset, log.last_timestamp_ms)
        transactions.batch_appended(draft, offset, log.last_timestamp_ms)
        return outcome

    def append_end(self, end: "TransactionEnd") -> "asyncio.Future[Any]":
        """Like :meth:`append`, for the end of a transaction.

        An end that changes nothing is appended too, because only its commit shows that this node
        still leads.
        """
        transactions, log = self.machine.transactions, self.replica.log
        end = transactions.resolved(end)
        # A full disk must not refuse it: an open transaction holds back retention.
        outcome = self.append(end.draft(), uses_reserve=True)
        transactions.end_appended(end, log.end_offset, log.last_timestamp_ms)
        return outcome

    def _append_pair(self, first: Draft, second: Draft) -> "asyncio.Future[Any]":
        try:
            return self.replica.propose_pair(first, second)
        except NotLeader as error:
            raise NotLeader(leader=self.leader_address()) from error

    def check_move(self, move: CheckpointMove) -> FailedOffset | None:
        """Return where the checkpoint is at the end of the log, if that is not the start of
        ``move``. Raises InvalidArgument."""
        check_checkpoint_name(move.name)
        if move.end < move.start:
            raise InvalidArgument(
                f"a checkpoint must move forward, not from {move.start} to {move.end}"
            )
        self.check_room_for(move.name)
        actual = self.machine.latest_client_state.checkpoints.get(move.name, move.start)
        return None if actual == move.start else FailedOffset(move.start, actual)

    def check_not_lost(self, seen_offsets: Iterable[int]) -> None:
        """Raise HistoryLost if a recovery or a repair has given up one of these offsets."""
        if self.replica.log.end_offset < LOSS_STEP:
            return
        losses = self.machine.client_state.lost_offsets
        for offset in seen_offsets:
            for loss in losses:
                if offset in loss:
                    error = HistoryLost(offset + 1, loss.start, loss.stop)
                    error.args = (
                        f"this event store has seen the event at position {offset}, which a "
                        "recovery or a repair has given up, so its versions may now be those of "
                        "other events: restart the program, or open the store and load its "
                        "streams again",
                    )
                    raise error

    def may_follow_loss(self, producer_id: int, epoch: int, sequence: int) -> bool:
        """As :meth:`PendingProducers.may_follow_loss`, with the losses of this partition."""
        losses = self.machine.client_state.lost_offsets
        return self.machine.pending.may_follow_loss(producer_id, epoch, sequence, losses)

    def check_room_for(self, checkpoint: str) -> None:
        """Raise InvalidArgument if the checkpoint is new and the partition has too many."""
        state = self.machine.latest_client_state
        is_new = checkpoint not in state.checkpoints
        if is_new and len(state.checkpoints_of_clients) >= MAX_CHECKPOINTS:
            raise InvalidArgument(
                f"the partition already has {MAX_CHECKPOINTS} checkpoints, which is the limit: "
                "delete those that no reader uses any more"
            )

    async def read_barrier(self) -> None:
        """Like :meth:`Replica.read_barrier`, but NotLeader contains the leader's address.

        Without it, a deposed leader that does not know of its successor would answer with old
        data."""
        try:
            await self.replica.read_barrier()
        except NotLeader as error:
            raise NotLeader(leader=self.leader_address()) from error


_COMMIT_TIMEOUT_S: Final = 10.0


Lead = Callable[[str, int, TopicId], LedPartition]
"""Finds a partition that this node leads, by topic, partition and topic id.

Raises NotLeader, and what :meth:`MetadataState.partition` raises."""


class ClientStateHandler:
    """Checks and proposes changes of the client state of partitions that this node leads.

    Commands enter the log in the order in which they are proposed. So a check against the newest
    proposed state is a check against the state just before the command's place in the log."""

    def __init__(self, lead: Lead, check_fence: Callable[[RaftGroupId], None]) -> None:
        """``check_fence`` raises UnreviewedLoss if the partition may have lost its newest token."""
        self._check_fence = check_fence
        self._lead = lead

    def admit(self, led: LedPartition, token: int) -> None:
        """Check the token of a write, and raise the partition's token first if this one is newer.

        The caller must propose the write in the same turn of the event loop, so that no other
        command comes between the two.

        Raises:
            StaleFencingToken: the partition has a newer token.
            InvalidArgument: ``token`` is out of range.
            UnreviewedLoss: it may have had a newer one.
        """
        check_fencing_token(token)
        newest = led.machine.latest_client_state.fencing_token
        if token < newest:
            raise StaleFencingToken(token, newest)
        self._check_fence(led.group)
        if token > newest:
            self._propose(led, RaiseFence(token))

    async def fence(
        self, topic: str, partition: int, token: int, topic_id: TopicId = ANY_TOPIC
    ) -> int:
        """Refuse appends with an older token from now on; return the newest token.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader, InvalidArgument.
            StaleFencingToken: the partition has a newer token.
            OutcomeUnknown: the token may still be stored. The call can be repeated.
        """
        check_fencing_token(token)
        led = self._lead(topic, partition, topic_id)
        newest = led.machine.latest_client_state.fencing_token
        if token < newest:
            raise StaleFencingToken(token, newest)
        client_state = await self._committed(self._propose(led, RaiseFence(token)))
        return client_state.fencing_token

    async def set_checkpoint(
        self,
        topic: str,
        partition: int,
        name: str,
        offset: int,
        rewind: bool = False,
        topic_id: TopicId = ANY_TOPIC,
        fencing_token: int = 0,
        consumer_id: int = 0,
    ) -> CheckpointAck:
        """Store ``offset`` as the next record that ``name`` reads.

        The checkpoint moves back only with ``rewind``, so a delayed request cannot undo a later
        one. ``fencing_token`` is checked and stored as in :meth:`admit`. The leader remembers
        ``consumer_id``, unless it is 0, and returns it to the next consumer that commits.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader.
            InvalidArgument: the name is invalid, or the partition has too many checkpoints.
            OffsetOutOfRange: ``offset`` is beyond the high watermark.
            StaleFencingToken: the partition has a newer token.
            OutcomeUnknown: the checkpoint may still be stored. The call can be repeated.
        """
        check_checkpoint_name(name)
        led = self._lead(topic, partition, topic_id)
        watermark = led.replica.high_watermark
        if offset > watermark.value:
            # A deposed leader that does not know of its successor may know an old end of the log.
            await led.read_barrier()
        if not 0 <= offset <= watermark.value:
            raise OffsetOutOfRange(offset, *led.readable)
        led.check_room_for(name)
        if fencing_token:
            self.admit(led, fencing_token)
        command = SetCheckpoint(name, Offset(offset), rewind)
        outcome = self._propose(led, command)
        previous_id = led.machine.note_consumer(name, consumer_id) if consumer_id else 0
        client_state = await self._committed(outcome)
        return CheckpointAck(client_state.checkpoints[name], previous_id)

    async def forget_checkpoint(
        self, topic: str, partition: int, name: str, topic_id: TopicId = ANY_TOPIC
    ) -> None:
        """Delete a checkpoint, if it exists."""
        check_checkpoint_name(name)
        led = self._lead(topic, partition, topic_id)
        outcome = self._propose(led, ForgetCheckpoint(name))
        led.machine.forget_consumer(name)
        await self._committed(outcome)

    async def client_state(
        self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC
    ) -> ClientState:
        """Fencing token and checkpoints, at least as new as what was committed before the call."""
        led = self._lead(topic, partition, topic_id)
        await led.read_barrier()
        return led.machine.client_state

    def _propose(
        self, led: LedPartition, command: ClientStateCommand
    ) -> "asyncio.Future[ClientState]":
        outcome = led.append(client_state_draft(command))
        led.machine.command_appended(command)
        return outcome

    async def _committed(self, outcome: "asyncio.Future[ClientState]") -> ClientState:
        try:
            async with asyncio.timeout(_COMMIT_TIMEOUT_S):
                return await shielded(outcome)
        except TimeoutError:
            raise OutcomeUnknown(
                f"the change was not committed within {_COMMIT_TIMEOUT_S:g} s: {SLOW_COMMIT}"
            ) from None
