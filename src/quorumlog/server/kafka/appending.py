"""Appends the batches of one connection, in the order in which their producers have sent them.

Kafka's producers send further batches before the first one is answered. If the node refused one and
accepted the next, the retry would come too late. So the connection waits for an obstacle that
passes, as it does in Kafka, and TCP slows the producer down (docs/design/kafka.md).

An *idempotent* producer has an id, and gives each batch a sequence number. Its batches can still be
refused for other reasons, such as a change of the leader. Those behind a refused batch are then
refused too, until the producer has gone back to it.

Each connection has one :class:`Appender`, which ``requests/produce.py`` calls for the batch of each
partition. A *sender* is one idempotent producer in one partition. A *transfer* hands the leadership
of the partition to another node.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from quorumlog.errors import DiskFull, NotLeader, Overloaded, QuorumlogError, UnknownTopic
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.kafka.layout import BodyFields
from quorumlog.server.broker.roles.writes import WriteBroker
from quorumlog.server.kafka.errors import Refusal, code_of
from quorumlog.server.kafka.refused_batches import BatchNumber, RefusedBatches, Sender
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.partition.key_lookups import LookupNeeded
from quorumlog.server.partition.leader import LedPartition
from quorumlog.server.partition.producers import KAFKA_SEQUENCES
from quorumlog.server.partition.transactions import Confirmation
from quorumlog.server.partition.values import ProduceAck

Confirm = Callable[[str, int, Draft], Awaitable[Confirmation | None]]
"""Asks the coordinator, if a transactional draft opens its transaction in a topic's partition."""

_POLL_S: Final = 0.02
"""A commit ends a wait at once. Free space and the end of a transfer are found at this interval."""

_RETRIED_BY_CLIENTS: Final = frozenset(
    {
        Code.CONCURRENT_TRANSACTIONS,
        Code.KAFKA_STORAGE_ERROR,
        Code.NOT_ENOUGH_REPLICAS,
        Code.NOT_LEADER_OR_FOLLOWER,
        Code.REQUEST_TIMED_OUT,
        Code.UNKNOWN_TOPIC_OR_PARTITION,
    }
)
"""After these errors, a producer sends the same batch again."""


class Appender:
    """The writer of one connection's batches, which remembers those that it has refused.

    Its calls must not overlap.
    """

    def __init__(self, broker: WriteBroker) -> None:
        self._broker = broker
        self._refused = RefusedBatches()

    async def append(
        self,
        topic: str,
        partition: int,
        draft: Draft,
        may_wait: Callable[[], bool],
        confirm: Confirm | None = None,
    ) -> "asyncio.Future[ProduceAck]":
        """Return when the batch is in the log. The future is that of :meth:`WriteBroker.produce`.

        Args:
            may_wait: returns whether to go on waiting: for room in the partition or on the disk,
                for the first commit of a new leader, or for the end of a transfer.
            confirm: given if ``draft`` belongs to a transaction.

        Raises:
            Overloaded, DiskFull: the wait was in vain. The caller must end the connection before
                the next batch of this partition.
            QuorumlogError: any other reason why nothing was appended.
        """
        sender = (topic, partition, draft.producer_id)
        number = (draft.producer_epoch, draft.sequence)
        # A batch is repeated if it was refused or lost before. All refusals of the sender are then
        # void. A producer repeats its oldest batch first, so no earlier one can still come.
        checks_turn = draft.producer_id and not self._refused.start_again(sender, number)
        # It stays valid during a wait for room: its guard notices an end of the transaction.
        confirmation: Confirmation | None = None
        broker = self._broker
        while True:
            try:
                # Kafka's clients must not append to the log of a table.
                if broker.metadata.topic(topic).config.table:
                    raise UnknownTopic(topic)
                if confirm is not None and confirmation is None:
                    confirmation = await confirm(topic, partition, draft)
                if checks_turn:
                    self._check_turn(sender, number)
                if draft.flags:
                    outcome = broker.produce_in_transaction(topic, partition, draft, confirmation)
                else:
                    outcome = broker.produce_for_kafka(topic, partition, draft)
                break
            except LookupNeeded as lookup:
                await lookup.wait()
            except QuorumlogError as error:
                if isinstance(error, NotLeader):
                    confirmation = None  # a guard ends with the leadership
                await self._wait_or_refuse(sender, number, error, may_wait)
        if draft.producer_id:
            self._refused.forget(sender)
            outcome.add_done_callback(partial(self._note_loss, sender, number))
        return outcome

    def note_too_large(self, topic: str, partition: int, sent: BodyFields) -> None:
        """Remember a batch that was refused for its size. Java's producer splits it, and sends the
        parts with the same sequence numbers. So the batches behind it have to wait.

        Raises ProtocolError."""
        if sent.producer_id > 0 and sent.record_count > 1:
            sender = (topic, partition, sent.producer_id)
            number = (sent.producer_epoch, sent.base_sequence)
            self._refused.start_again(sender, number)
            self._refused.add(sender, number)

    def _check_turn(self, sender: Sender, number: BatchNumber) -> None:
        """Raise Refusal if an earlier batch of the sender may still come.

        The code is ``NOT_ENOUGH_REPLICAS``, because every client retries after it. After the error
        for a gap in the sequence, librdkafka would begin a new epoch, and repeat in it the
        unanswered batches of all partitions.
        """
        topic, partition, producer_id = sender
        epoch, sequence = number
        # None if the partition does not know the producer, and 0 if it knows another epoch.
        expected = self._broker.next_sequence(topic, partition, producer_id, epoch)
        if expected is not None and sequence == expected % KAFKA_SEQUENCES:
            return
        led = self._broker.led(topic, partition)
        if expected is None and sequence == 0:
            # This is the first batch of a new producer, unless the sequence has wrapped around.
            is_early = self._refused.has_earlier(sender, number)
            may_skip = _may_have_wrapped(led, producer_id)
        else:
            is_early = self._refused.awaits_retry(sender, epoch)
            may_skip = expected is None or led.may_follow_loss(producer_id, epoch, sequence)
        if may_skip and not is_early:
            # The producer may continue anywhere. But its oldest batch may be on its way back
            # from an earlier leader, and could not be stored after this one. A refusal makes the
            # producer send its oldest batch again, and a repeated batch skips this check.
            # Even in the first term, another node may have led a deleted topic of this name.
            is_early = led.replica.core.term > 1 or len(self._broker.metadata.nodes()) > 1
        if is_early:
            raise Refusal(
                Code.NOT_ENOUGH_REPLICAS,
                f"the batches of this producer before sequence {sequence} may still come: "
                "send the oldest unacknowledged batch again",
            )

    def _note_loss(
        self, sender: Sender, number: BatchNumber, outcome: "asyncio.Future[ProduceAck]"
    ) -> None:
        """Remember a batch that was appended but not committed, if its producer will repeat it."""
        error = None if outcome.cancelled() else outcome.exception()
        if isinstance(error, QuorumlogError) and code_of(error) in _RETRIED_BY_CLIENTS:
            self._refused.add_lost(sender, number)

    async def _wait_or_refuse(
        self,
        sender: Sender,
        number: BatchNumber,
        obstacle: QuorumlogError,
        may_wait: Callable[[], bool],
    ) -> None:
        """Return when another attempt is due. If waiting has no use, raise the reason, and remember
        the batch if its producer will repeat it."""
        topic, partition, producer_id = sender
        try:
            if isinstance(obstacle, NotLeader) and self._broker.is_elected(topic, partition):
                if not may_wait():
                    raise Overloaded(
                        "this node leads the partition, but has not been able to commit since its "
                        "election, or to hand its leadership over: check the disks of the replicas"
                    ) from obstacle
            elif not (isinstance(obstacle, Overloaded | DiskFull) and may_wait()):
                raise obstacle
            await self._broker.wait_for_commit(topic, partition, _POLL_S)
        except QuorumlogError as error:
            if producer_id and code_of(error) in _RETRIED_BY_CLIENTS:
                self._refused.add(sender, number)
            raise


def _may_have_wrapped(led: LedPartition, producer_id: int) -> bool:
    """Whether an unknown producer can have used up its sequence numbers in this partition. Half of
    them count as enough, because its last batches have not arrived. Without this test, every new
    producer would have to send its first batch twice."""
    is_long = led.replica.log.end_offset >= KAFKA_SEQUENCES // 2
    return is_long and led.machine.producers.has_forgotten(producer_id)
