"""One ``ProduceStream`` per node, shared by all producers and partitions of a client."""

import asyncio
from collections import deque
from collections.abc import Callable

from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.transport import LOG_SERVICE, Stream
from quorumlog.errors import Closed, QuorumlogError, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.runtime.tasks import Tasks, Wakeup
from quorumlog.types import MAX_PACKED_BYTES, MAX_PACKED_REQUESTS

Answer = pb.ProduceResponse | QuorumlogError
OnAnswer = Callable[[Answer], None]
"""Called once per request, in the event loop, with the response, or with the error that ended the
stream before it."""
OnThrottle = Callable[[float], None]
"""Called with each time in seconds for which a quota has held requests that have no response."""


class ProduceLink:
    """A stream to one node. It sends requests in their order, and matches responses by id.

    A link is used until its stream breaks. Then each request without a response gets the error, and
    a new link is opened. Requests that wait for the stream share one message, if the node has
    reported that it accepts this. The queue needs no limit of its own, because each partition has
    at most five batches in flight.
    """

    def __init__(self, address: str, stream: Stream[pb.ProduceResponse], tasks: Tasks) -> None:
        self.address = address
        self.broken: QuorumlogError | None = None
        self._stream = stream
        self._outbox: deque[pb.ProduceRequest] = deque()
        self._unanswered: dict[int, tuple[OnAnswer, OnThrottle]] = {}
        self._next_request_id = 1
        self._node_takes_packed = False
        self._wakeup = Wakeup()
        self._tasks = tasks
        self._reader = tasks.start(self._receive(), f"produce-receive-{address}")
        self._writer = tasks.start(self._send(), f"produce-send-{address}")

    def submit(
        self,
        topic: str,
        partition: int,
        batch: pb.Batch,
        on_answer: OnAnswer,
        on_throttle: OnThrottle,
        topic_id: TopicId = ANY_TOPIC,
    ) -> None:
        """Queue one batch without waiting. The link must not be broken."""
        request_id = self._next_request_id
        self._next_request_id += 1
        self._unanswered[request_id] = on_answer, on_throttle
        self._outbox.append(
            pb.ProduceRequest(
                topic=topic,
                partition=partition,
                batch=batch,
                request_id=request_id,
                topic_id=topic_id,
            )
        )
        self._wakeup.notify()

    def break_off(self, error: QuorumlogError) -> None:
        """End the stream. All requests without a response get ``error``, in their order."""
        if self.broken is not None:
            return
        self.broken = error
        self._stream.cancel()
        self._outbox.clear()
        current = asyncio.current_task()
        for task in (self._reader, self._writer):
            if task is not current:
                task.cancel()
        unanswered = list(self._unanswered.values())
        self._unanswered.clear()
        for on_answer, _ in unanswered:
            on_answer(error)

    async def _send(self) -> None:
        try:
            while self.broken is None:
                while self._outbox:
                    await self._stream.send(self._next_message())
                await self._wakeup.wait()
        except QuorumlogError as error:
            self.break_off(error)

    def _next_message(self) -> pb.ProduceRequest:
        message = self._outbox.popleft()
        if not self._node_takes_packed:
            message.takes_packed = message.takes_throttle = True
            return message
        more = message.more
        size_bytes = len(message.batch.body)
        while self._outbox and len(more) + 1 < MAX_PACKED_REQUESTS:
            size_bytes += len(self._outbox[0].batch.body)
            if size_bytes > MAX_PACKED_BYTES:
                break
            more.append(self._outbox.popleft())
        return message

    async def _receive(self) -> None:
        try:
            while (response := await self._stream.receive()) is not None:
                if response.takes_packed:
                    self._node_takes_packed = True
                if response.throttled_ms:
                    # Each sender is told once, however many of its batches wait.
                    listeners = (on_throttle for _, on_throttle in self._unanswered.values())
                    for on_throttle in dict.fromkeys(listeners):
                        on_throttle(response.throttled_ms / 1000)
                self._dispatch(response)
                for each in response.more:
                    self._dispatch(each)
            self.break_off(Unavailable(f"{self.address} ended the produce stream"))
        except QuorumlogError as error:
            self.break_off(error)

    def _dispatch(self, response: pb.ProduceResponse) -> None:
        callbacks = self._unanswered.pop(response.request_id, None)
        if callbacks is not None:
            on_answer, _ = callbacks
            on_answer(response)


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
