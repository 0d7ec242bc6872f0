"""One ``ProduceStream`` per node, shared by all producers and partitions of a client.

Each message wakes the leader and its followers, and makes each of them flush. That costs far more
than a record. So a link takes a batch from every sender that has one. These are its *send window*,
and it *holds* further batches until the node has answered half of them. Meanwhile records collect
in the open batches. This is group commit across partitions:

    records   a     b  c  d       e
    link      [a]---------->[b c d]---------->[e]
                     answer to a      answers to two of b, c and d

Records on an idle link are sent at once. The longer a node takes to answer, the larger the windows
and their batches become, and the fewer. Waiting for all answers would let the slowest partition set
the pace. A hold also ends when a batch is full, and at a timeout, so partitions that do not answer
cannot stop the others.
"""

import asyncio
from collections import OrderedDict
from contextlib import suppress
from time import perf_counter
from typing import Final, Protocol

from quorumlog._base.runtime.tasks import Tasks, Wakeup, after_cancellation
from quorumlog.client.defaults import PREFIX_BYTES, PROXY_BODY_BYTES
from quorumlog.client.producing.accumulator import ProducerBatch
from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.transport import LOG_SERVICE, Stream, deliver_responses, wait_open
from quorumlog.errors import Closed, OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.leader_watch import Partition, Wait
from quorumlog.types import MAX_PACKED_BYTES, MAX_PACKED_REQUESTS

WINDOW_MESSAGE_BYTES: Final = 192 * 1024
"""Open batches share a message up to this size. With their other fields, it stays below 256 KiB,
above which a node has to count the requests before it parses them."""

HOLD_S: Final = 0.05
HOLD_PER_REQUEST_S: Final = 0.005
MAX_HOLD_S: Final = 0.5
"""A hold times out after ``HOLD_PER_REQUEST_S`` for each request that follows the newest answered
one, but within these bounds. If there are many, the node is slow and not only a partition, so
another window would only wait there."""

BODY_LIMIT_HOLD_S: Final = 2.0
"""The longest wait for answers before a message at which a proxy may end the stream."""

Answer = pb.ProduceResponse | QuorumlogError
"""The response to a request, or the error that ended the stream before it."""


class Sender(Protocol):
    """The sender of one partition, as its link sees it."""

    def take(self, batch: ProducerBatch, request: pb.ProduceRequest) -> int:
        """Write the offered batch into ``request``. From now on it is in flight. Returns the number
        of the attempt."""
        ...

    def answered(self, batch: ProducerBatch, attempt: int, sent_s: float, answer: Answer) -> None:
        """Called once for each :meth:`take`. ``sent_s`` is a time of ``perf_counter``."""
        ...

    def throttled(self, delay_s: float) -> None:
        """A quota has held the requests that have no response for this time."""
        ...

    def not_taken(self, error: QuorumlogError) -> None:
        """The link has broken before it took the batch that the sender had offered."""
        ...


class ProduceLink:
    """A stream to one node. It takes batches from senders, and matches responses by id.

    A link is used until its stream breaks. Then each request without a response gets the error, and
    a new link is opened. The requests of a window share messages, if the node has reported that it
    accepts this. The link needs no limit of its own, because each partition has at most five
    batches in flight.
    """

    def __init__(
        self,
        address: str,
        stream: Stream[pb.ProduceResponse],
        tasks: Tasks,
        *,
        expects_body_limit: bool = False,
    ) -> None:
        self.address = address
        self._expects_body_limit = expects_body_limit
        self._body_room_bytes = PROXY_BODY_BYTES
        self._earlier_answers: Wakeup | None = None
        self.broken: QuorumlogError | None = None
        self._stream = stream
        self._loop = asyncio.get_running_loop()
        self._offers: OrderedDict[Sender, ProducerBatch] = OrderedDict()
        """The batches for the next window, in the order of their turns."""
        self._unanswered: dict[int, tuple[Sender, ProducerBatch, int, float]] = {}
        """By request id: the sender, and the arguments of its ``answered``."""
        self._next_request_id = 1
        self._newest_answered_id = 0
        self._window_first_id = 1
        self._is_window_complete = True
        """False between the messages of a window."""
        self._awaited_answers = 0.0
        """Half of the requests of the newest window, minus the answers to it."""
        self._is_holding = False
        self._hold_timer: asyncio.TimerHandle | None = None
        self._message_bytes = WINDOW_MESSAGE_BYTES
        self._node_takes_packed = False
        self._wakeup = Wakeup()
        self._reader = tasks.start(self._receive(), f"produce-receive-{address}")
        self._writer = tasks.start(self._send(), f"produce-send-{address}")
        for task in (self._reader, self._writer):
            after_cancellation(task, lambda: self.broken is None, self._on_cancelled)

    @property
    def exceeds_body_limit(self) -> bool:
        """Whether the stream has carried more than nginx allows by default."""
        return self._body_room_bytes < 0

    def offer(self, sender: Sender, batch: ProducerBatch) -> None:
        """Take ``batch`` in the next window. The link must not be broken.

        A window begins in a later turn of the event loop, so the records of this turn share it. A
        sealed batch gains nothing by waiting, and ends the hold. It keeps its turn, so that busy
        partitions cannot starve the others.
        """
        is_first = not self._offers
        self._offers[sender] = batch
        if not self._is_holding:
            if is_first:
                self._wakeup.notify()
        elif batch.body:
            self._end_hold()
        elif self._hold_timer is None:
            self._hold_timer = self._loop.call_later(
                HOLD_S, self._check_hold, self._loop.time(), HOLD_S
            )

    def withdraw(self, sender: Sender) -> None:
        """Forget the offer of ``sender``, if there is one."""
        self._offers.pop(sender, None)

    def break_off(self, error: QuorumlogError) -> None:
        """End the stream. All requests without a response get ``error``, in their order."""
        if self.broken is not None:
            return
        self.broken = error
        self._stream.cancel()
        self._end_hold()
        current = asyncio.current_task()
        for task in (self._reader, self._writer):
            if task is not current:
                task.cancel()
        unanswered, self._unanswered = self._unanswered, {}
        for sender, batch, attempt, sent_s in unanswered.values():
            sender.answered(batch, attempt, sent_s, error)
        while self._offers:
            sender, _ = self._offers.popitem(last=False)
            sender.not_taken(error)

    def _on_cancelled(self) -> None:
        self.break_off(OutcomeUnknown("the program has cancelled the tasks of the produce stream"))

    def _check_hold(self, began_s: float, held_s: float) -> None:
        """End the hold at its timeout. Answers shorten that, so this runs every ``HOLD_S``."""
        backlog = self._next_request_id - 1 - self._newest_answered_id
        next_s = min(backlog * HOLD_PER_REQUEST_S, MAX_HOLD_S, held_s + HOLD_S)
        if next_s > held_s:
            self._hold_timer = self._loop.call_at(
                began_s + next_s, self._check_hold, began_s, next_s
            )
        else:
            self._end_hold()

    def _end_hold(self) -> None:
        self._is_holding = False
        if self._hold_timer is not None:
            self._hold_timer.cancel()
            self._hold_timer = None
        if self._offers:
            self._wakeup.notify()

    async def _send(self) -> None:
        try:
            # A batch that was taken is in doubt if the stream fails.
            await wait_open(self._stream)
            while self.broken is None:
                while self._offers and not self._is_holding:
                    # Kept until the next one is built. If both copies of a large message were freed
                    # together, malloc would return their pages to the kernel each time.
                    message = self._next_message()
                    if not self.exceeds_body_limit:
                        await self._count_against_body_limit(message)
                    await self._stream.send(message)
                await self._wakeup.wait()
        except QuorumlogError as error:
            self.break_off(error)

    async def _count_against_body_limit(self, message: pb.ProduceRequest) -> None:
        """A proxy that ends the stream at ``message`` drops the answers to the earlier ones. Unless
        the link waits for them, each new stream would send the same batches, and fail again."""
        self._body_room_bytes -= PREFIX_BYTES + message.ByteSize()
        if not (self.exceeds_body_limit and self._expects_body_limit):
            return
        self._earlier_answers = Wakeup()
        with suppress(TimeoutError):
            async with asyncio.timeout(BODY_LIMIT_HOLD_S):
                while any(request_id < message.request_id for request_id in self._unanswered):
                    await self._earlier_answers.wait()
        self._earlier_answers = None

    def _next_message(self) -> pb.ProduceRequest:
        """Take as many batches as fit into a message. The last one of a window begins the hold."""
        message = pb.ProduceRequest()
        most = MAX_PACKED_REQUESTS
        if not self._node_takes_packed:
            message.takes_packed = message.takes_throttle = True
            most = 1
        offers, first_id, sent_s = self._offers, self._next_request_id, perf_counter()
        count = size_bytes = 0
        while offers and count < most:
            sender, batch = offers.popitem(last=False)  # in `take`, the sender may offer again
            if batch.body:
                # Bulk loads flow best if the node works on one message while the next one travels.
                size_bytes += len(batch.body)
                limit_bytes = MAX_PACKED_BYTES
            else:
                size_bytes += batch.size_bytes
                limit_bytes = self._message_bytes
            if count and size_bytes > limit_bytes:
                offers[sender] = batch
                offers.move_to_end(sender, last=False)
                break
            request = message.more.add() if count else message
            request.request_id = request_id = first_id + count
            self._unanswered[request_id] = sender, batch, sender.take(batch, request), sent_s
            count += 1
        self._next_request_id += count
        if self._is_window_complete:
            self._window_first_id, self._awaited_answers = first_id, 0.0
        self._awaited_answers += count / 2
        self._is_window_complete = not offers
        self._is_holding = self._is_window_complete and self._awaited_answers > 0
        return message

    async def _receive(self) -> None:
        try:
            await deliver_responses(self._stream, self._dispatch)
            self.break_off(Unavailable(f"{self.address} ended the produce stream"))
        except QuorumlogError as error:
            self.break_off(error)

    def _dispatch(self, message: pb.ProduceResponse) -> None:
        if not self._node_takes_packed:
            self._node_takes_packed = message.takes_packed
        if message.throttled_ms:
            self._throttle(message.throttled_ms / 1000)
        for response in (message, *message.more):
            request_id = response.request_id
            sent = self._unanswered.pop(request_id, None)
            if sent is not None:
                sender, batch, attempt, sent_s = sent
                sender.answered(batch, attempt, sent_s, response)
                if request_id > self._newest_answered_id:
                    self._newest_answered_id = request_id
                if request_id >= self._window_first_id:
                    self._awaited_answers -= 1
        if self._earlier_answers is not None:
            self._earlier_answers.notify()
        # Last, so that the tasks which these answers wake add their next records to the window.
        if self._is_holding and self._awaited_answers <= 0:
            self._end_hold()

    def _throttle(self, delay_s: float) -> None:
        # A quota admits whole messages, and a large one would delay the other clients of the quota.
        self._message_bytes = MAX_PACKED_BYTES
        # Each sender is told once, however many of its batches wait.
        waiting = [*(sender for sender, *_ in self._unanswered.values()), *self._offers]
        for sender in dict.fromkeys(waiting):
            sender.throttled(delay_s)


class ProduceLinks:
    """The links of a client, by address."""

    def __init__(self, nodes: Nodes, tasks: Tasks) -> None:
        self._nodes = nodes
        self._tasks = tasks
        self._links: dict[str, ProduceLink] = {}

    def to(self, address: str) -> ProduceLink:
        """Return the link to a node. Opens a new one if there is none, or if it is broken."""
        link = self._links.get(address)
        if link is None or link.broken is not None:
            stream = self._nodes.connection(address).stream(
                LOG_SERVICE + "ProduceStream", pb.ProduceResponse
            )
            may_be_limited = link is not None and link.exceeds_body_limit
            link = ProduceLink(address, stream, self._tasks, expects_body_limit=may_be_limited)
            self._links[address] = link
        return link

    def wait_at(self, link: ProduceLink, partition: Partition) -> Wait:
        """Return the wait of a sender that has batches for ``link``."""
        return self._nodes.at_leader(link.address, partition)

    def close(self) -> None:
        for link in list(self._links.values()):
            link.break_off(Closed("this client is closed"))
        self._links.clear()
