"""Replays a topic from object storage, against plain downloads of its objects."""

import asyncio
import random
import time
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import obstore
from obstore.store import S3Store

from bench.figures import Figure, Scale, in_turns, median_ratio, percent
from bench.s3_server import find_seaweedfs, running_seaweedfs
from examples.local_cluster import LocalCluster
from quorumlog import Client

_TOTAL_BYTES: Final = 1 << 30
"""Far more than the cache of the node, so every replay is cold."""
_BATCH_BYTES: Final = 1 << 18
_DOWNLOADS: Final = 4
_UPLOAD_S: Final = 300


def measure_objects(directory: Path, scale: Scale) -> list[Figure]:
    weed = find_seaweedfs()
    if weed is None:
        return [Figure("Replay from object storage", "", "skipped: SeaweedFS is not installed")]
    figures = []
    with running_seaweedfs(weed) as s3:
        for record_bytes in (1024, 16 * 1024):
            url = s3.new_url()
            settings = s3.environment() | {"QUORUMLOG_OBJECT_STORAGE": url}
            settings["QUORUMLOG_OBJECT_CACHE_BYTES"] = str(64 << 20)
            with (
                LocalCluster(directory / str(record_bytes), 1, settings) as cluster,
                Client(*cluster.servers) as client,
            ):
                figures.append(_replay(client, s3.store(url), record_bytes, scale))
    return figures


def _replay(client: Client, store: S3Store, record_bytes: int, scale: Scale) -> Figure:
    values = [random.randbytes(record_bytes) for _ in range(_BATCH_BYTES // record_bytes)]
    batches = scale.count(_TOTAL_BYTES // _BATCH_BYTES)
    count, size_mb = batches * len(values), batches * _BATCH_BYTES / 1e6
    for topic, config in (("local", {}), ("cold", {"local_retention_ms": 2000})):
        client.create_topic(topic, partitions=1, config=config)
        with client.producer(topic) as producer:
            for _ in range(batches):
                producer.send_many(values)
    names = _wait_for_objects(store, count)
    cold, local, plain = in_turns(
        scale.repeats,
        lambda: size_mb / _read_s(client, "cold", count),
        lambda: size_mb / _read_s(client, "local", count),
        lambda: size_mb / asyncio.run(_download_s(store, names)),
    )
    return Figure(
        "Cold replay into a consumer",
        f"{count:,} records of {record_bytes:,} bytes, in {len(names)} objects",
        f"{median(cold):,.0f} MB/s; {median(local):,.0f} MB/s from the page cache",
        f"{percent(median_ratio(cold, plain))} of plain downloads ({median(plain):,.0f} MB/s)",
        "50 %",
    )


def _wait_for_objects(store: S3Store, count: int) -> list[str]:
    for _ in range(_UPLOAD_S):
        time.sleep(1)  # a bucket sends no notifications
        names = [each["path"] for page in obstore.list(store) for each in page]
        if any(f"-{count}-" in name for name in names):
            time.sleep(2)  # for the commit, and the removal of the files
            return [name for name in names if "-" in name.rpartition("/")[2]]
    raise RuntimeError("the records were not uploaded")


def _read_s(client: Client, topic: str, count: int) -> float:
    began_s = time.perf_counter()
    with client.consumer(topic, follow=False) as consumer:
        found = sum(len(batch.values()) for batch in consumer.batches())
    if found != count:
        raise RuntimeError(f"{topic} gave {found} records instead of {count}")
    return time.perf_counter() - began_s


async def _download_s(store: S3Store, names: list[str]) -> float:
    rest, get = iter(names), partial(obstore.get_async, store)

    async def work() -> None:
        for name in rest:
            await (await get(name)).bytes_async()

    began_s = time.perf_counter()
    await asyncio.gather(*(work() for _ in range(_DOWNLOADS)))
    return time.perf_counter() - began_s
