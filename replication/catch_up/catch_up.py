"""How one replica and its followers catch up, in addition to what the Raft core does."""

import asyncio
import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from quorumlog._base.ports import Clock, Disk, Executor
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import as_future
from quorumlog.errors import ProtocolError
from quorumlog.log.repair_command import LAST_RESORT, repair_command
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.replication.catch_up.feeder import Feeder
from quorumlog.replication.catch_up.messages import (
    CatchUpMessage,
    ChunkAnswer,
    EndAnswer,
    StateChunk,
    decode,
    encode,
)
from quorumlog.replication.catch_up.owner import Owner
from quorumlog.replication.catch_up.pacing import CatchUpPacer
from quorumlog.replication.catch_up.resync import remove_marker
from quorumlog.replication.catch_up.state_receiver import StateReceiver
from quorumlog.replication.catch_up.state_sender import StateSender
from quorumlog.types import Index, NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing
    from quorumlog.replication.catch_up import recovery, rejoin

_log = get_logger(__name__)


class CatchUp:
    """The part of a replica that handles the messages of catching up, and drives the other parts.

    On a leader these are the feeder, which reads old batches for followers, and the sender of
    states. On a follower they are the receiver of states, and the check that lets it vote again
    after it has lost its log. It is created and closed with its replica, and called in the event
    loop.
    """

    def __init__(
        self,
        replica: Owner,
        *,
        node_id: NodeId,
        disk: Disk,
        directory: str,
        clock: Clock,
        executor: Executor,
        pacer: CatchUpPacer,
        rng: random.Random,
        send: Callable[[NodeId, RaftGroupId, bytes], None],
        install: Callable[[StateSnapshot], None],
        removed_at: Index | None = None,
        keys: "KeyRing | None" = None,
    ) -> None:
        """``install`` is called with a state that is complete in the draft in ``directory``.

        ``removed_at`` is given if the replica is recovering because it was removed from its group,
        which has committed everything through this index without it.
        """
        self._replica = replica
        self._clock = clock
        self._pacer = pacer
        self._send_bytes = send
        self._loop = asyncio.get_running_loop()
        self._disk = disk
        self._directory = directory
        self._executor = executor
        self._marker_removal: asyncio.Future[None] | None = None
        self._closed = False
        self._sender = StateSender(replica.group, replica.state_for_peer, self._send_chunk)
        self._recovery: recovery.Recovery | rejoin.Rejoin | None = None
        # Both are imported here, because a lone node never needs them.
        if removed_at is not None:
            from quorumlog.replication.catch_up.rejoin import Rejoin

            self._recovery = Rejoin(node_id, replica, removed_at, self._on_recovered)
        elif replica.core.recovering:
            from quorumlog.replication.catch_up.recovery import Recovery

            self._recovery = Recovery(
                node_id,
                replica,
                clock.monotonic_s(),
                partial(rng.getrandbits, 64),
                self._send,
                self._on_recovered,
                repair_command(directory, keys, LAST_RESORT),
            )
        self._feeder = Feeder(replica, pacer)
        self._receiver = StateReceiver(
            group=replica.group,
            log=replica.log,
            disk=disk,
            directory=directory,
            executor=executor,
            send=self._send,
            complete=install,
        )

    def receive(self, sender: NodeId, payload: memoryview) -> None:
        """Handle a catch-up message. Messages of other terms and of former leaders are ignored."""
        try:
            message = decode(payload)
        except ProtocolError as error:
            group = self._replica.group
            _log.warning("peer_message_refused", group=group, peer=sender, error=str(error))
            return
        core = self._replica.core
        if message.term != core.term:
            return
        if isinstance(message, StateChunk):
            if core.leader_id == sender:
                self._receiver.take(sender, message)
        elif isinstance(message, EndAnswer):
            if self._recovery is not None:
                self._recovery.handle_answer(message)
        elif isinstance(message, ChunkAnswer):
            if core.leadership is not None:
                self._sender.handle_answer(sender, message, core.term, self._clock.monotonic_s())
        elif self._replica.serving:
            last_index = self._replica.log.last_index
            self._send(sender, EndAnswer(core.term, message.nonce, last_index))

    def poll(self) -> None:
        """Do what the last outputs of the core ask for. Called whenever they were taken."""
        core = self._replica.core
        leadership = core.leadership
        behind: tuple[NodeId, ...] = ()
        if leadership is not None:
            self._feeder.poll(leadership)
            # Also before this leader serves. What it has applied is committed, and so is everything
            # before the start of its log. Its first batch may wait for exactly the follower that is
            # behind.
            behind = leadership.behind_start
        if behind or self._sender.is_active:
            self._sender.poll(behind, core.term, self._clock.monotonic_s())
        if core.recovering and self._recovery is not None:
            self._recovery.poll(self._clock.monotonic_s())

    async def close(self) -> None:
        self._closed = True
        await self._feeder.close()
        await self._receiver.close()
        if self._marker_removal is not None:
            await asyncio.wait([self._marker_removal])

    def _on_recovered(self) -> None:
        """The replica may vote again as soon as its marker is removed durably. A restart before
        that would recover again."""
        forget = self._executor.run(partial(remove_marker, self._disk, self._directory))
        self._marker_removal = as_future(forget)
        self._marker_removal.add_done_callback(self._marker_removed)

    def _marker_removed(self, done: "asyncio.Future[None]") -> None:
        error = None if done.cancelled() else done.exception()
        if isinstance(error, Exception):
            self._replica.fail(error)
        elif not self._closed:
            self._replica.core.recovered()

    def _send(self, peer: NodeId, message: CatchUpMessage) -> None:
        if not self._closed:
            self._send_bytes(peer, self._replica.group, encode(message))

    def _send_chunk(self, peer: NodeId, chunk: StateChunk) -> float:
        delay_s = self._pacer.reserve(len(chunk.data))
        if delay_s > 0:
            self._loop.call_later(delay_s, partial(self._send, peer, chunk))
        else:
            self._send(peer, chunk)
        return delay_s
