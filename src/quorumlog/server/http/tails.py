"""Lets the requests that wait at the end of a partition share its next records.

These records do not pass the caller's client, so this module applies the permission rule of Fetch.
"""

from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.client.paged_calls import FetchedPages
from quorumlog.log.format.page import pages_of
from quorumlog.protocol._pb.quorumlog_pb2 import FetchRequest
from quorumlog.server.access.call_rules import rule_of
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.checked_call import CheckedCall
from quorumlog.server.access.gate import Gate
from quorumlog.server.broker.following.tails import Encoder, SharedTails, Source, Tail
from quorumlog.server.broker.response_memory import Hold
from quorumlog.server.partition.values import Fetch

_FETCH: Final = "/quorumlog.v1.Log/Fetch"


class PageEncoder(Encoder[FetchedPages]):
    """Only verifies the batches, because each request has its own form of JSON and its cursor."""

    async def encode(self, tail: Tail[FetchedPages], fetch: Fetch, hold: Hold) -> FetchedPages:
        await defer_if_long(Work.READ)
        pages = list(pages_of(bytes(fetch.without_holes(tail.offset)), tail.offset))
        topic, partition = tail.source.topic, tail.source.partition
        return FetchedPages(topic, partition, pages, fetch.next_offset, fetch.high_watermark)


class CallerTails:
    """The shared tails, as one caller may read them."""

    def __init__(self, tails: SharedTails[FetchedPages], gate: Gate, caller: Caller) -> None:
        self._tails = tails
        self._gate = gate
        self._caller = caller

    async def next(self, source: Source, offset: int) -> FetchedPages | None:
        """As ``SharedTails.next``. Raises PermissionDenied as soon as the caller may not read."""
        call = CheckedCall(self._gate, _FETCH, rule_of(_FETCH), self._caller)
        call.check(FetchRequest(topic=source.topic, partition=source.partition))
        return await call.run(self._tails.next(source, offset))
