"""One ``Tail`` stream per node, shared by the readers of a client that are near the end.

Such readers get many small responses. A ``Consume`` call costs both sides a message of gRPC for
each. On the shared stream several responses travel together, and on plain TCP. The link passes each
to its reader with a plain call, so on TCP a message wakes only the consumer's task.

The stream only saves CPU time. Whatever ends a subscription, its reader continues with ``Consume``,
which stays within the budget of its consumer and reports the errors.

While a program blocks its event loop, the transport buffers one window of this stream for each
node, outside that budget.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from google.protobuf.message import DecodeError

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.tasks import Tasks, Wakeup
from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.transport import LOG_SERVICE, Stream, deliver_responses
from quorumlog.errors import OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import MAX_SUBSCRIPTIONS

MAX_UNREAD_BYTES: Final = 256 * 1024
"""The size of a response, and by how much a reader's buffer may exceed its limit before the reader
ends its subscription. The stream cannot wait for one reader without stopping the others."""

MAX_LAG_BYTES: Final = 1024 * 1024
"""The node ends a subscription that is further behind."""

OWN_STREAMS: Final = 4
"""This many readers of a node begin with ``Consume``, which is best if they have much to read.
Further ones begin on the shared stream, so that they need no call each."""

_EMPTY_REQUESTS_S: Final = (0.05, 10.0)
"""A stream moves to TCP only with a request. So while responses arrive, the client sends empty
ones. This is the first and the longest interval."""


OnResponse = Callable[[pb.FetchResponse], bool]
"""Takes a response, which subscriptions share, and returns whether it wants further ones. A
``QuorumlogError`` that it raises ends its subscription."""


class Subscription:
    """The responses to one ``ConsumeRequest``. The owner must call :meth:`cancel`.

    Attributes:
        failure: what has ended it: an error of ``on_response``, or of the connection.
        is_refused: the node or the stream has ended it before its first response.
    """

    def __init__(self, link: "TailLink", number: int, on_response: OnResponse) -> None:
        self.link = link
        self.ended = asyncio.Event()
        self.failure: QuorumlogError | None = None
        self.has_responses = self.is_refused = False
        self._number = number
        self.on_response = on_response

    def cancel(self) -> None:
        """End the subscription. Can be called again."""
        self.ended.set()
        self.link.unsubscribe(self._number)


class TailLink:
    """A stream and its subscriptions. It ends with the last of them, and they all end with it."""

    def __init__(self, stream: Stream[pb.TailResponse], tasks: Tasks) -> None:
        self._failure: QuorumlogError | None = None
        """The error with which the connection has failed."""
        self._stream = stream
        self._subscriptions: dict[int, Subscription] = {}
        self._last_number = 0
        self._unsent: dict[int, pb.TailRequest] = {}
        self._has_ended = False
        self._wakeup = Wakeup()
        self._tasks = (
            tasks.start(self._receive(), "tail-receive"),
            tasks.start(self._send(), "tail-send"),
        )
        for task in self._tasks:
            task.add_done_callback(lambda _: self.end())

    @property
    def has_room(self) -> bool:
        return not self._has_ended and len(self._subscriptions) < MAX_SUBSCRIPTIONS

    def subscribe(self, request: pb.ConsumeRequest, on_response: OnResponse) -> Subscription:
        """The link must have room."""
        number = self._last_number = self._last_number + 1
        subscription = self._subscriptions[number] = Subscription(self, number, on_response)
        self._queue(pb.TailRequest(id=number, consume=request))
        return subscription

    def unsubscribe(self, number: int) -> None:
        if self._subscriptions.pop(number, None) is None:
            return
        if not self._subscriptions:
            self.end()
        elif self._unsent.pop(number, None) is None:
            self._queue(pb.TailRequest(id=number))

    def _queue(self, request: pb.TailRequest) -> None:
        self._unsent[request.id] = request
        self._wakeup.notify()

    def end(self) -> None:
        """End the stream and its subscriptions. Can be called again."""
        if self._has_ended:
            return
        self._has_ended = True
        self._stream.cancel()
        for task in self._tasks:
            task.cancel()
        subscriptions, self._subscriptions = self._subscriptions, {}
        for subscription in subscriptions.values():
            subscription.failure = self._failure
            subscription.is_refused = not subscription.has_responses
            subscription.cancel()

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except (QuorumlogError, DecodeError) as error:
            # Any other error may concern only one of the subscriptions.
            if type(error) is Unavailable or type(error) is OutcomeUnknown:
                self._failure = error

    async def _send(self) -> None:
        with self._noting_failure():
            while True:
                while self._unsent:
                    await self._stream.send(self._unsent.pop(next(iter(self._unsent))))
                await self._wakeup.wait()

    async def _receive(self) -> None:
        now_s = asyncio.get_running_loop().time
        intervals = Backoff(*_EMPTY_REQUESTS_S)
        empty_at_s = now_s() + intervals.next_s()

        def received(message: pb.TailResponse) -> None:
            nonlocal empty_at_s
            self._deliver(message)
            if now_s() >= empty_at_s:
                empty_at_s = now_s() + intervals.next_s()
                self._queue(pb.TailRequest())

        with self._noting_failure():
            await deliver_responses(self._stream, received)

    def _deliver(self, message: pb.TailResponse) -> None:
        parse = pb.FetchResponse.FromString
        # Slices, because iterating over a repeated field ends with an exception, which is slow.
        for delivery in message.deliveries[:]:
            encoded = delivery.response
            response = parse(encoded)
            for number in delivery.ids[:]:
                subscription = self._subscriptions.get(number)
                if subscription is None:
                    continue
                subscription.is_refused = not (encoded or subscription.has_responses)
                subscription.has_responses = True
                try:
                    if encoded and subscription.on_response(response):
                        continue
                except QuorumlogError as error:
                    subscription.failure = error
                subscription.cancel()


class TailLinks:
    """The links of a client, by address. They end when ``tasks`` is closed."""

    def __init__(self, nodes: Nodes, tasks: Tasks) -> None:
        self._nodes = nodes
        self._tasks = tasks
        self._links: dict[str, TailLink] = {}
        self._readers: Counter[str] = Counter()

    @contextmanager
    def reading_from(self, address: str) -> Iterator[bool]:
        """Count a reader that follows a partition at this node. Yields whether it should begin on
        the shared stream."""
        self._readers[address] += 1
        try:
            yield self._readers[address] > OWN_STREAMS
        finally:
            self._readers[address] -= 1

    def subscribe(
        self, address: str, request: pb.ConsumeRequest, on_response: OnResponse
    ) -> Subscription:
        """Opens a new link to the node if there is none with room."""
        link = self._links.get(address)
        if link is None or not link.has_room:
            stream = self._nodes.connection(address).stream(LOG_SERVICE + "Tail", pb.TailResponse)
            link = self._links[address] = TailLink(stream, self._tasks)
        return link.subscribe(request, on_response)
