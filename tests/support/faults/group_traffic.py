"""Members of groups and workers of queues in real processes, and the checks of their history.

Run as a module, this is one such process. It writes its events to stdout, one JSON list in each
line. SIGUSR1 tells it that the faults have ended, and SIGTERM stops it.
"""

import asyncio
import json
import operator
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from quorumlog import AsyncClient
from quorumlog.errors import Unavailable, UnknownGroup
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.table_limits import ALL_TRANSACTIONS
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
from support.history.groups import (
    GroupCheck,
    Place,
    QueueCheck,
    check_copies,
    is_settled,
    places_before,
    states_by_place,
    value_at,
)
from support.history.tables import Contradiction

TTL_S: Final = 1.0
GROUPS: Final = (*CONSUMER_GROUPS, *QUEUES)

_PARTITIONS: Final = range(INPUT_PARTITIONS)
_STAY_S: Final = 20.0
_SETTLE_S: Final = 90.0
_TESTS: Final = Path(__file__).parents[2]


class _Member(Program):
    def now_s(self) -> float:
        return time.monotonic()

    def report(self, event: str, at_s: float, *fields: Any) -> None:
        # Without a buffer, so that SIGKILL loses no event.
        os.write(1, json.dumps([at_s, self.group, event, *fields]).encode() + b"\n")

    async def linger(self) -> None:
        await asyncio.sleep(self.rng.uniform(0, 0.03))


async def _main(seed: str, groups: str, *servers: str) -> None:
    """Be a member of each of the groups, whose names are separated by commas."""
    members = [
        _Member(each, random.Random(seed + each), [TTL_S], _STAY_S) for each in groups.split(",")
    ]
    loop = asyncio.get_running_loop()

    def tell(name: str) -> None:
        for member in members:
            setattr(member, name, True)

    def fail(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        loop.default_exception_handler(context)
        os._exit(1)

    loop.set_exception_handler(fail)
    loop.add_signal_handler(signal.SIGUSR1, tell, "is_calm")
    loop.add_signal_handler(signal.SIGTERM, tell, "is_over")
    members[0].report("started", time.monotonic())
    async with AsyncClient(*servers, request_timeout_s=2.0) as client:
        await asyncio.gather(*(member.run(client) for member in members))


@dataclass(frozen=True, slots=True)
class _Process:
    popen: "subprocess.Popen[bytes]"
    events: Path

    def check_status(self, expected: int | None) -> None:
        assert self.popen.poll() == expected, self.events.with_suffix(".log").read_text()[-4000:]


class GroupTraffic:
    """Appends records while ``size`` processes read, copy and work on them.

    The processes share ``time.monotonic``, as all processes of a Linux machine do.
    """

    def __init__(
        self,
        servers: Sequence[str],
        directory: Path,
        rng: random.Random,
        size: int,
        groups: Sequence[str],
    ) -> None:
        """``groups`` must include that of the copiers."""
        self.ends = [0] * INPUT_PARTITIONS
        self.checks: dict[str, GroupCheck | QueueCheck] = {
            name: QueueCheck(name, MAX_ATTEMPTS, name == ORDERED)
            if name in QUEUES
            else GroupCheck(name)
            for name in groups
        }
        self._servers = servers
        self._directory = directory
        self._rng = rng
        self._size = size
        self._groups = groups
        self._all: list[_Process] = []
        self._running: list[_Process] = []

    async def resume(self, old: "GroupTraffic") -> None:
        """Check the groups of a cluster that was restored from the cluster of ``old``, and let
        :meth:`run` continue with them. Raises Contradiction."""
        async with AsyncClient(*self._servers) as client:
            self.ends = [await client.offset(INPUTS, each, "latest") for each in _PARTITIONS]
            for name, check in self.checks.items():
                await wait_until_delivered(client, name)
                positions, pending = await _progress(client, name)
                if any(map(operator.gt, positions, self.ends)):
                    raise Contradiction(f"{name} has the positions {positions} of {self.ends}")
                if isinstance(check, QueueCheck):
                    finished = places_before(positions) - pending
                    check.restore(old.checks[name], finished, await dead_letters(client, name))
                    continue
                check.restore(old.checks[name], positions)
                if name == COPIERS:
                    await _check_copies(client, positions)

    async def run(self, faults: Callable[[], Awaitable[object]]) -> Counter[str]:
        """Append until ``faults`` returns, and wait until all groups have finished. Returns the
        counts of the checks. Raises Contradiction."""
        try:
            async with AsyncClient(*self._servers) as client:
                if not any(self.ends):
                    await client.create_topic(INPUTS, partitions=INPUT_PARTITIONS, replicas=3)
                    await client.create_topic(COPIES, partitions=COPY_PARTITIONS, replicas=3)
                await asyncio.gather(*(self._start() for _ in range(self._size)))
                await self._wait_until(client, lambda group: bool(group.members))
                async with asyncio.TaskGroup() as tasks:
                    await self._produce(client, tasks.create_task(faults()))
                self._signal_all(signal.SIGUSR1)
                await self._wait_until(client, lambda group: is_settled(group, self._size))
                self._signal_all(signal.SIGTERM)
                for process in self._running:
                    await asyncio.to_thread(process.popen.wait, _SETTLE_S)
                    process.check_status(0)
                return await self._check(client)
        finally:
            for process in self._all:
                process.popen.kill()
                process.popen.wait()

    # -- processes -----------------------------------------------------------------------------

    async def kill_member(self) -> None:
        """Kill a process, and start another one."""
        process = self._running.pop(self._rng.randrange(len(self._running)))
        process.check_status(None)
        process.popen.kill()
        await self._start()

    async def pause_member(self) -> None:
        """Pause a process until its leases have expired."""
        process = self._rng.choice(self._running)
        process.popen.send_signal(signal.SIGSTOP)
        await asyncio.sleep(TTL_S * self._rng.uniform(1.1, 1.5))
        process.popen.send_signal(signal.SIGCONT)

    async def _start(self) -> None:
        process = self._spawn()
        self._all.append(process)
        self._running.append(process)
        while not process.events.stat().st_size:
            process.check_status(None)
            await asyncio.sleep(0.05)

    def _spawn(self) -> _Process:
        events = self._directory / f"member-{len(self._all)}.events"
        command = [sys.executable, "-m", __name__, str(self._rng.random())]
        command += [",".join(self._groups), *self._servers]
        with events.open("wb") as output, events.with_suffix(".log").open("wb") as log:
            popen = subprocess.Popen(command, stdout=output, stderr=log, cwd=_TESTS)
        return _Process(popen, events)

    def _signal_all(self, number: signal.Signals) -> None:
        for process in self._running:
            process.popen.send_signal(number)

    async def _produce(self, client: AsyncClient, faults: "asyncio.Task[object]") -> None:
        rng = self._rng
        async with client.producer(INPUTS, delivery_timeout_s=_SETTLE_S) as producer:
            while not faults.done():
                partition = rng.randrange(INPUT_PARTITIONS)
                value = value_at(partition, self.ends[partition])
                self.ends[partition] += 1
                key = rng.choice((None, b"a", b"b", b"c"))
                await producer.submit(value, key=key, partition=partition)
                await asyncio.sleep(rng.uniform(0, 0.15))

    # -- checks --------------------------------------------------------------------------------

    async def _wait_until(self, client: AsyncClient, holds: Callable[[Any], bool]) -> None:
        deadline_s, found = time.monotonic() + _SETTLE_S, None
        for group in self._groups:
            while True:
                for process in self._running:
                    process.check_status(None)
                with suppress(Unavailable, UnknownGroup):
                    if holds(found := await client.group(group).describe()):
                        break
                assert time.monotonic() < deadline_s, found
                await asyncio.sleep(0.2)

    async def _check(self, client: AsyncClient) -> Counter[str]:
        checks = self.checks
        lines = (line for each in self._all for line in each.events.read_text().split("\n")[1:-1])
        for at_s, group, event, *fields in sorted(map(json.loads, lines), key=lambda each: each[0]):
            getattr(checks[group], event)(at_s, *fields)
        for name, check in checks.items():
            await wait_until_delivered(client, name)
            if isinstance(check, QueueCheck):
                check.check_end(self.ends, await dead_letters(client, name))
            else:
                check.check_end(self.ends)
        await _check_copies(client, self.ends)
        return sum((check.counts for check in checks.values()), Counter())


async def wait_until_delivered(client: AsyncClient, group: str) -> None:
    """Wait until all outputs and dead letters have reached their topics."""
    table = client.table(table_of(group))
    async with asyncio.timeout(_SETTLE_S):
        while (
            await table.list(keys.DEAD)
            or (await table._port.write(pb.Command(await_parts=ALL_TRANSACTIONS))).has_pending_parts
        ):
            await asyncio.sleep(0.1)


async def _progress(client: AsyncClient, group: str) -> tuple[list[int], set[Place]]:
    """The positions of a group, and the unfinished records before them."""
    positions, pending = [0] * INPUT_PARTITIONS, set()
    for entry in await client.table(table_of(group)).list():
        if entry.key.startswith(keys.POSITION):
            positions[int(entry.key.rpartition("/")[2])] = int(entry.value)
        elif entry.key.startswith(keys.PENDING):
            pending.update(states_by_place(entry.key, entry.value))
    return positions, pending


async def dead_letters(client: AsyncClient, group: str) -> list[tuple[bytes, int]]:
    return [(it.record.value, it.attempts) async for it in client.group(group).dead_letters(INPUTS)]


async def _check_copies(client: AsyncClient, ends: Sequence[int]) -> None:
    check_copies([await records_of(client, COPIES, each) for each in range(COPY_PARTITIONS)], ends)


async def records_of(client: AsyncClient, topic: str, partition: int) -> list[tuple[int, bytes]]:
    """The offsets and values in a partition."""
    end, found = await client.offset(topic, partition, "latest"), []
    async with client.consumer(topic, start={partition: 0}, partitions=[partition]) as consumer:
        while (found[-1][0] + 1 if found else 0) < end:
            record = await anext(consumer)
            found.append((record.offset, record.value))
    return found


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
