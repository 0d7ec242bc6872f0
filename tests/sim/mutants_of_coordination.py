"""Known bugs of tables, leases, locks and transactions, which the simulator must find."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from quorumlog._shared.tables import commands
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.clock import TableClock
from quorumlog._shared.tables.events import Events
from quorumlog._shared.tables.lock_queue import LockQueue
from quorumlog._shared.tables.replica import TableReplica
from quorumlog._shared.tables.server import TableServer
from quorumlog.api.table_service import TableService
from quorumlog.coordination import leases
from quorumlog.coordination.locks import AsyncHeldLock
from quorumlog.errors import QuorumlogError, RevisionCompacted
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import KnownEpochs
from quorumlog.server.broker.tables import NodeTables
from sim.coordination.workload import with_clients
from sim.executor import ExecutorSpeed
from sim.mutant import Mutant
from sim.mutants_of_keys import without_epoch
from sim.network import LinkQuality
from sim.swarm import Swarm

_WITHIN: Final = 60


def _with(clients: str, *faults: str, stream_break: float = 0.0) -> Callable[[Swarm], Swarm]:
    """Use three nodes with these clients and faults, and little else."""

    def shape(drawn: Swarm) -> Swarm:
        return replace(
            with_clients(drawn, *clients.split()),
            nodes=3,
            moves=False,
            churns=False,
            replaces=False,
            slow_disks=False,
            faults=faults,
            fault_interval_s=0.5,
            fault_duration_s=6.0,
            link=LinkQuality(stream_break=stream_break),
            executor=ExecutorSpeed(),
        )

    return shape


def _wall_clock(now_ms: Any) -> Any:
    def mutant(self: TableClock) -> int:
        """Deadlines count by the wall clock of the leader."""
        return self._clock.wall_ms()

    return mutant


def _token_does_not_grow(token: Any) -> Any:
    """The token is a counter that wraps around."""
    return property(lambda self: self.id % 32 + 1)


def _renewed_in_memory(serve_write: Any) -> Any:
    async def mutant(self: Any, request: pb.WriteRequest, caller: Any) -> pb.WriteResponse:
        """A node that has led the table confirms renewals that it cannot commit."""
        try:
            response = await serve_write(self, request, caller)
        except QuorumlogError:
            if hasattr(self, "has_led") and all(command.renew for command in request.commands):
                return pb.WriteResponse(results=[pb.Result(revision=1) for _ in request.commands])
            raise
        self.has_led = True
        return response

    return mutant


def _leadership_not_confirmed(before_read: Any) -> Any:
    async def mutant(self: TableServer, local: bool = False) -> None:
        """A leader reads without asking whether it has a successor."""
        await (before_read(self, local) if local else self.replica.lead())

    return mutant


def _commit_not_awaited(read_is_committed: Any) -> Any:
    async def mutant(self: TableServer) -> None:
        """A read returns rows that the leader has only appended."""

    return mutant


def _not_undone(undo: Any) -> Any:
    def mutant(self: Changes) -> None:
        """The state keeps rows that another leader replaces."""
        self.state.end = self.start

    return mutant


def _delivered_again(receive: Any) -> Any:
    async def mutant(self: NodeTables, request: pb.DeliverRequest) -> None:
        """A target does not recognize the parts that it has."""
        request.source = 1000 + self._clock.wall_ms() % 1_000_000
        await receive(self, request)

    return mutant


def _delivered_before_commit(append: Any) -> Any:
    def mutant(self: TableReplica, changes: Changes) -> None:
        """The leader sends the parts as soon as it has appended the transaction."""
        append(self, changes)
        while changes.transactions:
            revision = changes.transactions.pop(0)
            self.courier.add(revision, self.state.parts[revision].parts)

    return mutant


def _parts_not_resumed(take_over: Any) -> Any:
    def mutant(self: TableReplica, term: int) -> None:
        """A new leader does not deliver the parts of its predecessor."""
        parts, self.state.parts = self.state.parts, {}
        take_over(self, term)
        self.state.parts = parts

    return mutant


def _request_id_forgotten(begin: Any) -> Any:
    return lambda self, request_id=b"": begin(self)


def _does_nothing(right: Any) -> Any:
    return lambda *arguments: None


def _one_holder_too_many(holders: Any) -> Any:
    def mutant(self: LockQueue) -> int:
        """The comparison with the permits of a semaphore is off by one."""
        count = holders.fget(self)
        return min(count + (count > 1), len(self.leases))

    return property(mutant)


def _fence_deleted_with_key(fencing_token: Any) -> Any:
    return lambda state, key: fencing_token(state, key) if key in state.rows else 0


def _gap_skipped(read: Any) -> Any:
    async def mutant(self: Events, revision: int) -> Any:
        """A watch continues after the changes that compaction has removed."""
        try:
            return await read(self, revision)
        except RevisionCompacted as error:
            return [], error.resume_revision - 1

    return mutant


_REGISTERS: Final = "register register register register"
_LOCKERS: Final = "locker locker locker"
_TELLERS: Final = "teller teller teller"

COORDINATION_MUTANTS: Final = (
    Mutant(
        "expiry by the wall clock",
        TableClock,
        "now_ms",
        _wall_clock,
        _WITHIN,
        shape=_with("tenant tenant", "clock_jump", "transfer"),
    ),
    Mutant(
        "deadline without a margin for drift",
        commands,
        "deadline_ms",
        lambda right: lambda now_ms, ttl_ms: now_ms + ttl_ms + 1,
        _WITHIN,
        shape=_with("tenant tenant", "transfer"),
    ),
    Mutant(
        "token does not grow",
        AsyncHeldLock,
        "token",
        _token_does_not_grow,
        _WITHIN,
        shape=_with(_LOCKERS, "kill"),
    ),
    Mutant(
        "lease kept by a deposed leader",
        TableService,
        "Write",
        _renewed_in_memory,
        _WITHIN,
        shape=_with(_LOCKERS, "isolate", "pause_leader"),
    ),
    Mutant(
        "holder valid for longer than its lease",
        leases,
        "LOST_AFTER",
        lambda right: 1.5,
        _WITHIN,
        shape=_with(_LOCKERS, "isolate"),
    ),
    Mutant(
        "semaphore with one holder too many",
        LockQueue,
        "holders",
        _one_holder_too_many,
        _WITHIN,
        shape=_with("sharer sharer sharer sharer", "kill"),
    ),
    Mutant(
        "fencing token deleted with its key",
        commands,
        "_fencing_token",
        _fence_deleted_with_key,
        _WITHIN,
        shape=_with(f"{_LOCKERS} {_LOCKERS}", "reset"),
    ),
    Mutant(
        "table read without confirming the leadership",
        TableServer,
        "_before_read",
        _leadership_not_confirmed,
        _WITHIN,
        shape=_with(f"{_REGISTERS} {_REGISTERS}", "pause_leader"),
    ),
    Mutant(
        "uncommitted rows are read",
        TableServer,
        "_read_is_committed",
        _commit_not_awaited,
        _WITHIN,
        shape=_with(f"{_REGISTERS} reader", "isolate"),
    ),
    Mutant(
        "rows not undone when the leadership ends",
        Changes,
        "undo",
        _not_undone,
        _WITHIN,
        shape=_with(_REGISTERS, "isolate"),
    ),
    Mutant(
        "request id forgotten",
        Changes,
        "begin",
        _request_id_forgotten,
        _WITHIN,
        shape=_with(_REGISTERS, "reset", stream_break=0.05),
    ),
    Mutant(
        "refused write stored by its late attempt",
        KnownEpochs,
        "attempt",
        without_epoch,
        _WITHIN,
        shape=_with(_REGISTERS, "reset", stream_break=0.15),
        also=Mutant("no refusal kept", TableServer, "_remember_refusal", _does_nothing, 0),
    ),
    Mutant(
        "watch skips compacted changes",
        Events,
        "_read",
        _gap_skipped,
        _WITHIN,
        shape=_with("register register watcher", "reset"),
    ),
    Mutant(
        "part delivered twice",
        NodeTables,
        "receive",
        _delivered_again,
        _WITHIN,
        shape=_with(_TELLERS, "reset", "transfer", stream_break=0.05),
    ),
    Mutant(
        "part delivered before the commit",
        TableReplica,
        "append",
        _delivered_before_commit,
        _WITHIN,
        shape=_with(_TELLERS, "isolate"),
    ),
    Mutant(
        "parts of an earlier leader not delivered",
        TableReplica,
        "_take_over",
        _parts_not_resumed,
        _WITHIN,
        shape=_with(_TELLERS, "kill"),
    ),
)
