"""Known bugs of consumer groups and queues, which the simulator must find."""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Final
from unittest.mock import patch

from quorumlog._shared.tables.replica import TableReplica
from quorumlog.client.groups.member import Member
from quorumlog.coordination.transactions import TransactionBuilder
from quorumlog.protocol import group_keys as keys
from quorumlog.server.groups import assignor, dead_letters, reading
from quorumlog.server.groups.delayed import Delayed
from quorumlog.server.groups.queue_server import QueueServer
from quorumlog.server.groups.queue_state import Lane, QueueState
from quorumlog.server.groups.stores.store import Write
from sim.executor import ExecutorSpeed
from sim.groups.workload import with_members
from sim.mutant import Mutant
from sim.network import LinkQuality
from sim.swarm import Swarm
from support.faults.group_programs import COPIERS, ORDERED, READERS, WORKERS

_WITHIN: Final = 60


def _with(group: str, *faults: str, stream_break: float = 0.0) -> Callable[[Swarm], Swarm]:
    """Use three nodes with three members of this group and these faults, and little else."""

    def shape(drawn: Swarm) -> Swarm:
        return replace(
            with_members(drawn, group, group, group),
            nodes=3,
            moves=False,
            churns=False,
            replaces=False,
            slow_disks=False,
            faults=faults or ("transfer",),
            fault_interval_s=0.5,
            fault_duration_s=6.0,
            max_skew_ms=0,
            link=LinkQuality(stream_break=stream_break),
            executor=ExecutorSpeed(),
        )

    return shape


# -- consumer groups -----------------------------------------------------------------------------


def _unconditional(condition: Any) -> Any:
    return lambda self, *arguments: self


def _loss_not_noticed(leave: Any) -> Any:
    def mutant(self: Member[Any], reason: str, lease: Any = None) -> None:
        """A member continues until it reads again, so it also commits after a pause."""
        if lease is None or "renewal" not in reason:
            leave(self, reason, lease)

    return mutant


def _not_released_first(needed_writes: Any) -> Any:
    def mutant(*arguments: Any) -> Iterator[Write]:
        """The leader takes a partition away instead of asking for it."""
        for write in needed_writes(*arguments):
            owns = write.key.replace(f"/{keys.GIVES}/", f"/{keys.OWNS}/")
            yield write if owns == write.key else Write(owns, None)

    return mutant


def _never_recalled(needed_writes: Any) -> Any:
    return lambda *arguments: (
        write for write in needed_writes(*arguments) if f"/{keys.GIVES}/" not in write.key
    )


def _returned_is_processed(automatic: Any) -> Any:
    def mutant(self: Member[Any], partitions: Any) -> Any:
        """Automatic commits include the records that the program is still processing."""
        self.mark_processed()
        return automatic(self, partitions)

    return mutant


def _outputs_first(try_commit: Any) -> Any:
    async def mutant(
        self: Any, lease: Any, positions: Any, released: Any, outputs: Any, beside: Any
    ) -> Any:
        """Outputs and positions are two transactions."""
        if outputs is not None:
            await try_commit(self, lease, {}, (), outputs, None)
        return await try_commit(self, lease, positions, released, None, beside)

    return mutant


def _not_rewound(rewind: Any) -> Any:
    def mutant(self: Member[Any]) -> None:
        """The member continues after the records of an aborted transaction."""
        self.known_generation = self.generation

    return mutant


# -- queues --------------------------------------------------------------------------------------


def _answered_before_commit(committed: Any) -> Any:
    async def mutant(self: TableReplica) -> None:
        task = asyncio.current_task()
        if task is None or "/Receive" not in task.get_name():
            await committed(self)

    return mutant


def _survives_the_leadership(current: Any) -> Any:
    def mutant(self: QueueServer, topic: str) -> Any:
        """A node that leads again uses the state of its earlier term."""
        if (queue := self._open.get(topic)) is not None:
            queue.stamp = self._replica.courier, *queue.stamp[1:]
        return current(self, topic)

    return mutant


def _closed_only_at_the_end(close_all: Any) -> Any:
    return lambda self: close_all(self) if self._tasks is None else None


def _no_receipt(receipt: Any) -> Any:
    return lambda self, lease: 0


def _lost_attempts_not_limited(release: Any) -> Any:
    def mutant(self: QueueState, record: Any, due_ms: int, reason: str, flags: int = 0) -> None:
        with patch.object(self, "_max_attempts", self._max_attempts + bool(flags)):
            release(self, record, due_ms, reason, flags)

    return mutant


def _delay_ignored(release: Any) -> Any:
    return lambda self, record, due_ms, *rest: release(self, record, 0, *rest)


def _order_forgotten(add_lane: Any) -> Any:
    def mutant(self: QueueState, state: Any, source: Any) -> Any:
        """A new leader does not restore which records wait for their key."""
        with patch.object(self, "_ordered", False):
            yield from add_lane(self, state, source)

    return mutant


def _delayed_replaced(add: Any) -> Any:
    def mutant(self: Delayed, chunk: int, *states: Any) -> None:
        """A chunk keeps only the records that were delayed last."""
        self.chunks.pop(chunk, None)
        add(self, chunk, *states)

    return mutant


def _never_taken_back(take_back: Any) -> Any:
    return lambda self, state, changes: None


def _dead_letter_dropped(write_parts: Any) -> Any:
    def mutant(changes: Any, parts: Any) -> None:
        """Only the first of the dead letters that move together is appended."""
        for part in parts:
            del part.records[1:]
        write_parts(changes, parts)

    return mutant


def _mutant(name: str, target: Any, attribute: str, make: Any, shape: Any, **more: Any) -> Mutant:
    return Mutant(name, target, attribute, make, _WITHIN, shape=shape, **more)


GROUP_MUTANTS: Final = (
    _mutant(
        "commit without epoch and lease",
        TransactionBuilder,
        "if_revision",
        _unconditional,
        _with(READERS, "pause", "partition"),
        also=Mutant(
            "no lease",
            TransactionBuilder,
            "if_held",
            _unconditional,
            0,
            also=Mutant("loss not noticed", Member, "leave", _loss_not_noticed, 0),
        ),
    ),
    _mutant(
        "partition assigned before its release",
        assignor,
        "needed_writes",
        _not_released_first,
        _with(READERS),
    ),
    _mutant("group not balanced", assignor, "needed_writes", _never_recalled, _with(READERS)),
    _mutant(
        "commit of records that are not processed",
        Member,
        "_automatic",
        _returned_is_processed,
        _with(READERS),
    ),
    _mutant(
        "outputs and positions in two transactions",
        Member,
        "_try",
        _outputs_first,
        _with(COPIERS, "kill"),
    ),
    _mutant("inputs skipped after an abort", Member, "rewind", _not_rewound, _with(COPIERS)),
    _mutant(
        "delivery answered before its commit",
        TableReplica,
        "committed",
        _answered_before_commit,
        _with(WORKERS, "isolate"),
    ),
    _mutant(
        "state of a queue survives a change of the leader",
        QueueServer,
        "_current",
        _survives_the_leadership,
        _with(WORKERS, "transfer", "isolate"),
        also=Mutant("not closed", QueueServer, "_close_all", _closed_only_at_the_end, 0),
    ),
    _mutant(
        "repeated Receive gets new records",
        QueueServer,
        "_receipt",
        _no_receipt,
        _with(WORKERS, "reset", stream_break=0.05),
    ),
    _mutant(
        "attempts of lost workers not limited",
        QueueState,
        "release",
        _lost_attempts_not_limited,
        _with(WORKERS, "kill"),
    ),
    _mutant("delay of a release ignored", QueueState, "release", _delay_ignored, _with(WORKERS)),
    _mutant(
        "delay of a record ignored",
        reading,
        "_schedule",
        lambda schedule: lambda *arguments: None,
        _with(WORKERS),
    ),
    _mutant(
        "order of keys lost with the leader",
        QueueState,
        "add_lane",
        _order_forgotten,
        _with(ORDERED, "transfer", "kill"),
    ),
    _mutant("delayed record lost", Delayed, "add", _delayed_replaced, _with(WORKERS)),
    _mutant(
        "delayed record forgotten behind its key",
        Delayed,
        "unblock",
        lambda unblock: lambda self, offset: None,
        _with(ORDERED, "reset"),
    ),
    _mutant(
        "delayed record passes its key",
        Lane,
        "waits_for_key",
        lambda waits_for_key: lambda self, chunk, state: False,
        _with(ORDERED),
    ),
    _mutant(
        "records of a lost worker not taken back",
        QueueServer,
        "_take_back",
        _never_taken_back,
        _with(WORKERS),
    ),
    _mutant(
        "dead letter lost",
        dead_letters,
        "write_parts",
        _dead_letter_dropped,
        _with(WORKERS, "kill"),
    ),
)
