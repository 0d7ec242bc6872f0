"""Limits the bytes of the requests that the Kafka connections of a node keep while they wait.

A request can wait for a disk, a leader, a quota or admission control. So a connection that has read
the size of a request *holds* that much memory before it reads on. Without memory, the request stays
in the kernel and in its sender. docs/design/memory.md has the reasons.
"""

import asyncio
from collections import deque
from struct import Struct
from typing import Final

from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS, Account
from quorumlog.errors import ProtocolError
from quorumlog.server.kafka.alarm import Alarm
from quorumlog.server.kafka.wire.frames import read_header
from quorumlog.server.kafka.wire.messages.produce import ProduceRequest

FREE_BYTES: Final = 32 * 1024
"""A request up to this size needs no memory, so heartbeats, commits and deletions never wait."""
HEAD_BYTES: Final = 4096
"""The beginning of a request, which says what it is for."""

_COPIES: Final = 2
"""The decoded request, and the batch that is made of it."""
_LARGE_REQUESTS: Final = 8
_ACKS_AND_TIMEOUT: Final = Struct(">hi")


class Pool:
    """The memory for one kind of requests. Each of its two parts takes requests until it is full.

    The *common* part serves all in the order of their arrival, topic by topic. The *reserve* takes
    only one request of each topic, so that a topic whose requests wait does not stop the others.

    Attributes:
        large_requests: limits the requests above ``LARGE_REQUEST_BYTES`` of the session, also those
            whose senders are too slow to keep their memory.
    """

    def __init__(self, common_bytes: int, reserve_bytes: int) -> None:
        self.common = Account(common_bytes)
        self.reserve = Account(reserve_bytes)
        self.large_requests = asyncio.Semaphore(_LARGE_REQUESTS)
        self.lines: dict[str, deque[Hold]] = {}
        """The waiting requests of each topic that has some. The first topic is served next."""
        self.in_reserve: dict[str, Hold] = {}

    def serve(self) -> None:
        """Give the free memory to waiting requests."""
        while self.lines and self.common.free_bytes > 0:
            self._first_of(next(iter(self.lines))).grant(self.common)
        while self.reserve.free_bytes > 0:
            topic = next((each for each in self.lines if each not in self.in_reserve), None)
            if topic is None:
                return
            hold = self.in_reserve[topic] = self._first_of(topic)
            hold.grant(self.reserve)

    def _first_of(self, topic: str) -> "Hold":
        line = self.lines.pop(topic)
        hold = line.popleft()
        if line:
            self.lines[topic] = line
        return hold


class RequestMemory:
    """The budget of one Kafka port.

    Attributes:
        batches: for Produce.
        others: for all other requests, which therefore never wait behind batches.
        unread: the bytes that connections have received, and not taken as a request yet.
    """

    def __init__(self, limit_bytes: int = DEFAULT_BUDGETS.kafka_request_bytes) -> None:
        self.batches = Pool(limit_bytes // 2, limit_bytes // 4)
        self.others = Pool(limit_bytes // 16, limit_bytes // 16)
        self.unread = Account(limit_bytes // 8)

    @property
    def used_bytes(self) -> int:
        pools = self.batches, self.others
        return sum(pool.common.used_bytes + pool.reserve.used_bytes for pool in pools)

    @property
    def waiting(self) -> int:
        """The connections that wait for memory."""
        pools = self.batches, self.others
        return sum(len(line) for pool in pools for line in pool.lines.values())


class Hold:
    """The memory of the present request of one connection.

    Attributes:
        waited_s: how long that request has waited for it.
        lapse: releases the memory while the request is still arriving, so that a slow sender delays
            no other client.
    """

    def __init__(self) -> None:
        self.waited_s = 0.0
        self.lapse = Alarm(self._leave)
        self._pool: Pool | None = None
        self._part: Account | None = None
        """Where the memory is counted at present."""
        self._size_bytes = 0
        self._topic = ""
        self._granted = asyncio.Event()

    def try_take(self, pool: Pool, size_bytes: int) -> bool:
        """Begin a request. False: it has to :meth:`wait`. Either way, :meth:`release` ends it."""
        self._pool, self._size_bytes = pool, _COPIES * size_bytes
        common = pool.common
        if common.used_bytes >= common.limit_bytes:
            return False
        self._part = common
        common.used_bytes += self._size_bytes
        return True

    async def wait(self, pool: Pool, topic: str) -> None:
        now = asyncio.get_running_loop().time
        began_s, self._topic = now(), topic
        self._granted.clear()
        pool.lines.setdefault(topic, deque()).append(self)
        pool.serve()
        try:
            await self._granted.wait()
        finally:
            if not self._granted.is_set():
                pool.lines[topic].remove(self)
                if not pool.lines[topic]:
                    del pool.lines[topic]
        self.waited_s = now() - began_s

    def grant(self, part: Account) -> None:
        self._part = part
        part.count(self._size_bytes)
        self._granted.set()

    def note_arrival(self) -> None:
        """The whole request is in memory now, so it counts, whether there is room or not."""
        self.lapse.clear()
        if self._part is None and self._pool is not None:
            self.grant(self._pool.common)

    def release(self) -> None:
        """Can be called again."""
        self._leave()
        self._pool, self.waited_s = None, 0.0

    def _leave(self) -> None:
        pool, part = self._pool, self._part
        if pool is None or part is None:
            return
        self._part = None
        part.used_bytes -= self._size_bytes
        if part is pool.reserve:
            del pool.in_reserve[self._topic]
        if pool.lines:
            pool.serve()


def read_head(head: bytes) -> tuple[str, bool]:
    """The first topic of a Produce, or else the key of the request, and whether the client expects
    a response. The session finds out later what is wrong with a malformed request."""
    try:
        header, reader = read_header(head)
        if header.key != ProduceRequest.KEY:
            return str(header.key), True
        is_flexible = header.version >= ProduceRequest.FIRST_FLEXIBLE
        if is_flexible:
            reader.skip_tags()
        reader.nullable_string(is_flexible)  # the transactional id
        acks, _ = reader.unpack(_ACKS_AND_TIMEOUT)
        reader.array(is_flexible)
        return reader.string(is_flexible), acks != 0
    except ProtocolError:
        return "", False
