"""The memory of one consumer, which the readers of all its partitions and topics share.

Each reader has an *account* with the bytes that it *holds* in pages. Before a call it waits for an
*allowance*: the bytes that the node may send. Both count against the limit, so the bound also holds
while the event loop is blocked, and the responses wait inside gRPC.

Readers at the end of their partitions get responses without an allowance. A *reserve* above the
limit takes these. If that is full too, responses are dropped, and fetched again with an allowance.
docs/design/read-path.md has the reasons.

With a single partition, the link is idle for one round trip after each allowance.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count
from math import exp
from typing import Final, Literal, NamedTuple

from quorumlog.client.defaults import DEFAULT_FETCH_BYTES, DEFAULT_PREFETCH_BYTES

LIMIT_BYTES: Final = DEFAULT_PREFETCH_BYTES
"""A larger ``prefetch_bytes`` takes its place."""
RESERVE_BYTES: Final = 8 * 1024 * 1024

SLOW_PREFETCH_BYTES: Final = 4 * 1024 * 1024
"""A reader prefetches more than this only for a program that needs it within ``_AHEAD_S``."""
_AHEAD_S: Final = 1.0
_RATE_S: Final = 0.25
"""The rate of the program is an average over about this time."""
_MAX_PARTS: Final = 8
"""Readers divide the budget into at most this many allowances, because each call has a cost."""
_IN_FLIGHT_SHARE: Final = 0.6
"""With this much of the budget in flight, a node gets no further call. These bytes cost twice,
because the allocator keeps gRPC's buffers after the pages have copied them."""


Pauser = Literal["program", "work"]
"""``work`` pauses a partition that is stalled, which the program does not see."""


class _Waiter(NamedTuple):
    number: int
    account: "Account"
    granted: "asyncio.Future[None]"


class NodeCalls:
    """The calls of one consumer to one node.

    Attributes:
        unanswered: the number of calls that have failed without an answer.
    """

    def __init__(self) -> None:
        self.running = self.unanswered = 0
        self.waiting: deque[_Waiter] = deque()

    def begin(self, waiter: _Waiter, allowance_bytes: int) -> None:
        self.waiting.remove(waiter)
        self.running += 1
        waiter.account._add(allowed_bytes=allowance_bytes)
        waiter.granted.set_result(None)


class Budget:
    """Grants the allowances of one consumer, in the order in which its readers have asked."""

    def __init__(self, max_bytes: int, prefetch_bytes: int, on_surplus: Callable[[], None]) -> None:
        """``on_surplus`` wakes the consumer, which has to act on :attr:`has_surplus`."""
        self.nodes: defaultdict[str, NodeCalls] = defaultdict(NodeCalls)
        self.behind: set[Account] = set()
        """The readers that are reading a backlog."""
        self.following: dict[Account, Callable[[], None]] = {}
        """The readers that get responses without an allowance, and what stops these."""
        self._limit_bytes = max(LIMIT_BYTES, prefetch_bytes)
        self._prefetch_bytes = prefetch_bytes
        self._response_bytes = max_bytes + max_bytes // 8
        """The smallest allowance. Headers and gaps can make a response exceed ``max_bytes``."""
        self._on_surplus = on_surplus
        self._held_bytes = self._allowed_bytes = self._paused_bytes = 0
        self._is_exhausted = False
        """A reader waits for memory."""
        self._numbers = count()
        self._released_bytes = 0
        self._recent_bytes = self._measured_s = 0.0

    @property
    def has_surplus(self) -> bool:
        """Whether paused partitions have to drop their pages, so that the others can be read."""
        return self._is_exhausted and self._paused_bytes > self._limit_bytes // 2

    def note_withheld(self, size_bytes: int) -> None:
        """A response of this size has not fit its allowance. Others may be as large."""
        self._response_bytes = max(self._response_bytes, size_bytes)

    def _ahead_bytes(self) -> int:
        """One reader's part of what the program will need soon."""
        now_s = asyncio.get_running_loop().time()
        self._recent_bytes *= exp((self._measured_s - now_s) / _RATE_S)
        self._recent_bytes += self._released_bytes
        self._released_bytes, self._measured_s = 0, now_s
        needed_bytes = min(int(self._recent_bytes * _AHEAD_S / _RATE_S), self._limit_bytes)
        return needed_bytes // min(len(self.behind) or 1, _MAX_PARTS)

    def _grant(self) -> None:
        """Give allowances to waiting readers while there is room."""
        self._is_exhausted = False
        while (chosen := self._next_waiter()) is not None:
            node, waiter = chosen
            if node.running and self._allowed_bytes >= _IN_FLIGHT_SHARE * self._limit_bytes:
                return
            # A node without calls may use the reserve, in case a silent one has all allowances.
            overlooked_bytes = 0 if node.running else min(self._allowed_bytes, RESERVE_BYTES // 2)
            used_bytes = self._held_bytes + self._allowed_bytes - overlooked_bytes
            free_bytes = self._limit_bytes - used_bytes
            wanted_bytes = waiter.account._wanted_bytes()
            # Each call has a cost, so a reader does not take every byte as it becomes free.
            # But without pages to finish, more room would depend on other nodes.
            expects_room = node.running or self._held_bytes > self._paused_bytes
            if free_bytes < max(self._response_bytes, wanted_bytes // 2 if expects_room else 0):
                self._is_exhausted = True
                if self.has_surplus:
                    self._on_surplus()
                return
            node.begin(waiter, min(wanted_bytes, free_bytes))

    def _next_waiter(self) -> tuple[NodeCalls, _Waiter] | None:
        """The first one of the node with the fewest calls, so a slow node does not collect all."""
        # A paused reader needs a call to find out that it is at its end.
        serves_paused = self._paused_bytes < self._limit_bytes // 4
        firsts: dict[NodeCalls, _Waiter] = {}
        for node in self.nodes.values():
            for waiter in node.waiting:
                if (serves_paused or not waiter.account.is_paused) and not waiter.granted.done():
                    firsts[node] = waiter
                    break
        if not firsts:
            return None
        node = min(firsts, key=lambda each: (each.running, firsts[each].number))
        return node, firsts[node]


class Account:
    """What one reader uses of a budget.

    Attributes:
        held_bytes: the memory of its pages.
        ready_bytes: the size of those pages that no cursor has had. The reader keeps it.
        has_head_start: its first records do not wait for room (``HeadStart``).
    """

    def __init__(self, budget: Budget) -> None:
        self.held_bytes = self.ready_bytes = 0
        self.is_paused = self.has_head_start = False
        self.pausers: frozenset[Pauser] = frozenset()
        self._budget = budget
        self._allowed_bytes = 0
        self.is_closed = False

    @property
    def wants_more(self) -> bool:
        """Whether the reader has prefetched so little that it should make a call."""
        budget = self._budget
        enough_bytes = max(SLOW_PREFETCH_BYTES, budget._ahead_bytes() // 2)
        return self.ready_bytes < min(enough_bytes, budget._prefetch_bytes)

    @property
    def has_more_than_its_share(self) -> bool:
        """Whether a following reader has to ask for allowances, so that others do not starve."""
        budget = self._budget
        return (
            budget._is_exhausted
            and self.held_bytes * len(budget.following) > budget._limit_bytes // 4
        )

    @asynccontextmanager
    async def allowance(self, address: str, *, is_retry: bool) -> AsyncIterator[int]:
        """Wait for the allowance of one call, and free its rest afterwards.

        A retry comes first, so that a partition that cannot be read reaches its timeout.
        """
        budget, node = self._budget, self._budget.nodes[address]
        waiter = _Waiter(next(budget._numbers), self, asyncio.get_running_loop().create_future())
        node.waiting.insert(0 if is_retry else len(node.waiting), waiter)
        try:
            if self.has_head_start:
                node.begin(waiter, budget._response_bytes)
            budget._grant()
            await waiter.granted
            yield self._allowed_bytes
        finally:
            if waiter.granted.done() and not waiter.granted.cancelled():
                node.running -= 1
                self._add(allowed_bytes=-self._allowed_bytes)
            else:
                node.waiting.remove(waiter)
            budget._grant()

    def admits(self, size_bytes: int) -> bool:
        """Whether the reader may keep a response that has arrived. Otherwise it ends its call."""
        budget = self._budget
        if self.is_closed:
            return False
        if self._allowed_bytes:
            self._add(allowed_bytes=-min(size_bytes, self._allowed_bytes))
        used_bytes = budget._held_bytes + budget._allowed_bytes
        if used_bytes < budget._limit_bytes + RESERVE_BYTES or self.has_head_start:
            return True
        if self in budget.following:
            # Otherwise the node would send a response to each of them, only to have it dropped.
            for stop in budget.following.values():
                stop()
        return False

    def hold(self, size_bytes: int) -> None:
        self.has_head_start = False
        self._add(held_bytes=size_bytes)

    def release(self, size_bytes: int) -> None:
        """The program has finished pages of this size."""
        budget = self._budget
        self._add(held_bytes=-size_bytes)
        budget._released_bytes += size_bytes
        if budget._is_exhausted or self.is_paused:
            budget._grant()

    def set_head_start(self, has_head_start: bool) -> None:
        self.has_head_start = has_head_start

    def set_paused(self, is_paused: bool, by: Pauser = "program") -> None:
        self.pausers = self.pausers | {by} if is_paused else self.pausers - {by}
        is_paused = bool(self.pausers)
        if is_paused != self.is_paused:
            self.is_paused = is_paused
            size_bytes = self.held_bytes + self._allowed_bytes
            self._budget._paused_bytes += size_bytes if is_paused else -size_bytes
            self._budget._grant()

    def close(self) -> None:
        """The consumer has dropped the reader with its pages."""
        self.is_closed = True
        self._add(held_bytes=-self.held_bytes)
        self._budget._grant()

    def _wanted_bytes(self) -> int:
        budget = self._budget
        ahead_bytes = 0 if self.is_paused else budget._ahead_bytes()
        wanted_bytes = max(ahead_bytes - self.ready_bytes, DEFAULT_FETCH_BYTES)
        room_bytes = budget._prefetch_bytes - self.ready_bytes
        return max(min(wanted_bytes, room_bytes), budget._response_bytes)

    def _add(self, held_bytes: int = 0, allowed_bytes: int = 0) -> None:
        budget = self._budget
        self.held_bytes += held_bytes
        self._allowed_bytes += allowed_bytes
        budget._held_bytes += held_bytes
        budget._allowed_bytes += allowed_bytes
        if self.is_paused:
            budget._paused_bytes += held_bytes + allowed_bytes
