"""Chooses a follower of a partition for a reader, as long as one keeps up.

A follower returns only committed records, and offsets are the same on all replicas. So a change of
the replica causes no gap and no duplicate. But a follower can be behind, or cut off from the leader
without knowing it. So only the leader's errors are final, and the leader confirms that there are no
new records.
"""

import asyncio
import random
from contextlib import suppress
from copy import copy
from math import inf
from typing import Final

from quorumlog.client.consuming.fetch_calls import FetchCalls
from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.routing.routes import Routes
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
        self,
        nodes: Nodes,
        routes: Routes,
        rng: random.Random,
        fetches: FetchCalls,
        topic: str,
        partition: int,
        topic_id: TopicId,
        end_offset: int,
    ) -> None:
        """The records before ``end_offset`` are known to be committed."""
        self._nodes = nodes
        self._routes = routes
        self._rng = rng
        self._fetches = fetches
        self._topic = topic
        self._partition = partition
        self._topic_id = topic_id
        self._end_offset = end_offset
        self._follower: str | None = None
        self._avoided: dict[str, float] = {}
        """The time until which a follower is not asked, by address."""
        self._waiting_at = -1
        self._waiting_since_s = 0.0
        """Since when the reader is at that offset without a confirmation of the leader."""

    async def fetch(self, request: pb.FetchRequest) -> pb.FetchResponse | None:
        """The response of a follower, which covers new offsets if such are known to be committed.
        None: the leader has to be asked."""
        await self._confirm(request.start.offset)
        # Each follower gets one turn: with long time limits, it could be usable again meanwhile.
        tried: list[str] = []
        while (address := self._choose(tried)) is not None:
            if (response := await self._fetch_from(address, request)) is not None:
                return response
            tried.append(address)
            self._avoid(address)
        return None

    def note_committed(self, end_offset: int) -> None:
        self._end_offset = max(self._end_offset, end_offset)

    @property
    def follower(self) -> str | None:
        """The address of the follower that has sent the last response. None: it was the leader."""
        return self._follower

    async def suits(self, offset: int) -> bool:
        """Return whether a reader at ``offset`` can stay on the stream of its node.

        It cannot if it reads from the leader while a follower is usable, or if its follower has
        missed records.
        """
        if self._follower is None:
            return self._choose([]) is None
        await self._confirm(offset)
        return self._follower is not None

    async def _confirm(self, offset: int) -> None:
        """If the reader has long been at ``offset``, ask the leader for its end. Avoid the follower
        if that is further."""
        follower = self._follower
        if follower is None or offset != self._waiting_at:
            self._waiting_at, self._waiting_since_s = offset, _now_s()
        elif _now_s() - self._waiting_since_s >= CONFIRM_S:
            self.note_committed(
                await self._fetches.end(self._topic, self._partition, self._topic_id)
            )
            self._waiting_since_s = _now_s()
            if offset < self._end_offset:
                self._avoid(follower)

    def _choose(self, tried: list[str]) -> str | None:
        if self._follower is None:
            now_s = _now_s()
            self._avoided = {each: at_s for each, at_s in self._avoided.items() if at_s > now_s}
            followers = self._routes.known_followers(self._topic, self._partition)
            if usable := sorted(set(followers).difference(self._avoided, tried)):
                self._follower = self._rng.choice(usable)
        return self._follower

    def _avoid(self, address: str) -> None:
        self._follower = None
        self._avoided[address] = _now_s() + AVOID_S

    async def _fetch_from(self, address: str, request: pb.FetchRequest) -> pb.FetchResponse | None:
        """Return the response of a follower, or None if it fails or remains behind."""
        offset = request.start.offset
        request = copy(request)
        request.allow_follower = True
        if offset < self._end_offset:
            request.max_wait_ms = 0
        limit_s = self._nodes.attempt_limit_s(0, inf, request.max_wait_ms / 1000)
        delays_s = iter(_CATCH_UP_DELAYS_S)
        while True:
            try:
                async with self._nodes.at_any(address):
                    response = await self._nodes.call_once(
                        address, LOG_SERVICE + "Fetch", request, pb.FetchResponse, limit_s
                    )
                if response.next_offset > offset or offset >= self._end_offset:
                    return response
            except OffsetOutOfRange as error:
                if offset < error.start:
                    return None
            except NotLeader:
                # The replica may have moved to another node.
                with suppress(QuorumlogError):
                    await self._routes.refresh(self._topic)
                return None
            except QuorumlogError:
                return None
            if (delay_s := next(delays_s, None)) is None:
                return None
            await asyncio.sleep(delay_s)


def _now_s() -> float:
    return asyncio.get_running_loop().time()
