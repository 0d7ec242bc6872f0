"""Lets the readers of plain records that wait at one offset share a fetch and its conversion.

What remains for each reader is its gRPC message, which costs more than an append. So the more
readers a topic has, the longer its fetches are apart, and the more commits share a message.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from quorumlog.api.reading.plain_records import PlainRecords, held_slices, take_records
from quorumlog.broker.leader_relay import LeaderRelay
from quorumlog.broker.response_memory import (
    SMALL_BYTES,
    UNCOUNTED_BYTES,
    CallHold,
    ResponseMemory,
)
from quorumlog.protocol.topic_id import TopicId
from quorumlog.runtime.tasks import Tasks

_INTERVAL_S: Final = 0.001
"""What each reader after the first adds to the time between two fetches of a partition."""
_MAX_INTERVAL_S: Final = 0.02


class Tail(NamedTuple):
    """The offset at which readers wait."""

    topic: str
    topic_id: TopicId
    partition: int
    offset: int


Outcome = PlainRecords | Exception | None
"""None: there are too many new records, so each reader needs memory for a read of its own."""
Receiver = Callable[[Tail, Outcome], None]


class _SharedFetch(NamedTuple):
    task: "asyncio.Task[None]"
    receivers: dict[Receiver, None]


class SharedTails:
    """The shared fetches of one node."""

    def __init__(self, relay: LeaderRelay, memory: ResponseMemory, wait_s: float) -> None:
        self._relay = relay
        self._memory = memory
        self._wait_s = wait_s
        self._fetches: dict[Tail, _SharedFetch] = {}
        self._readers: Counter[tuple[TopicId, int]] = Counter()
        self._tasks = Tasks()

    def add_reader(self, topic_id: TopicId, partition: int) -> None:
        self._readers[topic_id, partition] += 1

    def remove_reader(self, topic_id: TopicId, partition: int) -> None:
        self._readers[topic_id, partition] -= 1
        if not self._readers[topic_id, partition]:
            del self._readers[topic_id, partition]

    def wait(self, tail: Tail, receiver: Receiver) -> None:
        """Call ``receiver`` once, when the partition has passed the offset."""
        if tail not in self._fetches:
            self._fetches[tail] = _SharedFetch(self._tasks.start(self._serve(tail), "tail"), {})
        self._fetches[tail].receivers[receiver] = None

    def cancel(self, tail: Tail, receiver: Receiver) -> None:
        fetch = self._fetches[tail]
        del fetch.receivers[receiver]
        if not fetch.receivers:
            self._fetches.pop(tail).task.cancel()

    async def _serve(self, tail: Tail) -> None:
        others = self._readers[tail.topic_id, tail.partition] - 1
        if others > 0:
            # At multiples of the interval, so that readers at different offsets reach the same one.
            interval_s = min(others * _INTERVAL_S, _MAX_INTERVAL_S)
            await asyncio.sleep(interval_s - asyncio.get_running_loop().time() % interval_s)
        outcome: Outcome
        try:
            outcome = await self._read(tail)
        except Exception as error:
            outcome = error
        for receiver in self._fetches.pop(tail).receivers:
            receiver(tail, outcome)

    async def _read(self, tail: Tail) -> PlainRecords | None:
        topic, topic_id, partition, offset = tail
        with CallHold(self._memory) as hold:
            fetch = partial(self._relay.fetch, topic, partition, offset, UNCOUNTED_BYTES)
            fetched = await fetch(self._wait_s, topic_id, hold=hold)
            while fetched.high_watermark <= offset:
                fetched = await fetch(self._wait_s, topic_id, hold=hold)
            if fetched.next_offset < fetched.high_watermark or len(fetched.data) > UNCOUNTED_BYTES:
                return None
            slices, next_offset = await held_slices(self._memory, hold, fetched, offset)
            if not slices:
                return PlainRecords(partition, next_offset)
            if hold.size_bytes > UNCOUNTED_BYTES:  # they were compressed
                return None
            return await take_records(slices, partition, SMALL_BYTES)
