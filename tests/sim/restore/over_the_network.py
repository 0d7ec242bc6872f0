"""An operator that backs up the whole cluster to a bucket with the real code, and restores it."""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final
from unittest.mock import patch

from quorumlog._base.ports import StoredObject
from quorumlog.backups.cluster.calls import ClusterCalls, is_transient
from quorumlog.backups.cluster.catalogs import batch_without_catalog
from quorumlog.backups.cluster.restoring import new_objects
from quorumlog.backups.cluster.restoring.node import restore_cluster
from quorumlog.backups.cluster.restoring.partition import PartitionAtPoint
from quorumlog.backups.cluster.restoring.plan import Plan
from quorumlog.backups.cluster.restoring.point import Point
from quorumlog.backups.cluster.restoring.topic import _without_producer, restore_topic
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.damage import DamageSearch
from quorumlog.backups.cluster.stored.manifest import Manifest
from quorumlog.backups.cluster.taking import backup as taking
from quorumlog.backups.cluster.taking import log_copy, object_copy, packs
from quorumlog.backups.restore import RestoredNode
from quorumlog.client.client import AsyncClient
from quorumlog.errors import Corrupt, QuorumlogError, TopicExists, Unavailable
from quorumlog.log.backup.destination import Destination
from quorumlog.log.format.batch import Batch, Draft, Kind, iterate_batches
from quorumlog.replication.core.members import Members
from quorumlog.types import RaftGroupId
from sim.disk import SimDisk
from sim.history import GroupHistory, Violation
from sim.process import Process
from sim.restore.backups import DATA
from sim.simulation import Simulation
from support.virtual_time import run

COPY: Final = "copy"
"""The name under which a topic is restored."""

_TIMEOUT_S: Final = 3.0
_RETRY_S: Final = 0.3
_ATTEMPTS_WITH_KILLS: Final = 2


class SimBucket:
    """A ``Bucket`` whose requests take time, and fail before or after their effect."""

    def __init__(self, rng: random.Random, failure_chance: float = 0.0) -> None:
        self.objects: dict[str, bytes] = {}
        self.failure_chance = failure_chance
        self.longest_s = 0.001
        self.can_copy = True
        self.before: Callable[[str, str], object] = lambda verb, name: None
        self._rng = rng

    async def put(self, name: str, data: bytes) -> None:
        await self._request("put", name, lambda: self.objects.update({name: data}))

    async def get(self, name: str, position: int = 0, size_bytes: int | None = None) -> bytes:
        data: bytes | None = await self._request("get", name, lambda: self.objects.get(name))
        if data is None:
            raise FileNotFoundError(name)
        return data[position:][:size_bytes]

    async def copy_from(self, source: object, source_name: str, name: str) -> bool:
        # The nodes' bucket in the simulator is of another class.
        originals: dict[str, bytes] = getattr(source, "objects", {})
        if not self.can_copy or source_name not in originals:
            return False
        data = originals[source_name]
        await self._request("copy", name, lambda: self.objects.update({name: data}))
        return True

    async def list(self, folder: str) -> Sequence[StoredObject]:
        objects = await self._request("list", folder, self.objects.copy)
        names = sorted(name for name in objects if not folder or name.startswith(f"{folder}/"))
        return [StoredObject(name, len(objects[name])) for name in names]

    async def delete(self, name: str) -> None:
        await self._request("delete", name, lambda: self.objects.pop(name, None))

    async def _request(self, verb: str, name: str, effect: Callable[[], Any]) -> Any:
        self.before(verb, name)
        await self._travel(verb)
        result = effect()
        await self._travel(verb)
        return result

    async def _travel(self, verb: str) -> None:
        await asyncio.sleep(self._rng.uniform(0, self.longest_s))
        if self._rng.random() < self.failure_chance:
            raise Unavailable(f"cannot {verb}: the bucket has failed")


async def damage_of(archive: Archive, manifest: Manifest) -> list[str]:
    """What ``--verify`` finds in one backup."""
    search = await DamageSearch.begin(archive)
    manifest = await archive.with_copies(manifest, skips_damage=True)
    await search.verify(manifest)
    return list(search.known_damage(manifest).values())


@contextmanager
def small_limits(rng: random.Random) -> Iterator[None]:
    """So that short runs have several chunks, merge them, and save their progress."""
    with (
        patch.object(log_copy, "CHUNK_BYTES", rng.choice((1, 1 << 24))),
        patch.object(log_copy, "MAX_SMALL_CHUNKS", rng.choice((3, 16))),
        patch.object(taking, "PROGRESS_S", 0.1),
        patch.object(object_copy, "LIST_OBJECTS", 3),
        patch.object(new_objects, "PAGE_OBJECTS", 2),
        patch.object(packs, "PACK_BYTES", 4096),
        patch.object(packs, "REPACK_MS", 0),
    ):
        yield


class ClusterBackups:
    """
    Attributes:
        new_bucket: the object storage of the restored cluster.
        time_ms: the time to restore, or None for the newest backup.
        earliest_ms: as in :class:`sim.restore.backups.Backups`. No group goes back by a clock.
    """

    def __init__(self, cluster: Simulation, rng: random.Random) -> None:
        self.bucket = SimBucket(rng, rng.choice((0.0, 0.02)))
        self.archive = Archive(self.bucket, "bucket", _TIMEOUT_S)
        self.new_bucket = SimBucket(random.Random(0))
        self.time_ms: int | None = None
        self.earliest_ms = math.inf
        self.counts = Counter[str]()
        self.taken: list[taking.Taken] = []
        self._cluster = cluster
        self._rng = rng

    async def take(self, *, between_nodes_s: float, between_logs_s: float) -> None:
        """Repeat the backup until it is complete. The first attempts may be killed."""
        rng, trace = self._rng, self._cluster.trace
        self.bucket.longest_s = between_logs_s / 4
        options = taking.Options(keep_s=rng.choice((None, 0)))
        if self._cluster.swarm.tiers and rng.random() < 0.5:
            options = replace(options, open_bucket=lambda _: self._cluster.tiering.bucket)

        async def attempt(client: AsyncClient) -> None:
            calls = ClusterCalls(client, _TIMEOUT_S)
            self.taken.append(await taking.back_up_cluster(calls, self.archive, options, rng))

        for _ in range(rng.randint(0, _ATTEMPTS_WITH_KILLS)):
            process = Process("operator")
            self._cluster.loop.spawn(process, _try(self._cluster, process, attempt, rng), "backup")
            await asyncio.sleep(rng.uniform(0, 2 * between_logs_s))
            process.kill()
            self.counts["killed backups"] += 1
        while not await _as_operator(self._cluster, attempt, rng):
            self.counts["failed backups"] += 1
            await asyncio.sleep(_RETRY_S)
        manifest = self.taken[-1].manifest
        if self.taken[-1].lacking:
            raise Violation(f"the bucket has lost nothing, but {self.taken[-1].lacking}")
        trace.add(f"backup {manifest.id} is complete at {manifest.point_ms}")
        self.counts["backups"] += 1
        self.counts["incremental backups"] += manifest.copied_bytes < manifest.size_bytes

    def choose_time(self) -> None:
        """Between the last two backups."""
        first, second = (each.manifest for each in self.taken[-2:])
        if first.created_ms < second.point_ms and second.previous == first.id:
            self.time_ms = self._rng.randrange(first.created_ms, second.point_ms)
            self.counts["restores to a time"] += 1

    def restore(self, now_ms: int, rng: random.Random) -> tuple[list[SimDisk], RestoredNode]:
        """Restore one or three nodes, each by itself, and cut their power."""
        self.bucket.failure_chance = 0.0

        async def restore(plan: Plan) -> tuple[SimDisk, RestoredNode]:
            disk = SimDisk(random.Random(rng.random()))
            point = await Point.find(
                self.archive, None, plan.backup, plan.time_ms or None, bucket=self.new_bucket
            )
            with Destination(disk, DATA, replaces=False) as destination:
                restored = await restore_cluster(point, plan, disk, destination, None)
            disk.crash()
            return disk, restored

        async def restore_all() -> list[tuple[SimDisk, RestoredNode]]:
            ids = await self.archive.ids()
            for backup in ids:
                if damage := await damage_of(self.archive, await self.archive.load(backup)):
                    raise Violation(f"backup {backup} is listed, but {damage[0]}")
            first = Plan.new(ids[-1], self.time_ms or 0, now_ms, rng.choice((1, 3, 3)), rng)
            return [await restore(Plan.parse(str(plan))) for plan in first.of_all_nodes]

        disks, results = zip(*run(restore_all()), strict=True)
        if len({replace(each, node_id="") for each in results}) > 1:
            raise Violation(f"the nodes of one plan have different results: {results}")
        self.counts["restores onto three nodes"] += len(disks) == 3
        self.counts["restores with objects"] += bool(self.new_bucket.objects)
        return list(disks), results[0]

    async def restore_topic(self, new: Simulation, name: str, rng: random.Random) -> None:
        """Restore a topic of the old cluster into ``new``, whose checkers then compare every
        replica with the old batches."""
        old = self._cluster.machines.metadata.topic(name)
        point = await Point.find(self.archive, None, time_ms=self.time_ms)
        expected = []
        for partition in old.partitions:
            source = PartitionAtPoint(point, partition.group, name)
            await source.survey()
            history = self._cluster.checker.history(partition.group)
            batches = history.committed[: source.log.start.next_index - 1]
            async for part in source.log.parts():
                # Gaps take the place of the commands that objects lack.
                batches += (
                    it if it.header.kind is Kind.GAP else history.committed[it.header.index - 1]
                    for it in part
                )
            expected.append([_without_producer(batch_without_catalog(it)) for it in batches])
        last_commands: dict[int, list[Batch]] = {}

        class Calls(ClusterCalls):
            async def write(self, node: Any, request: Any) -> None:
                if request.is_last:
                    last_commands[request.group] = list(iterate_batches(request.batches))[1:]
                await super().write(node, request)

            async def call(self, method: str, request: Any, kind: Any) -> Any:
                if method == "ActivateTopic":
                    staged = self.metadata._deleted.topics[RaftGroupId(request.first_group)].topic
                    for each, batches in zip(staged.partitions, expected, strict=True):
                        history = new.checker.history(each.group)
                        _begin(history, batches, each.replicas)
                        history.restore(last_commands[each.group])
                        new.tiering.check_restored(history)
                return await super().call(method, request, kind)

        async def attempt(client: AsyncClient) -> None:
            calls = Calls(client, _TIMEOUT_S)
            await restore_topic(client, calls, point, name, COPY, keep_expired=True)

        while not new.machines.metadata.has_topic(COPY):
            await _as_operator(new, attempt, rng)
            await asyncio.sleep(_RETRY_S)


def _begin(history: GroupHistory, batches: list[Batch], replicas: Any) -> None:
    members = Draft.of(Members(replicas).encode(), kind=Kind.CONFIG)
    if not batches:
        history.restore([members.stamp(1, 1, 0, 0)])
        return
    last = batches[-1].header
    config = members.stamp(last.next_index, last.term + 1, last.next_offset, last.timestamp_ms)
    history.restore([*batches, config])


_Attempt = Callable[[AsyncClient], Awaitable[None]]


async def _as_operator(cluster: Simulation, attempt: _Attempt, rng: random.Random) -> bool:
    """The network fails for this process as for other clients."""
    process = Process("operator")
    work = _try(cluster, process, attempt, rng)
    return await cluster.loop.create_task(work, context=process.context())


async def _try(
    cluster: Simulation, process: Process, attempt: _Attempt, rng: random.Random
) -> bool:
    fabric, servers = cluster._world.fabric, cluster.machines.servers
    try:
        async with fabric.new_client(servers, process, rng, _TIMEOUT_S) as client:
            await attempt(client)
    except QuorumlogError as error:
        if isinstance(error, Corrupt) or not (is_transient(error) or type(error) is TopicExists):
            raise
        cluster.trace.add(f"the operator fails: {error}")
        return False
    return True
