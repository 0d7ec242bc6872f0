"""The steps of the demo: produce all flights, kill a leader meanwhile, flip a bit in a leader's
log, and replay and check all records beside a service."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from rich.console import Console

from examples.flights import service
from examples.flights.bad_disk import FlippedBit, flip_bit
from examples.flights.check import ReplayCheck, Verdict
from examples.flights.dataset import Flight
from examples.flights.display import progress, say, summary
from examples.flights.load import Acknowledgements, load
from examples.flights.outage import Outage, kill_leader
from examples.local_cluster import LocalCluster, NodeFailed
from quorumlog import AsyncClient

TOPIC: Final = "flights"
PARTITIONS: Final = 3
REPLICAS: Final = 3

_REFRESH_S: Final = 0.1
_QUIET_S: Final = 2.0
_CATCH_UP_TIMEOUT_S: Final = 60.0


@dataclass(frozen=True)
class Replay:
    seconds: float
    verdict: Verdict
    service_before: service.Latency
    service_during: service.Latency


async def run_demo(cluster: LocalCluster, flights: Sequence[Flight], console: Console) -> bool:
    """Run the demo on a running cluster. Returns whether every record was read as it was sent."""
    async with AsyncClient(*cluster.servers) as client:
        await client.create_topic(TOPIC, partitions=PARTITIONS, replicas=REPLICAS)
        say(
            console, "topic", f"{TOPIC}: {PARTITIONS} partitions, {REPLICAS} replicas, fsync always"
        )
        load_s, outage = await _load_through_outage(client, cluster, flights, console)
        await _wait_for_catch_up(client)
        flipped = await flip_bit(client, TOPIC, cluster)
        say(
            console,
            "bad disk",
            f"flipped a bit in record {flipped.offset} of partition 0 on its leader, "
            f"{flipped.node.name}",
        )
        replay = await _replay_beside_service(client, cluster.servers, flights, console)
    verdict = replay.verdict
    for error in verdict.examples:
        say(console, "check", error)
    summary(console, _figures(load_s, outage, flipped, replay), verdict.passed)
    return verdict.passed


async def _load_through_outage(
    client: AsyncClient, cluster: LocalCluster, flights: Sequence[Flight], console: Console
) -> tuple[float, Outage]:
    """Produce all flights, and kill a leader after half of them. Returns the time in seconds, and
    the outage."""
    acknowledgements = Acknowledgements()
    with progress(console, "produce", len(flights)) as show:
        async with asyncio.TaskGroup() as tasks:
            bar = tasks.create_task(_show_progress(show, acknowledgements))
            loading = tasks.create_task(load(client, TOPIC, flights, acknowledgements))
            await acknowledgements.reached(len(flights) // 2)
            outage = await kill_leader(client, TOPIC, cluster, acknowledgements)
            partitions = ", ".join(map(str, sorted(outage.partitions)))
            say(
                console,
                "outage",
                f"killed {outage.node.name}, the leader of partition {partitions}; "
                f"new leaders acknowledged records after {outage.without_leader_s:.2f} s",
            )
            outage.node.start()
            await loading
            bar.cancel()
        show(acknowledgements.count)
    await asyncio.to_thread(outage.node.wait_serving)
    say(console, "outage", f"{outage.node.name} runs again")
    return loading.result(), outage


async def _wait_for_catch_up(client: AsyncClient) -> None:
    """The cluster is not quiet while the restarted node copies the records that it has missed."""
    deadline_s = time.monotonic() + _CATCH_UP_TIMEOUT_S
    while time.monotonic() < deadline_s:
        partitions = (await client.describe_topic(TOPIC)).partitions
        if all(it.state == "in_sync" for each in partitions for it in each.replica_states):
            return
        await asyncio.sleep(_REFRESH_S)
    raise NodeFailed(f"the replicas of {TOPIC} are not in sync after {_CATCH_UP_TIMEOUT_S:.0f} s")


async def _replay_beside_service(
    client: AsyncClient, servers: Sequence[str], flights: Sequence[Flight], console: Console
) -> Replay:
    """The service first writes alone, and then during the replay."""
    check = ReplayCheck(flights)
    await client.create_topic(service.TOPIC, replicas=REPLICAS)
    async with service.running(servers) as writes:
        say(console, "service", f"writes {service.RECORDS_PER_S} records/s to {service.TOPIC}")
        await asyncio.sleep(_QUIET_S)
        start_s = time.monotonic()
        with progress(console, "replay", len(flights)) as show:
            await _replay(client, check, show)
        end_s = time.monotonic()
    return Replay(
        end_s - start_s,
        check.finish(),
        service_before=service.latency_between(writes, start_s - _QUIET_S, start_s),
        service_during=service.latency_between(writes, start_s, end_s),
    )


async def _replay(client: AsyncClient, check: ReplayCheck, show: Callable[[int], None]) -> None:
    """Read every partition from the start to the end, and check the records."""
    done = 0
    async with client.consumer(TOPIC, start="earliest", follow=False) as consumer:
        async for batch in consumer.batches():
            check.add(batch.partition, batch.records())
            done += batch.record_count
            show(done)


async def _show_progress(show: Callable[[int], None], acknowledgements: Acknowledgements) -> None:
    with contextlib.suppress(asyncio.CancelledError):
        while True:
            show(acknowledgements.count)
            await asyncio.sleep(_REFRESH_S)


def _figures(load_s: float, outage: Outage, flipped: FlippedBit, replay: Replay) -> dict[str, str]:
    verdict = replay.verdict
    megabytes = verdict.size_bytes / 1e6

    def speed(seconds: float) -> str:
        return f"{verdict.records / seconds:,.0f} records/s, {megabytes / seconds:,.1f} MB/s"

    def latency(found: service.Latency) -> str:
        return f"p50 {found.p50_s * 1000:,.1f} ms, p99 {found.p99_s * 1000:,.1f} ms"

    return {
        "records": f"{verdict.records:,}",
        "keys and values": f"{megabytes:,.1f} MB",
        "produce, including the outage": speed(load_s),
        "read and check": speed(replay.seconds),
        "service without the replay": latency(replay.service_before),
        "service during the replay": latency(replay.service_during),
        "time without a leader": f"{outage.without_leader_s:.2f} s",
        "flipped bit": "repaired" if flipped.is_repaired else "not read from the disk",
        "lost": f"{verdict.lost:,}",
        "duplicates": f"{verdict.duplicates:,}",
        "damaged": f"{verdict.damaged:,}",
        "out of order": f"{verdict.misplaced:,}",
    }
