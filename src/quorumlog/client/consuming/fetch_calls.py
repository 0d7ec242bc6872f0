"""Implements the calls of ``AsyncClient`` that read a partition once: ``fetch``, ``offset`` and
``offsets``."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.runtime.tasks import gather
from quorumlog.client.arguments import count_of, names_offset, start_message
from quorumlog.client.consuming.consumed import ConsumedBatch
from quorumlog.client.metrics import Recorder
from quorumlog.client.models import OffsetRange
from quorumlog.client.routing.leader_calls import PARALLEL_CALLS, LeaderCalls
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import ProtocolError
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.compression import readable_methods
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.types import Start

if TYPE_CHECKING:
    from quorumlog.client.consuming.offset_lists import OffsetLists, Unread
    from quorumlog.log.format.page import Page

_LONGEST_WAIT_S: Final = 3600.0
"""Limit of ``max_wait_s``: the field of the request has a maximum of 49 days."""
_SHORTEST_WAIT_S: Final = 0.005
"""A shorter rest of ``max_wait_s`` is not worth a request: timers count in milliseconds."""


class FetchedPages(NamedTuple):
    """The verified pages of one response, and the offset to continue from."""

    topic: str
    partition: int
    pages: "list[Page]"
    next_offset: int
    high_watermark: int

    @staticmethod
    def of(
        request: pb.FetchRequest, response: pb.FetchResponse, metrics: Recorder | None
    ) -> "FetchedPages":
        """Raises ProtocolError if a batch is damaged, or offsets are missing."""
        # Every client imports this module, and many only write.
        from quorumlog.client.consuming.record_pages import error_in
        from quorumlog.log.format.page import pages_of

        topic, partition, offset = request.topic, request.partition, request.start.offset
        try:
            pages = list(pages_of(response.batches, offset))
        except ProtocolError as error:
            raise error_in(topic, partition, error) from error
        if metrics is not None and any(pages):
            records = sum(page.offset_count for page in pages)
            metrics.consumed(topic, records, sum(page.size_bytes for page in pages))
        next_offset = pages[-1].next_offset if pages else offset
        return FetchedPages(topic, partition, pages, next_offset, response.high_watermark)

    @property
    def batches(self) -> list[ConsumedBatch]:
        """The batches that have records. This creates objects for each of them."""
        return [
            ConsumedBatch(self.topic, self.partition, page.offset_of(number), batch)
            for page in self.pages
            for number, batch in enumerate(page.batches())
        ]


def fetch_request(
    topic: str,
    partition: int,
    offset: int,
    max_bytes: int,
    max_wait_s: float,
    wanted: ReadFilter | None = None,
) -> pb.FetchRequest:
    return pb.FetchRequest(
        topic=topic,
        partition=partition,
        start=start_message(offset),
        max_bytes=max_bytes,
        max_wait_ms=round(max_wait_s * 1000),
        filter=None if wanted is None else wanted._asdict(),
        methods=readable_methods(),
    )


def losses_in(listed: pb.ListOffsetsResponse) -> list[range]:
    return [range(loss.start, loss.end) for loss in listed.losses]


class FetchCalls:
    """The single reads of one client. Each goes to the leader of its partition."""

    def __init__(
        self, leader_calls: LeaderCalls, request_timeout_s: float, metrics: Recorder | None
    ) -> None:
        self._metrics = metrics
        self._leader_calls = leader_calls
        self._request_timeout_s = request_timeout_s

    async def fetch(
        self,
        topic: str,
        partition: int,
        start: Start,
        max_bytes: int,
        max_wait_s: float,
        topic_id: str | None,
    ) -> list[ConsumedBatch]:
        """Implement ``AsyncClient.fetch``."""
        max_wait_s = min(max_wait_s, _LONGEST_WAIT_S)
        number = count_of(partition, "partition")
        size = count_of(max_bytes, "max_bytes")
        expected_id = self._leader_calls.expected_topic_id(topic, topic_id, names_offset(start))
        if isinstance(start, int):
            return await self._fetch(topic, number, start, size, max_wait_s, expected_id)

        async def work(layout: TopicLayout) -> list[ConsumedBatch]:
            found = await self.list_offsets(topic, number, start, layout.id)
            return await self._fetch(topic, number, found.offset, size, max_wait_s, layout.id)

        return await self._leader_calls.in_one_topic(
            topic, expected_id, self._request_timeout_s, work
        )

    async def _fetch(
        self,
        topic: str,
        partition: int,
        offset: int,
        max_bytes: int,
        max_wait_s: float,
        topic_id: TopicId,
    ) -> list[ConsumedBatch]:
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + max_wait_s
        while True:
            request = fetch_request(topic, partition, offset, max_bytes, max_wait_s)
            at_once = fetch_request(topic, partition, offset, max_bytes, 0) if max_wait_s else None
            fetched = await self.pages(request, topic_id, at_once)
            # The leader may have changed, or have waited less than it was asked to.
            max_wait_s = max(deadline_s - now_s(), 0)
            # Records may follow offsets that were removed, so those are not the end.
            is_end = fetched.next_offset == offset and max_wait_s < _SHORTEST_WAIT_S
            if any(fetched.pages) or is_end:
                return fetched.batches
            offset = fetched.next_offset

    async def pages(
        self, request: pb.FetchRequest, topic_id: TopicId, repetition: pb.FetchRequest | None = None
    ) -> FetchedPages:
        """Return the leader's response to ``request``, or after a failure to ``repetition``.

        After a wrong checksum, it asks again, and lets the leader check and repair the bodies.
        """
        request.skip_body_check = True
        response = await self._call(request, topic_id, repetition)
        request.skip_body_check = False
        with suppress(ProtocolError):
            return FetchedPages.of(request, response, self._metrics)
        response = await self._call(request, topic_id, repetition)
        return FetchedPages.of(request, response, self._metrics)

    async def _call(
        self, request: pb.FetchRequest, topic_id: TopicId, repetition: pb.FetchRequest | None
    ) -> pb.FetchResponse:
        held_s = request.max_wait_ms / 1000
        return await self._leader_calls.call(
            request.topic,
            request.partition,
            LOG_SERVICE + "Fetch",
            request,
            pb.FetchResponse,
            self._request_timeout_s + held_s,
            held_s=held_s,
            topic_id=topic_id,
            repetition=repetition,
        )

    async def wait_at(
        self, topic: str, partition: int, offset: int, max_wait_s: float, topic_id: TopicId
    ) -> int:
        """Return the high watermark when it is above ``offset``, after ``max_wait_s``, or after a
        change of the leader."""
        held = fetch_request(topic, partition, offset, max_bytes=1, max_wait_s=max_wait_s)
        at_once = fetch_request(topic, partition, offset, max_bytes=1, max_wait_s=0)
        held.omit_batches = at_once.omit_batches = True
        return (await self.pages(held, topic_id, at_once)).high_watermark

    async def offset(
        self, topic: str, partition: int, start: Start, topic_id: str | None = None
    ) -> int:
        """Implement ``AsyncClient.offset``."""
        expected_id = self._leader_calls.expected_topic_id(topic, topic_id, names_offset(start))
        return (await self.list_offsets(topic, partition, start, expected_id)).offset

    async def end(self, topic: str, partition: int, topic_id: TopicId) -> int:
        """Return the high watermark of a partition of the topic with ``topic_id``."""
        return (await self.list_offsets(topic, partition, "latest", topic_id)).offset

    async def offsets(self, topic: str) -> dict[int, OffsetRange]:
        """Implement ``AsyncClient.offsets``."""

        async def work(layout: TopicLayout) -> dict[int, OffsetRange]:
            answers = await self.list_all(topic, layout, "earliest")
            return {
                partition: OffsetRange(answer.log_start_offset, answer.high_watermark)
                for partition, answer in answers.items()
            }

        return await self._leader_calls.in_one_topic(
            topic, ANY_TOPIC, self._request_timeout_s, work
        )

    async def lost_offsets(
        self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC
    ) -> list[range]:
        """Implement ``AsyncClient.lost_offsets``."""
        return losses_in(await self.list_offsets(topic, partition, "latest", topic_id))

    async def list_offsets(
        self, topic: str, partition: int, start: Start, topic_id: TopicId, records_before: int = 0
    ) -> pb.ListOffsetsResponse:
        """Return the offset of ``start``, and the first offset and the end of the partition. With
        ``records_before``, the offset is that number of records earlier."""
        partition = count_of(partition, "partition")
        return await self._lists(topic, topic_id).find(partition, start, (), records_before)

    async def starts_of_last(
        self, topic: str, count: int, partitions: Sequence[int]
    ) -> dict[int, Start]:
        """Return where the last ``count`` records of each partition begin. No ``partitions``: all.
        Those that do not exist are left out."""

        async def work(layout: TopicLayout) -> dict[int, Start]:
            wanted = [at for at in range(layout.partitions) if at in partitions or not partitions]
            ends: dict[int, Start] = dict.fromkeys(wanted, "latest")
            found = await self._lists(topic, layout.id).find_all(ends, count)
            # Retention may delete the first record before it is read.
            return {
                at: each.offset if each.offset > each.log_start_offset else "earliest"
                for at, each in found.items()
            }

        return await self._leader_calls.in_one_topic(
            topic, ANY_TOPIC, self._request_timeout_s, work
        )

    async def unread(
        self, topic: str, partition: int, position: int, topic_id: TopicId
    ) -> "tuple[OffsetRange, Unread]":
        """Return the offsets of a partition, and what follows ``position``."""
        lists = self._lists(topic, topic_id)
        listed = await lists.find(partition, "latest")
        found = await lists.unread(partition, listed, [position])
        return OffsetRange(listed.log_start_offset, listed.high_watermark), found[position]

    async def unread_counts(
        self, topic: str, positions: Callable[[int], Collection[int]]
    ) -> "dict[int, tuple[OffsetRange, dict[int, Unread]]]":
        """Return the offsets of each partition, and what follows each offset that ``positions``
        returns for it."""

        async def work(layout: TopicLayout) -> "dict[int, tuple[OffsetRange, dict[int, Unread]]]":
            lists = self._lists(topic, layout.id)
            slots = asyncio.Semaphore(PARALLEL_CALLS)

            async def count(
                at: int, listed: pb.ListOffsetsResponse
            ) -> "tuple[OffsetRange, dict[int, Unread]]":
                async with slots:
                    found = await lists.unread(at, listed, positions(at))
                offsets = OffsetRange(listed.log_start_offset, listed.high_watermark)
                return offsets, found

            answers = await self.list_all(topic, layout, "earliest")
            counted = await gather(*(count(*each) for each in answers.items()))
            return dict(zip(answers, counted, strict=True))

        return await self._leader_calls.in_one_topic(
            topic, ANY_TOPIC, self._request_timeout_s, work
        )

    async def list_all(
        self, topic: str, layout: TopicLayout, start: Start
    ) -> dict[int, pb.ListOffsetsResponse]:
        """As :meth:`list_offsets`, for every partition."""
        starts = dict.fromkeys(range(layout.partitions), start)
        return await self._lists(topic, layout.id).find_all(starts)

    def _lists(self, topic: str, topic_id: TopicId) -> "OffsetLists":
        # Every client imports this module, and most ask for no offset.
        from quorumlog.client.consuming.offset_lists import OffsetLists

        return OffsetLists(self._leader_calls, topic, topic_id, self._request_timeout_s)
