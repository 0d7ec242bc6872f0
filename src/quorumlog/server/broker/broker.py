"""What a node does for its clients: append, fetch, find offsets and leaders.

The gRPC services, the Kafka port and the simulator all call ``Broker``, with plain values. It finds
the Raft group of a partition in the metadata, and works on this node's replica of it. It forwards
no records: if another node leads, it raises ``NotLeader`` with that node's address. In this module,
*group* means a Raft group. Further terms:

- A ``Draft`` is a batch of records that has no offsets yet.
- The *high watermark* is the offset after the last committed record.
- The *stable offset* is where readers stop: at the first open transaction of Kafka, or else at the
  high watermark (``partition/uploaded.py``). Clients get it in the field ``high_watermark``.
- A *read barrier* confirms with a majority that this node still leads. Without it, a deposed leader
  could answer from an old state.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from quorumlog._base.ports import Membership, MemberState
from quorumlog._base.runtime.admission import AdmissionControl
from quorumlog._base.runtime.cached_reads import WouldBlock
from quorumlog._base.runtime.tasks import as_future, gather
from quorumlog.errors import (
    Closed,
    InvalidArgument,
    InvariantViolation,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    OutOfOrderSequence,
    ProducerForgotten,
    Unavailable,
    WrongExpectedOffset,
)
from quorumlog.log.filtering.read_filter import ReadFilter, TimeSpan
from quorumlog.log.format.batch import CODEC_NONE, Draft
from quorumlog.log.format.compression import method_of, with_method
from quorumlog.log.format.libraries import NAMES
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import QueryRead
from quorumlog.protocol.advice import LOST_ENDS, LOST_FENCE, LOST_OUTPUTS, SLOW_COMMIT
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.protocol.topic_config import AS_PRODUCED
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.protocol.workers import machine_of
from quorumlog.replication.catch_up.generations import is_left_behind
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.access.quotas.storage import Storage
from quorumlog.server.broker.response_memory import (
    Hold,
    ResponseMemory,
)
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.broker.translation import ALL_METHODS
from quorumlog.server.cleaning.retention import log_deletion
from quorumlog.server.control.controller import Controller
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.levels import LEVEL_0_4, too_low
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.partition.bucket.storage import NOT_CONFIGURED
from quorumlog.server.partition.client_state import ClientState
from quorumlog.server.partition.key_lookups import LookupNeeded
from quorumlog.server.partition.key_reads import read_page_now
from quorumlog.server.partition.keyed_records import KeyedPartitions
from quorumlog.server.partition.leader import ClientStateHandler, LedPartition
from quorumlog.server.partition.produce_queues import ProduceQueues
from quorumlog.server.partition.producers import Duplicate, InFlight, unwrapped
from quorumlog.server.partition.transactions import Confirmation
from quorumlog.server.partition.uploaded import (
    aborted_of,
    end_for,
    stable_offset_of,
    start_of,
    wait_until_stable,
)
from quorumlog.server.partition.values import (
    CheckpointAck,
    ClusterView,
    Fetch,
    Isolation,
    OffsetInfo,
    PartitionStatus,
    ProduceAck,
    Start,
)
from quorumlog.server.status.gossip_view import RUNNING, without_removed
from quorumlog.server.status.reports.usage import DiskFault, Usage
from quorumlog.types import METADATA_GROUP, CheckpointMove, NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.format.transaction_end import TransactionEnd
    from quorumlog.log.key_index.search import Search
    from quorumlog.protocol._pb.peer_pb2 import AcceptLossRequest
    from quorumlog.replication.catch_up.clean_points import CleanPoints
    from quorumlog.server.broker.backups.object_reading import ObjectReading
    from quorumlog.server.broker.backups.reading import LogReading
    from quorumlog.server.broker.backups.staging import Staging
    from quorumlog.server.broker.fetcher import Fetcher
    from quorumlog.server.control.placement.balance import Plan
    from quorumlog.server.partition.bucket.reader import BucketReader
    from quorumlog.server.partition.record_counts import Unread
    from quorumlog.server.partition.transaction_state import OpenTransaction
    from quorumlog.server.status.reports.copies import Copy
    from quorumlog.server.status.reports.led_groups import LedGroups
    from quorumlog.server.status.reports.replacements import Replacement
    from quorumlog.server.status.reports.replica_states import ReplicaStates
    from quorumlog.server.tiering.identity import BucketIdentity
    from quorumlog.server.tiering.object_check import ObjectCheck

_TRANSFER_TIMEOUT_S = 5.0
_COMMIT_TIMEOUT_S = 10.0
_STABLE = Isolation.STABLE  # an attribute of an enum is slow


class Broker:
    """The broker of one node. Its methods must be called in the event loop of the node.

    A call with a ``topic_id`` raises TopicRecreated and changes nothing if another topic has the
    name now.
    """

    def __init__(
        self, *, node_id: NodeId, host: GroupHost, controller: Controller, membership: Membership
    ) -> None:
        self.node_id = node_id
        self.budgets = host.budgets
        self.is_crowded = host.is_crowded
        self.admission = AdmissionControl(self.budgets.request_bytes)
        self._metadata = controller.metadata
        self._host = host
        self.incarnation = host.incarnation
        self.idleness = host.idleness
        self._controller = controller
        self._membership = membership
        self.storage = Storage(self._metadata)
        self.response_memory = ResponseMemory(host.budgets.response_bytes)
        self.converted_bytes = 0
        """The sum of the bodies that were converted for the setting ``compression``. That has no
        pauses, so a caller with many batches lets other tasks run as this grows."""
        self._led: dict[tuple[str, int, TopicId], LedPartition] = {}
        """The results of :meth:`led` since the last change of the metadata."""
        self._metadata.on_change(lambda _: self._led.clear())
        self._topics: dict[RaftGroupId, Topic] = {}
        """The topics of the groups that got records since the last change of the metadata."""
        self._metadata.on_change(lambda _: self._topics.clear())
        self._client_state = ClientStateHandler(self.led, self._check_fence)
        self._key_indexes = controller.key_indexes
        self._produce_queues = ProduceQueues(host.budgets.lookup_bytes)
        self.keyed = KeyedPartitions(
            lead=self.led,
            indexes=self._key_indexes,
            append_records=partial(self._append_records, has_versions=True),
            client_state=self._client_state,
            has_index=lambda topic: self._metadata.topic(topic).config.key_index,
        )
        self.tables = NodeTables(
            node_id=node_id,
            host=host,
            clock=controller.clock,
            known_metadata=self._metadata,
            metadata=lambda: self.metadata,
            hosted=self.hosted,
            lead=self.led,
            append_moving=lambda led, draft, move: self._append_records(
                led, draft, 0, move, is_committed=True
            ),
            propose=self.propose_metadata,
        )

    @property
    def bucket(self) -> "BucketIdentity":
        return self._controller.bucket

    # Only reads and backups need the next parts, and import them.

    @cached_property
    def fetcher(self) -> "Fetcher":
        from quorumlog.server.broker.fetcher import Fetcher

        machines, bucket = self._controller.partitions, self._controller.bucket_reader
        return Fetcher(self._host, machines, bucket, self.response_memory, self._key_indexes)

    @cached_property
    def log_reading(self) -> "LogReading":
        from quorumlog.server.broker.backups.reading import LogReading

        log_config = self._controller.log_config
        return LogReading(self._host, lambda: self.metadata, log_config, self.address_of)

    @cached_property
    def object_reading(self) -> "ObjectReading":
        from quorumlog.server.broker.backups.object_reading import ObjectReading

        return ObjectReading(self._host, lambda: self.metadata, self._controller.bucket_reader)

    @cached_property
    def staging(self) -> "Staging":
        from quorumlog.server.broker.backups.staging import Staging

        log_config, storage = self._controller.log_config, self._controller.bucket_reader.storage
        return Staging(self._host, lambda: self.metadata, log_config, storage)

    @property
    def is_alone(self) -> bool:
        """Whether this node has no network: it serves ``file:`` or ``memory:``."""
        return self._host.is_alone

    @property
    def object_check(self) -> "ObjectCheck":
        return self._controller.object_check

    @property
    def clean_points(self) -> "CleanPoints":
        return self._host.clean_points

    @property
    def bucket_reader(self) -> "BucketReader":
        return self._controller.bucket_reader

    def hurry_erasure(self, group: RaftGroupId, offset: int) -> bool:
        """See ``UploadReconciler.hurry_erasure``."""
        return self._controller.hurry_erasure(group, offset)

    @property
    def metadata(self) -> MetadataState:
        """The cluster's metadata, as far as this node has applied it.

        Raises:
            Unavailable: the node has just started, and may not know all topics yet.
        """
        if not self._controller.caught_up:
            self._controller.check_is_member()
            raise Unavailable(
                "the metadata is not loaded yet: try again in a moment. In a cluster, check that "
                "a majority of the metadata's voters is up if the error persists"
            )
        return self._metadata

    @property
    def known_metadata(self) -> MetadataState:
        """The metadata, even if the node has not caught up yet: to show it, not to decide by it."""
        return self._metadata

    # -- records -------------------------------------------------------------------------------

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
        :meth:`produce`, and InvalidArgument below feature level 0.4.
        """
        led = self.led(topic, partition, topic_id)
        self._check_level_for_transactions()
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
        self._check_level_for_transactions()
        self._metadata.check_loss_guard(topic, LOST_OUTPUTS)
        self._metadata.check_loss_guard(KAFKA_TRANSACTIONS, LOST_ENDS)
        config = self._metadata.topic(topic).config
        if config.key_index or config.table:
            raise InvalidArgument(
                f"topic {topic!r} has a key index or is a table, and cannot take part in Kafka "
                "transactions: write to it without transactional.id, or use another topic"
            )

    def _check_level_for_transactions(self) -> None:
        if not self._metadata.has_level(LEVEL_0_4):
            raise too_low(self._metadata.level, "a Kafka transaction", LEVEL_0_4)

    def next_sequence(self, topic: str, partition: int, producer_id: int, epoch: int) -> int | None:
        """Where the next batch of a producer has to begin. None: the partition does not know the
        producer. Raises UnknownTopic, PartitionOutOfRange, NotLeader."""
        producers = self.led(topic, partition).machine.producers_with(producer_id)
        return producers.next_sequence(producer_id, epoch)

    def is_elected(self, topic: str, partition: int) -> bool:
        """Whether this node is the leader, even if it accepts no batches at present: before its
        first commit, or during a transfer."""
        replica = self._host.replicas.get(self.metadata.partition(topic, partition).group)
        return replica is not None and replica.takes_part and replica.core.leadership is not None

    async def wait_for_commit(self, topic: str, partition: int, timeout_s: float) -> None:
        """Wait until this node's replica has committed more records, or ``timeout_s`` has passed.
        Raises UnknownTopic, PartitionOutOfRange, NotLeader."""
        watermark = self._hosted(self.metadata.partition(topic, partition)).high_watermark
        with suppress(Closed):  # the next append finds out who leads now
            await watermark.wait_above(watermark.value, timeout_s)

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
                await wait_until_stable(led.replica, end, _COMMIT_TIMEOUT_S)
                if led.replica.serving and stable_offset_of(led.replica) == end:
                    raise _held_back(topic, partition, end)
                continue
            # There are uncommitted batches after the expected end. Wait until one is committed. If
            # the leadership is lost first, they may be lost too, and the end is the expected one.
            await led.replica.high_watermark.wait_above(expected_end, _COMMIT_TIMEOUT_S)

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
        """Add the versions of the records, for a partition that has a key index. Raises
        LookupNeeded."""
        index = self._key_indexes[led.group]
        if index.replica is not led.replica:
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
            raise _is_a_table(topic, "appended to")
        if led.group in self._key_indexes and not (has_versions or draft.flags):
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
            self._client_state.admit(led, fencing_token)
        if draft.flags:
            return led.append_in_transaction(draft, confirmation)
        return led.append(draft) if checkpoint is None else led.append_moving(draft, checkpoint)

    def _check_fence(self, group: RaftGroupId) -> None:
        self._metadata.check_loss_guard(self._metadata.topic_of(group).name, LOST_FENCE)

    def local_start(self, topic: str, partition: int) -> int:
        """The offset from which :meth:`fetch` does not wait for a bucket. Raises NotLeader."""
        return self._leading(self.metadata.partition(topic, partition)).log.start_offset

    def compacted_to(self, topic: str, partition: int) -> int:
        """The offset from which compaction and the purge of aborted batches have removed no
        record. Raises NotLeader."""
        machine = self.led(topic, partition).machine
        return max(machine.compaction.compacted_to, machine.transactions.purge.purge_to)

    def read_key_now(
        self,
        topic: str,
        partition: int,
        topic_id: TopicId,
        read: KeyRead | QueryRead,
        seen_offsets: Sequence[int],
    ) -> RecordPage:
        """As ``KeyedPartition.read``, from memory and in any thread. Only a node without a network
        does this, because it needs no read barrier.

        Raises:
            WouldBlock: a request has to get the page, or its error.
            HistoryLost: one of ``seen_offsets`` is lost.
        """
        led = self._led.get((topic, partition, topic_id))
        if led is None or not (led.replica.is_alone and led.replica.serving):
            raise WouldBlock
        index = self._key_indexes.get(led.group)
        if index is None or index.replica is not led.replica or led.machine.transactions.is_used:
            raise WouldBlock
        led.check_not_lost(seen_offsets)
        return read_page_now(index, read)

    async def fetch(
        self,
        topic: str,
        partition: int,
        offset: int,
        max_bytes: int,
        max_wait_s: float,
        allow_follower: bool = False,
        topic_id: TopicId = ANY_TOPIC,
        wanted: ReadFilter | None = None,
        *,
        methods: int = ALL_METHODS,
        isolation: Isolation = _STABLE,
        hold: Hold | None = None,
        search: "Search | None" = None,
        check_bodies: bool = True,
    ) -> Fetch:
        """Committed batches from ``offset`` on: about ``max_bytes``, at least one batch.

        The batches of aborted transactions are left out, as those that compaction has removed.

        From the stable offset on, the call waits up to ``max_wait_s`` for records, then returns no
        data. With ``allow_follower``, every replica returns what it knows to be committed.
        Otherwise only the leader answers. With ``max_bytes`` 0, the call never returns data. With
        ``wanted``, it returns the matching records of a limited part of the log, perhaps none.
        With ``search``, it may omit the records that this does not ask for.
        Batches are translated if a reader of ``methods`` cannot decode them (``translation.py``).
        A reader that is behind gets only as much as its ``hold`` can take, perhaps nothing.
        A reader that verifies the bodies itself can turn off ``check_bodies`` until one is corrupt.
        The wait ends at once if the leader steps down, or the replica is closed or fenced.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader, OffsetOutOfRange.
            Corrupt: the first batch is damaged, and no copy of it is left.
            Unavailable: the first batch is damaged, and not repaired yet.
            Unavailable, StorageError: the records are in the bucket, and cannot be read.
            CodecUnavailable: this node lacks the library for a translation.
        """
        info = self.metadata.partition(topic, partition, topic_id)
        replica = self._hosted(info) if allow_follower else self._leading(info)
        watermark = replica.high_watermark
        if not replica.takes_part and offset >= end_for(isolation, replica):
            raise NotLeader(leader=self._leader_address(info))  # it gets no further records
        if max_wait_s > 0 and end_for(isolation, replica) <= offset <= watermark.value:
            if isolation is _STABLE and aborted_of(replica) is not None:
                await wait_until_stable(replica, offset, max_wait_s)
            else:
                with suppress(Closed):
                    await watermark.wait_above(offset, max_wait_s)
            if not (replica.takes_part if allow_follower else replica.serving):
                # This raises the reason if the topic was deleted.
                info = self.metadata.partition(topic, partition, topic_id)
                raise NotLeader(leader=self._leader_address(info))
            if not allow_follower:
                self._leading(info)
        return await self.fetcher.fetch(
            replica, offset, max_bytes, wanted, methods, isolation, hold, search, check_bodies
        )

    async def time_spans(
        self, topic: str, partition: int, offset: int, topic_id: TopicId = ANY_TOPIC
    ) -> list[TimeSpan]:
        """Upper bounds of the event times in a limited part of the partition, from ``offset`` on,
        which is before the high watermark. The bounds may include records that no fetch returns.

        If the result is empty, the caller asks again. Raises as :meth:`fetch`.
        """
        replica = self._leading(self.metadata.partition(topic, partition, topic_id))
        return await self.fetcher.time_spans(replica, offset)

    def check_has_bucket(self) -> None:
        """Raise InvalidArgument unless this node has object storage."""
        if not self._controller.has_bucket:
            raise InvalidArgument(f"local retention needs a bucket, but {NOT_CONFIGURED}")

    async def find_offset(
        self,
        topic: str,
        partition: int,
        start: Start,
        topic_id: TopicId = ANY_TOPIC,
        isolation: Isolation = _STABLE,
    ) -> OffsetInfo:
        """The offset of ``start``, at least as new as what was committed before the call.

        Raises Overloaded, and what :meth:`fetch` raises.
        """
        led = self.led(topic, partition, topic_id)
        await led.read_barrier()
        return await self.fetcher.find_offset(led, start, isolation)

    async def start_of_last(
        self, topic: str, partition: int, count: int, end: int, topic_id: TopicId = ANY_TOPIC
    ) -> int:
        """The offset of the first of the last ``count`` records before ``end``, or the start of the
        partition if it has fewer. Raises as :meth:`fetch`."""
        replica = self.led(topic, partition, topic_id).replica
        return await self.fetcher.start_of_last(replica, count, end)

    async def unread(
        self, topic: str, partition: int, positions: Sequence[int], topic_id: TopicId = ANY_TOPIC
    ) -> "dict[int, Unread]":
        """The records that follow each of ``positions``. Raises as :meth:`fetch`."""
        replica = self.led(topic, partition, topic_id).replica
        return await self.fetcher.unread(replica, positions)

    async def end_of_term(self, topic: str, partition: int, term: int) -> tuple[int, int] | None:
        """The last term up to ``term`` that has records, and the offset at which the records of
        later terms begin. None: there was no such term. Raises as :meth:`find_offset`."""
        led = self.led(topic, partition)
        await led.read_barrier()
        replica, present_term = led.replica, led.replica.core.term
        if not 0 <= term <= present_term:
            return None
        # Not the stable offset: a consumer beyond that would conclude that records are lost.
        search = partial(replica.log.end_of_term, term, replica.high_watermark.value)
        last_term, end = await replica.read(search)
        return term if term == present_term else last_term, end

    async def delete_before(
        self, topic: str, partition: int, offset: int, topic_id: TopicId = ANY_TOPIC
    ) -> int:
        """Delete all records before ``offset`` on all replicas, and return the new start of the
        log.

        If the log already starts at or after ``offset``, nothing happens. When the call returns,
        readers do not see the records any more. The files are removed in the background.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader.
            OffsetOutOfRange: ``offset`` is beyond the high watermark.
            Unavailable: a transaction that begins before ``offset`` is still open.
            OutcomeUnknown: the records may still be deleted. The call can be repeated.
        """
        led = self.led(topic, partition, topic_id)
        known = self._metadata.topic_of(led.group)
        if known.config.table:
            raise _is_a_table(known, "trimmed")
        if offset > led.readable[1]:
            # A deposed leader that does not know of its successor may know an old end of the log.
            await led.read_barrier()
        start, end = led.readable
        if offset > led.replica.high_watermark.value:
            raise OffsetOutOfRange(offset, start, end)
        if offset > end:
            raise _held_back(topic, partition, end)
        if offset > start:
            draft = led.machine.start_draft(offset, free_index=0)
            try:
                async with asyncio.timeout(_COMMIT_TIMEOUT_S):
                    await led.append(draft, uses_reserve=True)
            except TimeoutError:
                raise OutcomeUnknown(
                    f"the deletion was not committed within {_COMMIT_TIMEOUT_S:g} s: {SLOW_COMMIT}"
                ) from None
            losses = led.machine.client_state.lost_offsets
            log_deletion(f"{topic}/{partition}", led.group, range(start, offset), losses, "trim")
            self._controller.retention_loop.trigger()
        return led.readable[0]

    # -- client state --------------------------------------------------------------------------

    async def fence(
        self, topic: str, partition: int, token: int, topic_id: TopicId = ANY_TOPIC
    ) -> int:
        """Refuse appends with an older token from now on; return the newest token.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader, InvalidArgument.
            StaleFencingToken: the partition has a newer token.
            OutcomeUnknown: the token may still be stored. The call can be repeated.
        """
        return await self._client_state.fence(topic, partition, token, topic_id)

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
        one. ``fencing_token`` is checked and stored as in :meth:`produce`. The leader remembers
        ``consumer_id``, unless it is 0, and returns it to the next consumer that commits.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader.
            InvalidArgument: the name is invalid, or the partition has too many checkpoints.
            OffsetOutOfRange: ``offset`` is beyond the high watermark.
            StaleFencingToken: the partition has a newer token.
            OutcomeUnknown: the checkpoint may still be stored. The call can be repeated.
        """
        return await self._client_state.set_checkpoint(
            topic, partition, name, offset, rewind, topic_id, fencing_token, consumer_id
        )

    async def forget_checkpoint(
        self, topic: str, partition: int, name: str, topic_id: TopicId = ANY_TOPIC
    ) -> None:
        """Delete a checkpoint, if it exists."""
        await self._client_state.forget_checkpoint(topic, partition, name, topic_id)

    async def client_state(
        self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC
    ) -> ClientState:
        """Fencing token and checkpoints, at least as new as what was committed before the call."""
        return await self._client_state.client_state(topic, partition, topic_id)

    # -- metadata ------------------------------------------------------------------------------

    async def allocate_producer(self) -> tuple[int, int]:
        """A new producer id and its epoch. No node has allocated the id before."""
        command = metadata_pb2.Command(allocate_producer=metadata_pb2.AllocateProducer())
        result = await self.propose_metadata(command)
        return result.producer_id, 0

    async def propose_metadata(self, command: metadata_pb2.Command) -> metadata_pb2.Result:
        """Apply ``command`` to the metadata, through the leader of the metadata group.

        Returns when the leader has applied the command; the ``metadata`` of this node may be
        behind. Raises NotLeader, Unavailable or OutcomeUnknown if there is no result.
        """
        return await self._controller.propose(command)

    def alive_nodes(self) -> list[NodeId]:
        """The registered nodes that gossip sees alive, and this node."""
        seen = self._controller.gossip.states()
        return [
            NodeId(node.id)
            for node in self._metadata.nodes()
            if seen.get(node.id) is MemberState.ALIVE or node.id == self.node_id
        ]

    def expects_workers(self) -> bool:
        """Whether a live node has only just started, and some of its workers are not up yet."""
        starting = self._controller.gossip.starting_workers()
        if not starting:
            return False
        alive = self.alive_nodes()
        up = Counter(map(machine_of, alive))
        return any(up[node] < count for node, count in starting.items() if node in alive)

    def leads_or_follows(self) -> bool:
        """Whether this node hears the metadata's leader, or leads a group itself. Unlike a survey,
        this costs no message."""
        replicas = self._host.replicas
        leader = replicas[METADATA_GROUP].core.leader_id if METADATA_GROUP in replicas else None
        if leader is not None and self._host.has_contact(leader):
            return True
        return any(replica.serving for replica in replicas.values())

    def ineligible_nodes(self) -> set[NodeId]:
        """The nodes that cannot get a replica of an existing partition, only of new partitions.

        They lost the list of the replicas that they had
        (:mod:`quorumlog.replication.group_list`)."""
        return self._controller.gossip.ineligible()

    def racks(self) -> dict[NodeId, str]:
        return self._controller.gossip.racks()

    def descriptor_limits(self) -> dict[NodeId, int]:
        """The file descriptors for partitions of each node that has a limit."""
        return self._controller.gossip.descriptor_limits()

    async def led_groups(self, groups: Sequence[RaftGroupId]) -> "LedGroups":
        """The ``groups`` as their leaders see them, with their impaired replicas. 0 is the metadata
        group.

        All nodes that are up are asked. If a group has no leader, the call waits some seconds for
        an election."""
        if not groups:
            return {}
        from quorumlog.server.status.safety import with_impaired

        survey, alive = self._controller.survey, self.alive_nodes()
        led, states, disk_faults = await gather(
            survey.led_groups(groups, alive),
            survey.replica_states(groups, alive),
            self._controller.usage.disk_faults(alive),
        )
        return with_impaired(led, states, disk_faults)

    async def disk_faults(self) -> dict[NodeId, DiskFault]:
        """The running nodes whose disks are not known to accept records."""
        return await self._controller.usage.disk_faults(
            sorted({self.node_id, *self.running_nodes()})
        )

    async def copies_on(self, node: NodeId, groups: Sequence[RaftGroupId]) -> "Sequence[Copy]":
        """What ``node`` has of ``groups``. Raises the error of the call."""
        return await self._controller.survey.copies_on(node, groups)

    async def accept_loss_on(self, node: NodeId, request: "AcceptLossRequest") -> None:
        """Let ``node`` give up lost batches of its replica. Raises the error of the call."""
        await self._controller.accept_loss_on(node, request)

    async def replica_states(
        self, groups: Sequence[RaftGroupId] = (), *, may_be_recent: bool = False
    ) -> "ReplicaStates":
        """The state of the replicas of ``groups``; without ``groups``, of all groups.

        All nodes that are up are asked, for two seconds at most. With ``may_be_recent``, the result
        may be up to one second old."""
        survey, nodes = self._controller.survey, self.running_nodes()
        if may_be_recent and not groups:
            return await survey.recent_states(nodes, self._metadata.next_group)
        return await survey.replica_states(groups, nodes)

    async def usage(
        self, topic: RaftGroupId | None = None, nodes: Sequence[NodeId] = ()
    ) -> dict[NodeId, Usage]:
        """The reports on sizes and rates of those ``nodes`` that answer; without ``nodes``, of all.

        With the first group of a ``topic``, a report has the history of that topic's rates.
        Otherwise it has only the newest rates of each topic.
        """
        nodes = nodes or sorted({self.node_id, *self.running_nodes()})
        return await self._controller.usage.of(nodes, topic)

    def cluster_time_ms(self) -> int:
        """The time in ms since 1970 by the clocks of all nodes, or by this node's while the others
        are not known."""
        return self._controller.cluster_time_ms()

    async def plan_balance(self) -> "Plan":
        self._controller.check_is_member()
        return await self._controller.balance.plan()

    def running_nodes(self) -> list[NodeId]:
        """The registered nodes that may answer: gossip sees them running, or their messages
        arrive."""
        seen = self._controller.gossip.states()
        return [
            node.id
            for node in self._metadata.nodes()
            if seen.get(node.id) in RUNNING or self._host.has_contact(node.id)
        ]

    def partition_status(self, group: RaftGroupId) -> PartitionStatus:
        """Exact if this node is the leader. A follower returns what it last received, and a node
        without a replica only the preferred leader."""
        replica = self._host.replicas.get(group)
        if replica is None:
            return PartitionStatus(self._preferred_leader(group), 0, 0, 0, exact=False)
        return PartitionStatus(
            replica.core.leader_id,
            replica.core.term,
            start_of(replica),
            stable_offset_of(replica),
            exact=replica.serving,
        )

    def _preferred_leader(self, group: RaftGroupId) -> NodeId | None:
        partition = self._metadata.group(group)
        return partition.replicas[0] if partition is not None else None

    def cluster_status(self) -> ClusterView:
        """The metadata group and gossip as this node sees them. No other node is asked."""
        replica = self._controller.replica
        members = replica.core.members
        roles = {node: "learner" for node in members.learners}
        roles.update({node: "voter" for node in members.voters})
        return ClusterView(
            cluster_id=self._controller.cluster_id,
            # A fenced replica remembers its last leader.
            leader=replica.core.leader_id if replica.takes_part else None,
            term=replica.core.term,
            commit_index=replica.core.commit_index,
            roles=roles,
            members=without_removed(self._membership.members(), self._metadata.is_removed),
            clock_offsets_s=self._host.clock_offsets_s,
            unreachable=self._controller.unreachable_nodes(),
        )

    async def replacements(self) -> Sequence["Replacement"]:
        """The failed nodes and the state of their replacement, from the metadata's leader. Empty if
        the cluster does not replace failed nodes, or the leader does not answer."""
        return await self._controller.replacements()

    async def transfer_leadership(
        self,
        topic: str,
        partition: int,
        target: NodeId | None,
        topic_id: TopicId = ANY_TOPIC,
    ) -> NodeId:
        """Transfer the leadership to ``target``, or to the first suitable replica, and return the
        new leader.

        Raises:
            NotLeader: this node is not the leader.
            InvalidArgument: the target has no replica.
            Unavailable: the target is loading, or did not take over within 5 s. This node remains
                the leader.
        """
        info = self.metadata.partition(topic, partition, topic_id)
        replica = self._leading(info)
        voters = replica.core.members.voters
        order = [*(node for node in info.target if node in voters), *voters]
        others = [node for node in dict.fromkeys(order) if node != self.node_id]
        chosen = target or next(iter(self._suitable_first(replica, others)), None)
        if chosen is None or chosen not in (*voters, *info.target):
            raise InvalidArgument(
                f"{self._name_of(chosen)} has no replica of {topic}/{partition}; its replicas are "
                f"on {names_of(self._metadata, voters)}"
            )
        if chosen == self.node_id:
            return self.node_id
        if chosen not in voters or not replica.may_succeed(chosen):  # a new one votes when loaded
            # At once, so that the client waits by its retries, and has this reason at its timeout.
            raise Unavailable(
                f"{self._name_of(chosen)} cannot take over the leadership of {topic}/{partition} "
                "while its replica is loading: `quorumlog cluster status` shows how far it is"
            )
        try:
            async with asyncio.timeout(_TRANSFER_TIMEOUT_S):
                await replica.transfer_when_ready(chosen)
        except TimeoutError:
            raise Unavailable(
                f"{self._name_of(chosen)} did not take over the leadership in time: check "
                "that the node is up and its replica has caught up"
            ) from None
        return chosen

    def _name_of(self, node: NodeId | None) -> str:
        return "no other node" if node is None else names_of(self._metadata, [node])

    def _suitable_first(self, replica: Replica, nodes: list[NodeId]) -> list[NodeId]:
        """The voters ``nodes``, sorted: first those that are up and answer, then those that may
        lead, then those that are ready.
        """
        alive = set(self.alive_nodes())

        def drawbacks(node: NodeId) -> tuple[bool, bool, bool]:
            is_up = node in alive and replica.answers(node)
            return not is_up, not self._metadata.may_lead(node), replica.is_loading_on(node)

        return sorted(nodes, key=drawbacks)

    # -- leaders and addresses -----------------------------------------------------------------

    def address_of(self, node: NodeId | None) -> str | None:
        """The address of a node's gRPC endpoint: that in gossip, otherwise that in the metadata.

        The node has answered at the address in the metadata before. So that one is also used while
        this node cannot reach the address in gossip."""
        if node is None:
            return None
        registered = self._metadata.node(node)
        advertised = self._controller.gossip.address_of(node)
        is_usable = advertised is not None and self._controller.reachability.reaches(node)
        return advertised if registered is None or is_usable else registered.address

    def _hosted(self, info: PartitionInfo) -> Replica:
        replica = self._host.replicas.get(info.group)
        if replica is None:
            raise NotLeader("this node has no replica of the partition", self._leader_address(info))
        if replica.pending_state is not None:
            raise NotLeader(
                "this node's replica of the partition is catching up", self._leader_address(info)
            )
        term, last_index = replica.core.term, replica.log.last_index
        if replica.serving and is_left_behind(term, last_index, info.config_index):
            raise NotLeader("the partition has continued without this node's replica")
        return replica

    def _leading(self, info: PartitionInfo) -> Replica:
        replica = self._hosted(info)
        if not replica.serving:
            raise NotLeader(leader=self._leader_address(info))
        return replica

    def led(self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC) -> LedPartition:
        """The partition, which this node must lead. Raises NotLeader, and the errors for unknown
        topics."""
        asked = (topic, partition, topic_id)
        led = self._led.get(asked)
        if led is None or not led.replica.serving:
            info = self.metadata.partition(topic, partition, topic_id)
            led = self._led[asked] = self._partition(info, self._leading(info))
        return led

    def hosted(self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC) -> LedPartition:
        """Like :meth:`led`, but this node may be a follower."""
        info = self.metadata.partition(topic, partition, topic_id)
        return self._partition(info, self._hosted(info))

    def _partition(self, info: PartitionInfo, replica: Replica) -> LedPartition:
        machine = self._controller.partitions[info.group]
        return LedPartition(info.group, replica, machine, lambda: self._leader_address(info))

    def _leader_address(self, info: PartitionInfo) -> str | None:
        replica = self._host.replicas.get(info.group)
        if replica is None:
            # Only a guess: the first replica is the preferred leader.
            others = (node for node in info.replicas if node != self.node_id)
            return self.address_of(next(others, None))
        leader = replica.core.leader_id
        return None if leader == self.node_id else self.address_of(leader)


def _is_a_table(topic: Topic, action: str) -> InvalidArgument:
    return InvalidArgument(
        f"topic {topic.name!r} is a table, and cannot be {action}: change its keys with "
        "`client.table` or `quorumlog kv`"
    )


def _held_back(topic: str, partition: int, stable_offset: int) -> Unavailable:
    return Unavailable(
        f"a Kafka transaction is open in {topic}/{partition} from offset {stable_offset} on: try "
        "again when it has ended"
    )
