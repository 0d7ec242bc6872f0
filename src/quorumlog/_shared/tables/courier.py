"""Delivers the parts of committed transactions to other partitions."""

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from quorumlog._base.runtime.delivery_queues import DeliveryQueues
from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.tables.ports import Targets
from quorumlog.errors import QuorumlogError
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.table_limits import ALL_TRANSACTIONS, MAX_OPERATIONS, MAX_RECORDS

_log = get_logger(__name__)

_REQUEST_BYTES: Final = 512 * 1024
"""A request gets no further part at this size. So its records fit into one batch."""

_Target = tuple[str, int]
"""By name, because a topic gets another id when its cluster is restored from a backup."""
_Item = tuple[int, pb.Part]
"""A part, after the revision of its transaction."""


class Courier:
    """Works for one term of a table's leader.

    A target skips all parts up to the newest revision that it has. So each target gets its parts in
    order, one request at a time. A target that is down holds up no other one. The courier of a
    deposed leader does no harm, because it sends the same parts in the same order.
    """

    def __init__(self, name: str, group: int, targets: Targets) -> None:
        self._name = name
        self._group = group
        self._targets = targets
        self._queues = DeliveryQueues("transaction-parts", self._deliver, self._warn)
        self._remaining: dict[int, int] = {}
        """The number of undelivered parts of each transaction."""
        self._done: dict[int, asyncio.Event] = {}
        self._is_stopped = False
        self.delivered: list[int] = []
        """The transactions without undelivered parts. The owner removes them."""

    def add(self, revision: int, parts: Sequence[pb.Part]) -> None:
        """Deliver the parts of a committed transaction. Revisions must increase."""
        self._remaining[revision] = len(parts)
        for part in parts:
            self._queues.add((part.topic, part.partition), (revision, part))

    async def wait(self, revisions: Sequence[int], timeout_s: float) -> set[int]:
        """Wait for the delivery of these transactions. Returns those that are still pending."""
        awaited = list(self._remaining) if ALL_TRANSACTIONS in revisions else revisions
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for revision in awaited:
                    if revision in self._remaining and not self._is_stopped:
                        await self._done.setdefault(revision, asyncio.Event()).wait()
        if self._is_stopped:
            return set(revisions)  # this courier may never have got the parts
        pending = {revision for revision in awaited if revision in self._remaining}
        return {*pending, ALL_TRANSACTIONS}.intersection(revisions) if pending else pending

    def delayed(self, revision: int) -> list[pb.Part]:
        """Name up to ``MAX_OPERATIONS`` targets that lack a part with at most this revision."""
        found = (part for first, part in self._queues.oldest() if first <= revision)
        return [
            pb.Part(topic=part.topic, partition=part.partition)
            for part in islice(found, MAX_OPERATIONS)
        ]

    def stop(self) -> None:
        """Cancel all deliveries, and end all waits."""
        self._is_stopped = True
        self._queues.stop()
        for done in self._done.values():
            done.set()

    async def _deliver(self, target: _Target, queue: deque[_Item]) -> None:
        request = self._next_request(queue)
        if not await self._targets.deliver(request):
            where = _name_of(request.parts[0])
            _log.warning("transaction_target_deleted", table=self._name, partition=where)
        for revision in request.revisions:
            queue.popleft()
            self._count_delivery(revision)

    def _warn(self, item: _Item, error: QuorumlogError) -> None:
        _, part = item
        _log.warning(
            "transaction_delayed", table=self._name, partition=_name_of(part), error=str(error)
        )

    def _next_request(self, queue: deque[_Item]) -> pb.DeliverRequest:
        request = pb.DeliverRequest(source=self._group)
        size_bytes = changes = records = 0
        for revision, part in queue:
            size_bytes += part.ByteSize()
            changes, records = changes + len(part.changes), records + len(part.records)
            is_full = (
                size_bytes > _REQUEST_BYTES or changes > MAX_OPERATIONS or records > MAX_RECORDS
            )
            if request.parts and (is_full or part.topic_id != request.parts[0].topic_id):
                break
            request.revisions.append(revision)
            request.parts.append(part)
        return request

    def _count_delivery(self, revision: int) -> None:
        self._remaining[revision] -= 1
        if not self._remaining[revision]:
            del self._remaining[revision]
            self.delivered.append(revision)
            if (done := self._done.pop(revision, None)) is not None:
                done.set()


def _name_of(part: pb.Part) -> str:
    return f"{part.topic}/{part.partition}"
