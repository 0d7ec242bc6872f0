"""Appends records to the partitions that this node leads."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from quorumlog._base.runtime.admission import AdmissionControl
from quorumlog._base.runtime.tasks import as_future
from quorumlog.errors import (
    Closed,
    InvalidArgument,
    InvariantViolation,
    NotLeader,
    OutOfOrderSequence,
    ProducerForgotten,
    WrongExpectedOffset,
)
from quorumlog.log.format.batch import CODEC_NONE, Draft
from quorumlog.log.format.compression import method_of, with_method
from quorumlog.log.format.libraries import NAMES
from quorumlog.log.key_index.appends import has_plain_tombstones
from quorumlog.protocol.advice import LOST_ENDS, LOST_FENCE, LOST_OUTPUTS
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.protocol.topic_config import AS_PRODUCED, COMPACT
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.replication.host import GroupHost
from quorumlog.server.access.quotas.storage import Storage
from quorumlog.server.broker.roles.reads import ReadBroker
from quorumlog.server.broker.roles.replicas import (
    COMMIT_TIMEOUT_S,
    ReplicaBroker,
    held_back,
    is_a_table,
)
from quorumlog.server.control.controller import Controller
from quorumlog.server.metadata.model import Topic
from quorumlog.server.partition.key_lookups import LookupNeeded
from quorumlog.server.partition.keyed_records import KeyedPartitions
from quorumlog.server.partition.leader import ClientStateHandler, LedPartition
from quorumlog.server.partition.produce_queues import ProduceQueues
from quorumlog.server.partition.producers import Duplicate, InFlight, unwrapped
from quorumlog.server.partition.transactions import Confirmation
from quorumlog.server.partition.uploaded import stable_offset_of, wait_until_stable
from quorumlog.server.partition.values import ProduceAck
from quorumlog.types import CheckpointMove, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.format.transaction_end import TransactionEnd
    from quorumlog.server.partition.transaction_state import OpenTransaction


class WriteBroker(ReplicaBroker):
    """Checks batches for duplicates, fencing tokens and quotas, and appends them.

    Attributes:
        keyed: the appends and reads of partitions with a key index.
        client_states: the fencing tokens and checkpoints of partitions.
    """

    def __init__(self, host: GroupHost, controller: Controller) -> None:
        super().__init__(host, controller)
        self.incarnation = host.incarnation
        self.admission = AdmissionControl(host.budgets.request_bytes)
        self.storage = Storage(self._metadata)
        self.converted_bytes = 0
        """The sum of the bodies that were converted for the setting ``compression``. That has no
        pauses, so a caller with many batches lets other tasks run as this grows."""
        self._topics: dict[RaftGroupId, Topic] = {}
        """The topics of the groups that got records since the last change of the metadata."""
        self._metadata.on_change(lambda _: self._topics.clear())
        self.client_states = ClientStateHandler(self.led, self._check_fence)
        self._produce_queues = ProduceQueues(host.budgets.lookup_bytes)
        self.keyed = KeyedPartitions(
            lead=self.led,
            indexes=self._key_indexes,
            append_records=partial(self._append_records, has_versions=True),
            client_state=self.client_states,
            has_index=lambda topic: self._metadata.topic(topic).config.key_index,
        )

    def produce(
        self,
        topic: str,
        partition: int,
        draft: Draft,
        fencing_token: int = 0,
        topic_id: TopicId = ANY_TOPIC,
    ) -> "asyncio.Future[ProduceAck]":
        """Append a batch. The future is done when the batch is committed and applied here.

        Batches enter the log in the order of the calls. If the producer has sent the batch before,
        it is not appended again, and the result is its first acknowledgement. With a
        ``fencing_token``, the batch is appended only if the partition has no newer token, and later
        appends need at least this token. Cancelling the future does not withdraw the batch.

        Raises (nothing was appended):
            UnknownTopic, TopicRecreated, PartitionOutOfRange, NotLeader, Overloaded, DiskFull,
            LogFenced, DuplicateSequence, ProducerFenced, StaleFencingToken.
        The future raises:
            OutcomeUnknown, NotLeader, OutOfOrderSequence. Also the errors above, if the batch had
            to wait for a key index.
        """
        led = self.led(topic, partition, topic_id)
        if led.group not in self._key_indexes and led.group not in self._produce_queues.waiting:
            return self._produce(led, draft, fencing_token)
        topic_id = topic_id or self.metadata.topic_id(topic)
        return self._produce_queues.submit(
            led.group,
            lambda: self._produce(self.led(topic, partition, topic_id), draft, fencing_token),
            len(draft.body),
        )

    def _produce(
        self, led: LedPartition, draft: Draft, fencing_token: int
    ) -> "asyncio.Future[ProduceAck]":
        # A batch that begins where the last one has ended cannot have been sent before. One that
        # begins at 0 may be of an old epoch.
        next_sequence = led.machine.pending.next_sequence(draft.producer_id, draft.producer_epoch)
        if draft.producer_id and (not next_sequence or draft.sequence != next_sequence):
            outcome = self._sent_before(led, draft)
            if outcome is not None:
                return outcome
        return self._append_records(led, draft, fencing_token)

    def produce_for_kafka(
        self, topic: str, partition: int, draft: Draft
    ) -> "asyncio.Future[ProduceAck]":
        """As :meth:`produce`, with Kafka's rules for sequence numbers: they wrap around, and a
        producer that the partition does not know can begin at any of them. One whose last batches
        are lost continues behind them. Raises LookupNeeded instead of waiting for a key index."""
        led = self.led(topic, partition)
        next_sequence = led.machine.pending.next_sequence(draft.producer_id, draft.producer_epoch)
        # A batch of an unknown producer, or the next one of a known producer, is no repetition.
        if next_sequence is None or next_sequence == draft.sequence != 0:
            return self._append_records(led, draft, 0)
        sequence = unwrapped(draft.sequence, next_sequence)
        if sequence > next_sequence and led.may_follow_loss(
            draft.producer_id, draft.producer_epoch, draft.sequence
        ):
            return self._append_records(led, replace(draft, sequence=sequence), 0)
        return self._produce(led, replace(draft, sequence=sequence), 0)

    async def append_at(
        self,
        topic: str,
        partition: int,
        draft: Draft,
        expected_end: int,
        fencing_token: int = 0,
        topic_id: TopicId = ANY_TOPIC,
    ) -> ProduceAck:
        """Append a batch only if the partition ends at ``expected_end``.

        The call waits for uncommitted batches, because they may move the end. A batch that the
        producer has sent before is acknowledged again, wherever the partition ends now. The call
        also waits for open transactions, because the caller cannot have read their records.

        Raises:
            WrongExpectedOffset: the records that readers see end at another offset.
            Unavailable: a transaction has remained open for some seconds.
            All errors of :meth:`produce` and of its future.
        """
        # The topic may be deleted and recreated while this call waits.
        topic_id = topic_id or self.metadata.topic_id(topic)
        while True:
            led = self.led(topic, partition, topic_id)
            outcome = self._sent_before(led, draft)
            transactions = led.machine.transactions
            has_open = transactions.is_used and (transactions.open or transactions.latest.open)
            if outcome is None and not has_open and led.replica.log.end_offset == expected_end:
                try:
                    outcome = self._append_records(led, draft, fencing_token)
                except LookupNeeded as lookup:
                    await lookup.wait()
                    continue
            if outcome is not None:
                return await outcome
            # A deposed leader that does not know of its successor may know an old end of the log.
            await led.read_barrier()
            _, end = led.readable
            if not end <= expected_end <= led.replica.high_watermark.value:
                raise WrongExpectedOffset(expected_end, end)
            if transactions.first_open_offset is not None:
                await wait_until_stable(led.replica, end, COMMIT_TIMEOUT_S)
                if led.replica.serving and stable_offset_of(led.replica) == end:
                    raise held_back(topic, partition, end)
                continue
            # There are uncommitted batches after the expected end. Wait until one is committed. If
            # the leadership is lost first, they may be lost too, and the end is the expected one.
            await led.replica.high_watermark.wait_above(expected_end, COMMIT_TIMEOUT_S)

    def next_sequence(self, topic: str, partition: int, producer_id: int, epoch: int) -> int | None:
        """Where the next batch of a producer has to begin. None: the partition does not know the
        producer. Raises UnknownTopic, PartitionOutOfRange, NotLeader."""
        producers = self.led(topic, partition).machine.producers_with(producer_id)
        return producers.next_sequence(producer_id, epoch)

    def check_producer(
        self, topic: str, partition: int, producer_id: int, topic_id: TopicId
    ) -> bool:
        """Raise ProducerForgotten if this node's replica has forgotten the producer. Returns False
        if the node has no replica."""
        group = self.metadata.partition(topic, partition, topic_id).group
        machine = self._controller.partitions.get(group)
        if machine is not None and machine.producers.has_forgotten(producer_id):
            raise ProducerForgotten(0, 0)
        return machine is not None

    async def wait_for_commit(self, topic: str, partition: int, timeout_s: float) -> None:
        """Wait until this node's replica has committed more records, or ``timeout_s`` has passed.
        Raises UnknownTopic, PartitionOutOfRange, NotLeader."""
        watermark = self._hosted(self.metadata.partition(topic, partition)).high_watermark
        with suppress(Closed):  # the next append finds out who leads now
            await watermark.wait_above(watermark.value, timeout_s)

    def produce_in_transaction(
        self, topic: str, partition: int, draft: Draft, confirmation: Confirmation | None = None
    ) -> "asyncio.Future[ProduceAck]":
        """As :meth:`produce_for_kafka`, for a batch with the flag TRANSACTIONAL. It does not
        continue behind lost batches, because its transaction would commit without them.

        The first batch of a transaction needs a ``confirmation`` (``partition/transactions.py``).
        Also raises as :meth:`check_takes_transactions` and ``Transactions.admit``.
        """
        led = self.led(topic, partition)
        led.machine.transactions.check_not_fenced(draft)
        next_sequence = self.next_sequence(
            topic, partition, draft.producer_id, draft.producer_epoch
        )
        # A producer that the partition does not know can begin anywhere, unless its epoch is new.
        must_begin_at_0 = confirmation is not None and confirmation.has_own_epoch
        if next_sequence is not None or (must_begin_at_0 and draft.sequence):
            draft = replace(draft, sequence=unwrapped(draft.sequence, next_sequence or 0))
            outcome = self._sent_before(led, draft)
            if outcome is not None:
                return outcome
        return self._append_records(led, draft, 0, confirmation=confirmation)

    def end_transaction(
        self, topic: str, partition: int, end: "TransactionEnd", topic_id: TopicId = ANY_TOPIC
    ) -> "asyncio.Future[Any]":
        """Commit or abort a producer's transaction in a partition, and fence its lower epochs.

        The future is done when the end is committed and applied here. The call can be repeated at
        any time, and the partition need not have records of the transaction. Raises as
        :meth:`produce`.
        """
        led = self.led(topic, partition, topic_id)
        transactions = led.machine.transactions
        config = self._metadata.topic_of(led.group).config
        if transactions.is_used or not (config.key_index or config.table):
            return led.append_end(end)
        # This partition has refused all batches, and has to stay without transactions.
        transactions.tell_guards(end)
        return as_future(led.read_barrier())

    def open_transactions(self) -> "dict[RaftGroupId, list[OpenTransaction]]":
        """The open transactions of the partitions that this node leads and that have any."""
        replicas = self._host.replicas
        return {
            group: machine.transactions.open
            for group, machine in self._controller.partitions.items()
            if machine.transactions.first_open_offset is not None
            and group in replicas
            and replicas[group].serving
        }

    def check_takes_transactions(self, topic: str) -> None:
        """Raise InvalidArgument unless the topic accepts transactional batches. Raises
        UnknownTopic and UnreviewedLoss."""
        self._metadata.check_loss_guard(topic, LOST_OUTPUTS)
        self._metadata.check_loss_guard(KAFKA_TRANSACTIONS, LOST_ENDS)
        config = self._metadata.topic(topic).config
        if config.key_index or config.table:
            raise InvalidArgument(
                f"topic {topic!r} has a key index or is a table, and cannot take part in Kafka "
                "transactions: write to it without transactional.id, or use another topic"
            )

    def _sent_before(self, led: LedPartition, draft: Draft) -> "asyncio.Future[ProduceAck] | None":
        """The outcome of the batch if its producer has sent it before, or if earlier batches are
        missing. Raises SequenceError."""
        if not draft.producer_id:
            return None
        machine = led.machine
        producers = machine.producers_with(draft.producer_id) if draft.flags else machine.pending
        try:
            found = producers.check(
                draft.producer_id, draft.producer_epoch, draft.sequence, draft.record_count
            )
        except OutOfOrderSequence as error:
            refusal = as_future(self._refuse_if_leading(led, error))
            # The caller may be gone by then, and asyncio would log an error that nobody has read.
            refusal.add_done_callback(lambda done: done.cancelled() or done.exception())
            return refusal
        if isinstance(found, Duplicate):
            return self._acknowledged(found)
        if isinstance(found, InFlight):
            return self._outcome_of(led, found)
        return None

    def _outcome_of(self, led: LedPartition, batch: InFlight) -> "asyncio.Future[ProduceAck]":
        outcome = led.replica.follow_proposal(batch.index)
        if outcome is None:
            raise InvariantViolation(f"group {led.group}: batch {batch.index} is not in flight")
        return outcome

    async def _refuse_if_leading(self, led: LedPartition, error: OutOfOrderSequence) -> ProduceAck:
        # A deposed leader lacks the batches that its successor has acknowledged. The producer would
        # conclude that the partition has forgotten it, and give up a batch that it could repeat.
        await led.read_barrier()
        raise error

    def _acknowledged(self, duplicate: Duplicate) -> "asyncio.Future[ProduceAck]":
        done: asyncio.Future[ProduceAck] = asyncio.get_running_loop().create_future()
        done.set_result(ProduceAck(duplicate.base_offset, duplicate.timestamp_ms))
        return done

    def _with_versions(self, led: LedPartition, draft: Draft) -> Draft:
        """Add the versions of the records, for a partition that has a key index. Raises as
        ``PartitionKeyIndex.prepare``."""
        index = self._key_indexes.get(led.group)
        if index is None or index.replica is not led.replica:
            is_compacted = self._topics[led.group].config.cleanup == COMPACT
            if not is_compacted and has_plain_tombstones(draft):
                raise NotLeader("the key index of this partition is being opened")
            return draft
        if draft.codec != CODEC_NONE:
            led.check_has_room(draft)  # the versions make it necessary to compress again
        return index.prepare(draft).draft

    def _append_records(
        self,
        led: LedPartition,
        draft: Draft,
        fencing_token: int,
        checkpoint: CheckpointMove | None = None,
        *,
        has_versions: bool = False,
        is_committed: bool = False,
        confirmation: Confirmation | None = None,
    ) -> "asyncio.Future[ProduceAck]":
        """Append a new batch of records. Every append of every service passes this method, so this
        is the place to refuse records. ``has_versions``: the key index has prepared them.
        ``is_committed``: a transaction has accepted them."""
        topic = self._topics.get(led.group)
        if topic is None:
            topic = self._topics[led.group] = self._metadata.topic_of(led.group)
        if topic.config.table:
            raise is_a_table(topic, "appended to")
        has_index = topic.config.key_index or led.group in self._key_indexes
        if has_index and not (has_versions or draft.flags):
            draft = self._with_versions(led, draft)
        if draft.flags:
            self.check_takes_transactions(topic.name)
        elif draft.producer_id and led.machine.transactions.is_used:
            led.machine.transactions.check_outside(draft)
        compression = topic.config.compression
        if compression != AS_PRODUCED and compression != NAMES[method_of(draft.codec)]:
            led.check_has_room(draft)
            self.converted_bytes += len(draft.body)
            draft = with_method(draft, compression)
        if self._metadata.quotas.by_subject and not is_committed:
            self.storage.admit(topic, len(draft.body))
        if fencing_token:
            self.client_states.admit(led, fencing_token)
        if draft.flags:
            return led.append_in_transaction(draft, confirmation)
        return led.append(draft) if checkpoint is None else led.append_moving(draft, checkpoint)

    def _check_fence(self, group: RaftGroupId) -> None:
        self._metadata.check_loss_guard(self._metadata.topic_of(group).name, LOST_FENCE)


class ReadWriteBroker(ReadBroker, WriteBroker):
    """For a service that both appends and fetches."""
