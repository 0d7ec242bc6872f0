"""A member of a simulated Raft group: a core with a slow disk that can crash.

It does exactly what the contract of ``Ready`` requires. There is one save of term and vote at a
time, and one flush. A flush begins when nothing has to be saved, and writes the batches that are in
the log at a later time. Messages that rely on a save or flush are sent after it, and then the core
is informed.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass

from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.hard_state import HardState
from quorumlog.replication.core.config import RaftConfig
from quorumlog.replication.core.log_port import Rng
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import Message
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.core.ready import Ready
from quorumlog.types import Index, NodeId, Term
from sim.raft.memory_log import MemoryLog


def has_ready(core: RaftCore) -> bool:
    """Whether ``take_ready`` would return anything, even only a new commit index."""
    return core.has_outputs or core.outbox.taken_commit_index != core.commit_index


@dataclass(slots=True)
class Save:
    hard_state: HardState
    messages: list[tuple[NodeId, Message]]


@dataclass(slots=True)
class Flush:
    messages: list[tuple[NodeId, Message]]
    batches: list[Batch] | None = None
    """The batches that the flush writes. None: it has not read the log yet."""
    changes: int = 0


class RaftMember:
    """``send`` is called with every message, and ``observe`` with every ``Ready``."""

    def __init__(
        self,
        node_id: NodeId,
        members: Members,
        config: RaftConfig,
        rng: Rng,
        send: Callable[[NodeId, NodeId, Message], None],
        observe: Callable[["RaftMember", Ready], None],
        now: float = 0.0,
        batches: list[Batch] | None = None,
        hard_state: HardState | None = None,
    ) -> None:
        self.node_id = node_id
        self.hard_state = hard_state or HardState()
        """The term and vote on the disk."""
        self.durable: list[Batch] = list(batches or [])
        """The batches on the disk."""
        self.recovering = False
        self.former_end: tuple[Term, Index] | None = None
        """This and ``recovering`` are on the disk, like the marker of a real replica."""
        self._lost_logs: list[list[Batch]] = []
        self.alive = True
        self.incarnation = 0
        self.save: Save | None = None
        self.flush: Flush | None = None
        self._members = members
        self._config = config
        self._rng = rng
        self._send = send
        self._observe = observe
        self._start(now)
        self.core._promised_until = float("-inf")  # as if it had started long ago

    def _start(self, now: float) -> None:
        self.log = MemoryLog(self.durable)
        self._flushed_changes = self.log.changes
        self._unsaved: HardState | None = None
        self._waiting_for_save: list[tuple[NodeId, Message]] = []
        self._waiting: list[tuple[NodeId, Message]] = []
        self.save = None
        self.flush = None
        self.core = RaftCore(
            node_id=self.node_id,
            config=self._config,
            log=self.log,
            hard_state=self.hard_state,
            members=self._members,
            rng=self._rng,
            now=now,
            config_entries=[
                (batch.header.index, Members.decode(batch.body))
                for batch in self.durable
                if batch.header.kind is Kind.CONFIG
            ],
            recovering=self.recovering,
            former_end=self.former_end,
        )

    @property
    def is_saving(self) -> bool:
        return self._unsaved is not None or self.save is not None

    @property
    def should_save(self) -> bool:
        return self._unsaved is not None and self.save is None

    @property
    def should_flush(self) -> bool:
        is_dirty = self.log.changes != self._flushed_changes
        return is_dirty and self.flush is None and not self.is_saving

    def drain(self) -> None:
        """Process the output of the core, and send the messages that need no save or flush."""
        while has_ready(self.core):
            ready = self.core.take_ready()
            self._observe(self, ready)
            for peer, message in ready.messages:
                self._send(self.node_id, peer, message)
            if ready.hard_state is not None:
                self._unsaved = ready.hard_state
            self._waiting_for_save += ready.hard_state_messages
            self._waiting += ready.durable_messages
        if self.is_saving:
            return
        waiting, self._waiting_for_save = self._waiting_for_save, []
        self._send_all(waiting)
        if self.flush is None and not self.should_flush:
            waiting, self._waiting = self._waiting, []
            self._send_all(waiting)

    def begin_save(self) -> None:
        if self._unsaved is None:
            raise AssertionError("there is nothing to save")
        self.save = Save(self._unsaved, self._waiting_for_save)
        self._unsaved, self._waiting_for_save = None, []

    def end_save(self, now: float) -> None:
        if self.save is None:
            raise AssertionError("no save is in progress")
        save, self.save = self.save, None
        self.hard_state = save.hard_state
        self._send_all(save.messages)
        self.core.hard_state_saved(now)

    def begin_flush(self) -> None:
        self.flush = Flush(self._waiting)
        self._waiting = []

    def write_flush(self) -> None:
        """Let the flush write the present batches."""
        if self.flush is None:
            raise AssertionError("no flush is in progress")
        self.flush.batches = list(self.log.batches)
        self.flush.changes = self.log.changes

    def end_flush(self, now: float) -> None:
        flush = self.flush
        if flush is None or flush.batches is None:
            raise AssertionError("the flush has written nothing")
        self.flush = None
        self.durable = flush.batches
        self._flushed_changes = flush.changes
        self._send_all(flush.messages)
        if flush.batches:
            last = flush.batches[-1].header
            self.core.persisted(last.index, last.term, now)

    def flush_now(self, now: float) -> None:
        """Complete all saves and flushes."""
        while True:
            self.drain()
            if self.should_save:
                self.begin_save()
                self.end_save(now)
            elif self.should_flush:
                self.begin_flush()
                self.write_flush()
                self.end_flush(now)
            elif not has_ready(self.core):
                return

    def crash(self, rng: random.Random) -> None:
        """End the process. Only a part of a running save or flush may be on the disk."""
        self.alive = False
        self.incarnation += 1
        if self.save is not None and rng.random() < 0.5:
            self.hard_state = self.save.hard_state
        flush = self.flush
        if flush is not None and flush.batches is not None and rng.random() < 0.7:
            self.durable = self._partly_flushed(flush.batches, rng)
        self.save = None
        self.flush = None
        self._waiting = []

    def _partly_flushed(self, target: list[Batch], rng: random.Random) -> list[Batch]:
        common = 0
        for mine, new in zip(self.durable, target, strict=False):
            if mine is not new:
                break
            common += 1
        return target[: rng.randint(common, len(target))]

    @property
    def durable_end(self) -> tuple[Term, Index]:
        """The term and index of the last batch on the disk."""
        last_term = self.durable[-1].header.term if self.durable else Term(0)
        return last_term, Index(len(self.durable))

    @property
    def durable_hard_state(self) -> HardState:
        """The term and vote after a restart. A flush may have overtaken the save of a term."""
        last_term, _ = self.durable_end
        return HardState(last_term) if last_term > self.hard_state.term else self.hard_state

    def lose_log(self, end: tuple[Term, Index] | None) -> None:
        """Remove the log of a crashed member, which keeps its term and vote.

        ``end`` is what the member knows: ``durable_end``, an upper bound, or nothing.
        """
        if end is not None and self.recovering:
            end = None if self.former_end is None else max(end, self.former_end)
        self.hard_state = self.durable_hard_state
        self.recovering, self.former_end = True, end
        self._lost_logs.append(self.durable)
        self.durable = []

    def end_recovery(self) -> None:
        self.recovering, self.former_end = False, None
        self.core.recovered()

    def restart(self, now: float) -> None:
        self.alive = True
        self._start(now)

    def _send_all(self, messages: list[tuple[NodeId, Message]]) -> None:
        for peer, message in messages:
            self._send(self.node_id, peer, message)

    def has_durably(self, batch: Batch) -> bool:
        return _contains(self.durable, batch)

    def has_stored(self, batch: Batch) -> bool:
        """Whether ``batch`` is on the disk, or was in a log that is lost."""
        return any(_contains(log, batch) for log in (self.durable, *self._lost_logs))


def _contains(log: list[Batch], batch: Batch) -> bool:
    at = batch.header.index - 1
    return at < len(log) and log[at].head == batch.head
