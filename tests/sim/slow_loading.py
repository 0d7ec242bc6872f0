"""Tables and key indexes that take seconds to load, although the simulator has little data.

The invariant: a replica whose load has not ended takes the leadership only from a leader that is
loading too. It may win an election, which the liveness of a run checks.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

from quorumlog.errors import QuorumlogError
from quorumlog.replication.core.messages import TimeoutNow
from quorumlog.replication.core.role import Role
from quorumlog.replication.replica import Replica
from quorumlog.server.node.core import NodeCore
from sim.history import Violation
from sim.swarm import Swarm, rng_for

LOADING_SEEDS: Final = range(36_000_000, 37_000_000)
"""All of these load slowly."""
_FIRST_SEED: Final = 100_000_000
"""From here on, a third of the seeds do. Earlier ones keep the runs that tests rely on."""

_POLL_S: Final = 0.05


def with_slow_loading(swarm: Swarm) -> Swarm:
    rng = rng_for(swarm.seed, "loading")
    is_drawn = swarm.seed >= _FIRST_SEED and rng.random() < 1 / 3
    if not is_drawn and swarm.seed not in LOADING_SEEDS:
        return swarm
    return replace(swarm, loading_s=rng.choice((0.5, 3.0)))


class SlowLoading:
    """Of one node. Each state reads nothing in the first ``loading_s`` after it is opened. While
    ``error`` is set, the reads fail."""

    def __init__(self, loading_s: float, small_backlog: int) -> None:
        self.loading_s = loading_s
        self.error: QuorumlogError | None = None
        self._small = small_backlog

    def attach(self, core: NodeCore) -> None:
        tables, indexes = core.broker.tables, core.controller._key_indexes
        start_server, open_index = tables._start_server, indexes._open

        def start_slow_server(name, partition, tasks):
            server = start_server(name, partition, tasks)
            table = server.replica
            table.log.read = self._delayed(
                partition.replica, table.log.read, lambda: table.state.end, lambda: False
            )
            return server

        async def open_slow_index(group, replica):
            await open_index(group, replica)
            if (index := indexes.indexes.get(group)) is not None:
                index._add_applied = self._delayed(
                    replica,
                    index._add_applied,
                    lambda: replica.log.end_offset - index.missing_records,
                    lambda: index.is_closing,
                )

        tables._start_server, indexes._open = start_slow_server, open_slow_index

    def _delayed(
        self,
        replica: Replica,
        load: Callable[..., Awaitable[object]],
        loaded_to: Callable[[], int],
        is_closing: Callable[[], bool],
    ) -> Callable[..., Awaitable[object]]:
        if not self.loading_s:
            return load
        loop = asyncio.get_running_loop()
        opened_s, receive = loop.time(), replica.receive
        first_loaded, first_end = loaded_to(), replica.high_watermark.value
        held_at: int | None = None

        def is_held() -> bool:
            return loop.time() < opened_s + self.loading_s and not is_closing()

        async def load_late(*arguments):
            nonlocal held_at
            # A replica that was ready, because it was empty, may lag for a round.
            lag = replica.high_watermark.value - loaded_to()
            # Retention can delete all that a state lacked at first, which ends a round.
            is_done_by_retention = loaded_to() > first_loaded and loaded_to() >= first_end
            if lag > self._small and not replica.readiness.keeps_up and not is_done_by_retention:
                held_at = loaded_to()
            while is_held():
                await asyncio.sleep(_POLL_S)
            if self.error is not None:
                raise self.error
            return await load(*arguments)

        def receive_checked(sender, message):
            must_decline = (
                isinstance(message, TimeoutNow)
                and replica.core.role is Role.FOLLOWER
                and is_held()
                and held_at == loaded_to()
                and not replica.is_loading_on(sender)
            )
            receive(sender, message)
            if must_decline and replica.core.role is not Role.FOLLOWER:
                # Not raised here, because the replica would handle it as its own error.
                loop.call_soon(_violated, replica, sender, held_at)

        replica.receive = receive_checked
        return load_late


def _violated(replica: Replica, leader: str, loaded_to: int) -> None:
    raise Violation(
        f"a replica of group {replica.group} takes over from {leader}, which is ready, with "
        f"{loaded_to} of {replica.high_watermark.value} offsets loaded"
    )
