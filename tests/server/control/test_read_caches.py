"""What a node has opened and indexed for reads does not stay for ever."""

import asyncio

from quorumlog.log.config import LogConfig
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.log.log import Log
from quorumlog.replication.config import ReplicationConfig
from quorumlog.server.control.read_caches import KEPT_S, ReadCacheReconciler
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import RecordData
from support.replica_cluster import Cluster
from support.virtual_time import simulated

RECORDS = 20


def matches_in(log: Log) -> int:
    """Read all of ``log`` by event time."""
    offset = count = 0
    while offset < log.end_offset:
        batches, offset = log.scan(offset, log.end_offset, ReadFilter(since_ms=1))
        count += len(batches)
    return count


@simulated
async def test_files_and_indexes_of_old_segments_are_freed_and_found_again() -> None:
    cluster = Cluster(1, machine=PartitionMachine)
    cluster.log_config = LogConfig(segment_bytes=1024, tail_cache_bytes=0)
    await cluster.open(ReplicationConfig())
    leader = await cluster.leader()
    for _ in range(RECORDS):
        await leader.propose(Draft.of(encode_body([RecordData(bytes(300))]), 1))
    log = leader.log
    reconciler = ReadCacheReconciler(cluster.hosts[cluster.node_of(leader)])
    assert matches_in(log) == RECORDS
    files, time_indexes = log._files._opened, log.scanner._indexes

    await reconciler.reconcile()
    assert min(len(files), len(time_indexes)) > 5
    await asyncio.sleep(KEPT_S + 1)
    await reconciler.reconcile()
    assert not files
    assert len(time_indexes) <= 1, "only that of the last segment is not saved"
    assert matches_in(log) == RECORDS
    await cluster.close()
