"""Competing decisions in a cluster of real processes, while its leaders fail.

``make chaos SECONDS=120`` runs it for a longer time.
"""

import asyncio
import os
import random
import time
from math import inf

import pytest

from cluster.test_coordination_chaos import kill, pause
from examples.local_cluster import LocalCluster, NodeProcess
from quorumlog import AsyncClient, QueryConflict
from quorumlog.eventstore import AppendedEvents
from support.history.deciders import Decider
from support.history.decisions import FinalLog, History, Span

SECONDS = float(os.environ.get("CHAOS_SECONDS", "0"))
TOPIC = "chaos-decisions"
CALLS_BETWEEN_FAULTS = 100


class Traffic:
    """The tick of a record is the position after it. Truncations have none, so none are made."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.history = History()
        self.is_over = False
        self._cluster = cluster

    async def decide(self, name: str) -> None:
        async with AsyncClient(*self._cluster.servers, request_timeout_s=2.0) as client:
            store, rng = client.event_store(TOPIC), random.Random(name)
            decider = Decider(name, store, self.history, rng, self._now, 0.1, truncates=False)
            while not self.is_over:
                await decider.burst()
                await asyncio.sleep(rng.uniform(0, 0.02))
            await decider.succeed()

    async def progress(self) -> None:
        wanted = len(self.history.calls) + CALLS_BETWEEN_FAULTS
        while len(self.history.calls) < wanted:
            await asyncio.sleep(0.01)

    def _now(self) -> Span:
        outcomes = [call.outcome for call in self.history.calls[-20:]]
        ends = [each.next_position for each in outcomes if isinstance(each, AppendedEvents)]
        return Span(max(ends, default=0), inf)


async def leader_of(cluster: LocalCluster, client: AsyncClient) -> NodeProcess:
    while True:
        leader = (await client.describe_topic(TOPIC)).partitions[0].leader
        for node in (await client.cluster_status()).nodes:
            if node.id == leader:
                return cluster.node_at(node.address)
        await asyncio.sleep(0.1)


@pytest.mark.slow
async def test_accepted_appends_saw_all_matching_events_while_leaders_are_killed_and_paused(
    cluster: LocalCluster,
) -> None:
    traffic, log = Traffic(cluster), FinalLog()
    async with AsyncClient(*cluster.servers) as client:
        await client.create_topic(TOPIC, config={"key_index": True})
        async with asyncio.TaskGroup() as group:
            for number in range(3):
                group.create_task(traffic.decide(f"decider-{number}"))
            stop_s, faults = time.monotonic() + SECONDS, [kill, pause, kill]
            while faults or time.monotonic() < stop_s:
                await traffic.progress()
                fault = faults.pop() if faults else random.choice((kill, pause))
                await fault(await leader_of(cluster, client))
            await traffic.progress()
            traffic.is_over = True
        async with client.consumer(TOPIC, start={0: 0}, follow=False) as consumer:
            async for record in consumer:
                log.add(record.offset + 1, record)
    traffic.history.check(log)
    outcomes = {type(call.outcome) for call in traffic.history.calls}
    assert outcomes >= {AppendedEvents, QueryConflict}
