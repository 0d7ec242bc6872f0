"""What metrics cost: at 20,000 requests a second, and with many partitions and groups."""

import asyncio
import http.client
import re
import statistics
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import uvloop

from bench.figures import Figure, Scale
from bench.partitions import process_usage
from examples.local_cluster import LocalCluster, NodeProcess, free_address
from quorumlog import AsyncClient, RecordData
from quorumlog.api.writing.pipeline import observe_durations
from quorumlog.broker.partition.traffic import Traffic
from quorumlog.errors import Unavailable
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_record
from quorumlog.net.channels import CLIENT_OPTIONS, open_channel
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.group_keys import POSITION, Source
from quorumlog.protocol.names import GROUP_TABLE
from quorumlog.protocol.topic_id import first_group_of, parse_topic_id
from quorumlog.runtime.metrics import Histogram

_REQUESTS_S: Final = 20_000
_PACKED: Final = 100
"""Requests in one message, as a client with many producers sends them."""
_SECONDS: Final = 4
_SCRAPE_INTERVAL_S: Final = 15
_TOPICS: Final = 100
_PARTITIONS: Final = 10
_GROUPS: Final = 500
"""They have more positions than one scrape measures, so further groups would add little work."""
_PARALLEL: Final = 20
"""Calls for partitions without a leader are repeated, and many of them would slow the node."""


def measure_metrics(directory: Path, scale: Scale) -> list[Figure]:
    """About a minute at full scale."""
    return [_under_load(directory / "load", scale), _large_scrape(directory / "large", scale)]


@contextmanager
def _node(directory: Path) -> Iterator[tuple[NodeProcess, str]]:
    """A node, and its HTTP address."""
    address = free_address()
    settings = {"QUORUMLOG_HTTP": address, "QUORUMLOG_LOG_LEVEL": "warning"}
    with LocalCluster(directory, nodes=1, environment=settings) as cluster:
        try:
            yield cluster.nodes[0], address
        finally:
            # A clean stop would sync each partition several times.
            cluster.nodes[0].kill()


def http_get(address: str, path: str) -> str:
    with closing(http.client.HTTPConnection(address)) as connection:
        connection.request("GET", path)
        return connection.getresponse().read().decode()


def _scrape_cpu_s(address: str, scale: Scale) -> float:
    """From one scrape to the next, including all else that the node does meanwhile."""
    texts = [http_get(address, "/metrics") for _ in range(scale.repeats + 2)]
    used_s = [float(re.findall(r"^process_cpu\w+ (.+)", each, re.M)[0]) for each in texts]
    return (used_s[-1] - used_s[1]) / scale.repeats


def _under_load(directory: Path, scale: Scale) -> Figure:
    messages = scale.count(_SECONDS * _REQUESTS_S // _PACKED)
    with _node(directory) as (node, address):
        elapsed_s, cpu_s = uvloop.run(_produce(node, messages))
        scrape_s = _scrape_cpu_s(address, scale)
    requests_s = messages * _PACKED / elapsed_s
    counting_s = statistics.median(_counting_s(messages) for _ in range(scale.repeats))
    # A slow machine does not reach the rate, so the shares are computed for it.
    share = counting_s * _REQUESTS_S + scrape_s / _SCRAPE_INTERVAL_S
    request_s = cpu_s / (messages * _PACKED)
    return Figure(
        f"Metrics at {_REQUESTS_S:,} requests/s",
        f"one node, fsync always; a record of 100 B in each request, {_PACKED} requests in each "
        f"message; a scrape every {_SCRAPE_INTERVAL_S} s",
        f"{100 * share:.2f} % of a core: {counting_s * 1e9:.0f} ns for each request, "
        f"{scrape_s * 1000:.1f} ms for each scrape",
        f"{100 * share / (request_s * _REQUESTS_S):.2f} % of the node's CPU time "
        f"({request_s * 1e6:.0f} µs for each request; it took {requests_s:,.0f} requests/s)",
        "<= 1 %",
    )


async def _produce(node: NodeProcess, messages: int) -> tuple[float, float]:
    """The seconds that the messages took, and the CPU time of the node."""
    async with AsyncClient(node.listen) as client:
        await client.create_topic("load")
        await client.offsets("load")
    body = encode_record(RecordData(bytes(100)))
    batch = pb.Batch(body=body, record_count=1, body_crc=Draft.of(body, 1).body_crc)
    request = pb.ProduceRequest(topic="load", batch=batch)
    message = pb.ProduceRequest(
        topic="load", batch=batch, takes_packed=True, more=[request] * (_PACKED - 1)
    ).SerializeToString()
    async with open_channel(node.listen, CLIENT_OPTIONS) as channel:
        call = channel.stream_stream(
            "/quorumlog.v1.Log/ProduceStream", response_deserializer=pb.ProduceResponse.FromString
        )()
        began_s, before_s = time.perf_counter(), process_usage(node.pid).cpu_s

        async def send() -> None:
            for number in range(messages):
                due_s = began_s + number * _PACKED / _REQUESTS_S
                await asyncio.sleep(due_s - time.perf_counter())
                await call.write(message)
            await call.done_writing()

        sending = asyncio.create_task(send())
        async for response in call:
            if response.HasField("error"):
                raise Unavailable(response.error.message)
        await sending
        return time.perf_counter() - began_s, process_usage(node.pid).cpu_s - before_s


def _counting_s(messages: int) -> float:
    """The CPU time of the calls with which a node counts, for each request. Each message has its
    own flush."""
    durations, flushes, traffic = Histogram(), Histogram(), Traffic()
    answered: list[Any] = [(None, ("load", 0), 0, 100, time.perf_counter())] * _PACKED
    began_s = time.process_time()
    for _ in range(messages):
        time.perf_counter()
        for _ in answered:
            traffic.appended_records += 1
            traffic.appended_bytes += 100
        flushes.observe(0.001)
        observe_durations(durations, answered)
    return (time.process_time() - began_s) / (messages * _PACKED)


def _large_scrape(directory: Path, scale: Scale) -> Figure:
    topics, groups = scale.count(_TOPICS), scale.count(_GROUPS)
    with _node(directory) as (node, address):
        uvloop.run(_create(node, topics, groups))
        scrape_s = _scrape_cpu_s(address, Scale(min(scale.repeats, 3), scale.factor))
        texts: list[str] = []
        scraping = threading.Thread(target=lambda: texts.append(http_get(address, "/metrics")))
        scraping.start()
        probes_s: list[float] = []
        while not probes_s or scraping.is_alive():
            began_s = time.perf_counter()
            http_get(address, "/livez")
            probes_s.append(time.perf_counter() - began_s)
            time.sleep(0.002)
        scraping.join()
    series = len(re.findall(r"^\w", texts[0], re.M))
    return Figure(
        f"A scrape with {topics * _PARTITIONS:,} partitions and {groups:,} groups",
        f"one node; {topics:,} topics; each group is behind in all {_PARTITIONS} partitions of one",
        f"{series:,} series, {len(texts[0]) / 1000:,.0f} kB, {scrape_s * 1000:.0f} ms of CPU time; "
        f"the slowest /livez meanwhile took {max(probes_s) * 1000:.0f} ms",
    )


async def _create(node: NodeProcess, topics: int, groups: int) -> None:
    async with AsyncClient(node.listen, request_timeout_s=120) as client:
        numbers: dict[int, int] = {}

        async def create_topic(topic: int) -> None:
            info = await client.create_topic(f"topic-{topic}", partitions=_PARTITIONS)
            numbers[topic] = first_group_of(parse_topic_id(info.id))
            async with client.producer(info.name) as producer:
                for partition in range(_PARTITIONS):
                    await producer.submit(b"value", partition=partition)

        async def create_group(group: int) -> None:
            """Write its positions directly, which takes fewer calls than a member."""
            topic = group % topics
            transaction = client.table(f"{GROUP_TABLE}group-{group}").transaction()
            for partition in range(_PARTITIONS):
                source = Source(f"topic-{topic}", numbers[topic], partition)
                transaction.put(f"{POSITION}{source}", b"0")
            await transaction.commit()

        for create, count in ((create_topic, topics), (create_group, groups)):
            for first in range(0, count, _PARALLEL):
                await asyncio.gather(*map(create, range(first, min(first + _PARALLEL, count))))
