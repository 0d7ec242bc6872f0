"""Fetches from a follower of a partition while one keeps up, and otherwise from the leader.

A follower returns only committed records, and offsets are the same on all replicas. So a change of
the replica causes no gap and no duplicate. But a follower can be behind, or cut off from the leader
without knowing it. So only the leader's errors are final, and the leader confirms that there are no
new records.
"""

import asyncio
from contextlib import suppress
from math import inf
from typing import Final

from quorumlog.client.consuming.fetch_calls import FetchCalls, FetchedPages
from quorumlog.client.consuming.reader import ReaderServices
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import NotLeader, OffsetOutOfRange, QuorumlogError
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import TopicId

CONFIRM_S: Final = 5.0
"""When a follower has had no new records for this time, the leader is asked for them."""

AVOID_S: Final = 10.0
"""A follower that failed or was behind is not asked again for this time."""

_CATCH_UP_DELAYS_S: Final = (0.05, 0.2)
"""The waits for a follower that is behind: it learns of a commit a moment after the leader."""


class FollowerReads:
    """The choice of a replica for one reader of one partition. It stays with a follower until that
    fails or falls behind.
    """

    def __init__(
        self, services: ReaderServices, fetches: FetchCalls, topic_id: TopicId, end_offset: int
    ) -> None:
        """The records before ``end_offset`` are known to be committed."""
        self._services = services
        self._fetches = fetches
        self._topic_id = topic_id
        self._end_offset = end_offset
        self._follower: str | None = None
        self._avoided: dict[str, float] = {}
        """The time until which a follower is not asked, by address."""
        self._confirmed = -1
        """The offset of the reader at the last call of :meth:`suits`."""
        self._waiting_since_s: float | None = None
        """Since when the reader waits for records without a confirmation of the leader."""

    async def pages(self, request: pb.FetchRequest) -> FetchedPages:
        """As ``FetchCalls.pages``. Before ``end_offset``, the result always covers new offsets."""
        self._services.nodes.affinity.check_loop(asyncio.get_running_loop())
        if self._waiting_since_s is None:
            self._waiting_since_s = _now_s()
        fetched = None
        # Before the follower is asked, because the program may cancel every wait for it.
        if self._follower is not None and _now_s() - self._waiting_since_s >= CONFIRM_S:
            fetched = await self._missed_by(self._follower, request)
        fetched = fetched or await self._fetch_from_any(request)
        if fetched.next_offset > request.start.offset:
            self._waiting_since_s = None
        return fetched

    @property
    def follower(self) -> str | None:
        """The address of the follower that has sent the last response. None: it was the leader."""
        return self._follower

    async def suits(self, request: pb.FetchRequest) -> bool:
        """Return whether a reader that gets its records from a stream can stay with its node.

        It cannot if it reads from the leader while a follower is usable, or if its follower has
        missed records. ``request`` has the reader's offset.
        """
        now_s = _now_s()
        offset = request.start.offset
        if self._follower is None:
            return self._choose(request, []) is None
        if offset != self._confirmed or self._waiting_since_s is None:
            self._confirmed, self._waiting_since_s = offset, now_s
        if now_s - self._waiting_since_s < CONFIRM_S:
            return True
        return await self._missed_by(self._follower, request) is None

    async def _missed_by(self, follower: str, request: pb.FetchRequest) -> FetchedPages | None:
        """Ask the leader for records beyond the position. If it has any, avoid ``follower``, and
        return them. Otherwise return None.
        """
        fetched = await self._fetches.pages(_with(request, max_wait_ms=0), self._topic_id)
        self._waiting_since_s = _now_s()
        if fetched.next_offset == request.start.offset:
            return None
        self._avoid(follower)
        return fetched

    async def _fetch_from_any(self, request: pb.FetchRequest) -> FetchedPages:
        # Each follower gets one turn: with long time limits, it could be usable again meanwhile.
        tried: list[str] = []
        while (address := self._choose(request, tried)) is not None:
            if (fetched := await self._fetch_from(address, request)) is not None:
                return fetched
            tried.append(address)
            self._avoid(address)
        return await self._fetches.pages(request, self._topic_id)

    def _choose(self, request: pb.FetchRequest, tried: list[str]) -> str | None:
        if self._follower is None:
            now_s = _now_s()
            self._avoided = {each: at_s for each, at_s in self._avoided.items() if at_s > now_s}
            followers = self._services.routes.known_followers(request.topic, request.partition)
            if usable := sorted(set(followers).difference(self._avoided, tried)):
                self._follower = self._services.rng.choice(usable)
        return self._follower

    def _avoid(self, address: str) -> None:
        self._follower = None
        self._avoided[address] = _now_s() + AVOID_S

    async def _fetch_from(self, address: str, request: pb.FetchRequest) -> FetchedPages | None:
        """Return the response of a follower, or None if it fails or remains behind."""
        request = _with(request, allow_follower=True, topic_id=self._topic_id)
        offset = request.start.offset
        limit_s = self._services.nodes.attempt_limit_s(0, inf, request.max_wait_ms / 1000)
        delays_s = iter(_CATCH_UP_DELAYS_S)
        while True:
            try:
                async with self._services.nodes.at_any(address):
                    response = await self._services.nodes.call_once(
                        address, LOG_SERVICE + "Fetch", request, pb.FetchResponse, limit_s
                    )
                fetched = FetchedPages.of(request, response, self._services.nodes.metrics)
                if fetched.next_offset > offset or offset >= self._end_offset:
                    return fetched
            except OffsetOutOfRange as error:
                if offset < error.start:
                    return None
            except NotLeader:
                # The replica may have moved to another node.
                with suppress(QuorumlogError):
                    await self._services.routes.refresh(request.topic)
                return None
            except QuorumlogError:
                return None
            if (delay_s := next(delays_s, None)) is None:
                return None
            await asyncio.sleep(delay_s)


def _with(request: pb.FetchRequest, **fields: int) -> pb.FetchRequest:
    changed = pb.FetchRequest()
    changed.CopyFrom(request)
    for name, value in fields.items():
        setattr(changed, name, value)
    return changed


def _now_s() -> float:
    return asyncio.get_running_loop().time()
