"""A replica is moved away while it catches up."""

import asyncio
from dataclasses import replace

import pytest

from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.types import NodeId, RecordData
from support.moving_cluster import SETTINGS, MovingCluster


@pytest.mark.long
def test_a_leader_stops_reading_its_log_for_a_removed_member() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        leader = await cluster.led()
        replica = cluster.replica(leader, cluster.group)
        leadership = replica.core.leadership
        assert leadership is not None
        for number in range(1, 41):
            draft = Draft.of(encode_body([RecordData(bytes([number]) * 30_000)]), 1, Kind.RECORDS)
            await leader.process.context().run(replica.propose, draft)
        await cluster.move("n1", "n2", "n4")
        await cluster.until(lambda: NodeId("n4") in leadership.cold_reads)
        await cluster.move("n1", "n2", "n3")
        await cluster.until(lambda: not replica.core.members.learners)
        await asyncio.sleep(1)
        assert replica.core.leadership is leadership
        assert "n4" not in leadership.cold_reads

    replication = replace(SETTINGS.replication, catch_up_bytes_s=1 << 20)
    log = replace(SETTINGS.log, tail_cache_bytes=0)
    MovingCluster(4, replace(SETTINGS, replication=replication, log=log)).run(scenario)
