"""The proposals of a leader that are not committed yet.

A *proposal* is a batch that the leader has appended to its log, and for which a caller waits with a
future. The replica (``replica.py``) adds it here, and reports each batch that it has applied. A
proposal ends in one of three ways:

- Its batch is committed. The future gets the result of the state machine.
- Another leader's batch is committed at its index. The future raises NotLeader.
- The leader is deposed or closed before it knows. The future raises the error given to ``fail``,
  which is OutcomeUnknown: another leader may still commit the batch.
"""

import asyncio
from bisect import bisect_right
from collections import deque
from operator import itemgetter
from typing import Any

from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS, Account
from quorumlog.errors import NotLeader
from quorumlog.log.format.batch import Batch, BatchHeader
from quorumlog.types import Index

_Proposal = tuple[Index, int, int, "asyncio.Future[Any]"]
"""Index, term, size in bytes and outcome. It is a plain tuple, because each append makes one."""


class Proposals:
    """The queue of the waiting proposals, in log order. A proposal is identified by term and index,
    because another leader may replace it.

    Attributes:
        waiting: the proposals, read-only.
        pending_bytes: the size of their batches. The replica refuses proposals above a limit.
    """

    def __init__(self, of_node: Account | None = None) -> None:
        """``of_node`` counts the pending bytes of all replicas."""
        self._of_node = of_node or Account(DEFAULT_BUDGETS.uncommitted_bytes)
        self.pending_bytes = 0
        self.waiting: deque[_Proposal] = deque()

    def add(self, batch: Batch) -> "asyncio.Future[Any]":
        """Add the proposal ``batch``. The future may be ignored, even if it fails."""
        outcome: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        header = batch.header
        size_bytes = header.size_bytes
        self.waiting.append((header.index, header.term, size_bytes, outcome))
        self.pending_bytes += size_bytes
        self._of_node.count(size_bytes)
        return outcome

    def follow(self, index: int) -> "asyncio.Future[Any] | None":
        """Return another future with the outcome of the last proposal through ``index``, or None if
        there is none. Each caller has its own future, so it may cancel it.

        For example, a producer's retry of a batch that is appended but not committed waits here for
        the original. None means that all proposals through ``index`` have ended.
        """
        waiting = self.waiting
        after = bisect_right(waiting, index, key=itemgetter(0))
        if after == 0:
            return None
        outcome: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        last_index, term, size_bytes, earlier = waiting[after - 1]
        if earlier.cancelled():
            # A caller that gives up and tries again must not make the queue grow.
            waiting[after - 1] = (last_index, term, size_bytes, outcome)
        else:
            # With size 0, because the batch is counted already.
            waiting.insert(after, (last_index, term, 0, outcome))
        return outcome

    def committed(self, header: BatchHeader, result: object) -> None:
        """The batch with ``header`` was committed and applied, with ``result``."""
        waiting = self.waiting
        while waiting and waiting[0][0] <= header.index:
            index, term, size_bytes, outcome = waiting.popleft()
            self.pending_bytes -= size_bytes
            self._of_node.count(-size_bytes)
            if outcome.done():
                continue
            if index == header.index and term == header.term:
                outcome.set_result(result)
            else:
                error = NotLeader("another leader's batch was committed in place of this one")
                _fail(outcome, error)

    def fail(self, error: Exception) -> None:
        """Fail all proposals, because their outcome will not be known here."""
        waiting, self.waiting = self.waiting, deque()
        self._of_node.count(-self.pending_bytes)
        self.pending_bytes = 0
        for *_, outcome in waiting:
            if not outcome.done():
                _fail(outcome, error)


def _fail(outcome: "asyncio.Future[Any]", error: Exception) -> None:
    outcome.set_exception(error)
    # Otherwise asyncio would log it if the caller no longer waits.
    outcome.exception()
