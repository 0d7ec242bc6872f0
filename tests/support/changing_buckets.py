"""Real brokers in virtual time, whose nodes restart with other buckets and keys."""

import asyncio
import random
import re
from collections import Counter
from itertools import count
from types import SimpleNamespace

from quorumlog.client.reports.object_check import check_all_objects
from quorumlog.errors import Unavailable
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.partition.bucket.storage import TieringConfig
from quorumlog.types import RecordData
from sim.tiering import SimBucket
from support.brokers import Brokers

KEYS = KeyRing.generate("first")
TIERED = {"local_retention_ms": 200}


class CountingBucket(SimBucket):
    """``requests`` counts them by verb."""

    def __init__(self, objects=()):
        super().__init__(asyncio.get_running_loop(), random.Random(0))
        self.objects.update(objects)
        self.requests = Counter()

    async def get(self, *arguments):
        self.requests["get"] += 1
        return await super().get(*arguments)

    async def list(self, folder):
        self.requests["list"] += 1
        return await super().list(folder)

    async def delete(self, name):
        self.requests["delete"] += 1
        await super().delete(name)

    def with_records(self):
        """The names of the objects that have records, oldest first in each partition."""
        return sorted(name for name in self.objects if re.search(r"/\d{10}-[^/]*$", name))


class ChangingBuckets(Brokers):
    """``settings`` has for each node what differs from ``bucket`` and ``KEYS``."""

    log, retention = LogConfig(segment_bytes=16 * 1024), RetentionConfig(interval_s=0.5)

    def __init__(self, names="abc", **settings):
        super().__init__(names)
        self.bucket = CountingBucket()
        self.settings = settings
        self._tokens = count()

    def tiering(self, node):
        usual = {"bucket": self.bucket, "keys": KEYS, "object_bytes": 8192, "page_objects": 4}
        chosen = usual | self.settings.get(node, {})
        self.tags[node].pop("bucket", None)
        if chosen["bucket"] is not None:
            self.tags[node]["bucket"] = chosen["token"] = f"token-{next(self._tokens)}"
        return TieringConfig(**chosen)

    async def restart_with(self, names, **settings):
        """Restart these nodes together, and give them the time for a verdict."""
        await self.restart(names, lambda: self.settings.update(dict.fromkeys(names, settings)))
        await asyncio.sleep(8)

    async def tiered(self, topic="t", on="abc", records=100, **config):
        """Create a topic with one partition on these nodes, and fill it."""
        message = {"name": topic, "partitions": 1, "replicas": len(on), "candidates": [*on]}
        await self.propose(create_topic=message | {"config": TIERED | config})
        await asyncio.sleep(2)
        await self.write(topic, records)

    async def write(self, topic="t", records=100):
        """Each record has 1 kB. Return when the uploads have had their time."""
        draft = Draft.of(encode_body([RecordData(bytes(1000))] * 4), 4)
        for _ in range(records // 4):
            self.now_ms += 1
            await self.nodes[self.leader_of(topic)].broker.produce(topic, 0, draft)
        await asyncio.sleep(3)

    async def count_readable(self, topic="t"):
        broker, offset = self.nodes[self.leader_of(topic)].broker, 0
        while offset < broker.partition_status(self.group(topic)).high_watermark:
            offset = (await broker.fetch(topic, 0, offset, 1 << 20, 0)).next_offset
        return offset

    def leader_of(self, topic="t"):
        group = self.group(topic)
        replicas = {name: node.host.replicas.get(group) for name, node in self.nodes.items()}
        (leader,) = (name for name, replica in replicas.items() if replica and replica.serving)
        return leader

    def nodes_of(self, topic="t"):
        partitions = self.leader.metadata.topic(topic).partitions
        return {node for partition in partitions for node in partition.holders}

    def faults(self):
        """The fault of each node that has one."""
        found = {name: node.controller.bucket.fault for name, node in self.nodes.items()}
        return {name: fault for name, fault in found.items() if fault is not None}

    def count_lost(self):
        return sum(node.controller.object_check.count_lost() for node in self.nodes.values())

    async def checked(self):
        """What the command finds, with a client that calls the services directly."""

        async def call_once(address, method, request, kind, timeout_s):
            name = address.partition(":")[0]
            if name in self.down:
                raise Unavailable(f"{address} cannot be reached")
            served = self.nodes[name].services.methods[method]
            return kind.FromString(await served.unary(request.SerializeToString(), LOCAL_CALLER))

        async def call(*arguments):
            return await call_once("a:7400", *arguments)

        nodes = SimpleNamespace(call=call, call_once=call_once)
        return await check_all_objects(SimpleNamespace(_nodes=nodes, _request_timeout_s=5), 3.0)
