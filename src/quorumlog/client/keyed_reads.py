"""Reads one page of the records of a key, or of a query, from the leader of a partition.

Concurrent reads in one partition share a call. A read joins only a call that is not sent yet, so it
sees every append that was acknowledged before it began.
"""

from collections.abc import Awaitable, Sequence
from typing import Final

from quorumlog._base.runtime.call_groups import CallGroups, Resuming
from quorumlog._base.runtime.calling_thread import is_in_loop
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import (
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

_READ_WAIT_S: Final = 0.005
"""A read waits at most this long for the previous call, which may be waiting for the disk."""
_FIRST_READS: Final = 16
"""With all reads in one call, the client and the node would wait for each other in turn."""

_Target = tuple[str, int, TopicId]
"""A topic, a partition and the id of the topic."""


class ReadCalls:
    """The reads by key of one client."""

    def __init__(self, leader_calls: LeaderCalls, timeout_s: float, resuming: Resuming) -> None:
        self._leader_calls = leader_calls
        self._timeout_s = timeout_s
        self._groups = CallGroups(
            self._send_all,
            MAX_GROUPED_READS,
            resuming,
            max_wait_s=_READ_WAIT_S,
            first_requests=_FIRST_READS,
        )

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
        if is_in_loop():
            return await self._groups.send(target, request, size_bytes)
        return _page_in(await self._send(target, request))

    async def read_id(
        self, topic: str, partition: int, topic_id: TopicId, record_id: bytes
    ) -> RecordPage:
        """The record with this id, if there is one."""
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
            return ()  # it may concern only one of the reads
        if not more:
            return [_page_in(response)]
        pages = {page.number: _shared_page(page) for page in response.pages[:]}
        return [pages.get(number) for number in range(len(requests))]


def _page_in(response: pb.ReadKeyResponse) -> RecordPage:
    """Return the answer to a single read."""
    if response.pages:
        return _shared_page(response.pages[0])  # that of a query
    records = [
        (each.record, each.offset, each.timestamp_ms, each.version) for each in response.records[:]
    ]
    return RecordPage(records, response.has_more, response.end_offset)


def _shared_page(page: pb.KeyedPage) -> RecordPage:
    columns = page.records[:], page.offsets[:], page.timestamps_ms[:], page.versions[:]
    records = list(zip(*columns, strict=True))
    if not page.HasField("next_offset"):
        return RecordPage(records, page.has_more, page.end_offset)
    deleted_key = page.deleted_key if page.HasField("deleted_key") else None
    return QueryPage(
        records, page.has_more, page.end_offset, page.start_offset, page.next_offset, deleted_key
    )
