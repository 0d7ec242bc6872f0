"""Confirms that this node's copy of the metadata is up to date.

The copy can be old for any time: after a restart, or while the node cannot reach the metadata's
leader. So a reconciler asks for a confirmation before it changes members or deletes data. The
confirmation is a linearizable read: the node asks the leader for its index, and applies the log
that far. One read serves all callers that asked before it began.

The controller of each node has one :class:`MetadataFreshness`, and runs its ``reconcile`` in a
loop. Retention awaits ``confirm``. The reconcilers that change members or delete replicas do not
wait: they call ``is_confirmed``, and ask again after ``on_confirmed``.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog.errors import Unavailable
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.metadata.proposer import wait_for_metadata
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import RaftGroupId

_TIMEOUT_S: Final = 5.0


class _Request(NamedTuple):
    """A request of :meth:`MetadataFreshness.is_confirmed`, and the number of its read."""

    occasion: int
    read: int


class MetadataFreshness:
    """The reconciler that confirms the copy. It reads only while a caller needs a confirmation.

    Reads are numbered from 1, and run one after another. A caller gets the number of the next read,
    because a read that is under way may have missed a command that was committed just before the
    request. The caller is served when the read with that number, or a later one, has completed.
    """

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
        """The numbers of the last read that was requested, has begun and has completed. ``_polled``
        is the last read that :meth:`is_confirmed` has requested."""
        self._completion = asyncio.Event()
        self._occasions: dict[tuple[str, RaftGroupId], _Request] = {}
        """The newest request for each purpose and Raft group."""

    def is_confirmed(self, purpose: str, group: RaftGroupId, occasion: int) -> bool:
        """Whether the copy has everything that was committed before the first call with these
        arguments. If not, ``on_confirmed`` is called when it has.

        Args:
            purpose: a name that keeps the requests of different callers apart.
            group: the Raft group that the caller wants to change.
            occasion: a number that changes when the caller needs a new confirmation, for example
                the term of the Raft group.
        """
        request = self._occasions.get((purpose, group))
        if request is None or request.occasion != occasion:
            self._polled = self._request()
            request = self._occasions[purpose, group] = _Request(occasion, self._polled)
        return self._completed >= request.read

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
        """Make one read, if one is requested. Raises Unavailable, and what proposing raises."""
        if self._completed >= self._requested:
            return
        self._begun += 1
        metadata = self._metadata
        # The barrier changes nothing. Its result tells how far this node has to apply the log.
        index = (await self._propose(BARRIER)).index
        if not await wait_for_metadata(
            metadata, lambda: metadata.applied_index >= index, _TIMEOUT_S
        ):
            raise Unavailable(
                f"this node has applied the metadata through index {metadata.applied_index} of "
                f"{index}: it moves no replicas and deletes no records until it has caught up"
            )
        is_polled = self._polled > self._completed
        self._completed = self._begun
        # This wakes the present callers of `confirm`, and lets later ones wait again.
        self._completion.set()
        self._completion.clear()
        if is_polled:
            # Forget the requests for deleted partitions.
            self._occasions = {
                (purpose, group): request
                for (purpose, group), request in self._occasions.items()
                if metadata.group(group)
            }
            self._on_confirmed()
