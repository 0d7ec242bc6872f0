"""quorumlog's nodes, and their neighbours. All use only the public API, so they also run with an
earlier release."""

import asyncio
import contextlib
import sqlite3
import time
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from bench.figures import Scale
from bench.mixed import kafka
from bench.mixed.neighbour import (
    HISTORY,
    IMPORT_RECORDS,
    IMPORTED,
    SERVICE,
    Neighbour,
    Progress,
    Site,
    Topic,
)
from bench.peers.system import START_LIMIT_S, repeat_until_done
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog import AsyncClient, AsyncJob, Client, PartitionInfo, QuorumlogError
from quorumlog.eventstore import Event, NewEvent
from quorumlog.projections import Projection, ProjectionRunner

_ORDERS: Final = Topic("orders", 12, value_bytes=150, records=600_000)
_COPIED: Final = Topic("copied", 12, value_bytes=1024, records=240_000)
_FILLER: Final = Topic("filler", 1, value_bytes=65536, records=2_500)
"""It is larger than the 128 MiB of newest batches that a node keeps in its own memory."""

_STORE: Final = "accounts"
_STREAMS: Final = [f"account-{number}" for number in range(640)]
_EVENTS_PER_STREAM: Final = 100
_STREAMS_PER_BATCH: Final = 20
_LOADING_THREADS: Final = 8
_QUEUE_HANDLERS: Final = 64
_POLL_S: Final = 0.1


@contextlib.asynccontextmanager
async def run(
    nodes: int, directory: Path, scale: Scale, launcher: Sequence[str]
) -> AsyncIterator[Site]:
    brokers = [free_address() for _ in range(nodes)]
    places = [
        Place(free_address(), free_address(), {"QUORUMLOG_KAFKA": broker}, launcher)
        for broker in brokers
    ]
    with killed_at_the_end(LocalCluster(directory, places=places)) as cluster:
        async with AsyncClient(*cluster.servers) as client:
            # Its moves would count as leader changes.
            await client.alter_cluster(balance=False)
        site = Site(directory, scale, cluster.servers, brokers)
        await _create(SERVICE, site)
        yield site


async def finish_setup(site: Site) -> None:
    """Displace the stored data from the memory of the nodes, so that it can be cold. Then wait for
    the preferred leaders, whose return would count as a leader change."""
    await _create(_FILLER, site)
    async with AsyncClient(*site.addresses) as client, asyncio.timeout(START_LIMIT_S):
        while True:
            partitions = await _partitions(client)
            if all(each.leader == each.replicas[0] for each in partitions.values()):
                return
            await asyncio.sleep(_POLL_S)


async def terms(site: Site) -> dict[str, int]:
    """The Raft term of the metadata and of each partition. Each new leader raises one."""
    async with AsyncClient(*site.addresses) as client:
        found = {name: each.term for name, each in (await _partitions(client)).items()}
        return found | {"metadata": (await client.cluster_status()).term}


async def _partitions(client: AsyncClient) -> dict[str, PartitionInfo]:
    return {
        f"{topic.name}/{each.partition}": each
        for topic in await client.list_topics()
        for each in (await client.describe_topic(topic.name)).partitions
    }


async def _create(topic: Topic, site: Site, replicas: int | None = None) -> None:
    async with AsyncClient(*site.addresses) as client:
        await client.create_topic(topic.name, topic.partitions, replicas or len(site.addresses))
        await repeat_until_done(partial(client.offsets, topic.name), QuorumlogError)
        values = [topic.value] * (site.records_in(topic) // topic.partitions)
        async with client.producer(topic.name) as producer:
            for partition in range(topic.partitions):
                await producer.send_many(values, partition=partition)


async def _append_events(site: Site) -> None:
    """Each event of a stream is in another batch, and these are spread over the whole log."""
    data = {"note": "x" * 1000}
    async with AsyncClient(*site.addresses) as client:
        store = client.event_store(_STORE)
        for _ in range(site.scale.count(_EVENTS_PER_STREAM)):
            for first in range(0, len(_STREAMS), _STREAMS_PER_BATCH):
                streams = _STREAMS[first : first + _STREAMS_PER_BATCH]
                await store.append_batch([(each, NewEvent(data, "paid")) for each in streams])


def _replay(site: Site, progress: Progress) -> None:
    with Client(*site.addresses) as client:
        for _ in progress.passes():
            with client.consumer(HISTORY.name, start="earliest", follow=False) as consumer:
                for batch in consumer.batches():
                    progress.add(len(batch.values()))


def _import(site: Site, progress: Progress) -> None:
    values = [IMPORTED.value] * IMPORT_RECORDS
    with Client(*site.addresses) as client, client.producer(IMPORTED.name) as producer:
        progress.wait_for_start()
        while True:
            producer.send_many(values)
            progress.add(len(values))


def _load_streams(site: Site, progress: Progress) -> None:
    with Client(*site.addresses) as client, ThreadPoolExecutor(_LOADING_THREADS) as threads:
        store = client.event_store(_STORE)
        for number in progress.passes():
            # No two of these share a batch, so none brings another into the page cache.
            streams = _STREAMS[number % _STREAMS_PER_BATCH :: _STREAMS_PER_BATCH]
            for stream in threads.map(store.load, streams):
                progress.add(len(stream.events))


def _work_off_backlog(site: Site, progress: Progress) -> None:
    async def handle(job: AsyncJob[bytes | None]) -> None:
        progress.add(1)

    async def work() -> None:
        async with (
            AsyncClient(*site.addresses) as client,
            client.queue(HISTORY.name, group="workers", start="earliest") as queue,
        ):
            await queue.work(handle, concurrency=_QUEUE_HANDLERS)

    progress.wait_for_start()
    asyncio.run(work())


def _rebuild_projection(site: Site, progress: Progress) -> None:
    payments = Projection("payments")
    table = payments.table("payments", "account TEXT PRIMARY KEY, version INTEGER")

    @payments.on("paid")
    def note(event: Event, database: sqlite3.Connection) -> None:
        database.execute(f"REPLACE INTO {table} VALUES (?, ?)", [event.stream, event.version])
        progress.add(1)

    with Client(*site.addresses) as client:
        store = client.event_store(_STORE)
        for number in progress.passes():
            path = site.directory.with_name(f"read-model-{number}.db")
            ProjectionRunner(payments, store, str(path)).catch_up()


def _add_replicas(site: Site, progress: Progress) -> None:
    with Client(*site.addresses) as client:
        nodes = [node.id for node in client.cluster_status().nodes]
        partitions = client.describe_topic(_COPIED.name).partitions
        progress.wait_for_start()
        for each in partitions:
            new = [node for node in nodes if node not in each.replicas]
            client.assign_replicas(_COPIED.name, each.partition, [*each.replicas, *new])
        while any(each.wanted for each in client.describe_topic(_COPIED.name).partitions):
            time.sleep(_POLL_S)  # no call waits for the end of a reassignment
        progress.add(site.records_in(_COPIED))


REPLAY: Final = Neighbour(partial(_create, HISTORY), _replay)
IMPORT: Final = Neighbour(partial(_create, IMPORTED), _import)
KAFKA_REPLAY: Final = Neighbour(partial(_create, _ORDERS), partial(kafka.replay, _ORDERS))
STREAMS: Final = Neighbour(_append_events, _load_streams)
QUEUE: Final = Neighbour(REPLAY.prepare, _work_off_backlog)
PROJECTION: Final = Neighbour(_append_events, _rebuild_projection)
NEW_REPLICA: Final = Neighbour(partial(_create, _COPIED, replicas=2), _add_replicas)
