"""Clients of tables, leases, locks and transactions, whose processes are paused and killed."""

import asyncio
import random
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final
from unittest.mock import patch

from quorumlog._shared.tables.replica import TableReplica
from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.types import RaftGroupId
from sim.clock import SimClock
from sim.coordination.clients import (
    ENTRIES,
    FENCED,
    GUARDED,
    MAIN,
    OTHER,
    TRANSFER,
    TTLS_S,
    Evidence,
    Host,
    Steps,
)
from sim.coordination.ledger import OWNER, Ledger
from sim.history import GroupHistory, Violation
from sim.loop import SimLoop
from sim.machine_faults import FIRST_SEED
from sim.machines import Machines
from sim.process import Process
from sim.rpc import RpcFabric
from sim.swarm import Swarm, rng_for
from sim.trace import Trace
from support.history.tables import REGISTERS, check_fenced, check_table

COORDINATION_SEEDS: Final = range(5_000_000, 6_000_000)
"""All of these seeds have this workload."""

_SHARE: Final = 0.1
_GROUPS: Final = (
    ("register", "register", "register", "reader"),
    ("register", "watcher", "tenant", "reader"),
    ("locker", "locker", "locker", "sharer"),
    ("sharer", "sharer", "sharer", "tenant"),
    ("teller", "teller"),
)
"""Clients that need each other to find anything. Each name is a method of :class:`Steps`."""

_STEPS: Final = 60
"""The limit of each process, because some faults last for minutes."""

_EXPIRY_S: Final = max(TTLS_S) * 1.1 / 0.9 + 1.0
"""Everything expires within this time with a leader: the longest time to live with its margin, on
the slowest clock, and one second for the change of a leader."""

_POLL_S: Final = 0.05


def with_coordination(drawn: Swarm) -> Swarm:
    """Add the clients to the settings of some seeds, in place of most others."""
    rng = rng_for(drawn.seed, "coordination")
    is_drawn = drawn.seed >= FIRST_SEED and rng.random() < _SHARE
    if drawn.seed not in COORDINATION_SEEDS and not is_drawn:
        return drawn
    return with_some_clients(drawn, rng)


def with_some_clients(drawn: Swarm, rng: random.Random) -> Swarm:
    groups = rng.sample(_GROUPS, rng.choice((1, 2, 2, 3)))
    return with_clients(drawn, *(kind for group in groups for kind in group))


def with_clients(drawn: Swarm, *kinds: str) -> Swarm:
    """Use these clients. The faults last long enough for leases to expire."""
    return replace(
        drawn,
        coordination=kinds,
        fault_duration_s=max(drawn.fault_duration_s, 4.0),
        partitions=1,
        producers=1,
        records_per_producer=10,
        consumers=1,
        surveyors=0,
        holders=0,
        keyed=0,
        recreates_topic=False,
    )


class Coordination:
    """The clients of ``swarm.coordination``. Each is a process with a clock of its own."""

    def __init__(
        self,
        swarm: Swarm,
        loop: SimLoop,
        fabric: RpcFabric,
        machines: Machines,
        history: Callable[[str], GroupHistory],
        trace: Trace,
    ) -> None:
        """``history`` returns that of a topic's only partition."""
        self.names = [f"{kind}-{number}" for number, kind in enumerate(swarm.coordination)]
        self.evidence = Evidence({}, {})
        self.steps = _STEPS
        self._swarm = swarm
        self._loop = loop
        self._fabric = fabric
        self._machines = machines
        self._history = history
        self._trace = trace
        self._is_over = False
        self._started = 0
        self._tasks: dict[str, asyncio.Task[None]] = {}

    @property
    def topics(self) -> dict[str, dict[str, Any]]:
        """The topics that every node must know before the clients start, with their settings."""
        rng = rng_for(self._swarm.seed, "tables")
        table: dict[str, Any] = {"table": True}
        if rng.random() < 0.6:
            table |= {
                "segment_bytes": -1,
                "min_compaction_lag_ms": rng.choice((0, 0, 300)),
                "max_compaction_lag_ms": rng.choice((300, 1000)),
                "tombstone_retention_ms": rng.choice((0, 0, 300)),
            }
        return {MAIN: table, OTHER: table, ENTRIES: {}, FENCED: {}} if self.names else {}

    @contextmanager
    def seeded_request_ids(self) -> Iterator[None]:
        """Request ids are stored, so the checksums in the trace depend on them."""
        rng = rng_for(self._swarm.seed, f"request ids{self._swarm.era}")
        seeded = (lambda: uuid.UUID(int=rng.getrandbits(128))) if self.names else uuid.uuid4
        with patch.object(uuid, "uuid4", seeded):
            yield

    def counts(self) -> dict[str, int]:
        evidence = self.evidence
        return {
            "table operations": len(evidence.operations),
            "locks acquired": sum(each.count for each in evidence.locks.values()),
            "expirations": sum(each.expirations for each in evidence.ledgers.values()),
            **evidence.counts,
        }

    # -- clients -------------------------------------------------------------------------------

    def open_ledgers(self) -> None:
        if not self.names:
            return
        self.evidence = Evidence(
            {name: Ledger(name, self._history(name), self._loop.time) for name in (MAIN, OTHER)},
            {name: self._history(name) for name in (ENTRIES, FENCED)},
        )
        for history in self.evidence.topics.values():
            history.on_commit = self._part_committed

    def start(self) -> None:
        for name in self.names:
            self._start(name)

    def _part_committed(self, batch: Batch) -> None:
        if batch.header.kind is Kind.RECORDS:
            self.evidence.check_parts(is_complete=False)

    def _start(self, name: str) -> None:
        self._started += 1
        process = Process(name)
        work = self._work(process, f"{name}.{self._started}{self._swarm.era}")
        self._tasks[name] = self._loop.spawn(process, work, "coordination")

    async def _work(self, process: Process, name: str) -> None:
        swarm, rng = self._swarm, rng_for(self._swarm.seed, name)
        drift = rng.uniform(-swarm.max_drift, swarm.max_drift)
        clock = SimClock(self._loop, offset_s=rng.uniform(0, 1000), drift=drift)
        host = Host(
            name, rng, drift, lambda for_s: self._pause(process, for_s), lambda: self._kill(process)
        )
        timeout_s = rng.choice((0.5, 2.0, 8.0))
        servers = self._machines.servers
        async with self._fabric.new_client(servers, process, rng, timeout_s, clock) as client:
            step = getattr(Steps(host, client, self.evidence), name.partition("-")[0])
            for _ in range(self.steps):
                if self._is_over:
                    return
                self._pause_perhaps(process, rng)
                try:
                    await step()
                except InvalidArgument:
                    raise
                except QuorumlogError as error:
                    self._trace.add(f"{name}: {error}")
                await asyncio.sleep(rng.uniform(0, swarm.fault_duration_s / 25))

    def _pause_perhaps(self, process: Process, rng: random.Random) -> None:
        """Pause the process somewhere in its next calls."""
        if rng.random() < 0.03:
            self._loop.call_outside(rng.uniform(0, 0.05), self._pause, process, rng.uniform(0, 1))

    def _pause(self, process: Process, for_s: float) -> None:
        self._trace.add(f"{process.name} pauses for {for_s:.3f} s")
        process.pause()
        self._loop.call_outside(for_s, self._loop.resume, process)

    def _kill(self, process: Process) -> None:
        self._trace.add(f"{process.name} is killed")
        process.kill()
        self._loop.call_outside(0.1, self._start, process.name)

    # -- checks --------------------------------------------------------------------------------

    async def finish(self) -> None:
        """Wait for all clients, expirations and deliveries, and check what was committed.

        Raises:
            Violation, Contradiction
        """
        if not self.names:
            return
        self._is_over = True
        while not all(task.done() for task in self._tasks.values()):
            await asyncio.sleep(_POLL_S)
        evidence = self.evidence
        for ledger in evidence.ledgers.values():
            await self._wait_until_expired(ledger)
        while any(ledger.has_pending_parts for ledger in evidence.ledgers.values()):
            await asyncio.sleep(_POLL_S)
        evidence.check_parts(is_complete=True)
        main, other = evidence.ledgers[MAIN].changes, evidence.ledgers[OTHER].changes
        check_table(evidence.operations, (each for each in main if each.key.startswith(REGISTERS)))
        check_fenced(OWNER, (each.value for each in main if each.key == OWNER))
        check_fenced(GUARDED, (each.value for each in other if each.key == GUARDED))
        records = evidence.topics[FENCED].records
        check_fenced(FENCED, (each for each in records if not each.startswith(TRANSFER)))

    async def _wait_until_expired(self, ledger: Ledger) -> None:
        led_s = 0.0
        while ledger.expiring:
            await asyncio.sleep(_POLL_S)
            if any(table and table.log.term for table in self._replicas(ledger).values()):
                led_s += _POLL_S
            if led_s > _EXPIRY_S:
                raise Violation(f"{ledger.name}: {ledger.expiring} did not expire in {led_s:.1f} s")

    async def check_replicas(self) -> None:
        """Wait until each replica has loaded its table, and compare its state with the log."""
        for ledger in self.evidence.ledgers.values():
            while not all(
                table is not None and table.state.end == ledger.history.end_offset
                for table in self._replicas(ledger).values()
            ):
                await asyncio.sleep(_POLL_S)
            for node, table in self._replicas(ledger).items():
                ledger.check_state(node, table.state)

    def _replicas(self, ledger: Ledger) -> dict[str, TableReplica | None]:
        """By node. None: the node has a replica, but has not opened the table."""
        group = RaftGroupId(ledger.history.group)
        found: dict[str, TableReplica | None] = {}
        for node in self._machines.members:
            if node.ready and (replica := node.host.replicas.get(group)) is not None:
                log, server, _ = node.broker.tables._open.get(group, (None, None, None))
                found[node.node_id] = server.replica if log and log.replica is replica else None
        return found
