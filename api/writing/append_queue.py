"""Appends the records of one stream in order, at the leader of the partition."""

import asyncio
from typing import Final

from quorumlog._base.runtime.tasks import start_task
from quorumlog.log.format.batch import Draft
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.partition.values import ProduceAck

_BATCH_BYTES: Final = 1024 * 1024
"""Maximum size of a batch, unless a single record is larger."""


class AppendQueue:
    """Sends one batch at a time. Records that arrive meanwhile form the next one."""

    def __init__(self, relay: LeaderRelay, topic: str, partition: int, topic_id: TopicId) -> None:
        self._relay = relay
        self._place = topic, partition
        self._topic_id = topic_id
        self._waiting: list[tuple[bytes, asyncio.Future[ProduceAck]]] = []
        self._task: asyncio.Task[None] | None = None

    def append(self, encoded: bytes) -> "asyncio.Future[ProduceAck]":
        """Append a record that ``encode_record`` has encoded. The caller limits the number of
        waiting records.

        After an error, the future of the first record that it concerns has it, and the futures of
        all later records are cancelled.
        """
        outcome: asyncio.Future[ProduceAck] = asyncio.get_running_loop().create_future()
        self._waiting.append((encoded, outcome))
        if self._task is None or self._task.done():
            self._task = start_task(self._append_waiting())
        return outcome

    async def aclose(self) -> None:
        """Cancel the records that are not appended yet."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        self._cancel_waiting()

    async def _append_waiting(self) -> None:
        while self._waiting:
            records, outcomes = self._take_batch()
            draft = Draft.of(b"".join(records), len(records))
            try:
                ack = await self._relay.append(*self._place, draft, self._topic_id)
            except Exception as error:  # also a bug, or the stream would wait for ever
                if not outcomes[0].done():
                    outcomes[0].set_exception(error)
                    outcomes[0].exception()  # retrieved, so that asyncio does not log it
                for outcome in outcomes[1:]:
                    outcome.cancel()
                self._cancel_waiting()
                return
            for offset, outcome in enumerate(outcomes, ack.base_offset):
                if not outcome.done():
                    outcome.set_result(ProduceAck(offset, ack.timestamp_ms))

    def _take_batch(self) -> "tuple[list[bytes], list[asyncio.Future[ProduceAck]]]":
        size_bytes = count = 0
        for encoded, _ in self._waiting:
            size_bytes += len(encoded)
            if count and size_bytes > _BATCH_BYTES:
                break
            count += 1
        batch, self._waiting = self._waiting[:count], self._waiting[count:]
        return [encoded for encoded, _ in batch], [outcome for _, outcome in batch]

    def _cancel_waiting(self) -> None:
        for _, outcome in self._waiting:
            outcome.cancel()
        self._waiting.clear()
