"""Sends a node's questions for copies of batches, and answers those of other nodes."""

import asyncio
import random
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.disk_reads import DiskReads
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work
from quorumlog._base.runtime.tasks import Tasks
from quorumlog.errors import ProtocolError, QuorumlogError, StorageError
from quorumlog.log.holes.patcher import Changing
from quorumlog.replication.catch_up.pacing import CatchUpPacer
from quorumlog.replication.repair.answering import check_batches, read_answer, read_quarantined
from quorumlog.replication.repair.messages import (
    CopyAnswer,
    CopyQuestion,
    decode_copy_message,
    is_copy_message,
)
from quorumlog.replication.replica import Replica
from quorumlog.replication.state_machine import RecordsInLog
from quorumlog.types import NodeId, RaftGroupId

MAX_ANSWERS: Final = 16
"""Answers that a node prepares at the same time. It ignores further questions."""

_ATTEMPTS: Final = 5
_PAUSE_S: Final = 0.02

_log = get_logger(__name__)


class Exchange:
    """The messages of repairs on one node. Called in the event loop."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        replicas: Mapping[RaftGroupId, Replica],
        disk: Disk,
        reads: DiskReads,
        pacer: CatchUpPacer,
        rng: random.Random,
        send: Callable[[NodeId, RaftGroupId, bytes], None],
    ) -> None:
        self._node_id = node_id
        self._replicas = replicas
        self._disk = disk
        self._reads = reads
        self._pacer = pacer
        self._rng = rng
        self._send = send
        self._asked: dict[tuple[NodeId, int], asyncio.Future[CopyAnswer]] = {}
        self._answers = Tasks()
        self._answering = 0

    async def close(self) -> None:
        await self._answers.close()

    def receive(self, sender: NodeId, group: RaftGroupId, payload: memoryview) -> None:
        if not is_copy_message(payload):
            return  # release 0.8 repeats an unanswered question in the form of earlier releases
        try:
            message = decode_copy_message(payload)
        except ProtocolError as error:
            _log.warning("peer_message_refused", group=group, peer=sender, error=str(error))
            return
        if isinstance(message, CopyAnswer):
            asked = self._asked.get((sender, message.nonce))
            if asked is not None and not asked.done():
                asked.set_result(message)
        elif self._answering < MAX_ANSWERS and not self._answers.was_closed:
            self._answering += 1
            self._answers.start(self._answer(sender, group, message), "answer for a repair")

    # -- asking --------------------------------------------------------------------------------

    async def ask(
        self, peer: NodeId, group: RaftGroupId, question: CopyQuestion, timeout_s: float
    ) -> CopyAnswer | None:
        """The answer of ``peer``, or None if there is none in time."""
        nonce = self._rng.getrandbits(64)
        asked = self._asked[peer, nonce] = asyncio.get_running_loop().create_future()
        try:
            self._send(peer, group, replace(question, nonce=nonce).encode())
            await asyncio.wait([asked], timeout=timeout_s)
            return asked.result() if asked.done() else None
        finally:
            del self._asked[peer, nonce]

    # -- answering -----------------------------------------------------------------------------

    async def _answer(self, sender: NodeId, group: RaftGroupId, question: CopyQuestion) -> None:
        try:
            replica = self._replicas.get(group)
            if replica is None or not replica.takes_part:
                return
            if (copy := await self._read(replica, question)) is not None:
                # A reader waits for it. So it is not delayed, but delays the node's catch-ups.
                self._pacer.reserve(len(copy.batches))
                self._send(sender, group, copy.encode())
        finally:
            self._answering -= 1

    async def _read(self, replica: Replica, question: CopyQuestion) -> CopyAnswer | None:
        """None: the replica cannot tell now whether it has the batches."""
        log = replica.log
        # Taken before the read, so that they hold for what is read.
        commit_index, purged_to = replica.core.commit_index, purged_to_of(replica)
        truncations = log.end.truncations
        damage: list[StorageError] = []
        try:
            read = partial(
                read_answer if question.max_bytes else check_batches, log, question, damage.append
            )
            answer = await self._when_settled(read)
            if question.max_bytes and not answer.batches and replica.core.recovering:
                group, node_id = replica.group, self._node_id
                find = partial(read_quarantined, self._disk, log, group, node_id, question)
                if (kept := await self._reads.in_thread(find, Work.CATCH_UP)) is not None:
                    return kept  # what the replica knows of its new log does not hold for it
        except StorageError as error:
            damage.append(error)
            return None
        except (QuorumlogError, Changing, OSError):
            return None
        finally:
            for each in damage:
                replica.reads.report(each)
        if truncations != log.end.truncations or not replica.takes_part:
            return None
        return replace(answer, commit_index=commit_index, purged_to=purged_to)

    async def _when_settled(self, read: Callable[[], CopyAnswer]) -> CopyAnswer:
        """The replica's own repair or its compaction may hold the segment for a moment."""
        for _ in range(_ATTEMPTS - 1):
            with suppress(Changing):
                return await self._reads.in_thread(read, Work.CATCH_UP)
            await asyncio.sleep(_PAUSE_S)
        return await self._reads.in_thread(read, Work.CATCH_UP)


def purged_to_of(replica: Replica) -> int:
    """The log of ``replica`` has no batch of an aborted transaction before this offset."""
    machine = replica.state_machine
    everywhere = machine.purged_to if isinstance(machine, RecordsInLog) else 0
    return max(replica.trimmer.purged_to, everywhere)
