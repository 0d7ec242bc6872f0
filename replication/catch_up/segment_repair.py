"""Repairs one damaged segment with the batches of another replica.

The replica is closed during the repair: it answers no requests, and the others form the majority.
It writes the lost batches again. They are the same, because another replica knows that they are
committed, and the last of them has the index and term of the first batch after the damage. So all
batches before it are equal (Raft §5.3, Log Matching). When its group is opened again, the replica
has every batch that it ever acknowledged, its term and its vote, and votes as after any restart.

If such a repair is impossible, nothing is changed, and the replica copies the whole log again
(:mod:`quorumlog.replication.catch_up.resync`). This happens if the last segment or the header of a
segment is corrupt, if no other replica answers, if the batch after the damage is not the committed
one, if the log is compacted, or while its aborted transactions are being purged.
"""

import asyncio
import random
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from threading import Event
from typing import Final

from quorumlog.errors import (
    Closed,
    Corrupt,
    IndexOutOfRange,
    LogFenced,
    ProtocolError,
    StorageError,
)
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Batch, iterate_batches, join_batches
from quorumlog.log.throttle import Stopped
from quorumlog.log.writing.segment_repair import DamagedSegment, SegmentRepair, find_damaged
from quorumlog.ports import Clock, Disk, Executor
from quorumlog.replication.catch_up.feeder import MAX_READ_BYTES
from quorumlog.replication.catch_up.messages import (
    BatchAnswer,
    BatchQuestion,
    RepairMessage,
    decode_repair_message,
    encode_repair_message,
)
from quorumlog.replication.catch_up.pacing import CatchUpPacer
from quorumlog.replication.replica import Replica
from quorumlog.runtime.logger import get_logger
from quorumlog.runtime.scheduler import Work, defer
from quorumlog.types import Buffer, NodeId, RaftGroupId

ANSWER_TIMEOUT_S: Final = 5.0
"""A replica that does not answer within this time is not asked again. The time for sending earlier
answers at the minimum rate is added. All nodes are assumed to have the same rate."""

MAX_ANSWERS: Final = 16
"""Answers that a node prepares at the same time. It ignores further questions."""

_log = get_logger(__name__)


class SegmentRepairer:
    """Requests batches for damaged replicas of a host, and answers such requests of other nodes.
    Called in the event loop."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        replicas: Mapping[RaftGroupId, Replica],
        disk: Disk,
        clock: Clock,
        executor: Executor,
        pacer: CatchUpPacer,
        rng: random.Random,
        send: Callable[[NodeId, RaftGroupId, bytes], None],
    ) -> None:
        self._node_id = node_id
        self._replicas = replicas
        self._disk = disk
        self._clock = clock
        self._executor = executor
        self._pacer = pacer
        self._rng = rng
        self._send_bytes = send
        self._asked: dict[tuple[NodeId, int], asyncio.Future[Buffer]] = {}
        self._answers: set[asyncio.Task[None]] = set()
        self._stop = Event()
        self._closing = asyncio.Event()

    async def close(self) -> None:
        """Stop asking and answering. A repair in progress is abandoned."""
        self._stop.set()
        self._closing.set()
        for asked in self._asked.values():
            if not asked.done():
                asked.set_result(b"")
        if self._answers:
            await asyncio.wait(tuple(self._answers))

    def receive(self, sender: NodeId, group: RaftGroupId, payload: memoryview) -> None:
        try:
            message = decode_repair_message(payload)
        except ProtocolError as error:
            _log.warning("peer_message_refused", group=group, peer=sender, error=str(error))
            return
        if isinstance(message, BatchAnswer):
            asked = self._asked.get((sender, message.nonce))
            if asked is not None and not asked.done():
                asked.set_result(message.batches)
        elif len(self._answers) < MAX_ANSWERS and not self._stop.is_set():
            task = asyncio.create_task(self._answer(sender, group, message))
            self._answers.add(task)
            task.add_done_callback(self._answers.discard)

    # -- the damaged one -----------------------------------------------------------------------

    async def repair(
        self, replica: Replica, directory: str, error: Corrupt, config: LogConfig
    ) -> bool:
        """Repair the segment in the closed log of ``replica`` that ``error`` reports.

        Returns:
            Whether it is repaired. If not, nothing was changed.
        """
        find = partial(find_damaged, self._disk, directory, error.file)
        try:
            damaged = await self._executor.run(find)
        except OSError as failure:
            _log.warning("segment_not_mended", group=replica.group, error=str(failure))
            return False
        if damaged is None:
            return False
        for peer in replica.core.members.all_nodes:
            if peer == self._node_id or self._stop.is_set():
                continue
            try:
                kept = await self._repair_from(peer, replica.group, damaged, config)
            except (ProtocolError, TimeoutError, Stopped, OSError) as failure:
                _log.warning(
                    "segment_not_mended", group=replica.group, peer=peer, error=repr(failure)
                )
                continue
            _log.error(
                "damaged_segment_mended",
                group=replica.group,
                peer=peer,
                first_index=damaged.header.first_index,
                next_index=damaged.next_index,
                kept=kept,
                error=error.damage,
            )
            return True
        return False

    async def _repair_from(
        self, peer: NodeId, group: RaftGroupId, damaged: DamagedSegment, config: LogConfig
    ) -> str | None:
        """Repair the segment with the batches of ``peer``.

        Returns:
            The path where the damaged file is kept, or None.

        Raises:
            ProtocolError, TimeoutError: ``peer`` does not have the batches, or does not answer.
            OSError: a disk error.
            Stopped: this node closes.
        """
        begin = partial(SegmentRepair, self._disk, damaged, config, self._clock, self._stop)
        repair = await self._executor.run(begin)
        try:
            is_all, before = False, 0
            while not is_all:
                question = BatchQuestion(
                    self._rng.getrandbits(64), repair.next_index, damaged.next_index
                )
                answer = await self._ask(peer, group, question, before)
                before = len(answer)
                batches = list(iterate_batches(answer))
                if not batches:
                    raise ProtocolError(f"{peer} has no committed batch {question.first_index}")
                is_all = await self._executor.run(partial(repair.append, batches))
            return await self._executor.run(repair.finish)
        except BaseException:
            await self._executor.run(repair.abandon)
            raise

    async def _ask(
        self, peer: NodeId, group: RaftGroupId, question: BatchQuestion, before: int
    ) -> Buffer:
        """Ask ``peer`` for batches. ``before``: the size of its previous answer, which may delay
        this one."""
        if self._stop.is_set():
            raise Stopped
        asked: asyncio.Future[Buffer] = asyncio.get_running_loop().create_future()
        key = (peer, question.nonce)
        self._asked[key] = asked
        try:
            self._send(peer, group, question)
            others = MAX_ANSWERS * MAX_READ_BYTES
            async with asyncio.timeout(ANSWER_TIMEOUT_S + self._pacer.longest_s(others + before)):
                return await asked
        finally:
            del self._asked[key]

    # -- the others ----------------------------------------------------------------------------

    async def _answer(self, sender: NodeId, group: RaftGroupId, question: BatchQuestion) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._pacer.reserve(MAX_READ_BYTES)):
                await self._closing.wait()
        await defer(Work.CATCH_UP)
        batches = await self._read(group, question)
        if not self._stop.is_set():
            self._send(sender, group, BatchAnswer(question.nonce, join_batches(batches)))

    async def _read(self, group: RaftGroupId, question: BatchQuestion) -> list[Batch]:
        replica = self._replicas.get(group)
        if replica is None or not replica.takes_part:
            return []
        # The batches may have been written by another leader: a committed batch is always the same.
        last_index = min(replica.core.commit_index, question.through_index)
        if not replica.log.start_index <= question.first_index <= last_index:
            return []
        try:
            read = partial(replica.log.committed_slice, question.first_index, MAX_READ_BYTES)
            batches = await replica.reads.run(read, Work.CATCH_UP)
        except (Closed, LogFenced, IndexOutOfRange):
            return []
        except (StorageError, OSError) as error:
            replica.fail(error)
            return []
        # A batch is always read as a whole, even if it is larger. Then the next reads wait longer.
        size_bytes = sum([batch.size_bytes for batch in batches])
        self._pacer.reserve(max(0, size_bytes - MAX_READ_BYTES))
        return [batch for batch in batches if batch.header.next_index - 1 <= last_index]

    def _send(self, peer: NodeId, group: RaftGroupId, message: RepairMessage) -> None:
        self._send_bytes(peer, group, encode_repair_message(message))
