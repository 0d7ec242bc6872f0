"""Unary calls that only the leader of a partition serves.

A call makes *attempts* by the rules of ``protocol/leader_search.py``. Each goes to the leader that
``Routes`` has cached, and each failure corrects that cache.

A write also has a doubt (``protocol/doubt.py``). It notes that a failed attempt may have taken
effect, so that the call does not report a definite failure afterwards.

The blocking client can begin a call in the program's own thread, outside of the event loop
(``runtime/calling_thread.py``). If the leader is known, the first attempt is made there.
``await enter_loop()`` moves the rest of the coroutine into the event loop.

A call first takes a slot in the window of its partition and method, and each attempt takes one in
the window of its node (``call_windows.py``).

Time limits count by a ``LoopClock``, which leaves out the time in which the event loop was blocked.
A *topic id* tells a topic from an earlier one with the same name. ``ANY_TOPIC`` is 0, and so false.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.calling_thread import client_time_s, enter_loop, is_in_loop
from quorumlog._base.runtime.tasks import gather
from quorumlog.client.routing.call_windows import Slot
from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.routing.retry import can_retry, gave_up
from quorumlog.client.routing.routes import Routes, TopicLayout
from quorumlog.client.transport import MessageT
from quorumlog.errors import (
    Corrupt,
    NotFound,
    OutcomeUnknown,
    QuorumlogError,
    TopicRecreated,
    UnknownGroup,
    UnknownTopic,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.doubt import Doubt, KnownEpochs
from quorumlog.protocol.leader_search import BACKOFF_S, LeaderSearch
from quorumlog.protocol.leader_watch import Wait
from quorumlog.protocol.names import SHARED_GROUPS
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId, parse_topic_id
from quorumlog.types import MAX_LISTED_PARTITIONS

T = TypeVar("T")
_ListedT = TypeVar("_ListedT", pb.ListOffsetsResponse, pb.Notes)

PARALLEL_CALLS: Final = 32
"""How many calls are made at once. More would only delay the renewals of leases at the node."""

RENEWALS: Final = object()
"""The lane of the calls that renew leases. They wait behind no others, here or at the node."""


@dataclass(eq=False)
class _Call(LeaderSearch[MessageT]):
    """The arguments of :meth:`LeaderCalls.call`, and its attempts.

    Attributes:
        spent_s: the time of an attempt in the calling thread, which no ``LoopClock`` has measured.
    """

    calls: "LeaderCalls"
    nodes: Nodes
    routes: Routes
    topic: str
    partition: int
    method: str
    request: Any
    response_type: type[MessageT]
    timeout_s: float
    held_s: float
    topic_id: TopicId
    repetition: Message | None
    doubt: Doubt | None
    lane: Hashable
    spent_s: float = 0.0
    failures: int = 0

    async def attempt_directly(self) -> MessageT | None:
        """Make the first attempt in the calling thread, if the leader is known. Returns None if
        the event loop has to continue the call."""
        address = self.routes.ready_leader(self.topic, self.partition, self.topic_id)
        if address is None or (self.doubt is not None and self.doubt.exists):
            return None
        start_s = client_time_s()
        limit_s = self._limit_s(address, self.timeout_s)
        try:
            return await self._send(address, limit_s)
        except QuorumlogError as error:
            # Any time beyond the limit is time for which the program was suspended.
            self.spent_s = min(client_time_s() - start_s, limit_s)
            await enter_loop()
            await self.note_failure(address, error)
            self.failure = error
            return None

    async def run_in_turn(self, rng: random.Random) -> MessageT:
        self.nodes.affinity.check_loop(asyncio.get_running_loop())
        with self.nodes.clock as clock:
            self._start_s = clock.time() - self.spent_s
            kind = self.topic, self.partition, self.method, self.lane
            windows, wait_s = self.nodes.call_windows, self.timeout_s - self.held_s
            self._slot = Slot(windows, kind, wait_s, self.held_s > 0, self.request.ByteSize)
            async with self._slot:
                return await self.run(rng)

    def left_s(self) -> float:
        return self._start_s + self.nodes.retry_budget_s(self.timeout_s) - self.nodes.clock.time()

    def _remaining_s(self) -> float:
        """Until the timeout, which a first attempt gets even if no node has ever responded."""
        return self._start_s + self.timeout_s - self.nodes.clock.time()

    async def choose(self, hint: str | None) -> str | None:
        """The cache has the hint already."""
        if self.doubt is not None and self.doubt.exists:
            if self.doubt.no_retry:
                raise OutcomeUnknown(self.doubt.no_retry) from self.failure
            # A new topic of this name knows nothing of the earlier attempts.
            self.topic_id = TopicId(self.doubt.topic_id)
        try:
            address = await self.routes.leader(
                self.topic, self.partition, self.failed_address, self.topic_id
            )
        except QuorumlogError as error:
            if not can_retry(error):
                raise
            self.failure = error
            return None
        if hint not in (None, address):
            self.unreached = hint  # another call has just failed there
        # An attempt without time would only hide the last error.
        return None if self.failure is not None and self._remaining_s() <= 0 else address

    def wait_at(self, address: str) -> Wait:
        return self.nodes.at_leader(address, (self.topic, self.partition), self.held_s)

    async def attempt(self, address: str) -> MessageT:
        if self.lane is RENEWALS:
            return await self._send(address, self._limit_s(address, self._remaining_s()))
        async with Slot(self.nodes.node_windows, address, self._remaining_s(), self.held_s > 0):
            return await self._send(address, self._limit_s(address, self._remaining_s()))

    def _limit_s(self, address: str, remaining_s: float) -> float:
        """A slow leader gets all the time, because a retry would only add to its work. The watch
        moves the call if another node leads, and keepalives end a dead connection.

        A renewal cannot wait for those. And a proxy may pass a single call to a node that hangs.
        """
        if self.lane is RENEWALS or self.nodes.is_relayed(address):
            return self.nodes.attempt_limit_s(self.failures, remaining_s, self.held_s)
        return max(remaining_s, 0.001)

    async def _send(self, address: str, limit_s: float) -> MessageT:
        """Send the request once, with the id of the topic that it is meant for."""
        request, doubt = self.request, self.doubt
        expected_id = self.topic_id or self.routes.topic_id(self.topic)
        request.topic_id = expected_id
        send = partial(
            self.nodes.call_once, address, self.method, request, self.response_type, limit_s
        )
        if doubt is not None:
            doubt.topic_id = expected_id
        # Such a request names its attempt, so that a leader can rule out a late earlier one.
        if doubt is not None and hasattr(request, "attempt"):
            response = await self.calls._epochs.attempt(request, self.partition, doubt, send)
        else:
            response = await send()
        self.routes.was_used(self.topic, expected_id)
        return response

    async def check_retry(self, address: str, error: QuorumlogError) -> None:
        if self.doubt is not None:
            self.doubt.note(error)
        elif isinstance(error, Corrupt):
            raise error  # the leader has asked all other replicas
        await self.calls.note_failure(self.topic, self.partition, address, error, self.topic_id)
        self.failures += 1
        if self.repetition is not None:
            self.request, self.held_s = self.repetition, 0.0

    def end_round(self, failure: QuorumlogError) -> None:
        self._slot.note_failure(failure)

    def final_error(self, failure: QuorumlogError) -> QuorumlogError:
        return self.nodes.unserved(self.topic, self.partition, failure, self.timeout_s)


class LeaderCalls:
    """The caller of leaders for one client. It follows ``NotLeader`` errors, and retries until the
    time limit. Requests must be idempotent.
    """

    def __init__(self, nodes: Nodes, routes: Routes, rng: random.Random) -> None:
        self._nodes = nodes
        self._routes = routes
        self._rng = rng
        self._epochs = KnownEpochs()

    async def call(
        self,
        topic: str,
        partition: int,
        method: str,
        request: Message,
        response_type: type[MessageT],
        timeout_s: float,
        held_s: float = 0.0,
        topic_id: TopicId = ANY_TOPIC,
        repetition: Message | None = None,
        doubt: Doubt | None = None,
        lane: Hashable = None,
    ) -> MessageT:
        """Return the leader's response.

        Args:
            request: the call sets its ``topic_id``.
            held_s: time that the leader may wait before it responds, in addition to the usual limit
                of an attempt.
            topic_id: the topic that the caller needs. ``ANY_TOPIC``: the one that has the name.
            repetition: the request of all attempts after the first, which the leader does not
                hold. The remaining time may be too short to hold it again.
            doubt: that of a write. It gets the error of each attempt. Make the call in its
                ``with`` block.
            lane: calls of one method and partition wait for each other only within a lane.

        Raises:
            UnknownTopic, PartitionOutOfRange: confirmed by the cluster's metadata.
            TopicRecreated: another topic than ``topic_id`` has the name. Nothing was changed there.
            QuorumlogError: the error of the last attempt, after ``timeout_s``. ``Unavailable``
                names the partition.
        """
        call = _Call(
            self,
            self._nodes,
            self._routes,
            topic,
            partition,
            method,
            request,
            response_type,
            timeout_s,
            held_s,
            topic_id,
            repetition,
            doubt,
            lane,
        )
        self._nodes.outages.begin(call, held_s)
        try:
            if not is_in_loop():
                response = await call.attempt_directly()
                if response is not None:
                    return response
                await enter_loop()
            return await call.run_in_turn(self._rng)
        finally:
            self._nodes.outages.end(call)

    async def write(
        self,
        topic: str,
        partition: int,
        method: str,
        request: Message,
        response_type: type[MessageT],
        timeout_s: float,
        topic_id: TopicId = ANY_TOPIC,
    ) -> MessageT:
        """As :meth:`call`, but raises OutcomeUnknown if a failed attempt may take effect."""
        with Doubt() as doubt:
            return await self.call(
                topic,
                partition,
                method,
                request,
                response_type,
                timeout_s,
                topic_id=topic_id,
                doubt=doubt,
            )

    def known_leader(self, topic: str, partition: int) -> str | None:
        """Return the address to which a call would go first, or None if that is not known."""
        return self._routes.known_leader(topic, partition)

    async def ask_leaders(
        self,
        topic: str,
        questions: Mapping[int, Hashable],
        ask: Callable[[int, Sequence[int]], Awaitable[_ListedT]],
    ) -> dict[int, _ListedT]:
        """Return the response for each partition, in the order of ``questions``.

        Partitions with the same leader and the same question share a call of ``ask``, which gets
        the first of them and the others. The response leaves out those that have failed or do not
        fit. Each missing partition then gets a call of its own, which finds its leader or raises
        its error.
        """
        found: dict[int, _ListedT] = {}

        async def ask_for(partition: int, *others: int) -> None:
            response = found[partition] = await ask(partition, others)
            found.update(response.more)

        async def ask_all(requests: Sequence[Sequence[int]]) -> None:
            for first in range(0, len(requests), PARALLEL_CALLS):
                some = requests[first : first + PARALLEL_CALLS]
                await gather(*(ask_for(*each) for each in some))

        groups: dict[Hashable, list[int]] = {}
        for partition, question in questions.items():
            groups.setdefault((self.known_leader(topic, partition), question), []).append(partition)
        await ask_all(
            [
                partitions[first : first + MAX_LISTED_PARTITIONS]
                for partitions in groups.values()
                for first in range(0, len(partitions), MAX_LISTED_PARTITIONS)
            ]
        )
        await ask_all([[each] for each in questions if each not in found])
        return {partition: found[partition] for partition in questions}

    async def topic_id(self, topic: str, timeout_s: float) -> TopicId:
        """Return the id of the topic, from the cache if possible. Raises as :meth:`identify`."""
        return self._routes.topic_id(topic) or (await self.identify(topic, timeout_s)).id

    async def identify(self, topic: str, timeout_s: float) -> TopicLayout:
        """Ask the cluster for the layout of the topic that has this name now.

        Raises:
            UnknownTopic: a node with current metadata does not know it.
            Unavailable: too few nodes responded within ``timeout_s``.
        """
        await enter_loop()
        self._nodes.affinity.check_loop(asyncio.get_running_loop())
        backoff = Backoff(*BACKOFF_S, self._rng)
        with self._nodes.clock as clock, self._nodes.outages.waiting():
            start_s = clock.time()
            while True:
                try:
                    await self._routes.refresh(topic)
                    return await self._routes.identify(topic)
                except QuorumlogError as error:
                    delay_s = backoff.next_s()
                    limit_s = self._nodes.retry_budget_s(timeout_s)
                    if not can_retry(error):
                        raise
                    if clock.time() + delay_s >= start_s + limit_s:
                        raise gave_up(error, limit_s) from error
                await asyncio.sleep(delay_s)

    async def in_one_topic(
        self,
        topic: str,
        topic_id: TopicId,
        timeout_s: float,
        work: Callable[[TopicLayout], Awaitable[T]],
    ) -> T:
        """Return the result of ``work``, which makes several calls for the topic that it gets.

        If the topic is deleted and created again meanwhile, ``work`` is repeated with the new one.
        With a ``topic_id``, or after ``timeout_s``, it is not.

        Raises:
            TopicRecreated, and what :meth:`identify` raises.
        """
        await enter_loop()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        while True:
            layout = await self.identify(topic, timeout_s)
            self._routes.check(topic, topic_id)
            try:
                return await work(layout._replace(id=topic_id or layout.id))
            except TopicRecreated as error:
                self._routes.recreated(error)
                if topic_id or loop.time() >= deadline_s:
                    raise

    def expected_topic_id(self, topic: str, topic_id: str | None, names_offset: bool) -> TopicId:
        """Return the topic that a request of the program is for, given its ``topic_id`` argument.

        Without a ``topic_id``, an offset belongs to the topic that this client used last under the
        name.

        Raises:
            InvalidArgument: ``topic_id`` is not a topic id.
        """
        if topic_id is None and names_offset:
            return self._routes.last_used(topic)
        return parse_topic_id(topic_id)

    async def note_failure(
        self,
        topic: str,
        partition: int,
        address: str,
        error: QuorumlogError,
        topic_id: TopicId = ANY_TOPIC,
    ) -> None:
        """Handle the ``error`` of an attempt. Returns if the request can be retried.

        Raises:
            QuorumlogError: ``error`` itself, if it is final. A node that does not know a topic may
                be behind, so this error is final only if the cluster's metadata confirms it.
            TopicRecreated: another topic than ``topic_id`` has the name now.
        """
        self._routes.failed(topic, partition, address, error)
        if isinstance(error, TopicRecreated):
            self._routes.recreated(error)
            if topic_id:
                raise error
        elif topic == SHARED_GROUPS and type(error) in (NotFound, UnknownGroup):
            raise error  # it is about one group in that table, which only its leader knows
        elif isinstance(error, NotFound):
            try:
                if isinstance(error, UnknownTopic) and error.topic != topic:
                    await self._routes.refresh(error.topic)  # the topic that a queue reads
                await self._routes.refresh(topic)
                layout = await self._routes.identify(topic)
            except NotFound:
                raise
            except QuorumlogError:
                return
            self._routes.check(topic, topic_id)
            if partition >= layout.partitions:
                raise error
        elif not can_retry(error):
            raise error
