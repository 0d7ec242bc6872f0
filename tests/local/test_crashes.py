"""The users and the checks of ``test_chaos.py`` in virtual time, on a disk that loses power."""

import asyncio
import random
from contextlib import contextmanager, suppress
from unittest.mock import patch

import pytest

from quorumlog import AsyncClient
from quorumlog.client.local_transport import LocalConnector
from quorumlog.errors import NotLeader, OutcomeUnknown, Unavailable
from quorumlog.local.in_process.hosting import serve_link
from quorumlog.local.in_process.memory import SETTINGS
from quorumlog.local.node.lone_node import LocalNode
from quorumlog.local.sessions import Session
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.core import Executors, Resources
from sim.clock import SimClock
from sim.disk import SimDisk, SimFile, SimulatedCrash
from sim.executor import ExecutorSpeed, SimExecutor
from sim.isolation import captured_logs, garbage_collector_disabled
from sim.key_stores import SimKeyStores
from sim.loop import SimLoop
from sim.process import Process
from support.faults.directory_programs import TTL_S, User, check, has_progress
from support.history.tables import Contradiction
from support.thorough import share, times
from support.waiting import until


class Loop(SimLoop):
    def call_exception_handler(self, context):
        if not isinstance(context.get("exception"), SimulatedCrash):
            super().call_exception_handler(context)


class Disk(SimDisk):
    """Kills the process of the node within the call that ``crash_before`` has chosen."""

    process: Process

    def count(self, kind, path):
        try:
            super().count(kind, path)
        except SimulatedCrash:
            self.process.kill()
            raise


class NodeSession(Session):
    """Runs calls in the process of the node, instead of in that of their sender."""

    def __init__(self, node, process):
        super().__init__(node.services.methods)
        self._context = process.context()

    def arrived(self, *frame):
        asyncio.get_running_loop().call_soon(super().arrived, *frame, context=self._context)


class World:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.loop = Loop()
        self.disk = Disk(self.rng)
        self.node = None
        self.users = []
        self.reports = []
        self._clock = SimClock(self.loop)
        self._key_stores = SimKeyStores(self.rng)

    def start_node(self):
        async def start():
            executor = SimExecutor(self.process, self.rng, ExecutorSpeed(slow_chance=0.01))
            executors = Executors(*[executor] * 5)
            resources = Resources(self.disk, self._clock, executors, self._key_stores, self.rng)
            node = LocalNode(NodeConfig(**SETTINGS), resources)
            await node.start()
            self.node = node
            raise await node.failure

        self.node = None
        self.process = self.disk.process = Process("node")
        self.loop.spawn(self.process, start(), "start")

    def client(self, process):
        async def attach(link):
            await until(lambda: self.node and self.process.alive)
            process.on_death(lambda: self.loop.call_outside(0, link.close))
            self.process.on_death(lambda: self.loop.call_outside(0, link.connection_lost, None))
            session = NodeSession(self.node, self.process)
            self.loop.spawn(self.process, serve_link(session, link), "session")
            await link.ended.wait()

        connector = LocalConnector("file:simulated", attach)
        return AsyncClient(
            connector=connector, connect_timeout_s=30, rng=self.rng, clock=self._clock
        )

    def start_users(self):
        async def use(process):
            user = User(self.rng.getrandbits(64), self.loop.time, self.reports.append)
            await user.use(self.client(process))

        self.users = [each for each in self.users if each.alive]
        while len(self.users) < 3:
            self.users.append(process := Process("user"))
            self.loop.spawn(process, use(process), "use")

    def restart_node(self, *, loses_power):
        """The users outlive a power cut, so that their retries meet the recovered data too."""
        self.process.kill()
        if loses_power:
            self.disk.crash()
            self._key_stores.crash()
        else:
            self.disk.kill()
        self.start_node()

    async def crash_before(self, change, *, loses_power):
        self.disk.crash_before(change)
        await until(lambda: not self.process.alive)
        self.restart_node(loses_power=loses_power)

    async def crash(self):
        """Each further crash interrupts a recovery."""
        for _ in range(self.rng.randint(1, 3)):
            await self.crash_before(self.rng.randint(1, 40), loses_power=self.rng.random() < 0.6)

    async def kill_user(self):
        self.rng.choice(self.users).kill()
        self.start_users()

    async def suspend(self):
        process = self.rng.choice([self.process, *self.users])
        process.pause()
        await asyncio.sleep(self.rng.uniform(0, 2 * TTL_S))
        self.loop.resume(process)

    async def progress(self):
        since_s, known = self.loop.time(), len(self.reports)
        await until(lambda: has_progress(self.reports[known:], since_s))

    async def cut_power_and_check(self):
        for each in self.users:
            each.kill()
        self.restart_node(loses_power=True)
        async with self.client(Process("check")) as client:
            await check(client, self.reports, self.loop.time)


@contextmanager
def started(seed):
    world = World(seed)
    with captured_logs(None), garbage_collector_disabled():
        try:
            world.start_node()
            world.start_users()
            yield world, world.loop.run_until_complete
        finally:
            world.loop.dispose()


def simulate(seed, faults):
    with started(seed) as (world, run):
        kinds = world.crash, world.crash, world.kill_user, world.suspend
        for fault in [world.crash, *world.rng.choices(kinds, k=faults)]:
            run(fault())
            run(world.progress())
        run(world.cut_power_and_check())
        return list(world.reports)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(times(2, 30)))
def test_events_locks_and_jobs_hold_through_crashes(seed):
    simulate(seed, faults=times(4, 12))


@pytest.mark.long
@pytest.mark.parametrize("loses_power", [False, True])
def test_the_first_start_may_crash_at_any_change_of_the_disk(loses_power):
    with started(0) as (world, run):
        run(until(lambda: world.node))
        changes = range(1, world.disk.changes + 1)
    for change in share(changes, every=12, first=2 + 6 * loses_power):
        print("crash before change", change)
        with started(change) as (world, run):
            run(world.crash_before(change, loses_power=loses_power))
            run(world.progress())
            run(world.cut_power_and_check())


@pytest.mark.slow
def test_a_seed_repeats_its_run():
    assert simulate(0, faults=1) == simulate(0, faults=1)


def lose_power_without_fsync(seeds):
    for seed in seeds:
        # With some seeds, the node finds the damage itself, and does not serve that log.
        with started(seed) as (world, run), suppress(NotLeader, OutcomeUnknown, Unavailable):
            run(world.progress())
            with patch.object(SimFile, "sync"):
                run(world.progress())
                run(world.cut_power_and_check())


@pytest.mark.slow
def test_the_check_finds_a_node_that_acknowledges_without_fsync():
    with pytest.raises(Contradiction, match="is lost"):
        lose_power_without_fsync(range(20))
