"""Follows the changes of a table."""

import math
from collections import deque
from typing import Final, Generic, Self

from quorumlog._base.runtime import checks
from quorumlog._base.runtime.pacer import Pacer
from quorumlog.coordination.arguments import Values
from quorumlog.coordination.models import Change, V
from quorumlog.coordination.ports import TablePort
from quorumlog.errors import UndecodableValue, WrongContext
from quorumlog.protocol._pb import table_pb2 as pb

HOLD_S: Final = 5.0
"""The leader holds a call that waits for at most this time. Then the client sends another one."""


class AsyncWatch(Generic[V]):
    """The changes of some keys, in order and without gaps, for ``async for``.

    It holds no resources. After a cancellation or an error it continues where it was.
    """

    def __init__(self, port: TablePort, values: Values[V], request: pb.WatchRequest) -> None:
        self._port = port
        self._values = values
        self._request = request
        self._events: deque[pb.Event] = deque()
        self._is_polling = False
        self._hold_s = HOLD_S
        self._pacer = Pacer()

    @property
    def next_revision(self) -> int:
        """The revision from which another watch would continue. 0 before this one has begun.

        While a transaction is returned only in part, this is its revision.
        """
        return self._events[0].revision if self._events else self._request.start_revision

    async def __aenter__(self) -> Self:
        """Begin now, instead of at the first iteration."""
        if not self._request.start_revision:
            await self._fetch(0.0)
        return self

    async def __aexit__(self, *error: object) -> None:
        """There is nothing to release."""

    def _lengthen_polls(self, hold_s: float) -> None:
        """For a watch in a node, whose long polls pass no proxy."""
        self._hold_s = hold_s

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change[V]:
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await pacer.pace()
        while not self._events:
            await self._fetch(HOLD_S)
        return self._values.change(self._events.popleft())

    async def poll(self, timeout_s: float = 0.0) -> list[Change[V]]:
        """Return the next changes, or an empty list if there are none within ``timeout_s``.

        The list has whole transactions.

        Raises:
            RevisionCompacted: compaction has removed changes that the watch would need.
            UndecodableValue: the codec cannot decode a value. The next call continues after it.
            Unavailable: the table had no leader within the time limit of the client.
        """
        deadline_s = self._port.now_s() + checks.seconds("timeout_s", timeout_s)
        last_revision = None
        while not self._events:
            remaining_s = max(deadline_s - self._port.now_s(), 0.0)
            revision = await self._fetch(min(remaining_s, self._hold_s))
            if self._port.now_s() >= deadline_s:
                # Read up to the present revision only, because other keys may change all the time.
                last_revision = revision if last_revision is None else last_revision
                if self._request.start_revision > last_revision:
                    break
        changes: list[Change[V]] = []
        while self._events:
            try:
                changes.append(self._values.change(self._events[0]))
            except UndecodableValue:
                if changes:
                    break
                self._events.popleft()
                raise
            self._events.popleft()
        return changes

    async def _fetch(self, wait_s: float) -> int:
        """Returns the revision of the table."""
        if self._is_polling:
            raise WrongContext("another task or thread is reading this watch: give each its own")
        request = self._request
        # The first call only finds the revision. A retry of a longer one could miss changes.
        request.wait_ms = math.ceil(wait_s * 1000) if request.start_revision else 0
        self._is_polling = True
        try:
            response = await self._port.watch(request)
        finally:
            self._is_polling = False
        request.start_revision = response.next_revision
        self._events.extend(response.events)
        return response.revision
