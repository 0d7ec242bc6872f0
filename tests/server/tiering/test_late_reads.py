"""Reads whose segments change while they wait for the disk."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from quorumlog.errors import NotLeader, OffsetOutOfRange
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import iterate_batches
from quorumlog.log.format.records import decode_records
from quorumlog.replication.replica import Replica
from quorumlog.server.broker.fetcher import Fetcher
from quorumlog.server.partition.uploaded import UploadedRecords
from quorumlog.server.partition.values import Since
from server.tiering.test_reads import Tiered, value_of
from sim.mutant import Edit, Mutant
from support.virtual_time import simulated


class Cold(Tiered):
    log = LogConfig(segment_bytes=16 * 1024, tail_cache_bytes=0)

    def fetch(self):
        return self.broker.fetch("t", 0, 0, 10_000, 0)

    @asynccontextmanager
    async def late(self, call):
        """Start ``call``, whose first read reaches the disk after the block."""
        reads, waits, ends = self.replica().reads, asyncio.Event(), asyncio.Event()

        async def held(read, work):
            del reads.run
            waits.set()
            await ends.wait()
            return await reads.in_thread(read, work)

        reads.run = held
        task = asyncio.create_task(call)
        await waits.wait()
        yield task
        assert not task.done()
        ends.set()


def values_in(fetch):
    batches = iterate_batches(fetch.data)
    return [each.value for it in batches for each in decode_records(it.header, it.body, 0)]


@simulated
async def test_records_that_are_uploaded_meanwhile_come_from_the_bucket():
    async with Cold() as cluster:
        await cluster.filled(40)
        async with cluster.late(cluster.fetch()) as fetching:
            await cluster.append(40, 160)
            assert cluster.replica().log.start_offset > 10
        fetch = await fetching
        assert values_in(fetch) == [value_of(at) for at in range(fetch.next_offset)] != []


@simulated
async def test_a_fetch_from_the_bucket_keeps_to_the_end_that_it_reports():
    async with Cold() as cluster:
        await cluster.filled(2)
        cluster.replica().log.is_near_end = lambda offset: False
        async with cluster.late(cluster.fetch()) as fetching:
            await cluster.append(2, 160)
        fetch = await fetching
        assert 0 < fetch.next_offset <= fetch.high_watermark


@simulated
async def test_a_time_is_found_in_records_that_are_uploaded_meanwhile():
    async with Cold() as cluster:
        await cluster.filled(40)
        async with cluster.late(cluster.broker.find_offset("t", 0, Since(2004))) as finding:
            await cluster.append(40, 160)
        assert (await finding).offset == 4


@simulated
async def test_records_that_are_deleted_meanwhile_are_out_of_range():
    async with Cold() as cluster:
        await cluster.filled(40)
        async with cluster.late(cluster.fetch()) as fetching:
            await cluster.broker.delete_before("t", 0, 30)
            await asyncio.sleep(5)
        with pytest.raises(OffsetOutOfRange, match="30"):
            await fetching


@simulated
async def test_a_replica_that_is_removed_meanwhile_is_not_corrupt():
    async with Cold() as cluster:
        await cluster.filled(40)
        async with cluster.late(cluster.fetch()) as fetching:
            await cluster.delete("t")
            await asyncio.sleep(5)
        with pytest.raises(NotLeader):
            await fetching
        assert cluster.nodes["a"].host.counts.corruptions == 0


MUTANTS = (
    Mutant(
        "records that are uploaded during a read count as deleted",
        Fetcher,
        "_replay",
        Edit("except OffsetOutOfRange:", "except ():"),
        check=test_records_that_are_uploaded_meanwhile_come_from_the_bucket,
    ),
    Mutant(
        "a search by time skips what is uploaded during it",
        UploadedRecords,
        "offset_for_time",
        Edit("log.start_offset == local_start", "True"),
        check=test_a_time_is_found_in_records_that_are_uploaded_meanwhile,
    ),
    Mutant(
        "a late read passes on the error of a closed log",
        Replica,
        "read",
        Edit("self.log.is_closed", "False"),
        check=test_a_replica_that_is_removed_meanwhile_is_not_corrupt,
    ),
)


@pytest.mark.mutants
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_each_known_bug_is_found(mutant):
    assert mutant.failure_of(mutant.check) is not None
