"""A leader that does not know of its successor has an old log, and must not judge a producer."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from quorumlog.errors import NotLeader, OutOfOrderSequence
from support.moving_cluster import TOPIC, MovingCluster
from support.replica_cluster import draft

LATER = replace(draft(b"later"), producer_id=7, sequence=5)


@pytest.mark.long
@pytest.mark.parametrize("is_conditional", [False, True])
@pytest.mark.parametrize(("is_cut_off", "error"), [(False, OutOfOrderSequence), (True, NotLeader)])
def test_only_a_confirmed_leader_reports_that_batches_are_missing(
    is_conditional: bool, is_cut_off: bool, error: type[Exception]
) -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        leader = await cluster.led()
        replica = cluster.replica(leader, cluster.group)

        async def send() -> None:
            if is_cut_off:
                cluster.isolate(leader, 10.0)
                # While its lease lasts, it has no successor.
                while (barrier := replica.read_barrier()).done():
                    await asyncio.sleep(0.001)
                barrier.cancel()
            assert replica.serving
            broker = leader.broker
            call = partial(broker.append_at, expected_end=0) if is_conditional else broker.produce
            with pytest.raises(error):
                await call(TOPIC, 0, LATER)

        await cluster.loop.spawn(leader.process, send(), "send")

    MovingCluster(3).run(scenario)
