"""Consumers at the end of a partition share a read, unless they need different ones."""

import asyncio

from quorumlog.log.format.batch import Draft, iterate_batches
from quorumlog.log.format.records import encode_body
from quorumlog.types import RecordData
from support.moving_cluster import RECORDS, TOPIC, MovingCluster


def test_waiting_fetches_share_one_read_and_others_get_their_own() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1")
        node = await cluster.led()

        def fetch(offset: int, max_bytes: int = 1 << 20):
            work = node.broker.fetch(TOPIC, 0, offset, max_bytes, 5.0)
            return asyncio.create_task(work, context=node.process.context())

        waiting = [fetch(RECORDS) for _ in range(3)]
        await asyncio.sleep(0.1)
        draft = Draft.of(encode_body([RecordData(b"new")]), 1)
        await node.process.context().run(node.broker.produce, TOPIC, 0, draft)
        first, *others = await asyncio.gather(*waiting)
        assert [batch.header.base_offset for batch in iterate_batches(first.data)] == [RECORDS]
        assert all(other is first for other in others)

        whole, small, later = await asyncio.gather(fetch(0), fetch(0, 1), fetch(5, 1))
        assert (whole.next_offset, small.next_offset, later.next_offset) == (RECORDS + 1, 1, 6)
        await asyncio.sleep(0.1)  # eager tasks have done all this in one loop iteration
        assert await fetch(RECORDS) is not first

    MovingCluster(3).run(scenario)
