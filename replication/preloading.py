"""Reads from disk what the Raft core will ask its log for, before the core gets a message.

The core calls ``term_at`` and ``truncate``, and cannot wait. Only a message about old batches needs
the disk for these: after a restart, or with a follower that is far behind. Such a message is held
while a thread makes the same look-ups, whose results the log keeps.

Safety does not depend on this module. Raft allows any message to be late or lost, and the log reads
what it has not kept.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from quorumlog._base.runtime.cached_reads import WouldBlock, cached
from quorumlog._base.runtime.scheduler import Work
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import Corrupt, IndexOutOfRange, StorageError, Unavailable
from quorumlog.log.log import Log
from quorumlog.replication.core.follower import first_conflict
from quorumlog.replication.core.messages import AppendRequest, AppendResponse, Message
from quorumlog.replication.core.progress import find_conflict_by_term
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.replica_reads import ReplicaReads
from quorumlog.types import NodeId


class Preloader:
    """The part of a replica that holds one message at a time. Called in the event loop."""

    def __init__(
        self,
        *,
        core: RaftCore,
        log: Log,
        reads: ReplicaReads,
        receive: Callable[[NodeId, Message], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """``receive`` gets the held message after the read, or ``failed`` its error."""
        self._core = core
        self._log = log
        self._reads = reads
        self._receive = receive
        self._failed = failed
        self._reading: asyncio.Task[None] | None = None

    @property
    def is_reading(self) -> bool:
        return self._reading is not None

    def admits(self, sender: NodeId, message: Message, now: float) -> bool:
        """Whether the core can handle ``message`` now. Raises what the log raises.

        During a read, other messages about old batches are dropped, so that none truncates the log
        under the thread. The next heartbeat repeats them.
        """
        core, log = self._core, self._log
        if isinstance(message, AppendRequest):
            is_at_end = message.prev_index == log.last_index and message.prev_term == log.last_term
            if is_at_end and not core.is_only_voter:
                return True
            return self._is_loaded(sender, message, partial(_load_for_request, log, message))
        if not isinstance(message, AppendResponse) or message.success or message.term != core.term:
            return True
        if core.leadership is None:
            return True
        progress = core.leadership.progress_of(sender)
        if progress is None or progress.is_refusal_stale(message.rejected_index):
            return True
        # The leader must not step down because its own disk is slow.
        core.leadership.note_contact(sender, now)
        load = partial(_load_for_refusal, log, message, progress.match_index)
        return self._is_loaded(sender, message, load)

    def stop(self) -> None:
        """Drop the held message."""
        if self._reading is not None:
            self._reading.cancel()

    def _is_loaded(self, sender: NodeId, message: Message, load: Callable[[], None]) -> bool:
        if self._reading is not None:
            return False
        try:
            cached(load)
        except (WouldBlock, IndexOutOfRange, StorageError):
            self._reading = start_task(self._read(sender, message, load))
            return False
        return True

    async def _read(self, sender: NodeId, message: Message, load: Callable[[], None]) -> None:
        try:
            await self._reads.in_thread(load, Work.CATCH_UP)
        except IndexOutOfRange:
            return  # retention has removed the segment meanwhile
        except (Corrupt, Unavailable):
            return  # the sender repeats it, and the batches may be repaired by then
        except Exception as error:
            self._failed(error)
            return
        finally:
            self._reading = None
        self._receive(sender, message)


def load_term(log: Log, index: int) -> None:
    """Afterwards ``log.term_at(index)`` reads nothing. The log need not have that batch."""
    if log.start_index <= index <= log.last_index:
        log.term_at(index)


def _load_for_request(log: Log, request: AppendRequest) -> None:
    """The look-ups of ``catch_up/outdated.py`` and ``core/follower.py``."""
    load_term(log, request.commit_index)
    for batch in request.batches:
        load_term(log, batch.header.index)
    if find_conflict_by_term(log, request.prev_index, request.prev_term) < request.prev_index:
        return  # the core refuses it
    conflict_index = first_conflict(log, request.batches)
    if conflict_index is not None and conflict_index > log.commit_floor:
        log.prepare_truncation(conflict_index)


def _load_for_refusal(log: Log, refusal: AppendResponse, match_index: int) -> None:
    """The look-ups of ``Leadership.handle_response``, and of the probe that follows."""
    find_conflict_by_term(log, refusal.conflict_index, refusal.conflict_term)
    load_term(log, match_index)
