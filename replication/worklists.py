"""The lists through which the replicas of a node and the stages of its pipeline hand on work.

Whatever changes a replica adds it to the list of the stage that has to look at it next. So no stage
asks all replicas whether they have work. ``pipeline.py`` has the stages.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from quorumlog.log.writing.flusher import Flushed
from quorumlog.replication.core.messages import Message
from quorumlog.types import Buffer, NodeId, RaftGroupId

Group = TypeVar("Group")
"""A replica. Its parts use the lists too, so they cannot name its class."""

Outgoing = tuple[NodeId, Message]
"""A message with the node that is to receive it."""


class Worklist(dict[Group, None]):
    """A set of groups that keeps their order, so that the simulator can repeat a run."""

    add = dict.setdefault

    def take(self) -> list[Group]:
        """Remove and return all groups."""
        groups = list(self)
        self.clear()
        return groups


class Worklists(Generic[Group]):
    """The work that waits for the pipeline of one node, and when its stages run. Used in its event
    loop. Code outside the stages that adds to a list calls :meth:`wake`.

    Attributes:
        to_drive: their cores may have any kind of output.
        to_send: leaders that have requests to send.
        to_sync: their logs have to be flushed.
        durable: the flushes that have ended, each with the messages that waited for it.
        to_apply: their commit indexes may have advanced.
        committed: they have applied further batches, which the commit file has to tell.
        to_notify: the quiesced leaders among them, whose followers have to learn it too.
        frames: the encoded messages for each node.
    """

    def __init__(self) -> None:
        self.to_drive: Worklist[Group] = Worklist()
        self.to_send: Worklist[Group] = Worklist()
        self.to_sync: Worklist[Group] = Worklist()
        self.durable: deque[tuple[Group, Flushed | None, Sequence[Outgoing]]] = deque()
        self.to_apply: Worklist[Group] = Worklist()
        self.committed: Worklist[Group] = Worklist()
        self.to_notify: Worklist[Group] = Worklist()
        self.frames: defaultdict[NodeId, list[tuple[RaftGroupId, Buffer]]] = defaultdict(list)
        self._until_flush: Callable[[], None] = lambda: None
        self._after_flush: Callable[[], None] = lambda: None
        self._is_awake = False
        """A pass is scheduled, or has not come to the stages after the flush yet."""
        self._is_running = False
        """A stage is running, and the later ones will follow."""

    def connect(self, until_flush: Callable[[], None], after_flush: Callable[[], None]) -> None:
        """These two functions run the stages."""
        self._until_flush = until_flush
        self._after_flush = after_flush

    def wake(self) -> None:
        """Run the pipeline in the next turn of the event loop, so that all inputs of this turn
        share a pass."""
        if not self._is_awake:
            self._is_awake = True
            asyncio.get_running_loop().call_soon(self._run_pass)

    def flush_ended(self) -> None:
        """Continue after a flush, unless a pass has waited for it and does so itself."""
        if not self._is_running:
            self.finish()

    def finish(self) -> None:
        """Run the stages that follow a flush, at once."""
        self._is_running = True
        try:
            self._after_flush()
        finally:
            self._is_running = False

    def _run_pass(self) -> None:
        self._is_running = True
        try:
            self._until_flush()
        finally:
            self._is_running = self._is_awake = False
        self.finish()
