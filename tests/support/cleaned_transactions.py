"""Brokers whose topic ``t`` has transactions, and is compacted, purged and uploaded quickly."""

import asyncio
import copy
import random

from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Kind, iterate_batches
from quorumlog.log.format.records import decode_records
from quorumlog.replication.core.members import Members
from quorumlog.replication.group_list import GroupList
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.partition.bucket.objects import decode_blocks, decode_head, head_size
from quorumlog.server.partition.bucket.storage import TieringConfig
from quorumlog.server.partition.values import Earliest
from sim.disk import SimDisk
from sim.tiering import SimBucket
from support.brokers import _DIRECTORY, Brokers, _Node
from support.partition_transactions import Writer

COMPACTED = {
    "cleanup": "compact",
    "min_compaction_lag_ms": 0,
    "max_compaction_lag_ms": 500,
    "tombstone_retention_ms": 0,
}


class Cleaned(Brokers):
    """Its disks lose what is not synced, and a node can stay down."""

    log = LogConfig(segment_bytes=16 * 1024)
    retention = RetentionConfig(interval_s=0.25, compaction_bytes_s=1 << 40, min_upload_bytes=0)

    def __init__(self, names="abc", seed=0):
        super().__init__(names)
        self.rng = random.Random(seed)
        self.bucket = SimBucket(asyncio.get_running_loop(), random.Random(seed))
        self.nodes, self._disks = {}, {}

    def tiering(self, node):
        return TieringConfig(bucket=self.bucket, object_bytes=4096, block_bytes=2048)

    async def start(self):
        self._failures = []
        for name in self.names:
            self.wipe(name)
            await self.power_on(name)

    def wipe(self, name):
        disk = self._disks[name] = SimDisk(random.Random(self.rng.random()))
        disk.make_directory(_DIRECTORY)
        disk.sync_directory("/")
        GroupList(disk, _DIRECTORY).rebuild(is_complete=True)

    async def power_on(self, name):
        node = self.nodes[name] = _Node(self, name, self._failures.append, self._disks[name])
        self._stack.push_async_callback(node.close)
        await node.controller.start(self.cluster_id, Members(tuple(self.names)))
        self.down.discard(name)
        if name == "b":
            self.leader = node.broker

    async def power_off(self, name):
        """The node closes in order, but on a disk that is thrown away."""
        self.down.add(name)
        self._disks[name] = copy.deepcopy(self._disks[name])
        self._disks[name].crash()
        await self.nodes[name].close()

    def deliver(self, sender, peer, group, payload):
        if sender not in self.down:
            super().deliver(sender, peer, group, payload)

    async def writers(self, **config):
        """Create the topic, and return two producers."""
        await self.create("t", 1, len(self.names), leader="a", **config)
        return Writer(self.broker, 1), Writer(self.broker, 2)

    async def configure(self, **config):
        await self.propose(alter_topic={"name": "t", "config": config})

    async def wait(self, seconds):
        """Let the wall clock advance too."""
        for _ in range(round(seconds * 4)):
            self.now_ms += 250
            await asyncio.sleep(0.25)

    def replica(self, name="a"):
        return self.nodes[name].host.replicas[self.group("t")]

    def transactions(self, name="a"):
        return self.replica(name).state_machine.transactions

    def stored(self, name="a"):
        """The records in the log of a node, of all transactions."""
        log = self.replica(name).log
        return records_in(log.batches(log.start_index), log.start_offset)

    def uploaded(self):
        """The records in all objects, read without the cluster."""
        records = []
        for name, raw in self.bucket.objects.items():
            if raw.startswith(b"QLO") and "-" in name.rpartition("/")[2]:
                size_bytes = head_size(raw, name, int(name.rpartition("-")[2], 16))
                head = decode_head(raw[:size_bytes], name, None)
                for block in decode_blocks(raw[size_bytes:], name, head.cipher, head.extents):
                    records += records_in(iterate_batches(block.batches))
        return records

    async def read(self, name="a", offset=None, wanted=None):
        """What a reader gets from a node. Without ``offset``, ``a`` has to lead."""
        broker, records = self.nodes[name].broker, []
        if offset is None:
            offset = (await self.nodes["a"].broker.find_offset("t", 0, Earliest())).offset
        while True:
            fetch = await broker.fetch("t", 0, offset, 1 << 20, 0, True, wanted=wanted)
            records += records_in(iterate_batches(fetch.data), offset)
            offset = fetch.next_offset
            if offset >= fetch.high_watermark:
                return records


def records_in(batches, start=0):
    return [
        record
        for batch in batches
        if batch.header.kind is Kind.RECORDS
        for record in decode_records(batch.header, batch.body)
        if record.offset >= start
    ]


def values_of(records):
    return [record.value for record in records]
