"""One budget for the records that a node has read for consumers, and that they have not taken.

A reader has a *hold* on the memory of one response, from before the read until the transport has
sent it. Holds have an *owner*, usually a connection. They come from a *pool*, of which no owner
gets all. gRPC cannot take a message back, so stalled consumers may keep the whole pool. An owner
that holds nothing therefore gets one small response beyond it.

Consumers near the end of the log need no hold. docs/design/read-path.md has the reasons.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Hashable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import replace
from typing import ClassVar, Final, Self

from quorumlog.partition.values import Fetch

POOL_BYTES: Final = 24 * 1024 * 1024
OWNER_BYTES: Final = 16 * 1024 * 1024
"""Enough for the largest response to a Kafka client, and for reading the next one ahead."""
SMALL_BYTES: Final = 256 * 1024
"""The size of a response beyond the pool, unless its first batch is larger."""
MAX_BYTES: Final = 256 * 1024 * 1024
"""With this much in use, small responses wait too."""
UNCOUNTED_BYTES: Final = 64 * 1024
"""Responses near the end of the log have at most this size."""

_READ_BYTES: Final = 1024 * 1024
"""A read counts at least this much until its size is known, because it returns whole batches."""
_CONVERSIONS: Final = 4


class ResponseMemory:
    """The budget of one node.

    Attributes:
        used_bytes: the sum of all holds.
    """

    def __init__(self) -> None:
        self.used_bytes = 0
        self._conversions = asyncio.Semaphore(_CONVERSIONS)
        self._pooled_bytes = 0
        self._held: dict[Hashable, int] = {}
        """Both include the copies that transports keep."""
        self._granted_s: dict[Hashable, float] = {}
        """When each owner that holds memory last got some for a read."""
        self._waiting: dict[Hashable, dict[Hold, tuple[int, asyncio.Event]]] = {}
        """The holds that wait, with the size that they want. Owners are served in rotation."""

    @property
    def waiting(self) -> int:
        """The number of reads that wait for memory."""
        return sum(map(len, self._waiting.values()))

    @property
    def is_pool_full(self) -> bool:
        return self._pooled_bytes >= POOL_BYTES

    def room_for(self, owner: Hashable) -> int:
        """The bytes that the pool has left for ``owner``. They may be negative."""
        return min(POOL_BYTES - self._pooled_bytes, OWNER_BYTES - self._held.get(owner, 0))

    async def wait_for_room(self, timeout_s: float | None = None) -> bool:
        """Wait until a read would get memory, but take none: it may wait long for its records.
        Returns False after the timeout."""
        with Hold(self) as hold:
            return bool(await hold.reserve(SMALL_BYTES, timeout_s))

    def converting(self, fetched: Fetch) -> AbstractAsyncContextManager[None]:
        """Limit the large conversions that run at a time, because each needs several copies of its
        batches. The block must wait for nothing but the scheduler."""
        return self._conversions if len(fetched.data) > UNCOUNTED_BYTES else nullcontext()

    def _grant(self, hold: "Hold", max_bytes: int) -> bool:
        room_bytes = self.room_for(hold.owner) // hold.COPIES
        if room_bytes < _READ_BYTES:
            if hold.owner in self._held or self.used_bytes + _READ_BYTES > hold.ceiling_bytes:
                return False
            room_bytes = SMALL_BYTES
        hold.granted_bytes = min(max_bytes, room_bytes)
        self._resize(hold, max(hold.granted_bytes, _READ_BYTES))
        self._granted_s[hold.owner] = asyncio.get_running_loop().time()
        return True

    def _resize(self, hold: "Hold", size_bytes: int) -> None:
        added_bytes, hold.size_bytes = size_bytes - hold.size_bytes, size_bytes
        self.used_bytes += added_bytes
        self._pooled_bytes += added_bytes * hold.COPIES
        held_bytes = self._held.pop(hold.owner, 0) + added_bytes * hold.COPIES
        if held_bytes:
            self._held[hold.owner] = held_bytes
        else:
            self._granted_s.pop(hold.owner, None)
        if added_bytes < 0:
            while self._serve_waiting():
                pass

    def _serve_waiting(self) -> bool:
        """Serve the first hold of each owner that has room. Returns whether there was one."""
        has_served = False
        for owner, queue in list(self._waiting.items()):
            hold, (max_bytes, granted) = next(iter(queue.items()))
            if self._grant(hold, max_bytes):
                has_served = True
                granted.set()
                self._waiting[owner] = self._waiting.pop(owner)
                self._leave_queue(hold)
        return has_served

    async def _wait(self, hold: "Hold", max_bytes: int) -> None:
        granted = asyncio.Event()
        self._waiting.setdefault(hold.owner, {})[hold] = max_bytes, granted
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


class Hold:
    """The memory of one reader, for one response at a time. The end of a ``with`` releases it.

    Attributes:
        size_bytes: what it counts.
        granted_bytes: the size that the present read may have. 0: it has no memory for a read.
        is_refused: the last read has returned no records, because it got no memory.
    """

    COPIES: ClassVar[int] = 1
    """How often its size counts against the pool."""

    __slots__ = (
        "_memory",
        "_patience_s",
        "ceiling_bytes",
        "granted_bytes",
        "is_refused",
        "owner",
        "size_bytes",
    )

    def __init__(
        self,
        memory: ResponseMemory,
        owner: Hashable = None,
        *,
        ceiling_bytes: int = MAX_BYTES,
        patience_s: float | None = None,
    ) -> None:
        """
        Args:
            owner: None: it shares none with other holds.
            ceiling_bytes: the use at which it gets nothing. The same for all holds of an owner.
            patience_s: replaces timeouts. It waits until this time after its owner last got memory.
        """
        self._patience_s = patience_s
        self._memory = memory
        self.owner: Hashable = object() if owner is None else owner
        self.ceiling_bytes = ceiling_bytes
        self.size_bytes = self.granted_bytes = 0
        self.is_refused = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.release()

    def set_apart(self, kind: str) -> None:
        """Before a read gets memory: let only the owner's reads of this kind wait for it."""
        if not self.size_bytes:
            self.owner = (self.owner, kind)

    def take(self, max_bytes: int) -> int:
        """Get memory for a read without waiting. Returns the size that the read may have, or 0."""
        self.is_refused = not (self.granted_bytes or self._memory._grant(self, max_bytes))
        return min(self.granted_bytes, max_bytes)

    async def reserve(self, max_bytes: int, timeout_s: float | None = None) -> int:
        """As :meth:`take`, but wait for the memory."""
        if not self.take(max_bytes):
            if self._patience_s is not None:
                granted_s = self._memory._granted_s.get(self.owner, -math.inf)
                timeout_s = max(granted_s + self._patience_s - asyncio.get_running_loop().time(), 0)
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._memory._wait(self, max_bytes)
        return self.take(max_bytes)

    def keep(self, size_bytes: int) -> None:
        """Count a response that exists already, whatever the limits are."""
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
        other.regain()

    def release(self) -> None:
        self.granted_bytes = 0
        self.keep(0)

    async def read(
        self,
        fetch: Callable[[int, float], Awaitable[Fetch]],
        offset: int,
        max_bytes: int,
        wait_s: float,
        timeout_s: float | None = None,
    ) -> Fetch:
        """Return ``fetch(max_bytes, wait_s)``, and keep its memory until :meth:`release`.

        ``fetch`` reads at ``offset``, and passes this hold to ``Broker.fetch``. So a wait for new
        records holds no memory. After ``timeout_s`` without memory, the result has no records.
        """
        self.is_refused = False
        if self.granted_bytes:
            max_bytes, wait_s = self.take(max_bytes), 0.0
        fetched = await fetch(max_bytes, wait_s)
        # Records from another node, or translated ones, may be large without a grant.
        if len(fetched.data) > UNCOUNTED_BYTES and not self.take(max_bytes):
            fetched = replace(fetched, data=b"", next_offset=offset)
        if self.is_refused and await self.reserve(max_bytes, timeout_s):
            fetched = await fetch(self.granted_bytes, 0.0)
        if self.granted_bytes:
            self.keep(len(fetched.data))
        return fetched


class CallHold(Hold):
    """The hold of a gRPC call. gRPC keeps both a response and its own copy until it is sent."""

    COPIES = 2

    __slots__ = ()
