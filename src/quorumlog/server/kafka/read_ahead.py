"""Prepares the next batches for a consumer that replays, while it parses the last response.

A Kafka client sends a Fetch only when it has parsed the response before. For small batches that
takes about as long as reading and translating them, so node and client would wait for each other.

A prepared result only saves time. The request that takes it still checks the permission, the leader
and the range of the log, and any other request drops it.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine, Hashable, Mapping
from typing import Any, Final

from quorumlog._base.runtime.tasks import start_task
from quorumlog.server.broker.response_memory import (
    Hold,
    ResponseMemory,
)
from quorumlog.server.kafka.alarm import Alarm
from quorumlog.types import Buffer

MIN_BYTES: Final = 64 * 1024
"""A partition is read ahead only after a response with this much of it."""
KEEP_S: Final = 1.0
"""A result is dropped after this time. A consumer that takes longer gets no further ones."""

Batches = tuple[list[Buffer], int]
"""Kafka's batches in parts, and the offset after them."""
Prepare = Callable[[], Coroutine[Any, Any, Batches]]


class ReadAhead:
    """The prepared results of one connection."""

    def __init__(self, memory: ResponseMemory, owner: Hashable) -> None:
        self._memory = memory
        self._hold = Hold(memory, owner)
        self._tasks: dict[Hashable, asyncio.Task[Batches]] = {}
        self._replay_until_s = -math.inf
        self._alarm = Alarm(self._drop)

    def begin(self, work: Mapping[Hashable, Prepare], size_bytes: int) -> None:
        """Replace the results with those of ``work``, which have at most ``size_bytes``. Call this
        after each response. Only the second one in a row with work is taken for a replay."""
        if self._hold.size_bytes or self._tasks:
            self._drop()
        if not work:
            self._replay_until_s = -math.inf
            return
        now_s = asyncio.get_running_loop().time()
        is_replay, self._replay_until_s = now_s < self._replay_until_s, now_s + KEEP_S
        if is_replay and size_bytes <= self._memory.room_for(self._hold.owner):
            self._hold.keep(size_bytes)
            self._tasks = {key: start_task(prepare()) for key, prepare in work.items()}
            self._alarm.set(self._replay_until_s)

    def __bool__(self) -> bool:
        return bool(self._tasks)

    def take(self, key: Hashable) -> "asyncio.Task[Batches] | None":
        return self._tasks.pop(key, None)

    def hand_over(self, response: Hold, max_bytes: int) -> None:
        """Give the memory to the response that will have the results."""
        if self._hold.size_bytes:
            self._hold.pass_to(response, max(max_bytes, 1))

    def close(self) -> None:
        self._drop()
        self._alarm.close()

    def _drop(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        self._tasks = {}
        self._hold.release()
