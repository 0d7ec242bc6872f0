"""The Produce requests of one connection that wait for their commits.

Responses leave in the order of their requests. So only the oldest request is watched: one callback
on a commit that it still lacks, and one alarm for its time limit. A flush of the node commits the
batches of many requests at once, and their responses then leave in one write.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from quorumlog.errors import QuorumlogError
from quorumlog.replication.batch_memory import SMALL_BYTES
from quorumlog.server.kafka.alarm import Alarm
from quorumlog.server.kafka.call import Later
from quorumlog.server.kafka.closing import Closing
from quorumlog.server.kafka.stream import Stream
from quorumlog.types import Buffer

MAX_BATCHES: Final = 2048
MAX_BYTES: Final = 32 * 1024 * 1024
"""With this number of batches, or of bytes, in unanswered requests, the connection is not read."""


class Unanswered:
    """The queue of these requests, which sends their responses.

    An error that no response can carry closes the connection, after the other responses.

    Attributes:
        is_full: the connection has to wait for room before it reads the next request.
    """

    def __init__(self, stream: Stream, closing: Closing, is_crowded: Callable[[], bool]) -> None:
        """While the node ``is_crowded`` with uncommitted batches, one large request fills it."""
        self._is_crowded = is_crowded
        self.is_full = False
        self._stream = stream
        self._closing = closing
        self._requests: deque[Later] = deque()
        self._batches = 0
        self._size_bytes = 0
        self._watched: asyncio.Future[Any] | None = None
        self._alarm = Alarm(self._time_out)
        self._waiter: asyncio.Future[None] | None = None

    def add(self, request: Later) -> None:
        self._requests.append(request)
        self._batches += request.batches
        self._size_bytes += request.call.size_bytes
        self.is_full = self._lacks_room()
        if len(self._requests) == 1:
            self._send_ready()

    async def wait_for_room(self) -> None:
        while self.is_full:
            await self._next_write()

    async def wait_until_empty(self) -> None:
        while self._requests:
            await self._next_write()
        self._stream.check()

    def close(self) -> None:
        """Drop the requests. Their batches may still be committed."""
        self._requests.clear()
        self._batches = self._size_bytes = 0
        self.is_full = False
        self._watch(None)
        self._alarm.close()

    def _lacks_room(self) -> bool:
        if self._size_bytes > SMALL_BYTES and self._is_crowded():
            return True
        return self._batches >= MAX_BATCHES or self._size_bytes >= MAX_BYTES

    async def _next_write(self) -> None:
        self._waiter = asyncio.get_running_loop().create_future()
        await self._waiter

    def _time_out(self) -> None:
        self._requests[0].commits.clear()
        self._send_ready()

    def _committed(self, commit: "asyncio.Future[Any]") -> None:
        if commit is self._watched:
            self._watched = None
        self._send_ready()

    def _send_ready(self) -> None:
        parts: list[Buffer] = []
        try:
            try:
                self._take_ready(parts)
            finally:
                if parts:
                    self._stream.write(parts)
        except Exception as error:  # the event loop would only log it, and the client would wait
            self.close()
            self._stream.fail(error)
        if self.is_full:
            self.is_full = self._lacks_room()
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _take_ready(self, parts: list[Buffer]) -> None:
        """Add the responses that are ready to ``parts``, and watch the first one that is not."""
        requests = self._requests
        while requests:
            request = requests[0]
            commits = request.commits
            while commits and commits[-1].done():
                commits.pop()
            if commits:
                self._watch(commits[-1])
                self._alarm.set(request.deadline_s)
                return
            requests.popleft()
            self._batches -= request.batches
            self._size_bytes -= request.call.size_bytes
            try:
                response = request.response()
            except QuorumlogError as error:
                self._closing.begin(error)
                continue
            if response is not None:
                parts += request.call.frame_of(response)
        self._watch(None)
        self._alarm.clear()

    def _watch(self, commit: "asyncio.Future[Any] | None") -> None:
        if self._watched is not None:
            self._watched.remove_done_callback(self._committed)
        self._watched = commit
        if commit is not None:
            commit.add_done_callback(self._committed)
