"""Consumer groups and queues in real processes, while members and nodes fail (see
:class:`GroupTraffic`).

``make chaos SECONDS=120`` runs these tests for a longer time, and adds partitions.
"""

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster, NodeProcess
from support.faults.group_programs import COPIERS, ORDERED
from support.faults.group_traffic import GROUPS, GroupTraffic
from support.faults.namespaces import Namespaces
from support.skips import not_applicable

SECONDS = float(os.environ.get("CHAOS_SECONDS", "0"))

Fault = Callable[[], Awaitable[None]]


async def check_under(
    cluster: LocalCluster, directory: Path, rng: random.Random, *of_nodes: Fault
) -> None:
    """Inject each fault, and then random ones for ``SECONDS``."""
    size, groups = (3, GROUPS) if SECONDS else (2, (COPIERS, ORDERED))
    traffic = GroupTraffic(cluster.servers, directory, rng, size, groups)

    async def inject(faults: Sequence[Fault]) -> None:
        stop_s, order = time.monotonic() + SECONDS, list(faults)
        while order or time.monotonic() < stop_s:
            await asyncio.sleep(rng.uniform(0.5, 4.0) if SECONDS else 0.2)
            await (order.pop() if order else rng.choice(faults))()

    of_members = traffic.kill_member, traffic.pause_member

    async def inject_both() -> None:
        await asyncio.gather(inject(of_nodes), inject(of_members))

    counts = await traffic.run(inject_both)
    print(f"{sum(traffic.ends)} records, {dict(counts)}")
    assert counts["jobs"]


async def kill(node: NodeProcess) -> None:
    await asyncio.to_thread(node.kill)
    await asyncio.to_thread(node.start)
    await asyncio.to_thread(node.wait_serving)


@pytest.mark.slow
async def test_groups_and_queues_hold_while_members_and_nodes_are_killed_and_paused(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    rng = random.Random(1)
    await check_under(cluster, tmp_path, rng, lambda: kill(rng.choice(cluster.nodes)))


# This test runs for the time that only `make chaos` sets.
@pytest.mark.skipif(not SECONDS, reason=not_applicable("`make chaos` runs it"))
async def test_groups_and_queues_hold_while_members_fail_and_nodes_are_cut_off(
    tmp_path: Path, namespaces: Namespaces
) -> None:
    rng = random.Random(2)

    async def cut() -> None:
        rng.choice((namespaces.cut_off, namespaces.cut_from_peers))(rng.randrange(3))
        await asyncio.sleep(rng.uniform(0.5, 2.5))
        namespaces.heal()

    with LocalCluster(tmp_path, places=namespaces.places()) as cluster:
        await check_under(cluster, tmp_path, rng, cut, cut, lambda: kill(rng.choice(cluster.nodes)))
