"""Backups of three nodes in virtual time, to a bucket in memory."""

import asyncio
import functools
import inspect
import random
from dataclasses import replace

from quorumlog.backups.cluster.calls import ClusterCalls
from quorumlog.backups.cluster.restoring.node import restore_cluster
from quorumlog.backups.cluster.restoring.plan import Plan
from quorumlog.backups.cluster.restoring.point import LogAtPoint, Point
from quorumlog.backups.cluster.restoring.topic import restore_topic
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.taking.backup import Options, back_up_cluster
from quorumlog.log.backup.destination import Destination
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Kind
from quorumlog.log.format.records import decode_records
from quorumlog.server.partition.bucket.storage import TieringConfig
from sim.disk import SimDisk
from sim.process import Process
from sim.restore.over_the_network import SimBucket
from support.moving_cluster import SETTINGS, MovingCluster

TIMEOUT_S = 3.0


class Site:
    """A cluster, a client and a bucket for backups. ``objects`` is that of the nodes, or None."""

    def __init__(self, cluster, client, objects):
        self.cluster, self.client, self.objects = cluster, client, objects
        self.rng = random.Random(0)
        self.bucket = SimBucket(self.rng)
        self.archive = Archive(self.bucket, "bucket", TIMEOUT_S)

    def calls(self):
        return ClusterCalls(self.client, TIMEOUT_S)

    async def back_up(self, **options):
        return await back_up_cluster(self.calls(), self.archive, Options(**options), self.rng)

    async def restore_topic(
        self, name, new_name, time_ms=None, keys=None, keep_expired=False, **options
    ):
        point = await Point.find(self.archive, keys, time_ms=time_ms, **options)
        self.announced = []
        announce = self.announced.extend
        return await restore_topic(
            self.client, self.calls(), point, name, new_name, 0, announce, keep_expired=keep_expired
        )

    async def moment(self):
        """A time between what has happened and what follows."""
        await asyncio.sleep(0.01)
        time_ms = self.cluster.nodes["n1"].clock.wall_ms()
        await asyncio.sleep(0.01)
        return time_ms

    async def send(self, topic, *values):
        """One batch for each."""
        async with self.client.producer(topic) as producer:
            for value in values:
                await producer.send(value)
                await producer.flush()

    async def records(self, topic):
        async with self.client.consumer(topic, start="earliest", follow=False) as consumer:
            return [record async for record in consumer]

    async def values(self, topic):
        return [record.value for record in await self.records(topic)]

    def logs(self, topic):
        group = self.cluster.metadata.partition(topic, 0).group
        replicas = (node.host.replicas for node in self.cluster.nodes.values())
        return [each[group].log for each in replicas if group in each]


async def stored_records(archive, topic, time_ms=None, keys=None, backup=""):
    """Of partition 0."""
    point = await Point.find(archive, keys, backup, time_ms)
    metadata, _ = await point.metadata()
    log = LogAtPoint(point, metadata.partition(topic, 0).group, topic)
    batches = [each async for part in log.parts() for each in part]
    batches = [each for each in batches if each.header.kind is Kind.RECORDS]
    return [record for each in batches for record in decode_records(each.header, each.body)]


async def stored_values(archive, topic, **options):
    return [record.value for record in await stored_records(archive, topic, **options)]


async def restore_node(archive, plan=None, keys=None, **options):
    """Return the result, and the disk with the directory ``data``."""
    plan = plan or Plan((await archive.ids())[-1], 0, 1_800_000_000_000, 1, 1, 1)
    disk = SimDisk(random.Random(0))
    point = await Point.find(archive, keys, plan.backup, plan.time_ms or None, **options)
    with Destination(disk, "data", replaces=False) as destination:
        return await restore_cluster(point, plan, disk, destination, keys), disk


def at_a_site(test=None, *, keys=None, has_bucket=False):
    """Make a test of a coroutine function whose first parameter is a :class:`Site`. With
    ``has_bucket``, the nodes have object storage, with small objects and pages."""
    if test is None:
        return functools.partial(at_a_site, keys=keys, has_bucket=has_bucket)

    @functools.wraps(test)
    def run(**fixtures):
        settings = replace(SETTINGS, log=LogConfig(segment_bytes=1024, keys=keys))
        objects = SimBucket(random.Random(0)) if has_bucket else None
        tiering = TieringConfig(objects, keys, object_bytes=1000, block_bytes=400, page_objects=2)
        cluster, process = MovingCluster(3, settings, tiering), Process("client")
        # The checkers expect every log to begin with the election of a leader, in clear text.
        cluster.loop.after_turn = lambda ran: None
        for node in cluster.nodes.values():
            node.on_crash = lambda node: None
            node.start()

        async def as_client():
            nodes, servers = cluster.nodes.values(), cluster.machines.servers
            await cluster.until(lambda: all(len(each.metadata.nodes()) == 3 for each in nodes))
            async with cluster.fabric.new_client(servers, process, random.Random(0), 10) as client:
                await test(Site(cluster, client, objects), **fixtures)

        async def scenario(_):
            await cluster.loop.create_task(as_client(), context=process.context())

        cluster.run(scenario)

    signature = inspect.signature(test)
    run.__signature__ = signature.replace(parameters=[*signature.parameters.values()][1:])
    return run
