"""What the operator has at hand between commands, and the audit that follows each of them."""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from quorumlog.client.client import AsyncClient
from quorumlog.errors import QuorumlogError
from sim.history import Violation
from sim.swarm import rng_for
from year.ledger import Kind, Ledger, TopicLedger
from year.site import Site, succeeded, until
from year.workload import DEAD_LETTERS, PREFIX, Workload
from year.world import Ended, Host, World

T = TypeVar("T")

KEEP_DELETED_DAYS: Final = 150

_READERS_WAIT: Final = "GroupLags"
"""The scenario lets the group and the queue fall behind, so that they read from the bucket."""

_FALSE_ALARMS: Final = {"ObjectsLost", "WrongBucket"}
"""Unlike most problems, these do not describe the last minutes. So no audit may find them."""

_WRITES_UNDER_LOAD: Final = 4
_WRITE_INTERVAL_S: Final = 1.0

UPKEEP: Final = {
    "records_deleted": "runs of retention",
    "partition_compacted": "runs of compaction",
    "records_uploaded": "uploads",
}
"""The events in the logs of the nodes that the report counts, with their names there."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """What the cluster has owed at a time."""

    time_ms: int
    ledger: Ledger


class Office:
    """
    Attributes:
        site: the present cluster.
        ledger: what that cluster owes.
        counts: how often each thing has happened.
        backup_location, backup_keys: for the backups of the present cluster.
        backups: what the backups in that location owe, with the times of their ends. By their ids,
            from the oldest on, and only those since the last one that has failed or was damaged.
        moments: what the cluster has owed during each audit, for restores to a point in time.
    """

    def __init__(self, world: World, seed: int) -> None:
        self.world = world
        self.rng: random.Random = rng_for(seed, "operator")
        self.counts = Counter[str]()
        self.workload = Workload(world, rng_for(seed, "workload"), self.counts)
        self.ledger = Ledger()
        self.site: Site
        self.backup_location = ""
        self.backup_keys = str(world.directory / "backup-keys.toml")
        self.backups: dict[str, Snapshot] = {}
        self.moments: list[Snapshot] = []
        self._names = Counter[str]()
        self._given_up = Counter[tuple[str, int, str]]()
        """The most records that each topic and partition has lacked for each reason."""

    def new_name(self, stem: str) -> str:
        self._names[stem] += 1
        return f"{stem}{self._names[stem]}"

    def days_ms(self, days: float) -> int:
        return round(days * self.world.day_s * 1000)

    async def run_locally(self, *arguments: object, host: Host | None = None) -> Any:
        """Run a command that needs no cluster and has no reason to fail. Returns its result."""
        return succeeded(arguments, await self.world.run([*map(str, arguments)], host))

    async def new_key(self, file: str) -> None:
        await self.run_locally("log", "new-key", file, self.new_name("key"))

    async def new_site(self) -> Site:
        """Three empty machines, with an empty bucket and a new key."""
        site = Site(self.world, self.new_name("site"))
        for workers in self.rng.sample((1, 1, 2), 3):
            site.add_host(workers)
        await self.new_key(site.keys)
        return site

    def begin_backups(self) -> None:
        """A new cluster needs a new location."""
        self.backup_location = self.world.new_location(self.new_name("backups"))
        self.backups, self.moments = {}, []

    async def write(self) -> None:
        await self.workload.write(self.site, self.ledger)

    async def under_load(self, command: Coroutine[Any, Any, T]) -> T:
        """Let the programs write while ``command`` runs."""
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(command)
            for _ in range(_WRITES_UNDER_LOAD):
                await self.write()
                await asyncio.wait([running], timeout=_WRITE_INTERVAL_S)
                if running.done():
                    break
        return running.result()

    async def until(self, obstacle: Callable[[], Awaitable[str | None]]) -> None:
        await until(self.world, obstacle)

    async def problems(self) -> set[str]:
        """The names of the problems that `cluster status` reports about the cluster."""
        status = (await self.site.run("cluster", "status")).document
        return {each["name"] for each in status["problems"]} - {_READERS_WAIT}

    async def check_objects(self, wait_s: float | None = None) -> Ended:
        wait = f"--wait={self.world.patience_s if wait_s is None else wait_s}"
        return await self.site.run("cluster", "check-objects", wait)

    async def expect_no_problem(self, name: str, because: str) -> None:
        async def obstacle() -> str | None:
            is_reported = name in await self.problems()
            return f"`cluster status` reports {name}, although {because}" if is_reported else None

        await self.until(obstacle)

    async def expect_problem(self, name: str, because: str) -> None:
        async def obstacle() -> str | None:
            found = await self.problems()
            if name in found:
                return None
            return f"`cluster status` reports {sorted(found) or 'no problem'}, although {because}"

        await self.until(obstacle)
        self.counts["faults that a tool has reported"] += 1

    # -- the audit -----------------------------------------------------------------------------

    async def audit(self) -> None:
        """Read everything that the cluster owes. No fault is in effect, and no program writes."""
        self.read_logs()
        began_ms = self.world.now_ms()
        problems, objects = await self.problems(), await self.check_objects()
        if flaw := await self.read_everything():
            raise Violation(
                f"{flaw}. `cluster status` reports {sorted(problems) or 'no problem'}, and "
                f"`cluster check-objects` {objects}"
            ) from flaw
        if objects.code != 0:
            raise Violation(f"all can be read, but `cluster check-objects` has {objects}")
        if alarms := problems & _FALSE_ALARMS:
            raise Violation(f"all can be read, but `cluster status` reports {sorted(alarms)}")
        self.counts["audits"] += 1
        self.counts["audits of a cluster without problems"] += not problems
        # Nothing is appended near the middle of the audit, whatever the clocks differ by.
        middle_ms = (began_ms + self.world.now_ms()) // 2
        self.moments.append(Snapshot(middle_ms, self.ledger.copy()))

    async def read_everything(self, timeout_s: float | None = None) -> Exception | None:
        """Returns the first failure of a call, or the first difference from the ledger."""
        flaw = None
        try:
            async with self.site.new_client(timeout_s) as client, asyncio.TaskGroup() as tasks:
                await self._audit_names(client)
                for topic in self.ledger.existing:
                    tasks.create_task(self._audit_topic(client, topic))
        except* (Violation, QuorumlogError) as errors:
            flaw = errors.exceptions[0]
        return flaw

    def read_logs(self) -> None:
        for event in self.world.new_log_events():
            if event["event"] in UPKEEP:
                self.counts[UPKEEP[event["event"]]] += 1
            if event["level"] == "error" and (event.get("exc_info") or event.get("exception")):
                raise Violation(f"a node has logged an unexpected exception: {event}")

    async def _audit_names(self, client: AsyncClient) -> None:
        names = (each.name for each in await client.list_topics())
        existing = {it for it in names if it.startswith(PREFIX) and it != DEAD_LETTERS}
        expected = {each.name for each in self.ledger.existing}
        if existing != expected:
            raise Violation(
                f"the cluster has the topics {sorted(existing)}, not {sorted(expected)}"
            )
        kept = {each.name for each in await client.list_topics(deleted=True)}
        for topic in self.ledger.deleted:
            if topic.name in kept:
                continue
            if self.world.now_ms() < topic.kept_until_ms:
                raise Violation(f"the deleted topic {topic.name} is gone before its time")
            self.give_up(topic, "the time for deleted topics")
        if not await client.list_quotas():
            raise Violation("the quota is gone")

    async def _audit_topic(self, client: AsyncClient, topic: TopicLedger) -> None:
        ranges = await client.offsets(topic.name)
        if len(ranges) != len(topic.partitions):
            raise Violation(f"{topic.name} has {len(ranges)} of {len(topic.partitions)} partitions")
        for partition, offsets in sorted(ranges.items()):
            if cut := topic.settle(partition, offsets.end):
                self.counts["records given up by a restore or a recovery"] += cut
            found = await self._read(client, topic, partition)
            self.counts["records read"] += len(found)
            for reason, count in topic.check(partition, found, self.world.now_ms()).items():
                before = self._given_up[topic.name, partition, reason]
                self.counts[f"records given up by {reason}"] += max(count - before, 0)
                self._given_up[topic.name, partition, reason] = max(count, before)
        if topic.kind is Kind.EVENTS:
            await self.workload.check_stream(client, topic)

    async def _read(self, client: AsyncClient, topic: TopicLedger, partition: int) -> Any:
        try:
            return await self.workload.read(self.site, client, topic, partition)
        except QuorumlogError as error:
            raise Violation(f"{topic.name}/{partition} cannot be read: {error!r}") from error

    def give_up(self, topic: TopicLedger, reason: str) -> None:
        """Owe nothing more of a deleted topic."""
        del self.ledger.topics[topic.name]
        self.counts[f"records given up by {reason}"] += sum(map(len, topic.partitions))
