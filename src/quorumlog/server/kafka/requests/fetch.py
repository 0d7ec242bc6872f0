"""Fetch: gives a consumer the committed records of the partitions that this node leads.

The request names an offset for each partition, and limits in bytes. It waits up to ``max_wait_ms``
until there are ``min_bytes``. The connection remembers the partitions (``fetch_session.py``), so a
request reads only those that are *due*: they may have records for the consumer, or an error.

With ``read_committed``, the records end at the stable offset, and the node leaves the aborted ones
out. So a response lists no aborted transactions. With ``read_uncommitted``, it has all records.

A request makes passes over the due partitions until it has enough bytes, or its time is over. A
pass waits only for the local disk, from which it reads several partitions at a time. What may take
long, a read of the bucket or the confirmation of a leader, runs in a task, and a later pass takes
its result. The tasks end with the request, but their work is not lost: a download continues into
the cache of the node, and a confirmation renews the leader's lease. So the next request gets
further. During a replay, the node also prepares the next batches between two requests
(``read_ahead.py``).

A *hole* is a run of offsets whose records are compacted or aborted. If a partition ends in one, a
consumer would never reach its end. So newer clients get a marker at the last offset, which moves
their position without a record. Older clients would pass a marker to their program as a record, so
they are told that the partition ends before the hole.
"""

import asyncio
import math
from collections import deque
from collections.abc import Coroutine, Hashable, Iterable
from contextlib import suppress
from functools import partial
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, Final, NoReturn

from quorumlog._base.runtime.scheduler import Work, defer_if_long, scheduler_of_loop
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.permissions.rules import READ
from quorumlog.errors import (
    InvariantViolation,
    NotLeader,
    OffsetOutOfRange,
    ProtocolError,
    QuorumlogError,
)
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.broker.response_memory import (
    UNCOUNTED_BYTES,
)
from quorumlog.server.kafka import holes, read_ahead
from quorumlog.server.kafka.batches import outgoing
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.fetch_session import Followed, FollowedTopic, is_full
from quorumlog.server.kafka.topic_ids import topic_with_uuid
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.fetch import (
    FetchableTopicResponse,
    FetchRequest,
    FetchResponse,
    PartitionData,
)
from quorumlog.server.kafka.wire.primitives import Writer
from quorumlog.server.partition.leader import LedPartition
from quorumlog.server.partition.values import At, Fetch, Isolation
from quorumlog.types import Buffer

_MAX_DOWNLOADS: Final = 8
_MAX_DOWNLOAD_BYTES: Final = 1024 * 1024
"""A request has this number of reads of the bucket at a time, each of about this size."""
_DOWNLOAD_STEPS: Final = 2
"""``ReadBroker.fetch`` defers before and after it reads the bucket."""

_EARLY_READ_BYTES: Final = 1024 * 1024
"""An early read of a partition counts at least this much, because it returns whole batches."""

_SLOW_WAIT_S: Final = 0.5
"""A request that has no records yet waits at least this long for slow partitions, as in Kafka.
Otherwise a client with a short ``max_wait_ms`` would ask again and again."""

_SHORTEST_WAIT_S: Final = 0.001
"""A shorter timer may end before the clock of the event loop has advanced."""

_PAUSE_PER_PARTITION_S: Final = 50e-6
_LONGEST_PAUSE_S: Final = 0.01
"""A full request costs the node and the client something for each partition, however few records it
gets. So a consumer that has got all records gets the next ones only after a pause."""

_FETCH_WITH_STORAGE_ERROR: Final = 6

_STABLE, _ALL = Isolation.STABLE, Isolation.ALL  # an attribute of an enum is slow
_TOPIC: Final = attrgetter("topic")


class _Read:
    """A partition that a request has found due.

    Attributes:
        followed: what the connection remembers of it.
        topic: its name, which each read sets, because the client may have given an id.
        position: where the client will continue after ``parts``.
        offset: where the next pass continues. There is no record from ``position`` up to here.
        room_bytes: what is left of the partition's limit.
        result: the part of the response for this partition.
        end: where the partition ends for this client.
        takes_markers: whether the client gets a marker if the partition ends in a hole.
        parts: the batches so far, in Kafka's format.
        is_slow: the last pass has left it to ``task``, or found no free download or memory.
        has_met_corruption: the translation has found a wrong checksum.
    """

    __slots__ = (
        "end",
        "followed",
        "has_met_corruption",
        "is_slow",
        "offset",
        "partition",
        "parts",
        "position",
        "result",
        "room_bytes",
        "takes_markers",
        "task",
        "topic",
    )

    def __init__(self, followed: Followed) -> None:
        asked = followed.asked
        self.followed = followed
        self.topic = ""
        self.partition = asked.partition
        self.position = self.offset = asked.fetch_offset
        self.room_bytes = asked.partition_max_bytes
        self.result = _result(asked.partition, -1, -1, -1)
        self.end = -1
        self.takes_markers = False
        self.parts: list[Buffer] = []
        self.is_slow = self.has_met_corruption = False
        self.task: asyncio.Task[Fetch] | None = None

    @property
    def has_more(self) -> bool:
        """Whether the client can get further records at once, with its next request."""
        return not self.is_slow and self.offset < self.end

    def set_range(self, start: int, end: int) -> None:
        """Set the offsets of a partition without open transactions."""
        self.result.log_start_offset = start
        self.end = self.result.high_watermark = self.result.last_stable_offset = end

    def watch(self, led: LedPartition, start: int, end: int) -> None:
        """Set the offsets that the partition has now for this client, and note its next change."""
        self.set_range(start, end)
        if led.machine.transactions.first_open_offset is not None:
            _, self.result.last_stable_offset = led.readable
            self.result.high_watermark = led.replica.high_watermark.value
        self.followed.watch(led.machine.watchers, end)


def _result(partition: int, start: int, stable_offset: int, end: int) -> PartitionData:
    """The result for a partition, without records or an error."""
    return PartitionData(partition, 0, end, stable_offset, start, aborted_transactions=None)


async def _handle(call: Call, request: FetchRequest) -> FetchResponse:
    session = call.peer.fetches
    try:
        session.begin(request, call.version)
    except QuorumlogError as error:
        return FetchResponse(error_code=call.failed(error))
    reads: dict[Followed, _Read] = {}
    try:
        await _Passes(call, request, reads).run()
    finally:
        for read in reads.values():
            if read.task is not None:
                _abandon(read.task)
    with_news = [read for read in reads.values() if _finish(read)]
    # A client that does not move its offset gets the same records again, or the same error.
    session.make_due(reads)
    response = FetchResponse()
    if is_full(request):
        _add_results(response, session.partitions, reads, call.version)
    else:
        with_news.sort(key=lambda read: read.followed.rank)
        _add_results(response, [read.followed for read in with_news], reads, call.version)
        for read in with_news:
            if read.result.records:
                session.move_to_end(read.followed)
    response.session_id = session.end()
    return response


def _finish(read: _Read) -> bool:
    """Complete the result of a partition, and return whether it tells the client anything new."""
    result, followed = read.result, read.followed
    result.records = [] if result.error_code else read.parts
    offsets = (result.log_start_offset, result.last_stable_offset, result.high_watermark)
    has_news = bool(result.records or result.error_code) or offsets != followed.reported
    followed.reported, followed.quiet_result = offsets, b""
    return has_news


def _add_results(
    response: FetchResponse,
    partitions: Iterable[Followed],
    reads: dict[Followed, _Read],
    version: int,
) -> None:
    """As in Kafka, a topic appears again if another one comes between two of its partitions."""
    for topic, adjacent in groupby(partitions, _TOPIC):
        results = [
            each.quiet_result or (reads[each].result if each in reads else _quiet(each, version))
            for each in adjacent
        ]
        if isinstance(topic.key, bytes):
            response.responses.append(FetchableTopicResponse("", topic.key, results))
        else:
            response.responses.append(FetchableTopicResponse(topic.key, partitions=results))


def _quiet(followed: Followed, version: int) -> bytes:
    """Encode the result of a quiet partition, and keep it for the next full responses."""
    result = _result(followed.asked.partition, *followed.reported)
    result.records = []
    writer = Writer()
    result.write(writer, version)
    followed.quiet_result = writer.getvalue()
    return followed.quiet_result


def _for_version(code: Code, version: int) -> Code:
    """As in Kafka, a client that does not know the storage error gets another one that it
    retries."""
    is_unknown = code is Code.KAFKA_STORAGE_ERROR and version < _FETCH_WITH_STORAGE_ERROR
    return Code.NOT_LEADER_OR_FOLLOWER if is_unknown else code


def _abandon(task: asyncio.Task[Fetch]) -> None:
    if not task.cancel() and not task.cancelled():
        task.exception()  # asyncio would log an error that was never read


class _Passes:
    """The passes of one request over its partitions, and the bytes that they have found so far."""

    def __init__(self, call: Call, request: FetchRequest, reads: dict[Followed, _Read]) -> None:
        """The passes add each partition that they read to ``reads``."""
        self._call = call
        self._broker = call.node.reads
        self._metadata = self._broker.known_metadata
        self._session = call.peer.fetches
        self._request = request
        self._reads = reads
        self._slow: list[Followed] = []
        """The partitions that the next pass has to read, whether or not they change."""
        self._must_answer = False
        """Whether a partition has an error, or more records than the response can take."""
        self._max_bytes = min(request.max_bytes, call.node.limits.max_fetch_bytes)
        self._max_wait_s = min(request.max_wait_ms / 1000, call.node.limits.max_wait_s)
        self._isolation = holes.isolation_of(request.isolation_level)
        self._skips_markers = holes.skips_markers(call.version)
        self._size_bytes = 0
        self._downloads: set[asyncio.Task[Fetch]] = set()
        self._upcoming: deque[Followed] = deque()
        """The partitions that the present pass has not reached yet."""
        self._early_reads: dict[Hashable, asyncio.Task[Fetch]] = {}
        """Reads of the disk for these, by their replica, offset and size."""

    async def run(self) -> None:
        now = asyncio.get_running_loop().time
        began_s = now()
        pause_ends_s = self._end_of_pause_s(began_s)
        session, closing = self._session, self._call.peer.closing
        session.read_ahead.hand_over(session.hold, self._max_bytes)
        while session.partitions:
            if session.has_due(self._conditions()):
                # Only now, because most pauses have ended before the next record. A timer at the
                # start of each request would wake the node in vain.
                pause_s, pause_ends_s = pause_ends_s - now(), -math.inf
                if pause_s >= _SHORTEST_WAIT_S:
                    await asyncio.sleep(pause_s)
                    continue
                try:
                    await self._pass(session.take_due())
                finally:
                    self._end_pass()
            remaining_s = began_s + self._longest_wait_s() - now()
            if remaining_s <= 0 or closing.has_begun:
                break
            if session.hold.is_refused and self._slow and not self._size_bytes:
                await self._wait_for_memory(min(remaining_s, _SLOW_WAIT_S))
            elif session.hold.size_bytes:
                with self._broker.response_memory.spare(self._answer_now):
                    await session.wait(max(remaining_s, _SHORTEST_WAIT_S))
            else:
                await session.wait(max(remaining_s, _SHORTEST_WAIT_S))
            if closing.has_begun:
                break
            while self._slow:
                session.note_change(self._slow.pop())
        has_caught_up = self._size_bytes and not self._must_answer
        session.caught_up_s = now() if has_caught_up else -math.inf
        if self._must_answer:
            self._read_ahead()
        else:
            session.read_ahead.begin({}, 0)

    async def _wait_for_memory(self, timeout_s: float) -> None:
        self._max_bytes = min(self._request.max_bytes, self._call.node.limits.max_fetch_bytes)
        await self._session.hold.reserve(max(self._max_bytes, 1), max(timeout_s, _SHORTEST_WAIT_S))

    def _answer_now(self) -> None:
        """Do not keep the records until ``min_bytes`` have arrived."""
        self._must_answer = True
        self._session.wake()

    def _end_of_pause_s(self, now_s: float) -> float:
        """The earliest time of the first pass."""
        if not is_full(self._request):
            return now_s
        pause_s = min(len(self._session.partitions) * _PAUSE_PER_PARTITION_S, _LONGEST_PAUSE_S)
        return min(self._session.caught_up_s + pause_s, now_s + self._longest_wait_s())

    async def _pass(self, due: list[Followed]) -> None:
        call = self._call
        upcoming = self._upcoming
        upcoming.extend(due)
        while upcoming:
            followed = upcoming.popleft()
            read = self._reads.get(followed)
            if read is None:
                read = self._reads[followed] = _Read(followed)
            await defer_if_long(Work.READ)
            try:
                await self._continue(read)
                if not read.takes_markers and read.position < read.end:
                    await self._hide_last_hole(read)
            except QuorumlogError as error:
                read.result.error_code = _for_version(call.failed(error), call.version)
                read.set_range(-1, -1)
                followed.unwatch()
            if read.result.error_code or read.has_more:
                self._must_answer = True
            elif read.is_slow:
                self._slow.append(followed)

    def _end_pass(self) -> None:
        while self._early_reads:
            _, task = self._early_reads.popitem()
            _abandon(task)
        hold = self._session.hold
        if hold.granted_bytes:
            hold.keep(self._size_bytes)  # the request may wait for more records now

    def _conditions(self) -> Hashable:
        """All that decides the result for a partition, besides the partition itself."""
        call = self._call
        return (
            self._metadata.applied_index,
            call.node.gate.version,
            call.checked.principal,
            call.version,
            self._isolation,
        )

    def _longest_wait_s(self) -> float:
        """How long the request may take, with what it has so far."""
        min_bytes = self._request.min_bytes
        if self._must_answer or (self._size_bytes and self._size_bytes >= min_bytes):
            return 0
        if self._slow and not self._size_bytes:
            return max(self._max_wait_s, _SLOW_WAIT_S)
        return self._max_wait_s if min_bytes > 0 else 0

    # -- one partition -------------------------------------------------------------------------

    async def _continue(self, read: _Read) -> None:
        """Add the next records that are left, however long the hole before them is.

        The first batch of a response is added whatever its size, so that a consumer makes progress.
        """
        if self._size_bytes > UNCOUNTED_BYTES or self._session.hold.granted_bytes:
            self._take_memory()
        room_bytes = min(self._max_bytes - self._size_bytes, read.room_bytes)
        if self._session.read_ahead and await self._add_prepared(read, room_bytes):
            return
        # A fetch of 0 bytes only tells the range of the log. One of 1 byte returns a whole batch.
        step_bytes = max(room_bytes, 0 if self._size_bytes else 1)
        while True:
            fetched = await self._fetch(read, step_bytes)
            read.is_slow = fetched is None
            if fetched is None or fetched.next_offset == read.offset:
                return
            # The read may have found that the node has memory only for a smaller response.
            room_bytes = min(room_bytes, self._max_bytes - self._size_bytes)
            if self._size_bytes and len(fetched.data) > step_bytes:
                if self._size_bytes + len(fetched.data) > self._max_bytes:
                    # The response is full. Each further partition would read a batch in vain.
                    self._max_bytes = self._size_bytes
                return  # this saves the translation of a batch that does not fit
            takes_zstd = read.followed.topic.takes_zstd
            try:
                parts, end = await self._translate(read, fetched, room_bytes, takes_zstd)
            except ProtocolError:
                if read.has_met_corruption:
                    raise
                read.has_met_corruption = True
                continue
            if parts:
                self._add(read, parts, end, room_bytes)
                return
            if fetched.next_offset >= fetched.high_watermark:
                self._pass_last_hole(read, fetched.high_watermark, room_bytes)
                return
            # These batches had no records. Go on through the hole, in steps that are not too small.
            read.offset = fetched.next_offset
            step_bytes = max(step_bytes, holes.STEP_BYTES)
            await defer_if_long(Work.READ)

    def _take_memory(self) -> bool:
        """Limit the response to the memory that the node has for it. False: it has none."""
        hold = self._session.hold
        if hold.size_bytes < hold.granted_bytes:
            hold.regain()
        granted_bytes = hold.take(max(self._max_bytes, 1))
        self._max_bytes = min(self._max_bytes, granted_bytes or UNCOUNTED_BYTES)
        return granted_bytes > 0

    async def _translate(
        self, read: _Read, fetched: Fetch, max_bytes: int, takes_zstd: bool
    ) -> read_ahead.Batches:
        start = fetched.log_start_offset
        steps = outgoing.translate(
            fetched.data, read.offset, max_bytes, log_start=start, takes_zstd=takes_zstd
        )
        async with self._broker.response_memory.converting(len(fetched.data)):
            return await self._call.node.in_steps(steps, Work.READ)

    def _add(self, read: _Read, parts: list[Buffer], end: int, room_bytes: int) -> None:
        """Add batches that end before offset ``end``, if they fit or the response is
        still empty."""
        size_bytes = sum(map(len, parts))
        if size_bytes <= room_bytes or not self._size_bytes:
            read.parts += parts
            read.position = read.offset = end
            read.room_bytes -= size_bytes
            self._size_bytes += size_bytes

    def _pass_last_hole(self, read: _Read, end: int, room_bytes: int) -> None:
        """Handle a read that has found no record up to the ``end`` of the partition."""
        if read.takes_markers:
            self._add(read, [outgoing.marker(end - 1)], end, room_bytes)
        else:
            read.offset = end  # the request waits there for new records

    async def _hide_last_hole(self, read: _Read) -> None:
        """Report the end of the records as the high watermark, if only a hole follows them."""
        topic = read.topic
        partition = read.partition
        end = read.end
        if read.offset == end:
            end = read.position
        elif read.parts and read.position >= self._broker.local_start(topic, partition):
            rest = range(read.position, end)
            end = await holes.end_of_records(self._call.node, topic, partition, rest)
            if end == read.position:
                read.offset = rest.stop  # a wait for records before the hole would return at once
        if end != read.end:
            read.end = read.result.high_watermark = end
            read.result.last_stable_offset = min(read.result.last_stable_offset, end)
            read.followed.quiet_at = None  # a client at the true end is told that end

    async def _fetch(self, read: _Read, max_bytes: int) -> Fetch | None:
        """The stored batches at the offset of ``read``. None: they would have to be waited for."""
        topic = read.topic = self._check_topic(read.followed.topic)
        epoch = read.followed.asked.current_leader_epoch
        led = self._call.check_leader(topic, read.partition, epoch)
        read.takes_markers = self._skips_markers or (
            led.machine.transactions.is_used and self._isolation is _STABLE
        )
        if read.task is not None:
            downloaded = self._take_result(read)
            if downloaded is not None:
                # A commit during the download has moved the end, and has used up the watcher.
                start, end = led.readable
                if self._isolation is _ALL:
                    end = led.replica.high_watermark.value
                read.watch(led, start, end)
            return downloaded
        try:
            fetched = self._broker.fetcher.read_local(led, read.offset, max_bytes, self._isolation)
        except OffsetOutOfRange as error:
            read.set_range(error.start, error.end)
            read.followed.unwatch()
            return await self._start(read, self._confirm_out_of_range(read))
        read.watch(led, fetched.log_start_offset, fetched.high_watermark)
        is_behind = fetched.next_offset == read.offset < fetched.high_watermark
        if not is_behind or not max_bytes:
            return fetched
        if not self._take_memory():
            return None
        max_bytes = min(max_bytes, self._session.hold.granted_bytes)
        if read.offset >= led.replica.log.start_offset:
            return await self._read_disk(read, led, max_bytes)
        if len(self._downloads) >= _MAX_DOWNLOADS:
            return None
        download = self._download(read, min(max_bytes, _MAX_DOWNLOAD_BYTES))
        return await self._start(read, download, is_download=True)

    def _check_topic(self, topic: FollowedTopic) -> str:
        """Return the name of a topic that exists, and that the caller may read."""
        call = self._call
        found_at = (self._metadata.applied_index, call.version)
        if topic.found_at == found_at:
            # The permission may have been withdrawn during a wait.
            call.check((READ, STORED, topic.name))
            return topic.name
        metadata = self._broker.metadata
        key = topic.key
        name = key if isinstance(key, str) else topic_with_uuid(metadata, key).name
        call.topic(READ, name)
        topic.takes_zstd = outgoing.takes_zstd(call.version, metadata, name)
        topic.name, topic.found_at = name, found_at
        return name

    # -- the local disk ------------------------------------------------------------------------

    async def _read_disk(self, read: _Read, led: LedPartition, max_bytes: int) -> Fetch | None:
        early = self._early_reads.pop((led.replica, read.offset, max_bytes), None)
        if not self._session.read_ahead:
            self._begin_early_reads(self._max_bytes - self._size_bytes - max_bytes)
        try:
            fetched = await (
                early
                or self._stored(
                    read.topic, read.partition, read.offset, max_bytes, read.has_met_corruption
                )
            )
        except OffsetOutOfRange:
            return await self._start(read, self._confirm_out_of_range(read))
        if self._broker.led(read.topic, read.partition).replica is not led.replica:
            raise NotLeader("this node's replica of the partition has changed")
        # This repeats all checks after the wait, and sets the range of the log.
        return None if await self._fetch(read, 0) is None else fetched

    def _begin_early_reads(self, room_bytes: int) -> None:
        """Read the next partitions that fit into ``room_bytes``, so that their waits overlap. Each
        gets its checks and its errors when the pass reaches it."""
        for followed in islice(self._upcoming, max(room_bytes // _EARLY_READ_BYTES, 0)):
            topic, asked = followed.topic.name, followed.asked
            offset, max_bytes = asked.fetch_offset, asked.partition_max_bytes
            room_bytes -= max(max_bytes, _EARLY_READ_BYTES)
            # A topic has its name here once the caller was allowed to read it.
            if room_bytes < 0 or max_bytes <= 0 or not topic or followed in self._reads:
                continue
            with suppress(QuorumlogError):
                replica = self._broker.led(topic, asked.partition).replica
                key = (replica, offset, max_bytes)
                is_on_disk = offset >= replica.log.start_offset and not replica.log.is_near_end(
                    offset
                )
                if is_on_disk and key not in self._early_reads:
                    reading = self._stored(topic, asked.partition, offset, max_bytes)
                    self._early_reads[key] = start_task(reading)

    async def _stored(
        self, topic: str, partition: int, offset: int, max_bytes: int, check_bodies: bool = False
    ) -> Fetch:
        """The translation checks the bodies, so the log does that only to repair a corrupt one."""
        return await self._broker.fetch(
            topic,
            partition,
            offset,
            max_bytes,
            0,
            isolation=self._isolation,
            check_bodies=check_bodies,
        )

    # -- reading ahead -------------------------------------------------------------------------

    def _read_ahead(self) -> None:
        """Prepare the next batches of the partitions that have more. If the response was too small
        for one of them, the next response will have other partitions."""
        work: dict[Hashable, read_ahead.Prepare] = {}
        size_bytes = 0
        behind = [read for read in self._reads.values() if read.has_more]
        if all(sum(map(len, read.parts)) >= read_ahead.MIN_BYTES for read in behind):
            for read in behind:
                max_bytes = min(read.followed.asked.partition_max_bytes, self._max_bytes)
                if size_bytes + max_bytes > self._max_bytes:
                    break
                size_bytes += max_bytes
                work[self._key_of(read)] = partial(self._prepare, read, max_bytes)
        self._session.read_ahead.begin(work, size_bytes)

    def _key_of(self, read: _Read) -> Hashable:
        return read.followed, read.offset, self._conditions()

    async def _prepare(self, read: _Read, max_bytes: int) -> read_ahead.Batches:
        try:
            if read.offset < self._broker.local_start(read.topic, read.partition):
                return [], read.offset  # the next request would wait for the bucket
            fetched = await self._stored(read.topic, read.partition, read.offset, max_bytes)
            if len(fetched.data) <= max_bytes:
                takes_zstd = outgoing.takes_zstd(self._call.version, self._metadata, read.topic)
                parts, end = await self._translate(read, fetched, max_bytes, takes_zstd)
                # The first batch may exceed the limit, and so the budget, once it is decompressed.
                if sum(map(len, parts)) <= max_bytes:
                    return parts, end
        except InvariantViolation:
            raise
        except QuorumlogError:
            pass  # the next request reads by itself, and reports the error
        return [], read.offset

    async def _add_prepared(self, read: _Read, room_bytes: int) -> bool:
        """Add the batches that were prepared for ``read``. False: there are none that fit."""
        key = self._key_of(read)
        task = self._session.read_ahead.take(key)
        if task is None:
            return False
        parts, end = await task
        if not 0 < sum(map(len, parts)) <= room_bytes:
            return False
        # This makes all checks of a read, and sets the range of the log.
        if await self._fetch(read, 0) is None or key != self._key_of(read):
            return False
        self._add(read, parts, end, room_bytes)
        return True

    # -- what may take long --------------------------------------------------------------------

    async def _start(
        self, read: _Read, work: Coroutine[Any, Any, Fetch], *, is_download: bool = False
    ) -> Fetch | None:
        read.task = start_task(work)
        read.task.add_done_callback(lambda _: self._session.wake())
        if is_download:
            self._downloads.add(read.task)
        # With a valid lease, the task ends at once.
        await asyncio.sleep(0)
        # With cached blocks it only waits for the scheduler, which runs a client's steps in order.
        # Without this wait, partitions that always have records would end each request before it.
        for _ in range(_DOWNLOAD_STEPS if is_download else 0):
            if not read.task.done():
                await scheduler_of_loop().wait(Work.READ)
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
            return await self._stored(read.topic, read.partition, read.offset, max_bytes)
        except OffsetOutOfRange:
            await self._confirm_out_of_range(read)

    async def _confirm_out_of_range(self, read: _Read) -> NoReturn:
        """After OffsetOutOfRange, a consumer resets its position. So the leader raises it only when
        it has confirmed that it is not deposed.

        ``find_offset`` confirms that, and raises the error. If it returns instead, the offset
        exists by now, and NotLeader makes the client try again."""
        await self._broker.find_offset(read.topic, read.partition, At(read.offset))
        raise NotLeader("the end of the partition has changed")


# The Kafka port serves the request by this declaration. CHECKED means that the handler checks the
# permission for each topic itself.
API: Final = Api(FetchRequest, CHECKED, _handle)
