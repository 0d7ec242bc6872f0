"""Lookups and background work meet a corrupt batch, and continue after its repair."""

import asyncio
from contextlib import closing

import pytest

from quorumlog.errors import Corrupt
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.log.key_index.paging import KeyRead
from quorumlog.log.segments.paths import positions_path_of
from quorumlog.server.partition.values import Since
from quorumlog.types import RecordData
from server.tiering.test_reads import Tiered, value_of
from support.virtual_time import simulated
from support.waiting import until

pytestmark = pytest.mark.long


class Damaged(Tiered):
    """Nothing scrubs here, and every read needs the disk."""

    log = LogConfig(segment_bytes=16 * 1024, tail_cache_bytes=0)

    async def with_topic(self, count, **config):
        await self.create("t", replicas=3, leader="a", **config)
        await asyncio.sleep(0.3)
        await self.append(0, count)

    def flip(self, offset, node="a", *, in_header=False):
        """Flip a bit in the batch of ``offset``. Returns whether it is repaired, as a function."""
        disk, directory = self.nodes[node].host.disk, self.replica(node).log.directory
        paths = [
            f"{directory}/{it}" for it in disk.list_directory(directory) if it.endswith(".log")
        ]

        def content(path):
            with closing(disk.open_readonly(path)) as file:
                return file.read_at(0, file.size_bytes())

        (path,) = [it for it in paths if value_of(offset) in content(it)]
        data = content(path)
        at = data.index(value_of(offset))
        if in_header:
            at = data.rindex(b"QLB\x01", 0, at) + 20
        with closing(disk.open(path)) as file:
            file.write_at(at, [bytes([data[at] ^ 1])])
        return lambda: content(path)[at] == data[at]

    async def offsets_of(self, key):
        page = await self.broker.keyed.find("t", 0).read(KeyRead(key, 0))
        return [offset for _, offset, _, _ in page.records]


@simulated
async def test_uploads_have_all_records_after_each_repair():
    async with Damaged() as cluster:
        await cluster.filled(40)
        for first in (0, 160):
            assert cluster.replica().log.start_offset <= first + 18
            cluster.flip(first + 18)
            await cluster.append(first + 40, first + 200)
            assert cluster.replica().log.start_offset > first + 20
        assert [it.value for it in await cluster.read()] == [value_of(at) for at in range(360)]
        assert cluster.replica().serving


@pytest.mark.parametrize("node", "ab")
@simulated
async def test_compaction_continues_after_each_repair(node):
    async with Damaged() as cluster:
        await cluster.with_topic(2, cleanup="compact", min_compaction_lag_ms=0)
        for first in (2, 102):
            cluster.flip(first - 2, node)
            await cluster.append(first, first + 100)
            await asyncio.sleep(30)
            offsets = [it.offset for it in await cluster.read(first + 2, node)]
            assert offsets[0] > first + 50


@pytest.mark.parametrize("in_header", [False, True])
@simulated
async def test_a_key_index_is_built_across_a_corrupt_batch(in_header):
    async with Damaged() as cluster:
        await cluster.with_topic(60, key_index=True)
        is_repaired = cluster.flip(18, in_header=in_header)
        await cluster.restart("a")  # which loses the index
        await until(is_repaired)
        await cluster.lead("t", "a")
        assert await cluster.offsets_of(b"0") == list(range(0, 60, 3))


@simulated
async def test_a_read_by_key_waits_for_the_repair():
    async with Damaged() as cluster:
        await cluster.with_topic(60, key_index=True)
        is_repaired = cluster.flip(18)
        assert await cluster.offsets_of(b"0") == list(range(0, 60, 3))
        assert is_repaired()


@simulated
async def test_a_position_file_is_completed_after_the_repair():
    async with Damaged() as cluster:
        await cluster.with_topic(60, key_index=True)
        disk, log = cluster.nodes["b"].host.disk, cluster.replica("b").log
        segment = log.positions.lookup.segment_at(18)
        rows = segment.located.offsets
        disk.remove(positions_path_of(segment.path))
        is_repaired = cluster.flip(18, "b")
        log.positions.suspects.add(18)  # as a read does that misses the file
        await until(is_repaired)
        await until(lambda: log.positions.lookup.segment_at(18).located.offsets == rows)


@simulated
async def test_a_search_by_time_waits_for_the_repair():
    async with Damaged() as cluster:
        await cluster.with_topic(60)
        is_repaired = cluster.flip(18, in_header=True)
        assert (await cluster.broker.find_offset("t", 0, Since(2018))).offset == 18
        assert is_repaired()


@simulated
async def test_appends_without_conditions_continue_while_the_index_lacks_a_lost_batch():
    async with Damaged() as cluster:
        await cluster.with_topic(60, key_index=True)
        for node in "abc":
            cluster.flip(18, node)
        await cluster.restart("abc")
        await asyncio.sleep(5)
        await cluster.lead("t", "a")
        draft = Draft.of(encode_body([RecordData(b"later", b"0")]), 1)
        assert (await cluster.broker.produce("t", 0, draft)).base_offset == 60
        with pytest.raises(Corrupt):
            await cluster.broker.fetch("t", 0, 18, 1000, 0)
