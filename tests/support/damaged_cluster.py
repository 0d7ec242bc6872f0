"""The replicas of one partition on simulated disks, and the means to damage and to check them."""

import asyncio
from dataclasses import replace
from functools import partial

from quorumlog.errors import Unavailable
from quorumlog.log.format.batch import HEADER_SIZE, Kind, decode_header, iterate_batches
from quorumlog.log.format.records import parse_records
from quorumlog.log.segments.segment import DATA_START
from quorumlog.replication.catch_up.messages import COPY_ANSWER
from quorumlog.replication.catch_up.resync import is_recovering, quarantined_directories
from quorumlog.server.partition.machine import PartitionMachine
from support.replica_cluster import GROUP, Cluster, draft
from support.waiting import until

DIRECTORY = f"groups/{GROUP}"


class DamagedCluster(Cluster):
    """No batch stays in memory, so each read meets the disk."""

    def __init__(self, size=3, machine=PartitionMachine, **log_config):
        super().__init__(size, machine=machine)
        self.log_config = replace(self.log_config, tail_cache_bytes=0, **log_config)
        self.values = []
        """The committed values, by offset."""
        self.copied_bytes = 0
        """The size of all answers with copies of batches."""

    async def open_node(self, node, config=None, members=None):
        await super().open_node(node, config, members)
        deliver = self.wire.handlers[node]

        def counted(sender, group, payload):
            self.copied_bytes += len(payload) * (payload[0] == COPY_ANSWER and group == GROUP)
            deliver(sender, group, payload)

        self.wire.handlers[node] = counted

    def replica(self, node):
        return self.hosts[node].replicas[GROUP]

    def repairs(self, node):
        return self.hosts[node].repairs

    def damage(self, node):
        return self.repairs(node).damage().get(GROUP, [])

    async def leader(self):
        def serving():
            replicas = [self.replica(node) for node in self.hosts if node not in self.wire.cut]
            return next((each for each in replicas if each.serving), None)

        await until(serving)
        return serving()

    async def leader_node(self):
        return (await self.leader()).core.leader_id

    def on(self, node, work):
        """Run a coroutine in the process of ``node``, so that it ends with it."""
        return asyncio.create_task(work, context=self.wire.processes[node].context())

    async def write(self, *values):
        """Commit one batch for each value, and wait until all replicas have it in their files."""
        for value in values:
            await (await self.leader()).propose(draft(value))
            self.values.append(value)
        await self.settle()

    async def settle(self):
        def is_level():
            replicas = [self.replica(node) for node in self.hosts if node not in self.wire.cut]
            ends = {(it.log.last_index, it.log.written_index, it.applied_index) for it in replicas}
            is_led = any(each.serving for each in replicas)
            return is_led and len(ends) == 1 and len({*ends.pop()}) == 1

        await until(is_level)

    async def move_leader(self, node):
        await (await self.leader()).transfer_when_ready(node)
        await self.settle()

    async def stop(self, *nodes):
        for node in nodes or list(self.hosts):
            await self.hosts.pop(node).close()
            del self.wire.handlers[node]

    def kill(self, *nodes):
        """As ``kill -9``: the disk keeps everything."""
        for node in nodes or list(self.hosts):
            self.wire.processes[node].kill()
            del self.wire.handlers[node]
            self._dead.append((self.wire.processes[node], self.hosts.pop(node)))
            self.disks[node].kill()

    # -- damage --------------------------------------------------------------------------------

    def segments(self, node):
        names = self.disks[node].list_directory(DIRECTORY)
        return [f"{DIRECTORY}/{name}" for name in names if name.endswith(".log")]

    def places(self, node):
        """Path, byte position and header of all batches in the files, which must be intact."""
        found = []
        for path in self.segments(node):
            content, at = self.disks[node].content(path), DATA_START
            while content[at : at + 3] == b"QLB":
                header = decode_header(content, at)
                found.append((path, at, header))
                at += header.size_bytes
        return found

    def record_places(self, node):
        """The same for the batches with records, by offset."""
        places = self.places(node)
        return {it[2].base_offset: it for it in places if it[2].kind is Kind.RECORDS}

    def flip(self, node, place, at=HEADER_SIZE + 1, bit=3):
        """Flip a bit ``at`` a byte of the batch at ``place``."""
        path, byte_position, _ = place
        self.disks[node].flip_bit(path, byte_position + at, bit)

    def destroy(self, node, first, last=None):
        """Overwrite the batches from the place ``first`` through ``last`` with zeros."""
        (path, begin, _), (_, at, header) = first, last or first
        self.disks[node].zero(path, begin, at + header.size_bytes - begin)

    def scrub(self, *nodes):
        for node in nodes or self.hosts:
            mender = partial(self.repairs(node).mender_of, GROUP)
            for path in self.segments(node):
                self.wire.processes[node].context().run(lambda p=path, m=mender: m().examine(p))

    # -- checks --------------------------------------------------------------------------------

    async def read(self, found, start=0, node=None):
        """Read into the dict ``found`` as a consumer does, which tries again for a while."""
        offset, loop = start, asyncio.get_running_loop()
        give_up_s = loop.time() + 10
        while True:
            replica = await self.leader() if node is None else self.replica(node)
            end = replica.high_watermark.value
            if offset >= end:
                return found
            fetch = partial(replica.log.fetch, offset, 1 << 20, end, check_bodies=True)
            try:
                fetched = await self.on(node or replica.core.leader_id, replica.read(fetch))
            except Unavailable:
                if loop.time() > give_up_s:
                    raise
                await asyncio.sleep(0.05)
                continue
            for batch in iterate_batches(fetched.data):
                for record in parse_records(batch.header, batch.body)[1]:
                    found[batch.header.base_offset] = record.value
            offset = fetched.next_offset

    async def assert_readable(self, lost=()):
        expected = {at: value for at, value in enumerate(self.values) if at not in lost}
        assert await self.read({}) == expected

    async def assert_healed(self, lost=()):
        """After a scrub, each replica has all records in its own files, and has never resynced."""
        self.scrub()
        await until(lambda: not any(map(self._is_repairing, self.hosts)))
        await self.write(b"afterwards")
        copied_bytes = self.copied_bytes
        expected = {at: value for at, value in enumerate(self.values) if at not in lost}
        for node in self.hosts:
            assert await self.read({}, node=node) == expected
            assert not is_recovering(self.disks[node], DIRECTORY)
            assert quarantined_directories(self.disks[node], DIRECTORY) == []
        assert self.copied_bytes == copied_bytes

    def _is_repairing(self, node):
        is_closed = not self.replica(node).takes_part
        return is_closed or self.repairs(node).is_examining(GROUP) or self.damage(node)

    async def accept_loss(self):
        for node in self.hosts:
            indexes = [each.indexes for each in self.damage(node)]
            await self.on(node, self.repairs(node).accept_loss(GROUP, indexes, 20.0))
