"""The calls of ``quorumlog cluster recover-partitions``: get the plan, and carry it out."""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from quorumlog.client.transport import ADMIN_SERVICE
from quorumlog.protocol._pb import quorumlog_pb2 as pb

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient

_PER_REQUEST: Final = 200
_HELD_S: Final = 12.0
"""The node may wait this long for a leader of the metadata, and for nodes that are down."""
_POLL_S: Final = 0.5


class Recovery:
    """The recovery of the partitions of ``topics``, or of all topics."""

    def __init__(
        self, client: "AsyncClient", topics: Sequence[str] = (), *, allow_missing: bool = False
    ) -> None:
        self._client = client
        self._topics = topics
        self._allow_missing = allow_missing

    async def plan(self) -> pb.RecoverPartitionsResponse:
        return await self._call(self._topics, ())

    async def carry_out(
        self, steps: Sequence[pb.PartitionRecovery], wait_s: float
    ) -> pb.RecoverPartitionsResponse:
        """Recover the partitions whose plan is still as in ``steps``. Returns the plan that is
        left when they have a majority, or after ``wait_s``."""
        for first in range(0, len(steps), _PER_REQUEST):
            some = steps[first : first + _PER_REQUEST]
            await self._call(sorted({step.topic for step in some}), some)
        confirmed = {(step.topic, step.partition) for step in steps}
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + wait_s
        while True:
            left = await self.plan()
            # One without an obstacle was not recovered, because its plan has changed.
            waiting = {(step.topic, step.partition) for step in left.partitions if step.obstacle}
            if confirmed.isdisjoint(waiting) or loop.time() >= deadline_s:
                return left
            await asyncio.sleep(_POLL_S)

    async def _call(
        self, topics: Sequence[str], confirmed: Sequence[pb.PartitionRecovery]
    ) -> pb.RecoverPartitionsResponse:
        request = pb.RecoverPartitionsRequest(
            topics=topics, allow_missing=self._allow_missing, confirmed=confirmed
        )
        return await self._client._nodes.call(
            ADMIN_SERVICE + "RecoverPartitions",
            request,
            pb.RecoverPartitionsResponse,
            self._client._request_timeout_s,
            held_s=_HELD_S,
        )
