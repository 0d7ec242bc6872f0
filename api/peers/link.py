"""The stream to one other node, and the queue of messages for it."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS, Account
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import Wakeup, start_task
from quorumlog.api.peers.frames import HEAD_SIZE, join_frame, split_frame
from quorumlog.types import Buffer, NodeId, RaftGroupId

_log = get_logger(__name__)

MAX_QUEUE_BYTES = 64 * 1024 * 1024
"""Maximum size of the queue of a peer. Further messages are dropped, and Raft sends them again."""

MAX_FRAME_BYTES = 1024 * 1024
"""A frame gets no further messages when it has this size. A single message may be larger."""

PAUSE_SHARE = 0.25
"""Before a frame that is not full, a stream on gRPC pauses for this share of the present delay of
messages."""

MAX_PAUSE_S = 0.1
"""The longest such pause.

A process reads one frame from gRPC in each turn of its event loop. If it has too little CPU time,
it has few turns, and small frames pile up in gRPC for seconds. All of its information is then
outdated. With a pause, the messages that are queued meanwhile share a frame. From TCP, a process
reads all that has arrived."""

FrameHandler = Callable[[NodeId, Sequence[tuple[RaftGroupId, memoryview]]], None]


class FrameStream(Protocol):
    """An open replication stream, as far as sending is concerned. It runs on gRPC or on plain
    TCP."""

    @property
    def uses_tcp(self) -> bool: ...

    async def send(self, frame: bytes, /) -> None: ...

    def send_now(self, frame: bytes, /) -> bool:
        """Send ``frame`` if that is possible without waiting. Returns whether it was."""
        ...

    async def deliver(self, handler: Callable[[bytes], None]) -> object:
        """Call ``handler`` with each frame until the stream ends."""
        ...


class PeerLink:
    """The queue of Raft messages for one other node, and the state of the stream that carries
    them."""

    def __init__(
        self,
        peer: NodeId,
        timeout_slack_s: Callable[[], float] = lambda: 0.0,
        queues: Account | None = None,
    ) -> None:
        """``timeout_slack_s`` returns how much longer than normal messages take at present.
        ``queues`` counts the queues of all links of the node."""
        self._queues = queues or Account(DEFAULT_BUDGETS.peer_bytes)
        self.peer = peer
        self._timeout_slack_s = timeout_slack_s
        self.process_id = ""
        """The id of the process at the other end of the stream; empty without a stream."""
        self.address: str | None = None
        """Where this node opened the newest stream; None if the other node opened it."""
        self.last_received_s = 0.0
        self.dropped = 0
        self._queue: deque[tuple[RaftGroupId, Buffer]] = deque()
        self._queued_bytes = 0
        self._wakeup = Wakeup()
        self._idle_stream: FrameStream | None = None
        """The stream, while the task that writes to it waits and has not been woken."""
        self._refused_frame: bytes | None = None
        """A frame that the stream could not take without waiting. The task sends it first."""
        self._stream: asyncio.Task[None] | None = None

    @property
    def connected(self) -> bool:
        return self._stream is not None

    def send(self, group: RaftGroupId, payload: Buffer) -> None:
        """Send a message with the others of this turn."""
        if not self._queue and self._idle_stream is not None:
            asyncio.get_running_loop().call_soon(self._send_queued)
        self._enqueue(((group, payload),))

    def send_frame(self, messages: Sequence[tuple[RaftGroupId, Buffer]]) -> bool:
        """Send ``messages`` after the queued ones, at once if possible. False: some have to
        wait."""
        stream, size_bytes = self._idle_stream, 0
        for _, payload in messages:
            size_bytes += HEAD_SIZE + len(payload)
        if stream is None or self._queue or size_bytes > MAX_FRAME_BYTES:
            self._enqueue(messages)
            self._send_queued()
        elif not stream.send_now(frame := join_frame(messages)):
            self._refused_frame, self._idle_stream = frame, None
            self._wakeup.notify()
        return not self._queue and self._refused_frame is None

    def _enqueue(self, messages: Iterable[tuple[RaftGroupId, Buffer]]) -> None:
        if self._stream is None:
            return
        for message in messages:
            size_bytes = len(message[1])
            # A queue takes no more than it leaves, so stalled peers cannot use up the budget.
            has_its_share = self._queued_bytes > max(self._queues.free_bytes, MAX_FRAME_BYTES)
            if has_its_share or self._queued_bytes + size_bytes > MAX_QUEUE_BYTES:
                self.dropped += 1
            else:
                self._queue.append(message)
                self._count(HEAD_SIZE + size_bytes)

    def _count(self, added_bytes: int) -> None:
        self._queued_bytes += added_bytes
        self._queues.count(added_bytes)

    def _send_queued(self) -> None:
        """Send the queued messages in one frame. The task is woken only for what has to wait."""
        stream = self._idle_stream
        if stream is None or not self._queue:
            return
        frame = self._next_frame()
        if not stream.send_now(frame):
            self._refused_frame = frame
        if self._refused_frame is not None or self._queue:
            self._idle_stream = None
            self._wakeup.notify()

    async def wait_for_end(self) -> None:
        """Wait until the present stream ends, if there is one."""
        if self._stream is not None:
            await asyncio.wait([self._stream])

    def disconnect(self) -> None:
        if self._stream is not None:
            self._stream.cancel()

    async def run(
        self,
        process_id: str,
        frames: FrameStream,
        handler: FrameHandler,
        address: str | None = None,
    ) -> None:
        """Send and receive messages until the stream breaks. A newer stream replaces an older
        one. ``address`` is where this node has opened it; None: the other node has."""
        while (previous := self._stream) is not None:
            # Two calls can wait here for the same stream. The second one then also replaces the
            # stream of the first.
            previous.cancel()
            await asyncio.wait([previous])
            if self._stream is previous:
                self._forget_stream()
        self.process_id, self.address = process_id, address
        stream = start_task(self._carry(frames, handler))
        self._stream = stream
        _log.info("peer_connected", peer=self.peer)
        try:
            # Not `await stream`: then a cancellation of the stream would look like one of this
            # task.
            await asyncio.wait([stream])
            if not stream.cancelled():
                stream.result()
        finally:
            stream.cancel()
            if self._stream is stream:
                self._forget_stream()
            _log.info("peer_disconnected", peer=self.peer, dropped=self.dropped)

    def _forget_stream(self) -> None:
        self._stream = None
        self.process_id = ""
        self._queue.clear()
        self._refused_frame = None
        self._count(-self._queued_bytes)

    async def _carry(self, frames: FrameStream, handler: FrameHandler) -> None:
        """Send and receive until either direction ends: a stream needs both."""
        tasks = [
            start_task(self._read(frames, handler)),
            start_task(self._write(frames)),
        ]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            errors = [None if task.cancelled() else task.exception() for task in tasks]
        for error in errors:
            if error is not None:
                raise error

    async def _read(self, frames: FrameStream, handler: FrameHandler) -> None:
        loop = asyncio.get_running_loop()

        def received(frame: bytes) -> None:
            self.last_received_s = loop.time()
            handler(self.peer, split_frame(frame))

        await frames.deliver(received)

    async def _write(self, frames: FrameStream) -> None:
        while True:
            while self._queue or self._refused_frame is not None:
                frame, self._refused_frame = self._refused_frame or self._next_frame(), None
                await frames.send(frame)
                # A pause before a full frame would only delay heartbeats, and their delay would
                # cause further pauses.
                if frames.uses_tcp or self._queued_bytes >= MAX_FRAME_BYTES:
                    continue
                pause_s = min(PAUSE_SHARE * self._timeout_slack_s(), MAX_PAUSE_S)
                if pause_s > 0:
                    await asyncio.sleep(pause_s)
            self._idle_stream = frames
            try:
                await self._wakeup.wait()
            finally:
                self._idle_stream = None

    def _next_frame(self) -> bytes:
        queue = self._queue
        if self._queued_bytes <= MAX_FRAME_BYTES:
            frame = join_frame(queue)
            queue.clear()
        else:
            messages, size_bytes = [], 0
            while queue and size_bytes < MAX_FRAME_BYTES:
                messages.append(queue.popleft())
                size_bytes += HEAD_SIZE + len(messages[-1][1])
            frame = join_frame(messages)
        self._count(-len(frame))
        return frame
