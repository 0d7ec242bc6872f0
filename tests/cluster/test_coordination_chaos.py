"""Tables and locks in clusters of real processes, while their leader fails (see
:class:`TableTraffic`).

``make chaos SECONDS=120`` runs these tests for a longer time, and adds partitions and wrong clocks.
"""

import asyncio
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster, NodeProcess, Place, free_address
from quorumlog import AsyncClient, Client
from support.faults import wall_clock
from support.faults.namespaces import Namespaces
from support.faults.table_traffic import TableTraffic
from support.skips import not_applicable

SECONDS = float(os.environ.get("CHAOS_SECONDS", "0"))
TABLE = "chaos-table"
DAY_MS = 86_400_000

# These tests run for the time that only `make chaos` sets.
only_in_long_runs = pytest.mark.skipif(not SECONDS, reason=not_applicable("`make chaos` runs it"))

Fault = Callable[[NodeProcess], Awaitable[None]]


async def leader_of(cluster: LocalCluster, client: AsyncClient) -> NodeProcess:
    while True:
        await client.table(TABLE).get("any")
        leader = (await client.describe_topic(TABLE)).partitions[0].leader
        for node in (await client.cluster_status()).nodes:
            if node.id == leader:
                return cluster.node_at(node.address)
        await asyncio.sleep(0.1)


async def check_under(cluster: LocalCluster, rng: random.Random, *faults: Fault) -> None:
    """Apply each fault to the leader of the table, and then random ones for ``SECONDS``."""

    async def inject() -> None:
        stop_s, order = time.monotonic() + SECONDS, list(faults)
        async with AsyncClient(*cluster.servers) as client:
            while order or time.monotonic() < stop_s:
                await asyncio.sleep(rng.uniform(0.3, 1.0 if SECONDS else 0.4))
                fault = order.pop() if order else rng.choice(faults)
                await fault(await leader_of(cluster, client))

    traffic = TableTraffic(cluster.servers, TABLE, rng)
    await traffic.run(inject)
    print(f"{len(traffic.operations)} operations, {traffic.lock.count} holders")
    assert any(each.revision for each in traffic.operations)
    assert traffic.lock.count


async def kill(node: NodeProcess) -> None:
    await asyncio.to_thread(node.kill)
    await asyncio.to_thread(node.start)
    await asyncio.to_thread(node.wait_serving)


async def pause(node: NodeProcess) -> None:
    node.pause()
    try:
        await asyncio.sleep(1.5)
    finally:
        node.resume()


@pytest.mark.slow
async def test_tables_and_locks_hold_while_leaders_are_killed_and_paused(
    cluster: LocalCluster,
) -> None:
    await check_under(cluster, random.Random(1), kill, pause)


@only_in_long_runs
async def test_tables_and_locks_hold_while_leaders_are_cut_off(
    tmp_path: Path, namespaces: Namespaces
) -> None:
    rng = random.Random(2)

    def cutting(cut: Callable[[int], None]) -> Fault:
        async def fault(node: NodeProcess) -> None:
            cut(cluster.nodes.index(node))
            await asyncio.sleep(rng.uniform(0.5, 2.5))
            namespaces.heal()

        return fault

    with LocalCluster(tmp_path, places=namespaces.places()) as cluster:
        faults = cutting(namespaces.cut_off), cutting(namespaces.cut_from_peers)
        await check_under(cluster, rng, *faults)


@only_in_long_runs
async def test_tables_and_locks_hold_while_wall_clocks_jump(tmp_path: Path) -> None:
    rng = random.Random(3)
    files = [tmp_path / f"skew-{number}" for number in range(3)]
    places = [
        Place(free_address(), free_address(), launcher=wall_clock.launcher(file)) for file in files
    ]

    async def jump(node: NodeProcess) -> None:
        skew_ms = rng.choice((-1, 1)) * rng.choice((2000, 60_000, DAY_MS))
        wall_clock.set_skew(files[cluster.nodes.index(node)], skew_ms)

    with LocalCluster(tmp_path, places=places) as cluster:
        await check_under(cluster, rng, jump, jump, pause, kill)


HOLDER = """
import sys
import quorumlog

with quorumlog.Client(*sys.argv[1:]) as client:
    table = client.table("paused-table")
    held = table.lock("lock", ttl_s=1).acquire()
    print(held.token, flush=True)
    input()
    print(held.is_valid)
    for write in (
        lambda: table.put("k", b"stale", fencing_token=held.token),
        lambda: table.transaction().if_held(held).put("other", b"stale").commit(),
        lambda: client.append_at("paused-topic", 0, 1, [b"stale"], fencing_token=held.token),
    ):
        try:
            write()
        except quorumlog.QuorumlogError as error:
            print(type(error).__name__)
"""


@pytest.mark.long
def test_a_holder_that_was_stopped_is_refused_when_it_continues(
    cluster: LocalCluster, client: Client
) -> None:
    client.create_topic("paused-topic")
    table = client.table("paused-table")
    table.put("k", b"first")
    command = [sys.executable, "-c", HOLDER, *cluster.servers]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as holder:
        try:
            token = int(holder.stdout.readline())
            holder.send_signal(signal.SIGSTOP)
            with table.lock("lock", timeout_s=30) as held:
                assert held.token > token
                table.put("k", b"new", fencing_token=held.token)
                client.append_at("paused-topic", 0, 0, [b"new"], fencing_token=held.token)
                holder.send_signal(signal.SIGCONT)
                output, _ = holder.communicate("\n", timeout=30)
        finally:
            holder.kill()
    assert output.split() == ["False", "StaleFencingToken", "LockLost", "StaleFencingToken"]
    assert [(entry.key, entry.value) for entry in table.list()] == [("k", b"new")]
