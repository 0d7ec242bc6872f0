"""One ``ProduceStream`` per node, shared by all producers and partitions of a client.

Each message wakes the leader and its followers, and makes each of them flush. That costs far more
than a record. So a link sends in *rounds*: it takes a batch from the senders that have waited
longest, and then *holds* further ones until the node has begun to answer. Meanwhile records collect
in the open batches. This is group commit across partitions:

    records   a     b  c  d       e
    link      [a]---------->[b c d]---------->[e]
                     answer to a      first answer to b, c or d

Records on an idle link are sent at once. A hold ends when a batch is full, and after
``MAX_HOLD_S``, so a partition that does not answer cannot stop the others.
"""

import asyncio
from collections import OrderedDict
from math import inf
from typing import Final, Protocol

from quorumlog._dataclasses import dataclass
from quorumlog.client.producing.accumulator import SealedBatch
from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.transport import LOG_SERVICE, Stream
from quorumlog.errors import Closed, OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.runtime.tasks import Tasks, Wakeup, after_cancellation
from quorumlog.types import MAX_PACKED_BYTES, MAX_PACKED_REQUESTS

MAX_ROUND_BATCHES: Final = 16
"""On a busy link, a round takes at most this many batches that are not full. If the nodes cannot
keep up, the others then wait here, where they still take records, and not in the nodes."""

MAX_HOLD_S: Final = 0.05
"""A batch waits at most this long for the answer to the round before it."""

Answer = pb.ProduceResponse | QuorumlogError
"""The response to a request, or the error that ended the stream before it."""


class Sender(Protocol):
    """The sender of one partition, as its link sees it."""

    def next_size_bytes(self, link: "ProduceLink") -> int | None:
        """The size of the batch that ``link`` may take now. None: there is none."""
        ...

    def take(self, request: pb.ProduceRequest) -> "SentBatch":
        """Write that batch into ``request``. From now on it is in flight."""
        ...

    def answered(self, sent: "SentBatch", answer: Answer) -> None:
        """Called once for each batch that the link has taken."""
        ...

    def throttled(self, delay_s: float) -> None:
        """A quota has held the requests that have no response for this time."""
        ...

    def not_taken(self, link: "ProduceLink", error: QuorumlogError) -> None:
        """``link`` has broken before it took the batch that the sender had offered."""
        ...


@dataclass(slots=True, eq=False)
class SentBatch:
    """One attempt to send a batch. ``sent_s`` is a time of ``perf_counter``."""

    sender: Sender
    batch: SealedBatch
    attempt: int
    sent_s: float


class ProduceLink:
    """A stream to one node. It takes batches from senders, and matches responses by id.

    A link is used until its stream breaks. Then each request without a response gets the error, and
    a new link is opened. The requests of a round share messages, if the node has reported that it
    accepts this. The link needs no limit of its own, because each partition has at most five
    batches in flight.
    """

    def __init__(self, address: str, stream: Stream[pb.ProduceResponse], tasks: Tasks) -> None:
        self.address = address
        self.broken: QuorumlogError | None = None
        self._stream = stream
        self._loop = asyncio.get_running_loop()
        self._offers: OrderedDict[Sender, bool] = OrderedDict()
        """The senders that have a batch, in the order of their turns, and whether it is full."""
        self._unanswered: dict[int, SentBatch] = {}
        self._next_request_id = 1
        self._round_room: float = inf
        """How many more batches that are not full the present round may take."""
        self._awaited_id = 0
        """The answer to this request, or to a later one, ends the hold. 0: there is no hold."""
        self._hold_timer: asyncio.TimerHandle | None = None
        self._node_takes_packed = False
        self._wakeup = Wakeup()
        self._reader = tasks.start(self._receive(), f"produce-receive-{address}")
        self._writer = tasks.start(self._send(), f"produce-send-{address}")
        for task in (self._reader, self._writer):
            after_cancellation(task, lambda: self.broken is None, self._on_cancelled)

    def offer(self, sender: Sender, is_full: bool) -> None:
        """Take a batch from ``sender`` in the next round. The link must not be broken.

        A round begins in a later turn of the event loop, so the records of this turn share it. A
        batch that ``is_full`` gains nothing by waiting, and ends the hold. It keeps its turn, so
        that busy partitions cannot starve the others.
        """
        if not self._offers and not self._unanswered:
            self._round_room = inf  # a burst on an idle link takes one round trip
        self._offers[sender] = is_full
        if is_full or not self._awaited_id:
            self._end_hold()
        elif self._hold_timer is None:
            self._hold_timer = self._loop.call_later(MAX_HOLD_S, self._end_hold)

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
        for sent in unanswered.values():
            sent.sender.answered(sent, error)
        offers, self._offers = self._offers, OrderedDict()
        for sender in offers:
            sender.not_taken(self, error)

    def _on_cancelled(self) -> None:
        self.break_off(OutcomeUnknown("the program has cancelled the tasks of the produce stream"))

    def _begin_hold(self, awaited_id: int) -> None:
        self._awaited_id, self._round_room = awaited_id, MAX_ROUND_BATCHES
        if self._offers:
            self._hold_timer = self._loop.call_later(MAX_HOLD_S, self._end_hold)

    def _end_hold(self) -> None:
        self._awaited_id = 0
        if self._hold_timer is not None:
            self._hold_timer.cancel()
            self._hold_timer = None
        if self._offers:
            self._wakeup.notify()

    async def _send(self) -> None:
        try:
            while self.broken is None:
                while self._offers and not self._awaited_id:
                    if (message := self._next_message()) is not None:
                        await self._stream.send(message)
                await self._wakeup.wait()
        except QuorumlogError as error:
            self.break_off(error)

    def _next_message(self) -> pb.ProduceRequest | None:
        """Take as many batches as fit into a message. The last one of a round begins the hold."""
        message = pb.ProduceRequest()
        most = MAX_PACKED_REQUESTS
        if not self._node_takes_packed:
            message.takes_packed = message.takes_throttle = True
            most = 1
        offers, first_id = self._offers, self._next_request_id
        count = size_bytes = 0
        while offers and count < most and self._round_room > 0:
            sender = next(iter(offers))
            batch_bytes = sender.next_size_bytes(self)
            if batch_bytes is None:
                del offers[sender]
                continue
            size_bytes += batch_bytes
            if count and size_bytes > MAX_PACKED_BYTES:
                break
            is_full = offers.pop(sender)  # before `take`, in which the sender may offer again
            if not is_full:
                self._round_room -= 1
            request = message.more.add() if count else message
            request.request_id = request_id = first_id + count
            self._unanswered[request_id] = sender.take(request)
            count += 1
        if not count:
            return None
        self._next_request_id += count
        if not offers or self._round_room == 0:
            self._begin_hold(first_id)
        return message

    async def _receive(self) -> None:
        try:
            while (message := await self._stream.receive()) is not None:
                self._dispatch(message)
            self.break_off(Unavailable(f"{self.address} ended the produce stream"))
        except QuorumlogError as error:
            self.break_off(error)

    def _dispatch(self, message: pb.ProduceResponse) -> None:
        if message.takes_packed:
            self._node_takes_packed = True
        if message.throttled_ms:
            # Each sender is told once, however many of its batches wait.
            waiting = [*(sent.sender for sent in self._unanswered.values()), *self._offers]
            for sender in dict.fromkeys(waiting):
                sender.throttled(message.throttled_ms / 1000)
        newest_id = 0
        for response in (message, *message.more):
            request_id = response.request_id
            sent = self._unanswered.pop(request_id, None)
            if sent is not None:
                sent.sender.answered(sent, response)
                newest_id = max(newest_id, request_id)
        # Last, so that the tasks which these answers wake add their next records to the round.
        if newest_id >= self._awaited_id:
            self._end_hold()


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
            link = self._links[address] = ProduceLink(address, stream, self._tasks)
        return link

    def close(self) -> None:
        for link in list(self._links.values()):
            link.break_off(Closed("this client is closed"))
        self._links.clear()
