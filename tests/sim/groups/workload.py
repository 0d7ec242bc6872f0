"""Members of consumer groups and workers of queues, whose processes are paused and killed."""

import asyncio
import random
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

from quorumlog.client.groups import joining
from quorumlog.errors import Unavailable
from quorumlog.log.format.batch import Kind
from quorumlog.log.format.records import decode_records
from quorumlog.protocol import job_headers as headers
from quorumlog.protocol.names import dead_letter_topic
from quorumlog.server.groups import queue_state
from sim.clock import SimClock
from sim.coordination.workload import with_clients
from sim.groups.ledgers import GroupLedger, QueueLedger
from sim.history import GroupHistory, Violation
from sim.loop import SimLoop
from sim.machine_faults import FIRST_SEED
from sim.machines import Machines
from sim.process import Process
from sim.rpc import RpcFabric
from sim.swarm import Swarm, rng_for
from sim.trace import Trace
from support.faults.group_programs import (
    CONSUMER_GROUPS,
    COPIERS,
    COPIES,
    COPY_PARTITIONS,
    INPUT_PARTITIONS,
    INPUTS,
    MAX_ATTEMPTS,
    ORDERED,
    QUEUES,
    Program,
    table_of,
)
from support.history.groups import GroupCheck, QueueCheck, check_copies, is_settled, value_at

GROUP_SEEDS: Final = range(6_000_000, 7_000_000)
"""All of these seeds have this workload."""

_SHARE: Final = 0.1
_RECORDS: Final = 36
_TTLS_S: Final = (0.6, 1.0, 1.0, 2.0, 4.0)
_MAX_SKEW_MS: Final = 100
"""Records with a delay count by wall clocks, so a larger skew would only make runs longer."""

_POLL_S: Final = 0.2


def with_groups(drawn: Swarm) -> Swarm:
    """Add groups to the settings of some seeds, in place of most other clients."""
    rng = rng_for(drawn.seed, "groups")
    is_drawn = drawn.seed >= FIRST_SEED and rng.random() < _SHARE
    if drawn.seed not in GROUP_SEEDS and not is_drawn:
        return drawn
    return with_some_groups(drawn, rng)


def with_some_groups(drawn: Swarm, rng: random.Random) -> Swarm:
    groups = rng.sample((*CONSUMER_GROUPS, *QUEUES), rng.choice((1, 1, 1, 2)))
    return with_members(drawn, *(group for group in groups for _ in range(rng.choice((2, 3)))))


def with_members(drawn: Swarm, *groups: str) -> Swarm:
    """Use one process for each of these names of groups."""
    return replace(
        with_clients(drawn),
        groups=groups,
        election_timeout_s=0.3,
        fault_duration_s=max(drawn.fault_duration_s, 5.0),
        fault_interval_s=max(drawn.fault_interval_s, 0.3),
        max_skew_ms=min(drawn.max_skew_ms, _MAX_SKEW_MS),
    )


def _queue_limits(swarm: Swarm) -> dict[str, int]:
    """Half of the seeds have limits of ``queue_state`` that a few records reach."""
    rng = rng_for(swarm.seed, "limits of queues")
    if rng.random() < 0.5:
        return {}
    pending = rng.randint(2, 6)
    return {
        "MAX_PENDING": pending,
        "MAX_UNFINISHED": pending + rng.randint(0, 6),
        "_STEPS": rng.choice((1, 3, 2000)),
        "_READY": rng.choice((1, 2000)),
        "_CACHE_BYTES": rng.choice((0, 1000)),
    }


class _Member(Program):
    """A program in a simulated process."""

    def __init__(self, groups: "Groups", process: Process, name: str) -> None:
        swarm = groups.swarm
        group, rng = name.partition("-")[0], rng_for(swarm.seed, name)
        super().__init__(group, rng, _TTLS_S, swarm.fault_duration_s)
        self._groups = groups
        self._process = process
        self._ledger = groups.ledgers[group]

    def now_s(self) -> float:
        return self._groups.loop.time()

    def report(self, event: str, at_s: float, *fields: Any) -> None:
        if event != "owns":
            self._groups.trace.add(f"{self._process.name}: {event} {fields}")
        self._ledger.report(event, at_s, *fields)

    def got(self, held: Any) -> None:
        self._ledger.got(held)

    async def linger(self) -> None:
        """Sometimes the process is paused or killed, now or during its next calls."""
        rng, groups = self.rng, self._groups
        chance, after_s = 1.0 if self.is_calm else rng.random(), rng.uniform(0, 0.06)
        if chance < 0.05:
            for_s = self.ttl_s * rng.uniform(0.5, 2.0)
            groups.loop.call_outside(after_s, groups.pause, self._process, for_s)
        elif chance < 0.08:
            groups.loop.call_outside(after_s, groups.kill, self._process)
        longest_s = 0.03 if self.is_calm or rng.random() < 0.95 else 2 * self.ttl_s
        await asyncio.sleep(rng.uniform(0, longest_s))


class Groups:
    """The members of ``swarm.groups``, and the producer of their records."""

    def __init__(
        self,
        swarm: Swarm,
        loop: SimLoop,
        fabric: RpcFabric,
        machines: Machines,
        history: Callable[[str, int], GroupHistory],
        trace: Trace,
    ) -> None:
        """``history`` returns that of a topic's partition."""
        self.names = [f"{group}-{number}" for number, group in enumerate(swarm.groups)]
        self.ledgers: dict[str, GroupLedger | QueueLedger] = {}
        self.swarm = swarm
        self.loop = loop
        self.trace = trace
        self._fabric = fabric
        self._machines = machines
        self._history = history
        self._sizes = Counter(swarm.groups)
        self._limits = _queue_limits(swarm)
        self.ends = [0] * INPUT_PARTITIONS
        self._unchecked: dict[tuple[str, int], int] = {}
        """For partitions with outputs or dead letters: the first offset that is checked."""
        self._first_copied: Sequence[int] = ()
        self.records: float = _RECORDS
        """The number of records that the producer appends."""
        self._is_calm = False
        self._started = 0
        self._members: dict[str, _Member] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}

    @property
    def topics(self) -> dict[str, dict[str, Any]]:
        """The topics that every node must know before the members start, with their settings."""
        rng = rng_for(self.swarm.seed, "tables")
        table: dict[str, Any] = {"table": True}
        if rng.random() < 0.6:
            table |= {
                "segment_bytes": -1,
                "min_compaction_lag_ms": rng.choice((0, 300, 2000)),
                "max_compaction_lag_ms": 2000,
                "tombstone_retention_ms": rng.choice((0, 300, 2000)),
            }
        topics = {table_of(group): table for group in self._sizes}
        topics |= {dead_letter_topic(INPUTS, q): {} for q in QUEUES if q in self._sizes}
        if COPIERS in self._sizes:
            topics[COPIES] = {"partitions": COPY_PARTITIONS}
            if self.swarm.era and rng.random() < 0.3:
                # Then a restore may find only the later outputs.
                topics[COPIES]["retention_records"] = 3
        return {**topics, INPUTS: {"partitions": INPUT_PARTITIONS}} if topics else {}

    @contextmanager
    def seeded_modules(self) -> Iterator[None]:
        """Set the limits of queues. Also set request ids, host names and process ids: they are
        stored, so the trace depends on them."""
        rng = rng_for(self.swarm.seed, f"request ids{self.swarm.era}")
        with ExitStack() as stack:
            if self.names:
                for module, name, value in (
                    (uuid, "uuid4", lambda: uuid.UUID(int=rng.getrandbits(128))),
                    (joining, "socket", SimpleNamespace(gethostname=lambda: "host")),
                    (joining, "os", SimpleNamespace(getpid=lambda: 1)),
                ):
                    stack.enter_context(patch.object(module, name, value))
                for name, limit in self._limits.items():
                    stack.enter_context(patch.object(queue_state, name, limit))
            yield

    def counts(self) -> dict[str, int]:
        return dict(sum((each.check.counts for each in self.ledgers.values()), Counter()))

    # -- processes -----------------------------------------------------------------------------

    def open_ledgers(self) -> None:
        for group in self._sizes:
            history = self._history(table_of(group), 0)
            if group in QUEUES:
                check = QueueCheck(group, MAX_ATTEMPTS, group == ORDERED, self.swarm.max_drift)
                self.ledgers[group] = QueueLedger(check, history, self.loop.time)
            else:
                self.ledgers[group] = GroupLedger(GroupCheck(group), history, self.loop.time)

    def start(self) -> None:
        for name in self.names:
            self._start(name)
        if self.names:
            process = Process("feeder")
            self._tasks["feeder"] = self.loop.spawn(process, self._produce(process), "groups")

    def _start(self, name: str) -> None:
        self._started += 1
        process = Process(name)
        unique = f"{name}.{self._started}{self.swarm.era}"
        member = self._members[name] = _Member(self, process, unique)
        member.is_calm = self._is_calm
        self._tasks[name] = self.loop.spawn(process, self._run(process, member), "groups")

    async def _run(self, process: Process, member: _Member) -> None:
        rng, most = member.rng, self.swarm.max_drift
        clock = SimClock(self.loop, offset_s=rng.uniform(0, 1000), drift=rng.uniform(-most, most))
        servers, timeout_s = self._machines.servers, rng.choice((0.5, 2.0, 8.0))
        async with self._fabric.new_client(servers, process, rng, timeout_s, clock) as client:
            await member.run(client)

    def pause(self, process: Process, for_s: float) -> None:
        self.trace.add(f"{process.name} pauses for {for_s:.3f} s")
        process.pause()
        self.loop.call_outside(for_s, self.loop.resume, process)

    def kill(self, process: Process) -> None:
        if process.alive and not self._is_calm:
            self.trace.add(f"{process.name} is killed")
            process.kill()
            self.loop.call_outside(0.1, self._start, process.name)

    async def _produce(self, process: Process) -> None:
        swarm, rng = self.swarm, rng_for(self.swarm.seed, f"feeder{self.swarm.era}")
        async with self._fabric.new_client(self._machines.servers, process, rng, 600.0) as client:
            producer = client.producer(INPUTS, delivery_timeout_s=600.0)
            share = 0.5 if self._limits else 0.1
            total = sum(self.ends) + self.records
            while sum(self.ends) < total:
                partition = rng.randrange(INPUT_PARTITIONS)
                for _ in range(rng.randint(1, 5)):
                    offset = self.ends[partition]
                    self.ends[partition] += 1
                    await producer.submit(
                        value_at(partition, offset),
                        key=rng.choice((None, b"a", b"a", b"b")),
                        headers=self._delay(partition, offset) if rng.random() < share else {},
                        partition=partition,
                    )
                if swarm.era:
                    # Some producers must get their ids while a backup runs.
                    await producer.close()
                    self._check_appended(partition)
                    producer = client.producer(INPUTS, delivery_timeout_s=600.0)
                await asyncio.sleep(rng.uniform(0, 6 * swarm.fault_duration_s / _RECORDS))
            await producer.close()

    def _check_appended(self, partition: int) -> None:
        found, end = len(self._history(INPUTS, partition).records), self.ends[partition]
        if found != end:
            raise Violation(f"{INPUTS}/{partition} has {found} of {end} acknowledged records")

    def _delay(self, partition: int, offset: int) -> dict[str, bytes]:
        if "clock_jump" in self.swarm.faults:
            return {}
        delay_s = (1.0, 0.3, 1.5)[offset % 3]
        least_s = delay_s - (2 * self.swarm.max_skew_ms + 1) / 1000
        for ledger in self.ledgers.values():
            if ledger.name in QUEUES:
                ledger.report("scheduled", self.loop.time(), partition, offset, least_s)
        return headers.deliver_after(delay_s)

    # -- checks --------------------------------------------------------------------------------

    def calm(self) -> None:
        """From now on, the members stay in their groups."""
        self._is_calm = True
        for member in self._members.values():
            member.is_calm = True

    async def finish(self) -> None:
        """Wait until the groups have no lag and are balanced, and check all records.

        Raises:
            Violation, Contradiction
        """
        if not self.names:
            return
        await self._tasks["feeder"]
        process = Process("observer")
        await self.loop.spawn(process, self._wait_until_settled(process), "groups")
        for member in self._members.values():
            member.is_over = True
        await asyncio.wait(self._tasks.values())
        await self.wait_until_delivered()
        for group, ledger in self.ledgers.items():
            if isinstance(ledger, QueueLedger):
                ledger.check.check_end(self.ends, self.dead_letters(group))
            else:
                ledger.check.check_end(self.ends)
        if COPIERS in self.ledgers:
            self.check_copies(self.ends)

    async def wait_until_delivered(self) -> None:
        """Wait until all outputs and dead letters are in their topics."""
        while any(each.has_undelivered for each in self.ledgers.values()):
            await asyncio.sleep(_POLL_S)

    def check_copies(self, ends: Sequence[int]) -> None:
        """Check that the records before ``ends`` have one copy each, and all others have none."""
        copies = (
            self._history(COPIES, each).records[self._unchecked.get((COPIES, each), 0) :]
            for each in range(COPY_PARTITIONS)
        )
        check_copies([list(enumerate(each)) for each in copies], ends, self._first_copied)

    def check_only_later_outputs(self) -> None:
        """Leave the outputs and dead letters so far out of all checks."""
        targets = [(dead_letter_topic(INPUTS, each), 0) for each in QUEUES if each in self.ledgers]
        if COPIERS in self.ledgers:
            targets += [(COPIES, each) for each in range(COPY_PARTITIONS)]
            self._first_copied = self.ledgers[COPIERS].all_positions
        self._unchecked = {each: len(self._history(*each).records) for each in targets}

    async def _wait_until_settled(self, process: Process) -> None:
        rng = rng_for(self.swarm.seed, "observer")
        async with self._fabric.new_client(self._machines.servers, process, rng, 60.0) as client:
            for group, size in self._sizes.items():
                while True:
                    await asyncio.sleep(_POLL_S)
                    if sum(self.ledgers[group].positions.values()) < sum(self.ends):
                        continue
                    try:
                        found = await client.group(group).describe()
                    except Unavailable:
                        continue
                    self.trace.add(f"{group} has {len(found.members)} members, lag {found.lag}")
                    if is_settled(found, size):
                        break

    def dead_letters(self, group: str) -> Iterator[tuple[bytes, int]]:
        target = dead_letter_topic(INPUTS, group), 0
        start = self._unchecked.get(target, 0)
        for batch in self._history(*target).committed:
            if batch.header.kind is Kind.RECORDS and batch.header.base_offset >= start:
                for record in decode_records(batch.header, batch.body):
                    yield record.value, int(record.headers[headers.ATTEMPTS])
