"""Fetch: gives a consumer the committed records of the partitions that this node leads.

The request names an offset for each partition, and limits in bytes. It waits up to ``max_wait_ms``
until there are ``min_bytes``. There are no *fetch sessions*, with which a client names only the
partitions that have changed, and no aborted records.

A request makes passes over its partitions until it has enough bytes, or its time is over. A pass
never waits. What may take long, a read of the bucket or the confirmation of a leader, runs in a
task, and a later pass takes its result. The tasks end with the request, but their work is not lost:
a download continues into the cache of the node, and a confirmation renews the leader's lease. So
the next request gets further (docs/decisions/0066).

A *hole* is a run of offsets whose records compaction has removed. If a partition ends in a hole, a
consumer would never reach its end. So newer clients get a *marker* at the last offset, which moves
their position without a record. Older clients would pass a marker to their program as a record, so
they are told that the partition ends before the hole.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn

from quorumlog.broker.values import At, Fetch
from quorumlog.errors import NotLeader, OffsetOutOfRange, QuorumlogError
from quorumlog.kafka import holes
from quorumlog.kafka.batches import outgoing
from quorumlog.kafka.call import CHECKED, Api, Call
from quorumlog.kafka.wire.codes import Code
from quorumlog.kafka.wire.messages.fetch import (
    FetchableTopicResponse,
    FetchRequest,
    FetchResponse,
    PartitionData,
)
from quorumlog.permissions.rules import READ

_FULL_FETCH_EPOCHS: Final = (-1, 0)
"""With these epochs, a request names all its partitions, and the id of its session is ignored."""

_MAX_DOWNLOADS: Final = 8
_MAX_DOWNLOAD_BYTES: Final = 1024 * 1024
"""A request has this number of reads of the bucket at a time, each of about this size."""

_SLOW_WAIT_S: Final = 0.5
"""A request that has no records yet waits at least this long for slow partitions, as in Kafka.
Otherwise a client with a short ``max_wait_ms`` would ask again and again."""

_SHORTEST_WAIT_S: Final = 0.001
"""A shorter timer may end before the clock of the event loop has advanced."""


@dataclass(slots=True)
class _Read:
    """One partition of a request.

    Attributes:
        position: where the client will continue after ``chunks``.
        offset: where the next pass continues. There is no record from ``position`` up to here.
        room_bytes: what is left of the partition's limit.
        result: the part of the response for this partition.
        chunks: the batches so far, translated to Kafka's format.
        is_slow: the last pass has left it to ``task``, or found no free download.
    """

    topic: str
    partition: int
    leader_epoch: int
    position: int
    offset: int
    room_bytes: int
    result: PartitionData
    chunks: list[bytes] = field(default_factory=list)
    is_slow: bool = False
    task: asyncio.Task[Fetch] | None = None

    @property
    def has_more(self) -> bool:
        """Whether the client can get further records at once, with its next request."""
        return not self.is_slow and self.offset < self.result.high_watermark

    def set_range(self, start: int, end: int) -> None:
        self.result.log_start_offset = start
        self.result.high_watermark = self.result.last_stable_offset = end


async def _handle(call: Call, request: FetchRequest) -> FetchResponse:
    if request.session_epoch not in _FULL_FETCH_EPOCHS:
        return FetchResponse(error_code=Code.FETCH_SESSION_ID_NOT_FOUND)
    reads, response = _plan(request)
    try:
        await _Passes(call, request, reads).run()
    finally:
        for read in reads:
            if read.task is not None:
                _abandon(read.task)
    for read in reads:
        read.result.records = b"" if read.result.error_code else b"".join(read.chunks)
    return response


def _plan(request: FetchRequest) -> tuple[list[_Read], FetchResponse]:
    """Return a read for each partition, and the response, into which the reads write
    their results."""
    reads = []
    response = FetchResponse()
    for topic in request.topics:
        of_topic = FetchableTopicResponse(topic=topic.topic)
        response.responses.append(of_topic)
        for asked in topic.partitions:
            result = PartitionData(
                partition_index=asked.partition, high_watermark=-1, aborted_transactions=None
            )
            of_topic.partitions.append(result)
            read = _Read(
                topic=topic.topic,
                partition=asked.partition,
                leader_epoch=asked.current_leader_epoch,
                position=asked.fetch_offset,
                offset=asked.fetch_offset,
                room_bytes=asked.partition_max_bytes,
                result=result,
            )
            reads.append(read)
    return reads, response


def _abandon(task: asyncio.Task[Fetch]) -> None:
    if not task.cancel() and not task.cancelled():
        task.exception()  # asyncio would log an error that was never read


class _Passes:
    """The passes of one request over its partitions, and the bytes that they have found so far."""

    def __init__(self, call: Call, request: FetchRequest, reads: list[_Read]) -> None:
        self._call = call
        self._broker = call.node.broker
        self._request = request
        self._reads = reads
        self._max_bytes = min(request.max_bytes, call.node.limits.max_fetch_bytes)
        self._skips_markers = holes.skips_markers(call.version)
        self._size_bytes = 0
        self._downloads: set[asyncio.Task[Fetch]] = set()

    async def run(self) -> None:
        node = self._call.node
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        while self._reads:
            for read in self._reads:
                await node.slices.pause_if_due()
                try:
                    await self._continue(read)
                    if not self._skips_markers and read.position < read.result.high_watermark:
                        await self._hide_last_hole(read)
                except QuorumlogError as error:
                    read.result.error_code = self._call.failed(error)
                    read.set_range(-1, -1)
            remaining_s = began_s + self._longest_wait_s() - loop.time()
            if remaining_s <= 0:
                return
            await self._wait(max(remaining_s, _SHORTEST_WAIT_S))

    def _longest_wait_s(self) -> float:
        """How long the request may take, with what it has so far."""
        request = self._request
        reads = self._reads
        if self._size_bytes >= max(request.min_bytes, 1):
            return 0
        if any(read.result.error_code or read.has_more for read in reads):
            return 0
        max_wait_s = min(request.max_wait_ms / 1000, self._call.node.limits.max_wait_s)
        if not self._size_bytes and any(read.is_slow for read in reads):
            return max(max_wait_s, _SLOW_WAIT_S)
        return max_wait_s if request.min_bytes > 0 else 0

    # -- one partition -------------------------------------------------------------------------

    async def _continue(self, read: _Read) -> None:
        """Add the next records that are left, however long the hole before them is.

        The first batch of a response is added whatever its size, so that a consumer makes progress.
        """
        room_bytes = min(self._max_bytes - self._size_bytes, read.room_bytes)
        # A fetch of 0 bytes only tells the range of the log. One of 1 byte returns a whole batch.
        step_bytes = max(room_bytes, 0 if self._size_bytes else 1)
        while True:
            fetched = await self._fetch(read, step_bytes)
            read.is_slow = fetched is None
            if fetched is None or fetched.next_offset == read.offset:
                return
            if self._size_bytes and len(fetched.data) > step_bytes:
                return  # this saves the translation of a batch that does not fit
            data, end = await self._call.node.in_slices(
                outgoing.translate(bytes(fetched.data), read.offset, room_bytes)
            )
            if data:
                self._add(read, data, end, room_bytes)
                return
            if fetched.next_offset >= fetched.high_watermark:
                self._pass_last_hole(read, fetched.high_watermark, room_bytes)
                return
            # These batches had no records. Go on through the hole, in steps that are not too small.
            read.offset = fetched.next_offset
            step_bytes = max(step_bytes, holes.STEP_BYTES)
            await self._call.node.slices.pause_if_due()

    def _add(self, read: _Read, data: bytes, end: int, room_bytes: int) -> None:
        """Add batches that end before offset ``end``, if they fit or the response is
        still empty."""
        if len(data) <= room_bytes or not self._size_bytes:
            read.chunks.append(data)
            read.position = read.offset = end
            read.room_bytes -= len(data)
            self._size_bytes += len(data)

    def _pass_last_hole(self, read: _Read, end: int, room_bytes: int) -> None:
        """Handle a read that has found no record up to the high watermark ``end``."""
        if self._skips_markers:
            self._add(read, outgoing.marker(end - 1), end, room_bytes)
        else:
            read.offset = end  # the request waits there for new records

    async def _hide_last_hole(self, read: _Read) -> None:
        """Report the end of the records as the high watermark, if only a hole follows them."""
        topic = read.topic
        partition = read.partition
        end = read.result.high_watermark
        if read.offset == end:
            end = read.position
        elif read.chunks and read.position >= self._broker.local_start(topic, partition):
            rest = range(read.position, end)
            end = await holes.end_of_records(self._call.node, topic, partition, rest)
            if end == read.position:
                read.offset = rest.stop  # a wait for records before the hole would return at once
        read.set_range(read.result.log_start_offset, end)

    async def _fetch(self, read: _Read, max_bytes: int) -> Fetch | None:
        """The stored batches at the offset of ``read``. None: they would have to be waited for."""
        topic = read.topic
        partition = read.partition
        # The permission may have been withdrawn during a wait.
        self._call.topic(READ, topic)
        self._call.check_leader(topic, partition, read.leader_epoch)
        if read.task is not None:
            return self._take_result(read)
        try:
            fetched = await self._broker.fetch(
                topic, partition, read.offset, max_bytes, 0, only_local=True
            )
        except OffsetOutOfRange as error:
            read.set_range(error.start, error.end)
            return await self._start(read, self._confirm_out_of_range(read))
        read.set_range(fetched.log_start_offset, fetched.high_watermark)
        # A local read that makes no progress before the end means that only the bucket has the
        # offset.
        is_uploaded = fetched.next_offset == read.offset < fetched.high_watermark
        if not is_uploaded or not max_bytes:
            return fetched
        if len(self._downloads) >= _MAX_DOWNLOADS:
            return None
        download = self._download(read, min(max_bytes, _MAX_DOWNLOAD_BYTES))
        return await self._start(read, download, is_download=True)

    # -- what may take long --------------------------------------------------------------------

    async def _start(
        self, read: _Read, work: Coroutine[Any, Any, Fetch], *, is_download: bool = False
    ) -> Fetch | None:
        read.task = asyncio.create_task(work)
        if is_download:
            self._downloads.add(read.task)
        # With cached blocks, or with a valid lease, the task ends in its first step.
        await asyncio.sleep(0)
        return self._take_result(read)

    def _take_result(self, read: _Read) -> Fetch | None:
        task = read.task
        if task is None or not task.done():
            return None
        read.task = None
        self._downloads.discard(task)
        return task.result()

    async def _download(self, read: _Read, max_bytes: int) -> Fetch:
        try:
            return await self._broker.fetch(read.topic, read.partition, read.offset, max_bytes, 0)
        except OffsetOutOfRange:
            await self._confirm_out_of_range(read)

    async def _confirm_out_of_range(self, read: _Read) -> NoReturn:
        """After OffsetOutOfRange, a consumer resets its position. So the leader raises it only when
        it has confirmed that it is not deposed.

        ``find_offset`` confirms that, and raises the error. If it returns instead, the offset
        exists by now, and NotLeader makes the client try again."""
        await self._broker.find_offset(read.topic, read.partition, At(read.offset))
        raise NotLeader("the end of the partition has changed")

    async def _wait(self, timeout_s: float) -> None:
        """Return when the next pass may find records or an error, or after ``timeout_s``."""

        async def wait_for_records(read: _Read) -> None:
            with suppress(QuorumlogError):
                await self._broker.fetch(read.topic, read.partition, read.offset, 0, timeout_s)

        at_end = [read for read in self._reads if not read.is_slow]
        if len(self._reads) == 1 and at_end:
            await wait_for_records(at_end[0])
            return
        waits = [asyncio.create_task(wait_for_records(read)) for read in at_end]
        slow = [read.task for read in self._reads if read.task is not None]
        try:
            await asyncio.wait(
                [*waits, *slow], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            for waiting in waits:
                waiting.cancel()


# The Kafka port serves the request by this declaration. CHECKED means that the handler checks the
# permission for each topic itself.
API: Final = Api(FetchRequest, CHECKED, _handle)
