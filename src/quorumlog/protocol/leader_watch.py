"""Moves calls away from a node that has fallen silent (docs/design/failures.md#silent-leaders).

A machine that loses its power or its network closes no connection. So a client, and a node that
forwards calls, registers each call and stream as a :class:`Wait` with its one :class:`LeaderWatch`:

1. A node that has waits and sends nothing gets a *probe*, because it may just have no news.
2. If it does not answer, or has lost the metadata's leader, it is *suspect*. An *inquiry* then asks
   other replicas, the *witnesses*, who leads the partitions of its waits.
3. The waits of a partition with another leader are moved. The others stay, so a slow leader gets no
   retries. A wait that any node can serve is moved when a witness answers before the probe returns.

Time is counted in ticks of a timer, so a blocked event loop does not count against a node.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Final, Protocol, Self

from quorumlog._base.runtime.calling_thread import client_time_s
from quorumlog._base.runtime.tasks import Tasks, gather
from quorumlog.errors import OutcomeUnknown, QuorumlogError
from quorumlog.protocol._pb import quorumlog_pb2 as pb

TICK_S: Final = 0.25

_QUIET_TICKS: Final = 2
"""A node is probed after this silence, which is about the default election timeout."""

_PROBE_TICKS: Final = 5
"""The least interval between the probes of a node. It sets the cost of an idle client, and how late
that notices a failure."""

_OVERDUE_TICKS: Final = 6
"""A response that is this late causes inquiries at this interval, even if its node is alive."""

_QUICK_INQUIRIES: Final = 10
"""While a probe is unanswered, a wait gets an inquiry at each tick, up to this number. That covers
several elections. Further ones follow as for an overdue response."""

_MAX_PATIENCE_TICKS: Final = 12
_PATIENT_S: Final = 5.0
"""A suspect that answers after all is probably overloaded, and the questions of its many clients
would add to that. So for this time, they wait longer: by twice its delay, up to that limit."""

_AVOID_S: Final = 10.0
"""For this time a silent node is the last choice, unless it responds."""

Partition = tuple[str, int]
"""The name of a topic, and the number of a partition."""


class WatchedCluster(Protocol):
    """What a watch needs of its owner. The calls have timeouts, and raise QuorumlogError."""

    async def probe(self, address: str) -> pb.Metadata:
        """Ask a node for its metadata, without topics. No topic has the empty name."""
        ...

    def witnesses(self, partition: Partition | None, suspect: str) -> Sequence[str]:
        """Return the addresses of the nodes that can be asked instead of ``suspect``."""
        ...

    async def leaders(self, witness: str, topics: Sequence[str]) -> Mapping[Partition, str]:
        """Return the addresses of the leaders that ``witness`` knows, except outdated ones."""
        ...


def elected_leaders(metadata: pb.Metadata) -> dict[Partition, str]:
    """Return the addresses of the leaders in ``metadata``. A node without a replica reports no
    term and only guesses the leader, so these partitions are omitted."""
    addresses = {node.id: node.address for node in metadata.nodes}
    return {
        (topic.name, each.partition): addresses[each.leader]
        for topic in metadata.topics
        for each in topic.partitions
        if each.term and each.leader in addresses
    }


class _Node:
    """The waits at one address, and the signs of life from there."""

    def __init__(self) -> None:
        self.waits: dict[Wait, None] = {}
        self.quiet_ticks = 0
        self.ticks_since_probe = _PROBE_TICKS
        self.ticks_since_inquiry = _OVERDUE_TICKS
        self.owes_answer = False
        """Nothing has arrived since the last probe was sent."""
        self.owed_ticks = 0
        self._patience_ticks = 0
        self._patient_until_s = 0.0
        self.is_cut_off = False
        self.avoided_until_s = 0.0
        self.probe: asyncio.Task[None] | None = None
        self.inquiry: asyncio.Task[None] | None = None
        self.inquiries = 0

    @property
    def patience_ticks(self) -> int:
        return self._patience_ticks if client_time_s() < self._patient_until_s else 0

    def heard(self) -> None:
        if self.owed_ticks:
            wanted = max(2 * self.owed_ticks, self.patience_ticks)
            self._patience_ticks = min(wanted, _MAX_PATIENCE_TICKS)
            self._patient_until_s = client_time_s() + _PATIENT_S
        self.quiet_ticks = self.owed_ticks = 0
        self.owes_answer = False
        self.avoided_until_s = 0.0

    def remove(self, wait: "Wait") -> None:
        self.waits.pop(wait, None)
        if not self.waits:
            self.owed_ticks = 0
            for task in (self.probe, self.inquiry):
                if task is not None:
                    task.cancel()
            self.probe = self.inquiry = None


class Wait:
    """A call or stream at one node. ``async with`` raises OutcomeUnknown if the watch moves it.
    Code without a task calls :meth:`begin` and :meth:`end` instead.

    Attributes:
        partition: None if any node can serve it.
        successor: the address of the leader to which it was moved.
    """

    def __init__(
        self, watch: "LeaderWatch | None", address: str, partition: Partition | None, held_s: float
    ) -> None:
        """The node may hold its response for ``held_s``. Without a ``watch``, this does nothing,
        and needs no event loop."""
        self.address = address
        self.partition = partition
        self.successor: str | None = None
        self.ticks = self.inquiries = 0
        self._watch = watch
        self._held_s = held_s
        self._node: _Node | None = None
        self._on_moved: Callable[[], None] | None = None
        self._limit: asyncio.Timeout | None = None

    @property
    def is_overdue(self) -> bool:
        return self.partition is not None and (self.ticks - _OVERDUE_TICKS) * TICK_S >= self._held_s

    def begin(self, on_moved: Callable[[], None]) -> None:
        if self._watch is not None:
            self._on_moved = on_moved
            self._node = self._watch._add(self)

    def heard(self) -> None:
        """Note that a response has arrived."""
        if self._node is not None:
            self.ticks = self.inquiries = 0
            self._node.heard()

    def end(self) -> None:
        """Can be called again."""
        if self._node is not None:
            self._node.remove(self)
            self._node = self._on_moved = None

    def move(self, successor: str | None) -> None:
        """End the wait and tell its owner, unless it has ended."""
        on_moved = self._on_moved
        if on_moved is not None:
            self.successor = successor
            self.end()
            on_moved()

    async def __aenter__(self) -> Self:
        if self._watch is not None:
            limit = self._limit = await asyncio.timeout(None).__aenter__()
            self.begin(lambda: limit.reschedule(0))
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._limit is None:
            return
        if error is None:
            self.heard()
        self.end()
        try:
            await self._limit.__aexit__(kind, error, traceback)
        except TimeoutError:
            news = f", and {self.successor} leads now" if self.successor else ""
            raise OutcomeUnknown(f"{self.address} has not responded{news}") from None


class LeaderWatch:
    """The waits of one client or node. Without waits, it has no tasks and its timer stops."""

    def __init__(self, cluster: WatchedCluster, tasks: Tasks) -> None:
        self._cluster = cluster
        self._tasks = tasks
        self._nodes: dict[str, _Node] = {}
        self._timer: asyncio.TimerHandle | None = None

    def is_silent(self, address: str) -> bool:
        """Whether the node has lately failed to answer while another one did."""
        node = self._nodes.get(address)
        return node is not None and client_time_s() < node.avoided_until_s

    def stop(self) -> None:
        """Cancel the timer, so that it does not outlast a closed client."""
        if self._timer is not None:
            self._timer.cancel()

    def _add(self, wait: Wait) -> _Node:
        node = self._nodes.get(wait.address)
        if node is None:
            node = self._nodes[wait.address] = _Node()
        node.waits[wait] = None
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        return node

    def _tick(self) -> None:
        self._timer = None
        watched = {address: node for address, node in self._nodes.items() if node.waits}
        if watched and not self._tasks.was_closed:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)
            for address, node in watched.items():
                # In this order, a probe has one tick for its answer.
                self._inquire_if_due(address, node)
                self._probe_if_due(address, node)

    def _probe_if_due(self, address: str, node: _Node) -> None:
        node.quiet_ticks += 1
        node.ticks_since_probe += 1
        is_needed = node.quiet_ticks >= _QUIET_TICKS + node.patience_ticks or node.is_cut_off
        if is_needed and node.ticks_since_probe >= _PROBE_TICKS and _has_ended(node.probe):
            node.ticks_since_probe = 0
            node.owes_answer = True
            node.probe = self._tasks.start(self._probe(address, node), f"probe-{address}")

    async def _probe(self, address: str, node: _Node) -> None:
        try:
            metadata = await self._cluster.probe(address)
        except QuorumlogError as error:
            if error.is_answer:
                node.heard()
        else:
            node.is_cut_off = not metadata.leader
            node.heard()

    def _inquire_if_due(self, address: str, node: _Node) -> None:
        node.ticks_since_inquiry += 1
        node.owed_ticks += node.owes_answer
        for wait in node.waits:
            wait.ticks += 1
        is_suspect = node.owes_answer or node.is_cut_off
        waits = [wait for wait in node.waits if is_suspect or wait.is_overdue]
        is_urgent = node.owes_answer and any(wait.inquiries < _QUICK_INQUIRIES for wait in waits)
        is_due = is_urgent or node.ticks_since_inquiry >= _OVERDUE_TICKS + node.patience_ticks
        if waits and is_due and _has_ended(node.inquiry):
            node.ticks_since_inquiry = 0
            node.inquiries += 1
            node.inquiry = self._tasks.start(self._inquire(node, waits), f"inquiry-{address}")

    async def _inquire(self, node: _Node, waits: Sequence[Wait]) -> None:
        """Ask few witnesses, with one request each. They take turns, because one may be behind."""
        questions: dict[str, list[Wait]] = {}
        for wait in waits:
            wait.inquiries += 1
            able = self._cluster.witnesses(wait.partition, wait.address)
            able = [each for each in able if not self.is_silent(each)] or able
            able = [each for each in able if each in questions] or able
            if able:
                questions.setdefault(able[node.inquiries % len(able)], []).append(wait)
        await gather(*(self._ask(node, *question) for question in questions.items()))

    async def _ask(self, node: _Node, witness: str, waits: Sequence[Wait]) -> None:
        # The next inquiry asks again, and the calls themselves report lasting errors.
        with suppress(QuorumlogError):
            leaders = await self._cluster.leaders(witness, _topics_of(waits))
            is_silent = node.owes_answer and node.quiet_ticks > _QUIET_TICKS
            if is_silent:
                node.avoided_until_s = client_time_s() + _AVOID_S
            for wait in waits:
                if wait.partition is None:
                    if is_silent:
                        wait.move(None)
                elif leaders.get(wait.partition, wait.address) != wait.address:
                    wait.move(leaders[wait.partition])


def _topics_of(waits: Sequence[Wait]) -> list[str]:
    """Never empty, because that would ask a node for all topics."""
    return sorted({wait.partition[0] for wait in waits if wait.partition is not None}) or [""]


def _has_ended(task: "asyncio.Task[None] | None") -> bool:
    return task is None or task.done()
