"""One account for the memory that a node holds for its callers, on all ports.

A reader has a *hold* on the memory of one response, from before the read until the transport has
sent it. The holds of an *owner* wait for each other: they come from a *pool*, of which no owner
gets all. Beyond the pool, an owner that holds nothing gets one small response.

A *client* is a connection. Its port reports each *transfer*, during which the node waits for it.
While reads wait for memory, the account first drops *spare* records, which can be read again, and
then closes the connections whose transfers stall.

Consumers near the end of the log need no hold. docs/design/read-path.md has the reasons.
"""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from itertools import count, cycle
from typing import ClassVar, Final, Literal, Self

from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.scheduler import CLIENT

POOL_BYTES: Final = 24 * 1024 * 1024
"""A larger pool makes no replay faster. It is at most a quarter of the account."""
OWNER_BYTES: Final = 16 * 1024 * 1024
"""Enough for the largest response to a Kafka client, and for reading the next one ahead."""
SMALL_BYTES: Final = 256 * 1024
"""The size of a response beyond the pool, unless its first batch is larger."""
UNCOUNTED_BYTES: Final = 64 * 1024
"""Responses near the end of the log have at most this size. They count only as transfers."""

SPARE_S: Final = 0.25
"""While reads wait, spare records are dropped after this time."""
LATE_S: Final = 1.0
"""A client that needs longer for a transfer does not keep up."""
STALL_S: Final = 3.0
"""While reads wait, a client may lose its connection if a transfer takes longer."""

_READ_BYTES: Final = 1024 * 1024
"""A read counts at least this much until its size is known, because it returns whole batches."""
_BUFFERED_BYTES: Final = 32 * 1024 * 1024
"""More than the buffers of a connection take for a program that reads nothing."""
_CONVERSIONS: Final = 4
_RECLAIM_INTERVAL_S: Final = 0.1
_IDLE_CLIENTS: Final = 4096
_LOG_INTERVAL_S: Final = 10.0

Purpose = Literal["read", "download", "nested", "request"]
"""A *download* is a read of the bucket. A *nested* read is one that a node makes for a reader,
which may have a hold already. A *request* is the body of a write."""

_log = get_logger(__name__)


class _Client:
    """What the account knows of one connection.

    Attributes:
        used_bytes: the larger of ``held_bytes`` and ``unsent_bytes``, which mostly count the same.
        unproven_bytes: the same, or 0 once ``prompt_bytes`` shows that its program reads.
        taken_bytes: the sum of its finished transfers.
        prompt_bytes: the sum of its reads since ``late_s``, when it was last late.
        turn: rises with the time of its last grant, or else of its first use.
    """

    def __init__(self, key: Hashable, turn: int) -> None:
        self.key = key
        self.held_bytes = self.unsent_bytes = self.used_bytes = self.unproven_bytes = 0
        self.taken_bytes = self.prompt_bytes = 0
        self.late_s = -math.inf
        self.turn = turn
        self.is_new = True

    def note_wait(self, since_s: float) -> None:
        """The node has waited for the client until now."""
        now_s = _now_s()
        if now_s - since_s > LATE_S:
            self.late_s, self.prompt_bytes = now_s, 0


_Order = Callable[[_Client], int]
_ORDERS: Final[tuple[_Order, ...]] = (
    lambda client: client.turn,
    lambda client: -client.turn if client.is_new else client.turn,
    lambda client: -client.taken_bytes,
)
"""The memory for a kind of reader goes in rotation to the client that has waited longest, to the
newest, and to the one that has taken most. With the first order alone, a reader would wait behind
all stalled ones."""


class ResponseMemory:
    """The account of one node. All its sizes include the copies that transports keep.

    Attributes:
        closed_connections: the number of clients that have lost their connection for a stall.
    """

    def __init__(self, limit_bytes: int = DEFAULT_BUDGETS.response_bytes) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self.closed_connections = 0
        self._pool_bytes = min(POOL_BYTES, limit_bytes // 4)
        self._part_bytes = limit_bytes // 16
        """Nested reads can always use this much, and so can requests."""
        self._max_read_bytes = limit_bytes - 2 * self._part_bytes
        self._max_unproven_bytes = self._max_read_bytes - limit_bytes // 4
        self._unproven_bytes = 0
        self._by_purpose: Counter[Purpose] = Counter()
        self._conversions = asyncio.Semaphore(_CONVERSIONS)
        self._held: dict[Hashable, int] = {}
        self._waiting: dict[Hashable, dict[Hold, tuple[int, asyncio.Event]]] = {}
        """The holds that wait, by owner, with the size that they want."""
        self._favored: dict[Hashable, None] = {}
        """The owners among them whose holds were favored. It saves a scan at each release."""
        self._trials: dict[str, Hold] = {}
        """For each kind of reader, the one hold that got memory although it was not favored."""
        self._clients: dict[Hashable, _Client] = {}
        self._idle_clients: dict[Hashable, None] = {}
        self._transfers: dict[Transfer, None] = {}
        self._spare: dict[Callable[[], None], float] = {}
        self._turns = count(1)
        self._kind_turns: Counter[str] = Counter()
        self._orders: dict[str, Iterator[_Order]] = defaultdict(lambda: cycle(_ORDERS))
        self._is_reclaim_due = False
        self._warnings = RateLimit(_LOG_INTERVAL_S)

    @property
    def waiting(self) -> int:
        """The number of reads that wait for memory."""
        return sum(map(len, self._waiting.values()))

    @property
    def is_pool_full(self) -> bool:
        return self.used_bytes >= self._pool_bytes

    def room_for(self, owner: Hashable) -> int:
        """The bytes that the pool has left for ``owner``. They may be negative."""
        return min(self._pool_bytes - self.used_bytes, OWNER_BYTES - self._held.get(owner, 0))

    def converting(self, size_bytes: int) -> AbstractAsyncContextManager[None]:
        """Limit the large conversions that run at a time, because each needs several copies of its
        batches. The block must wait for nothing but the scheduler."""
        return self._conversions if size_bytes > UNCOUNTED_BYTES else nullcontext()

    @contextmanager
    def spare(self, drop: Callable[[], None]) -> Iterator[None]:
        """For a block that waits with records which it can read again. If the block takes long and
        others need the memory, ``drop`` is called once."""
        self._spare[drop] = since_s = _now_s()
        try:
            yield
        finally:
            self._spare.pop(drop, None)
            self._client(CLIENT.get()).note_wait(since_s)

    # -- counting ------------------------------------------------------------------------------

    def _client(self, key: Hashable) -> _Client:
        """Do not keep the result: idle clients are forgotten, as gRPC does not report a close."""
        client = self._clients.get(key)
        if client is None:
            while len(self._idle_clients) >= _IDLE_CLIENTS:
                oldest = next(iter(self._idle_clients))
                del self._idle_clients[oldest], self._clients[oldest]
            client = self._clients[key] = _Client(key, next(self._turns))
            self._idle_clients[key] = None
        return client

    def _recount(self, client: _Client) -> None:
        used_bytes = max(client.held_bytes, client.unsent_bytes)
        unproven_bytes = used_bytes if client.prompt_bytes < _BUFFERED_BYTES else 0
        self.used_bytes += used_bytes - client.used_bytes
        self._unproven_bytes += unproven_bytes - client.unproven_bytes
        client.used_bytes, client.unproven_bytes = used_bytes, unproven_bytes
        if used_bytes:
            self._idle_clients.pop(client.key, None)
        else:
            self._idle_clients[client.key] = None
        if self.used_bytes >= self._pool_bytes and (self._spare or self._transfers):
            self._reclaim_soon()

    def _resize(self, hold: "Hold", size_bytes: int) -> None:
        added_bytes = (size_bytes - hold.size_bytes) * hold.COPIES
        hold.size_bytes = size_bytes
        self._by_purpose[hold.purpose] += added_bytes
        held_bytes = self._held.pop(hold.owner, 0) + added_bytes
        if held_bytes:
            self._held[hold.owner] = held_bytes
        client = self._client(hold.client)
        client.held_bytes += added_bytes
        self._recount(client)
        if not size_bytes and self._trials.get(hold.kind) is hold:
            del self._trials[hold.kind]
            self._serve(self._waiting)
        elif added_bytes < 0 and self._waiting:
            self._serve_after_release(hold.owner)

    # -- granting ------------------------------------------------------------------------------

    @property
    def _is_crowded(self) -> bool:
        """Unproven clients have all that they may have. The rest is the *reserve*."""
        return self._unproven_bytes >= self._max_unproven_bytes

    def _is_favored(self, hold: "Hold") -> bool:
        """Whether it may get memory while the account is crowded."""
        if hold.purpose in ("nested", "request"):
            return True
        client = self._client(hold.client)
        return client.prompt_bytes > 0 and client.used_bytes < self._part_bytes

    def _has_room(self, hold: "Hold") -> bool:
        purpose = hold.purpose
        if purpose in ("nested", "request") and self._by_purpose[purpose] < self._part_bytes:
            return True
        if self.used_bytes >= self._max_read_bytes:
            return False
        if not self._is_crowded:
            return True
        return purpose != "request" and (hold.kind not in self._trials or self._is_favored(hold))

    def _is_within_own_limits(self, hold: "Hold") -> bool:
        """If it is not, no other client has to give up memory for it."""
        if hold.owner in self._held and self.room_for(hold.owner) < _READ_BYTES * hold.COPIES:
            return False
        return hold.purpose != "download" or self._by_purpose["download"] < self.limit_bytes // 4

    def _may_grant(self, hold: "Hold") -> bool:
        return self._has_room(hold) and self._is_within_own_limits(hold)

    def _grant(self, hold: "Hold", max_bytes: int) -> None:
        if self._is_crowded and not self._is_favored(hold):
            self._trials[hold.kind] = hold
        room_bytes = self.room_for(hold.owner) // hold.COPIES
        hold.granted_bytes = min(max_bytes, SMALL_BYTES if room_bytes < _READ_BYTES else room_bytes)
        hold.granted_s = _now_s()
        client = self._client(hold.client)
        client.turn, client.is_new = next(self._turns), False
        self._resize(hold, max(hold.granted_bytes, hold.least_bytes, hold.size_bytes))

    def _serve_after_release(self, owner: Hashable = None) -> None:
        self._serve([*self._favored, owner] if self._is_crowded else self._waiting)

    def _serve(self, owners: Iterable[Hashable]) -> None:
        while ready := [hold for hold in self._first_holds(owners) if self._may_grant(hold)]:
            kind = min((each.kind for each in ready), key=self._kind_turns.__getitem__)
            self._kind_turns[kind] = next(self._turns)
            order = next(self._orders[kind])
            of_kind = (each for each in ready if each.kind == kind)
            hold = min(of_kind, key=lambda each: order(self._client(each.client)))
            # To the end, so that the owners of one client are served in rotation.
            queue = self._waiting[hold.owner] = self._waiting.pop(hold.owner)
            max_bytes, granted = queue[hold]
            self._leave_queue(hold)
            self._grant(hold, max_bytes)
            granted.set()

    def _first_holds(self, owners: Iterable[Hashable]) -> list["Hold"]:
        return [next(iter(self._waiting[owner])) for owner in owners if owner in self._waiting]

    async def _wait(self, hold: "Hold", max_bytes: int) -> None:
        granted = asyncio.Event()
        self._waiting.setdefault(hold.owner, {})[hold] = max_bytes, granted
        if self._is_favored(hold):
            self._favored[hold.owner] = None
        self._reclaim_soon()
        try:
            await granted.wait()
        finally:
            if not granted.is_set():
                self._leave_queue(hold)

    def _leave_queue(self, hold: "Hold") -> None:
        queue = self._waiting[hold.owner]
        del queue[hold]
        if not queue:
            del self._waiting[hold.owner]
            self._favored.pop(hold.owner, None)

    # -- taking memory back --------------------------------------------------------------------

    def _reclaim_soon(self) -> None:
        if not self._is_reclaim_due:
            self._is_reclaim_due = True
            asyncio.get_running_loop().call_later(_RECLAIM_INTERVAL_S, self._reclaim)

    def _reclaim(self) -> None:
        self._is_reclaim_due = False
        self._serve(self._waiting)
        needy = {
            hold.client
            for hold in self._first_holds(self._waiting)
            if self._is_within_own_limits(hold)
        }
        if needy or self.used_bytes > self.limit_bytes:
            self._reclaim_soon()
            self._drop_spare(SPARE_S)
            self._close_stalled(needy)
        elif self.is_pool_full:
            self._drop_spare(LATE_S)

    def _drop_spare(self, after_s: float) -> None:
        limit_s = _now_s() - after_s
        for drop in [drop for drop, since_s in self._spare.items() if since_s <= limit_s]:
            del self._spare[drop]
            drop()

    def _close_stalled(self, needy: set[Hashable]) -> None:
        """Make room for one read, at the cost of as few connections as possible."""
        limit_s = _now_s() - STALL_S
        stalled = {
            self._client(transfer.client): transfer.close
            for transfer in self._transfers
            if transfer.since_s <= limit_s and transfer.close is not None
        }
        # Below that, they are not the reason why others wait.
        surplus_bytes = sum(client.used_bytes for client in stalled) - self.limit_bytes // 4
        excess_bytes = max(
            self.used_bytes - self._max_read_bytes, self._unproven_bytes - self._max_unproven_bytes
        )
        wanted_bytes = min(excess_bytes + _READ_BYTES, surplus_bytes)
        closed = set()
        for client in sorted(stalled, key=lambda each: -each.used_bytes):
            if wanted_bytes <= 0:
                break
            wanted_bytes -= client.used_bytes
            if needy != {client.key} or self.used_bytes > self.limit_bytes:
                self._note_closed(client)
                closed.add(client.key)
                stalled[client]()
        for transfer in self._transfers:
            if transfer.client in closed:
                transfer.close = None

    def _note_closed(self, client: _Client) -> None:
        self.closed_connections += 1
        if self._warnings.allows(_now_s()):
            _log.warning(
                "stalled_connection_closed",
                client=str(client.key),
                size_bytes=client.used_bytes,
                hint="others need its memory: it can connect again, and continue at its position",
                not_logged=self._warnings.take_suppressed(),
            )


class Transfer:
    """A wait for the present client, from its creation until :meth:`end` or the end of a ``with``.

    Attributes:
        close: closes the client's connection, which ends the wait. None: that is not possible.
    """

    __slots__ = ("_memory", "_size_bytes", "client", "close", "since_s")

    def __init__(
        self, memory: ResponseMemory, size_bytes: int, close: Callable[[], None] | None
    ) -> None:
        """``size_bytes`` is what the transport keeps meanwhile."""
        self._memory = memory
        self._size_bytes = size_bytes
        self.client = CLIENT.get()
        self.close = close
        self.since_s = _now_s()
        memory._transfers[self] = None
        client = memory._client(self.client)
        client.unsent_bytes += size_bytes
        memory._recount(client)

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        self.end()

    def end(self) -> None:
        memory = self._memory
        del memory._transfers[self]
        client = memory._client(self.client)
        client.note_wait(self.since_s)
        client.taken_bytes += self._size_bytes
        client.unsent_bytes -= self._size_bytes
        memory._recount(client)
        if memory._waiting and self._size_bytes > UNCOUNTED_BYTES:
            memory._serve_after_release()


class Hold:
    """The memory of one reader, for one response at a time. The end of a ``with`` releases it.

    Attributes:
        size_bytes: what it counts, without further copies.
        least_bytes: what a grant counts until :meth:`keep`.
        granted_bytes: the size that the present read may have. 0: it has no memory for a read.
        is_refused: the last read has returned no records, because it got no memory.
    """

    COPIES: ClassVar[int] = 1
    """How often its size counts."""

    __slots__ = (
        "_memory",
        "client",
        "granted_bytes",
        "granted_s",
        "is_refused",
        "kind",
        "least_bytes",
        "owner",
        "purpose",
        "size_bytes",
    )

    def __init__(
        self,
        memory: ResponseMemory,
        owner: Hashable = None,
        *,
        kind: str = "requested",
        purpose: Purpose = "read",
    ) -> None:
        """
        Args:
            owner: None: it shares none with other holds.
            kind: of its reader. Kinds take turns, because a crowd mostly runs one program.
        """
        self._memory = memory
        self.client = CLIENT.get()
        self.owner: Hashable = object() if owner is None else owner
        self.kind = kind
        self.purpose = purpose
        self.size_bytes = self.granted_bytes = 0
        self.least_bytes = _READ_BYTES
        self.granted_s = 0.0
        self.is_refused = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.release()

    def set_apart(self, name: str) -> None:
        """Before a read of the bucket gets memory: let only such reads wait for it."""
        if not self.size_bytes:
            self.owner = (self.owner, name)
            if self.purpose == "read":
                self.purpose = "download"

    def take(self, max_bytes: int) -> int:
        """Get memory for a read without waiting. Returns the size that the read may have, or 0."""
        if not self.granted_bytes and self._memory._may_grant(self):
            self._memory._grant(self, max_bytes)
        self.is_refused = not self.granted_bytes
        return min(self.granted_bytes, max_bytes)

    async def reserve(self, max_bytes: int, timeout_s: float | None = None) -> int:
        """As :meth:`take`, but wait for the memory."""
        if not self.take(max_bytes):
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._memory._wait(self, max_bytes)
        return self.take(max_bytes)

    def may_keep(self, size_bytes: int) -> bool:
        """For a result that was read without a grant. After False, drop it, and read again after
        :meth:`reserve`."""
        if size_bytes <= UNCOUNTED_BYTES:
            return True
        self.least_bytes = size_bytes
        return bool(self.take(size_bytes))

    def keep(self, size_bytes: int) -> None:
        """Count a response that exists already, whatever the limits are."""
        if self.purpose == "download":  # it has ended
            self._memory._by_purpose["download"] -= self.size_bytes * self.COPIES
            self._memory._by_purpose["read"] += self.size_bytes * self.COPIES
            self.purpose = "read"
        if size_bytes != self.size_bytes:
            self._memory._resize(self, size_bytes)

    def regain(self) -> None:
        """After :meth:`keep`, take the rest of the grant again, as far as the pool still has it."""
        available_bytes = self.size_bytes + max(self._memory.room_for(self.owner), 0) // self.COPIES
        self.granted_bytes = min(self.granted_bytes, max(available_bytes, SMALL_BYTES))
        self.keep(self.granted_bytes)

    def pass_to(self, other: "Hold", max_bytes: int) -> None:
        """Grant ``other`` this memory, and more from the pool up to ``max_bytes``. It has the same
        owner, and holds nothing."""
        other.size_bytes, other.granted_bytes = self.size_bytes, max_bytes
        self.size_bytes = self.granted_bytes = 0
        other.granted_s = _now_s()
        other.regain()

    def release(self) -> None:
        if self.granted_bytes and self.purpose == "read":
            client = self._memory._client(self.client)
            if self.granted_s > client.late_s:
                client.prompt_bytes += max(self.size_bytes, 1)
        self.granted_bytes = 0
        self.keep(0)

    def check_grant(self, size_bytes: int) -> None:
        """Give up a grant that was too small for a batch, if the account has no room for that."""
        memory = self._memory
        more_bytes = (size_bytes - self.size_bytes) * self.COPIES
        if more_bytes > 0 and memory.used_bytes + more_bytes > memory.limit_bytes:
            self.granted_bytes = 0
            self.keep(0)


class CallHold(Hold):
    """The hold of a gRPC call. gRPC keeps both a response and its own copy until it is sent."""

    COPIES = 2

    __slots__ = ()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
