"""Confirms that this node's copy of the metadata is up to date (docs/decisions/0003, decision 11).

The copy can be old for any time: after a restart, or while the node cannot reach the metadata's
leader. So a reconciler asks for a confirmation before it changes members or deletes data. The
confirmation is a linearizable read: the node asks the leader for its index, and applies the log
that far. One read serves all callers that asked before it began.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.metadata.commands import BARRIER
from quorumlog.broker.metadata.proposer import wait_for_metadata
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.errors import Unavailable
from quorumlog.types import RaftGroupId

_TIMEOUT_S: Final = 5.0


class MetadataFreshness:
    """A reconciler that reads only while a caller needs a confirmation."""

    def __init__(
        self,
        *,
        metadata: MetadataState,
        propose: Callable[[metadata_pb2.Command], Awaitable[metadata_pb2.Result]],
        requeue: Callable[[], None],
        on_confirmed: Callable[[], None],
    ) -> None:
        """``requeue`` triggers another :meth:`reconcile`."""
        self._metadata = metadata
        self._propose = propose
        self._requeue = requeue
        self._on_confirmed = on_confirmed
        self._requested = self._begun = self._completed = self._polled = 0
        """Numbers of reads. ``_polled`` is the last one that :meth:`is_confirmed` has requested."""
        self._completion = asyncio.Event()
        self._occasions: dict[tuple[str, RaftGroupId], tuple[int, int]] = {}

    def is_confirmed(self, purpose: str, group: RaftGroupId, occasion: int) -> bool:
        """Whether the copy has everything that was committed before the first call with these
        arguments. If not, ``on_confirmed`` is called when it has."""
        known, read = self._occasions.get((purpose, group), (None, 0))
        if known != occasion:
            read = self._polled = self._request()
            self._occasions[purpose, group] = occasion, read
        return self._completed >= read

    async def confirm(self) -> bool:
        """Wait until the copy has everything that was committed before this call. Returns false
        after 5 s."""
        read = self._request()
        with suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                while self._completed < read:
                    await self._completion.wait()
        return self._completed >= read

    def _request(self) -> int:
        self._requested = self._begun + 1
        self._requeue()
        return self._requested

    async def reconcile(self) -> None:
        """Raises Unavailable, and what proposing raises."""
        if self._completed >= self._requested:
            return
        self._begun += 1
        metadata, index = self._metadata, (await self._propose(BARRIER)).index
        if not await wait_for_metadata(
            metadata, lambda: metadata.applied_index >= index, _TIMEOUT_S
        ):
            raise Unavailable(
                f"this node has applied the metadata through index {metadata.applied_index} of "
                f"{index}: it moves no replicas and deletes no records until it has caught up"
            )
        is_polled, self._completed = self._polled > self._completed, self._begun
        self._completion.set()
        self._completion.clear()
        if is_polled:
            self._occasions = {
                key: each for key, each in self._occasions.items() if metadata.group(key[1])
            }
            self._on_confirmed()
