"""Reads one page of the records of a key, or of a query, from the leader of a partition.

Concurrent reads in one partition share a call. A read joins only a call that is not sent yet, so it
sees every append that was acknowledged before it began. They share it through the hint
``ReadKeyRequest.more``, because older relays would refuse a new method.
"""

from collections.abc import Awaitable, Sequence
from typing import Final

from quorumlog._base.runtime.call_groups import CallGroups, Resuming
from quorumlog._base.runtime.calling_thread import is_in_loop
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import (
    InvalidArgument,
    NotFound,
    QuorumlogError,
)
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import QueryCondition, QueryPage, QueryRead
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import TopicId
from quorumlog.types import (
    MAX_GROUPED_READS,
)

FITTING_PAGE: Final = 3
"""This number of items always fits into a message: one has at most 4 MiB, and a message 16 MiB.
Nodes of release 0.2 limit a page only by its number of items, and fail if it exceeds a message."""

_READ_WAIT_S: Final = 0.005
"""A read waits at most this long for the previous call, which may be waiting for the disk."""
_FIRST_READS: Final = 16
"""With all reads in one call, the client and the node would wait for each other in turn."""
_MAX_OLDER_LEADERS: Final = 1000
_NO_QUERIES: Final = "queries need newer nodes: upgrade every node to release 0.8 or later"

_Target = tuple[str, int, TopicId]
"""A topic, a partition and the id of the topic."""


class ReadCalls:
    """The reads by key of one client.

    Attributes:
        limits_bytes: the node that has answered the last read also limits a page by its size.
    """

    def __init__(self, leader_calls: LeaderCalls, timeout_s: float, resuming: Resuming) -> None:
        self.limits_bytes = False
        self._leader_calls = leader_calls
        self._timeout_s = timeout_s
        self._groups = CallGroups(
            self._send_all,
            MAX_GROUPED_READS,
            resuming,
            max_wait_s=_READ_WAIT_S,
            first_requests=_FIRST_READS,
        )
        self._older_leaders: set[_Target] = set()
        """The partitions whose last response came from a node that takes one read in a call."""

    async def read(
        self,
        topic: str,
        partition: int,
        topic_id: TopicId,
        read: KeyRead | QueryRead,
        seen_offsets: Sequence[int] = (),
    ) -> RecordPage:
        """Raises HistoryLost if the partition has lost one of ``seen_offsets``."""
        request = pb.ReadKeyRequest()
        request.topic, request.partition = topic, partition
        if isinstance(read, KeyRead):
            key, request.version, request.reverse, request.max_records, request.min_offset = read
            request.key, size_bytes = key, len(key)
        else:
            QueryCondition(read.items, read.start, read.witnesses).add_to(request.query)
            request.query.stop_offset = read.stop
            request.reverse, request.max_records = read.reverse, read.max_records
            size_bytes = request.ByteSize()
        request.seen_offsets.extend(seen_offsets)
        target = topic, partition, topic_id
        try:
            if is_in_loop() and target not in self._older_leaders:
                return await self._groups.send(target, request, size_bytes)
            return self._page_in(target, await self._send(target, request))
        except InvalidArgument as error:
            if not is_too_large(error, read.max_records):
                raise
        shorter = read._replace(max_records=FITTING_PAGE)
        return await self.read(topic, partition, topic_id, shorter, seen_offsets)

    async def require_queries(self, topic: str) -> None:
        """Raise NodeTooOld if a node might ignore a query. Later ones refuse it by themselves."""
        await self._leader_calls.require_level_0_3(topic, self._timeout_s, _NO_QUERIES)

    async def read_id(
        self, topic: str, partition: int, topic_id: TopicId, record_id: bytes
    ) -> RecordPage:
        """The record with this id, if there is one. Raises NodeTooOld before release 0.8."""
        request = pb.GetRecordRequest(topic=topic, partition=partition, record_id=record_id)
        method, kind = LOG_SERVICE + "GetRecord", pb.GetRecordResponse
        response = await self._leader_calls.call(
            topic, partition, method, request, kind, self._timeout_s, topic_id=topic_id
        )
        found = response.record
        record = found.record, found.offset, found.timestamp_ms, found.version
        return RecordPage([record] if response.HasField("record") else [], False)

    def _send(self, target: _Target, request: pb.ReadKeyRequest) -> Awaitable[pb.ReadKeyResponse]:
        topic, partition, topic_id = target
        method, kind = LOG_SERVICE + "ReadKey", pb.ReadKeyResponse
        return self._leader_calls.call(
            topic, partition, method, request, kind, self._timeout_s, topic_id=topic_id
        )

    async def _send_all(
        self, target: _Target, requests: Sequence[pb.ReadKeyRequest]
    ) -> Sequence[RecordPage | None]:
        """Send reads in one call. Those without a page in the result are then sent alone."""
        request, *more = requests
        if more:
            request = pb.ReadKeyRequest(more=more)
            request.MergeFrom(requests[0])
        try:
            response = await self._send(target, request)
        except QuorumlogError as error:
            if not more or can_retry(error) or isinstance(error, NotFound):
                raise
            return ()  # an older node's refusal concerns only the first read
        if not more or not response.takes_more:
            return [self._page_in(target, response)]
        self.limits_bytes = True
        pages = {page.number: _shared_page(page) for page in response.pages[:]}
        return [pages.get(number) for number in range(len(requests))]

    def _page_in(self, target: _Target, response: pb.ReadKeyResponse) -> RecordPage:
        """Return the answer to a single read, and note what the node can do."""
        self.limits_bytes = response.has_stream  # both came with release 0.3
        if response.takes_more:
            self._older_leaders.discard(target)
        else:
            if len(self._older_leaders) >= _MAX_OLDER_LEADERS:
                self._older_leaders.clear()
            self._older_leaders.add(target)
        if response.pages:
            return _shared_page(response.pages[0])  # that of a query
        records = [
            (each.record, each.offset, each.timestamp_ms, each.version)
            for each in response.records[:]
        ]
        return RecordPage(records, response.has_more, response.end_offset)


def is_too_large(error: InvalidArgument, count: int) -> bool:
    """Whether gRPC itself has refused a page of ``count`` items, and a shorter one can help."""
    return not error.is_answer and count > FITTING_PAGE


def _shared_page(page: pb.KeyedPage) -> RecordPage:
    columns = page.records[:], page.offsets[:], page.timestamps_ms[:], page.versions[:]
    records = list(zip(*columns, strict=True))
    if not page.HasField("next_offset"):
        return RecordPage(records, page.has_more, page.end_offset)
    deleted_key = page.deleted_key if page.HasField("deleted_key") else None
    return QueryPage(
        records, page.has_more, page.end_offset, page.start_offset, page.next_offset, deleted_key
    )
