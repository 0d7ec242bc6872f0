"""The lists through which the replicas of a node and the stages of its pipeline hand on work.

Whatever changes a replica adds it to the list of the stage that has to look at it next. So no stage
asks all replicas whether they have work. ``pipeline.py`` has the stages.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from quorumlog.log.writing.flusher import Flushed
from quorumlog.replication.core.messages import Message
from quorumlog.types import Buffer, NodeId, RaftGroupId

Group = TypeVar("Group")
"""A replica. Its parts use the lists too, so they cannot name its class."""

Outgoing = tuple[NodeId, Message]
"""A message with the node that is to receive it."""


class Worklists(Generic[Group]):
    """The work that waits for the pipeline of one node. Used in its event loop. The dictionaries
    are sets that keep their order, so that the simulator can repeat a run.

    Attributes:
        to_drive: their cores may have any kind of output.
        to_send: leaders that have requests to send.
        to_sync: their logs have to be flushed.
        durable: the flushes that have ended, each with the messages that waited for it.
        to_apply: their commit indexes may have advanced.
        committed: they have applied further batches, which the commit file has to tell.
        to_notify: the quiesced leaders among them, whose followers have to learn it too.
        frames: the encoded messages for each node.
        is_awake: a round is running, or will in the next turn. Otherwise code that adds to a list
            calls :meth:`wake`.
        is_running: a stage is running, and the later ones will follow. Otherwise code that adds to
            ``durable`` calls ``finish``.
    """

    def __init__(self) -> None:
        self.run: Callable[[], None] = lambda: None
        """Runs all stages. The pipeline sets this and ``finish``."""
        self.finish: Callable[[], None] = lambda: None
        """Runs the stages that follow a flush, at once."""
        self.to_drive: dict[Group, None] = {}
        self.to_send: dict[Group, None] = {}
        self.to_sync: dict[Group, None] = {}
        self.durable: list[tuple[Group, Flushed | None, Sequence[Outgoing]]] = []
        self.to_apply: dict[Group, None] = {}
        self.committed: dict[Group, None] = {}
        self.to_notify: dict[Group, None] = {}
        self.frames: defaultdict[NodeId, list[tuple[RaftGroupId, Buffer]]] = defaultdict(list)
        self.is_awake = self.is_running = False

    def wake(self) -> None:
        """Run the pipeline in the next turn of the event loop, so that all inputs of this turn
        share a round."""
        if not self.is_awake:
            self.is_awake = True
            asyncio.get_running_loop().call_soon(self.run)
