"""Serves a ProduceStream, whose messages can contain several requests or responses.

Each side reports with ``takes_packed`` that it accepts this. Clients and nodes of older releases do
not, and get one per message.
"""

from collections.abc import AsyncGenerator, Iterator, Sequence
from functools import partial
from operator import attrgetter
from time import perf_counter
from typing import Final

from quorumlog._base.runtime.admission import Ticket
from quorumlog._base.runtime.metrics import RequestMetrics
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog.api.convert import draft_of, error_message
from quorumlog.api.serving.duplex import Duplex, Pause
from quorumlog.api.writing.pipeline import ProducePipeline, Submission, error_of, refused
from quorumlog.api.writing.produce_request import bad_pack
from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import CODEC_NONE
from quorumlog.log.format.compression import stated_size
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.call_rules import produce_cost
from quorumlog.server.access.checked_call import CheckedCall
from quorumlog.server.access.quotas.rates import Rates, Turn
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.roles.writes import WriteBroker
from quorumlog.types import MAX_PACKED_REQUESTS

METHOD: Final = "/quorumlog.v1.Log/ProduceStream"

_REPORTED_S: Final = 0.05
"""The client learns of delays by quotas when they add up to this time."""

_TURN_BYTES: Final = 256 * 1024
"""A step ends when its batches have this size, or were decompressed or converted to it."""

_BULK_BYTES: Final = 64 * 1024
"""After a message of this size, the stream waits for a step before it takes the next one."""

_BULK_RECORDS: Final = 500
"""A message that begins with a larger batch is submitted in a step. Checking its records can take
milliseconds, and the loop has just spent as long on receiving them."""

_MORE: Final = attrgetter("more")


class ProduceStream:
    """One call of ProduceStream.

    The requests of a message are submitted at once, so that they share a flush and a message to
    each follower. A stream with much data continues in steps of the scheduler, and submits nothing
    in between, which keeps the order. Compressed batches count with their plain size, because a few
    bytes can take some milliseconds to decompress.
    """

    def __init__(
        self,
        broker: WriteBroker,
        limits: Limits,
        metrics: RequestMetrics,
        call: CheckedCall,
        rates: Rates,
        duplex: Duplex[pb.ProduceRequest],
    ) -> None:
        self._call = call
        self._rates = rates
        self._metrics = metrics
        self._broker = broker
        self._metadata = broker.known_metadata
        self._limits = limits
        self._pipeline = ProducePipeline(
            duplex, self._respond, limits, metrics.durations[METHOD], broker.is_crowded
        )
        self._takes_packed = self._takes_throttle = False
        self._throttled_s = 0.0

    def responses(self) -> AsyncGenerator[pb.ProduceResponse]:
        """Serve the call, as :meth:`ProducePipeline.responses` does.

        Raises:
            InvalidArgument: a message has too many requests. None of them was submitted.
        """
        return self._pipeline.responses(self._accept)

    def _accept(self, message: pb.ProduceRequest) -> Pause | None:
        if message.takes_packed:
            self._takes_packed = True
        if message.takes_throttle:
            self._takes_throttle = True
        more = message.more
        if len(more) >= MAX_PACKED_REQUESTS:
            raise bad_pack()
        packed = more[:]
        if any(map(_MORE, packed)):
            raise bad_pack()
        requests = iter([message, *packed])
        if self._rates.are_set:
            turn = self._rates.book(self._call.principal, produce_cost(message, self._call.allows))
            if turn.wait_s:
                return partial(self._submit_in_turn, turn, requests)
        if message.batch.record_count > _BULK_RECORDS:
            return partial(self._submit_later, requests, perf_counter())
        # The pipeline bounds the memory and the number of unanswered batches.
        ticket = Ticket(0, len(packed), needs_place=False)
        if not self._broker.admission.try_begin(ticket):
            return partial(self._submit_when_admitted, ticket, requests, perf_counter())
        return self._submit(requests, perf_counter())

    async def _submit_when_admitted(
        self, ticket: Ticket, requests: Iterator[pb.ProduceRequest], arrived_s: float
    ) -> Pause | None:
        await self._broker.admission.wait(ticket, None)
        return self._submit(requests, arrived_s)

    async def _submit_in_turn(
        self, turn: Turn, requests: Iterator[pb.ProduceRequest]
    ) -> Pause | None:
        """Stop reading until a message has its turn by the quotas. So no batch is refused or
        overtaken, which would break the producer's sequence."""
        await turn.wait(self._throttled)
        return self._submit(requests, perf_counter())

    def _throttled(self, delay_s: float) -> None:
        # Only a client that has set `takes_throttle` understands a report of the delay.
        if self._takes_throttle:
            self._throttled_s += delay_s
        if self._throttled_s >= _REPORTED_S:
            self._pipeline.flush()

    def _submit(self, requests: Iterator[pb.ProduceRequest], arrived_s: float) -> Pause | None:
        """Pass ``requests`` to the broker. If that takes long, the pause submits the rest."""
        broker, limits = self._broker, self._limits
        needs_checks = self._call.needs_checks
        converted_before, plain_bytes, work_bytes = broker.converted_bytes, 0, 0
        submissions: list[Submission] = []
        for request in requests:
            batch, topic, number = request.batch, request.topic, request.partition
            draft = None
            try:
                if needs_checks:
                    self._call.check(request)
                draft = draft_of(batch, limits)
                outcome = broker.produce(
                    topic,
                    number,
                    draft,
                    batch.fencing_token,
                    request.topic_id,  # type: ignore[arg-type]  # a call of TopicId takes time
                )
            except QuorumlogError as error:
                outcome = refused(error)
            # The name counts too: the name of an unknown topic may be as long as a message.
            size_bytes = len(batch.body if draft is None else draft.body) + len(topic)
            submissions.append(
                (outcome, (topic, number), request.request_id, size_bytes, arrived_s)
            )
            if batch.codec != CODEC_NONE:
                # The work is unknown for a frame that does not state its size, or was refused.
                stated_bytes = None if draft is None else stated_size(draft.body)
                plain_bytes += stated_bytes or _TURN_BYTES
            else:
                plain_bytes += size_bytes
            work_bytes = max(plain_bytes, broker.converted_bytes - converted_before)
            if work_bytes >= _TURN_BYTES:
                break
        pause = self._pipeline.add(submissions)
        if work_bytes < _BULK_BYTES:
            return pause
        return partial(self._submit_later, requests, arrived_s)

    async def _submit_later(
        self, requests: Iterator[pb.ProduceRequest], arrived_s: float
    ) -> Pause | None:
        await defer(Work.BULK_WRITE)
        return self._submit(requests, arrived_s)

    def _respond(self, answered: list[Submission]) -> list[pb.ProduceResponse]:
        messages = []
        if self._throttled_s >= _REPORTED_S:
            messages.append(pb.ProduceResponse(throttled_ms=round(1000 * self._throttled_s)))
            self._throttled_s = 0.0
        most = MAX_PACKED_REQUESTS if self._takes_packed else 1
        for first in range(0, len(answered), most):
            messages.append(self._packed(answered[first : first + most]))
        return messages

    def _packed(self, answered: Sequence[Submission]) -> pb.ProduceResponse:
        """Pack the responses to ``answered``, at least one, into one message."""
        message = pb.ProduceResponse()
        message.takes_packed = True
        add = message.more.add
        counted_topic, partition_count = None, 0
        for number, (outcome, (topic, _), request_id, _, _) in enumerate(answered):
            response = add() if number else message
            response.request_id = request_id
            if outcome.cancelled() or outcome.exception() is not None:
                response.error.CopyFrom(error_message(error_of(outcome)))
                self._metrics.count_error(METHOD, response.error.reason)
                continue
            ack = outcome.result()
            response.base_offset = ack.base_offset
            response.timestamp_ms = ack.timestamp_ms
            if topic != counted_topic:
                counted_topic, partition_count = topic, self._metadata.partition_count(topic)
            # So producers notice added partitions with their next record.
            response.topic_partitions = partition_count
        return message
