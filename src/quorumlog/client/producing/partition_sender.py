"""Sends the batches of one producer to the leader of one partition, and retries.

``quorumlog.client.producing.batch_queue`` decides when each batch may be sent, and what a
failure means for it.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from time import perf_counter
from typing import Any, Final

from quorumlog._base.runtime.affinity import Affinity
from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.tasks import Tasks, after_cancellation
from quorumlog.client.metrics import Recorder
from quorumlog.client.models import RunMetadata
from quorumlog.client.output_barrier import DeliveryFuture, OutputBarrier
from quorumlog.client.producing.accumulator import ProducerBatch, ProducerIdentity
from quorumlog.client.producing.batch_limit import BatchLimit
from quorumlog.client.producing.batch_queue import BatchQueue
from quorumlog.client.producing.identities import Identities
from quorumlog.client.producing.link import Answer, ProduceLink, ProduceLinks
from quorumlog.client.producing.options import ProducerOptions
from quorumlog.client.producing.outcomes import Outcomes
from quorumlog.client.producing.placement import Placement
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.retry import Outages, can_retry
from quorumlog.client.routing.routes import Routes, TopicLayout
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import (
    Closed,
    DuplicateSequence,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    OutOfOrderSequence,
    PartitionOutOfRange,
    QuorumlogError,
    RecordTooLarge,
    TopicRecreated,
    Unavailable,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.doubt import had_no_effect
from quorumlog.protocol.leader_search import BACKOFF_S
from quorumlog.protocol.leader_watch import Wait
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.protocol.wire_errors import error_from

_METHOD: Final = LOG_SERVICE + "ProduceStream"

STALL_CHECK_S: Final = 2.0
"""After this time without a response, a sender begins to check its request timeout."""

BLOCKED_S: Final = 0.1
"""If a timer fires later than this, the program blocked the event loop, or was suspended. Responses
may have arrived meanwhile, so this time does not count against the leader."""


@dataclass(frozen=True, slots=True)
class SenderServices:
    """What all senders of a client share."""

    links: ProduceLinks
    routes: Routes
    leader_calls: LeaderCalls
    tasks: Tasks
    rng: random.Random
    new_identity: Callable[[], Awaitable[ProducerIdentity]]
    request_timeout_s: float
    affinity: Affinity
    metrics: Recorder | None
    worded: Callable[[QuorumlogError], QuorumlogError]
    outputs: OutputBarrier
    outages: Outages


class PartitionSender:
    """The sender for one partition of one producer. It offers its batches to the link to the
    leader, which takes them when it sends, and calls back with the answers.

    Each batch has a producer id and a sequence number, so the leader recognizes a repetition. After
    a failure, the sender therefore finds the leader again, and repeats all unacknowledged batches
    in their order. A batch fails at its deadline, or after an error that a retry cannot cure.
    """

    def __init__(
        self,
        topic: str,
        partition: int,
        services: SenderServices,
        options: ProducerOptions[Any],
        placement: Placement,
        batch_limit: BatchLimit,
        identities: Identities,
        outcomes: Outcomes,
    ) -> None:
        self._topic = topic
        self._partition = partition
        self._services = services
        self._placement = placement
        self._batch_limit = batch_limit
        self._identities = identities
        self._outcomes = outcomes
        self._delivery_timeout_s = options.delivery_timeout_s
        self._fencing_token = options.fencing_token or 0
        self._loop = asyncio.get_running_loop()
        self._topic_id = ANY_TOPIC
        """The topic that the waiting batches are for; ``ANY_TOPIC`` before the first lookup."""
        self._is_acknowledged = False
        self.queue = BatchQueue(options.compression_level if options.compression else None)
        self._link: ProduceLink | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._wait: Wait | None = None
        """Exists while a batch is in flight, or offered. A link takes no batch while its node does
        not read."""
        self._backoff = Backoff(*BACKOFF_S, services.rng)
        self._progress_s = self._loop.time()
        """Since when the sender has been waiting for the leader's next acknowledgement."""
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = 0.0
        self._last_error: QuorumlogError | None = None
        self._batch_number = 0
        self._barriers: dict[int, asyncio.Future[None]] = {}
        """Each ends when no batch up to its number is left."""

    @property
    def empty(self) -> bool:
        return self.queue.empty

    def add_chunk(self, encoded: bytes, record_count: int) -> DeliveryFuture[RunMetadata]:
        future: DeliveryFuture[RunMetadata] = DeliveryFuture(loop=self._loop)
        batch = self.queue.open
        if batch is None or not batch.add_chunk(encoded, record_count, future):
            self.begin_batch().add_chunk(encoded, record_count, future)
        return future

    def send_now(self) -> "asyncio.Future[None]":
        """Stop collecting records. Returns a shared future that ends when the present batches are
        acknowledged or have failed. The sender must not be empty."""
        # Behind a waiting batch, the open one could not be sent any sooner.
        if self.queue.open is not None and not self.queue.waiting:
            self.queue.seal()
            self._placement.note_sealed(self._partition)
        self._advance()
        return self._barriers.setdefault(self._batch_number, self._loop.create_future())

    def abort(self) -> None:
        """Fail all batches immediately."""
        closed = Closed("the producer was closed before it was acknowledged")
        self._leave_link()
        self._fail_batches(self.queue.give_up_all(closed))
        if self._connecting is not None:
            self._connecting.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def begin_batch(self) -> ProducerBatch:
        """Seal the open batch, if there is one, and return a new one. The caller must add records
        to it at once. Further ones can be added to ``queue.open`` without a call of the sender."""
        queue = self.queue
        now_s = self._loop.time()
        if queue.open is not None:
            queue.seal()
            self._placement.note_sealed(self._partition)
        elif not queue.in_flight and not queue.waiting:
            self._progress_s = now_s
            self._services.outages.begin(self)
        self._batch_number += 1
        queue.open = ProducerBatch(
            now_s + self._delivery_timeout_s, self._batch_limit.size_bytes, self._batch_number
        )
        self._advance()
        return queue.open

    def _advance(self) -> None:
        """Offer the link a batch, if one may be sent. Without a link, find the leader first."""
        queue = self.queue
        batch = queue.next_batch()
        if batch is None and not queue.in_flight:
            return
        if self._timer is None:
            self._set_timer()
        link = self._link
        if link is None or link.broken is not None:
            self._connect(delay_s=0.0)
        elif batch is not None:
            link.offer(self, batch)
            if self._wait is None:
                self._wait = self._services.links.wait_at(link, (self._topic, self._partition))
                self._wait.begin(self._follow_successor)

    def _follow_successor(self) -> None:
        self.queue.rewind()
        self._connect(0.0)

    def _end_wait(self) -> None:
        if self._wait is not None:
            self._wait.end()
            self._wait = None

    def take(self, batch: ProducerBatch, request: pb.ProduceRequest) -> int:
        queue = self.queue
        if not queue.in_flight:
            self._progress_s = self._loop.time()
        is_sealing = batch is queue.open
        identity = queue.take(batch)
        if is_sealing:
            self._placement.note_sealed(self._partition)
        elif queue.waiting:
            self._advance()
        request.topic = self._topic
        request.partition = self._partition
        request.topic_id = self._topic_id
        message = request.batch
        message.body = batch.body
        message.record_count = batch.record_count
        message.body_crc = batch.body_crc
        message.producer_id = identity.producer_id
        message.sequence = batch.sequence
        # Setting a field takes much longer than finding that it has its default.
        if identity.epoch:
            message.producer_epoch = identity.epoch
        if self._fencing_token:
            message.fencing_token = self._fencing_token
        if batch.codec:
            message.codec = batch.codec
        return queue.attempt

    def answered(self, batch: ProducerBatch, attempt: int, sent_s: float, answer: Answer) -> None:
        """Note the answer for ``batch``, and act on the answers in the order of the batches."""
        if (metrics := self._services.metrics) is not None:
            metrics.request_ended(_METHOD, perf_counter() - sent_s, _reason_of(answer))
        queue = self.queue
        if attempt != queue.attempt:
            return  # the queue was rewound since
        if isinstance(answer, QuorumlogError):
            batch.in_doubt = True
        elif answer.HasField("error"):
            failed = answer.error
            error = error_from(failed.reason, failed.message, failed.metadata, failed.retryable)
            answer = error = self._services.worded(error)
            # The response is valid for this attempt. An earlier one may have succeeded.
            batch.in_doubt = batch.in_doubt or not had_no_effect(error)
        batch.answer = answer
        in_flight = queue.in_flight
        while in_flight and (first_answer := in_flight[0].answer) is not None:
            if isinstance(first_answer, pb.ProduceResponse):
                if partitions := first_answer.topic_partitions:
                    self._placement.note_layout(self._topic_id, partitions)
                self._acknowledge(first_answer.base_offset, first_answer.timestamp_ms)
            elif isinstance(first_answer, DuplicateSequence):
                # The log has the batch from an earlier attempt, at an offset that is not known.
                self._acknowledge(None, 0)
            else:
                self._handle_failure(first_answer)
                return
        if queue.open is not None or queue.waiting:
            self._advance()

    def not_taken(self, error: QuorumlogError) -> None:
        self._handle_failure(error)

    def throttled(self, delay_s: float) -> None:
        if self._wait is not None:
            self._wait.heard()
        self._batch_limit.note_throttled()
        self._postpone(delay_s)

    def _postpone(self, delay_s: float) -> None:
        """Do not count this time against the leader, or against the deadlines of the batches."""
        self._progress_s += delay_s
        self.queue.postpone(delay_s)

    def _leave_link(self) -> None:
        """Call this whenever batches fail or are rewound, because that outdates an offer."""
        self._end_wait()
        if self._link is not None:
            self._link.withdraw(self)
            self._link = None

    def _connect(
        self, delay_s: float, avoid: str | None = None, missing: tuple[str, NotFound] | None = None
    ) -> None:
        """Find the leader in the background, unless a search is already running.

        Args:
            avoid: the address of a node that has just failed to serve the partition.
            missing: the address of a node that does not know the topic or partition, and its error.
                The cluster's metadata is checked first.
        """
        self._leave_link()
        if self._connecting is None or self._connecting.done():
            self._connecting = self._services.tasks.start(
                self._find_link(delay_s, avoid, missing), f"send-{self._topic}-{self._partition}"
            )
            after_cancellation(self._connecting, lambda: not self.empty, self._advance)

    async def _find_link(
        self, delay_s: float, avoid: str | None, missing: tuple[str, NotFound] | None
    ) -> None:
        services = self._services
        while not self.queue.empty:
            if delay_s > 0:
                await asyncio.sleep(delay_s)
            try:
                if missing is not None:
                    address, error = missing
                    missing = None
                    await services.leader_calls.note_failure(
                        self._topic, self._partition, address, error, self._placement.bound_to
                    )
                leader = await services.routes.leader(
                    self._topic, self._partition, avoid, self._placement.bound_to
                )
                self._use_topic(await services.routes.identify(self._topic))
                # Last, because failed batches reset the identity, also during the search.
                if self.queue.identity is None:
                    identity = await self._identities.unused_in(self._topic_id, self._partition)
                    self.queue.adopt(identity)
                self._link = services.links.to(leader)
            except QuorumlogError as failure:
                self._last_error = failure
                if isinstance(failure, PartitionOutOfRange):
                    # The topic was created again, with fewer partitions.
                    topic_id = services.routes.topic_id(self._topic)
                    self._placement.note_layout(topic_id, failure.partitions)
                if not can_retry(failure):
                    self._fail_batches(self.queue.give_up_all(failure))
                delay_s = self._backoff.next_s()
            else:
                self._connecting = None
                self._progress_s = self._loop.time()
                self._advance()
                return

    def _use_topic(self, layout: TopicLayout) -> None:
        """Continue in the topic that has the name now."""
        before = self._topic_id
        self._topic_id = self._placement.bound_to or layout.id
        self._placement.note_layout(layout.id, layout.partitions)
        if before not in (ANY_TOPIC, self._topic_id):
            self._is_acknowledged = False
            error = self._services.routes.changed_id(self._topic, before, self._topic_id)
            self._fail_batches(self.queue.move_to_new_topic(error))

    def _acknowledge(self, base_offset: int | None, timestamp_ms: int) -> None:
        batch = self.queue.in_flight.popleft()
        self._note_outcome()
        if self._wait is not None:
            self._wait.heard()
        if self.queue.empty:
            self._end_wait()
        self._progress_s = self._loop.time()
        if self._last_error is not None:
            self._backoff.reset()
            self._last_error = None
        if not self._is_acknowledged:
            self._is_acknowledged = True
            self._services.routes.was_used(self._topic, self._topic_id)
            self._placement.note_accepted(self._topic_id)
        if (metrics := self._services.metrics) is not None:
            metrics.produced(self._topic, batch.record_count, batch.size_bytes)
        self._outcomes.batch_stored(self._partition, batch, base_offset, timestamp_ms, self._loop)
        if self._barriers:
            self._end_barriers()

    def _note_outcome(self) -> None:
        self._services.outages.end(self)
        if not self.queue.empty:
            self._services.outages.begin(self)

    def _end_barriers(self) -> None:
        first = self.queue.first
        for number in list(self._barriers):
            if first is None or number < first.number:
                self._barriers.pop(number).set_result(None)

    def _handle_failure(self, error: QuorumlogError) -> None:
        """Decide how to continue after the first unacknowledged batch was refused."""
        address = self._link.address if self._link is not None else ""
        self.queue.rewind(refused=isinstance(error, TopicRecreated))
        self._last_error = error
        self._services.routes.failed(self._topic, self._partition, address, error)
        if isinstance(error, TopicRecreated):
            self._services.routes.recreated(error)
            fresh, delay_s = self._backoff.fresh, self._backoff.next_s()
            self._connect(0.0 if fresh else delay_s)
        elif isinstance(error, NotFound):
            self._connect(self._backoff.next_s(), missing=(address, error))
        elif isinstance(error, OutOfOrderSequence):
            # All batches before it are acknowledged, but the log misses them: it has forgotten this
            # producer. Batches that are certainly not in the log can get a new producer id.
            if self.queue.waiting[0].in_doubt:
                self._fail_batches(self.queue.give_up_first(error))
            else:
                self.queue.reset_producer_id()
            self._connect(self._backoff.next_s())
        elif isinstance(error, RecordTooLarge) and self.queue.split_first():
            # The other records of the batch are sent without the one that is too large.
            self._connect(0.0)
        elif not can_retry(error):
            self._fail_batches(self.queue.give_up_first(error))
            self._connect(0.0)
        elif isinstance(error, NotLeader) and error.leader and self._backoff.fresh:
            # The first hint is followed at once, later ones with growing delays: two nodes may each
            # believe that the other one leads.
            self._backoff.next_s()
            self._connect(0.0, avoid=address)
        else:
            unreachable = type(error) is Unavailable or isinstance(error, NotLeader)
            self._connect(self._backoff.next_s(), avoid=address if unreachable else None)

    def _fail_batches(self, lost: list[tuple[ProducerBatch, QuorumlogError]]) -> None:
        self._note_outcome()
        self._placement.note_failed()
        for batch, error in lost:
            if (metrics := self._services.metrics) is not None:
                metrics.not_produced(self._topic, batch.record_count, error.reason)
            self._outcomes.batch_failed(batch, error, self._loop)
        self._end_barriers()

    def _set_timer(self) -> None:
        """Start the timer for deadlines and stalls, if a batch is unacknowledged."""
        first = self.queue.first
        if self._timer is None and first is not None:
            now_s = self._loop.time()
            # At least half of the interval from now: a stall may have been found just now.
            stalled_s = max(self._progress_s + STALL_CHECK_S, now_s + STALL_CHECK_S / 2)
            self._due_s = min(first.deadline_s, stalled_s)
            self._timer = self._loop.call_at(self._due_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self.queue.empty:
            return
        now_s = self._loop.time()
        late_s = now_s - self._due_s
        if late_s > BLOCKED_S:
            self._postpone(late_s)
        while (first := self.queue.first) is not None and first.deadline_s <= now_s:
            self.queue.rewind()
            where = f"partition {self._partition} of topic {self._topic!r}"
            reason = f"{where}: not acknowledged within {self._delivery_timeout_s:g} s"
            if self._last_error is not None:
                reason = f"{reason}; last: {self._last_error}"
            self._fail_batches(self.queue.give_up_first(Unavailable(reason)))
            self._leave_link()
        link, silent_s = self._link, now_s - self._progress_s
        if link is not None and silent_s >= max(self._services.request_timeout_s, STALL_CHECK_S):
            link.break_off(OutcomeUnknown(f"{link.address} has not answered for {silent_s:.0f} s"))
        self._set_timer()
        self._advance()


def _reason_of(answer: Answer) -> str:
    """Empty for an acknowledgement."""
    if isinstance(answer, QuorumlogError):
        return answer.reason
    if not answer.HasField("error"):
        return ""
    # Not the text of the node, because only known reasons may become labels.
    failed = answer.error
    return error_from(failed.reason, "", failed.metadata, failed.retryable).reason
