"""One node with one worker and with two, under a load generator that takes little CPU time.

The generator sends the same ready-made message again and again, on one produce stream for each
worker. Its batches have no producer id, so the node appends each of them.
"""

import asyncio
import statistics
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from bench.figures import Figure, Scale, in_turns, median_ratio
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog import AsyncClient
from quorumlog.client.admin.member_views import workers_of
from quorumlog.client.grpc_transport import GrpcConnector
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import RecordData

_TOPIC: Final = "load"
_PARTITIONS: Final = 2
_RECORDS: Final = 10
"""In a batch."""
_RECORD_BYTES: Final = 100
_PACKED: Final = 64
"""Requests in one message, as a client with many producers sends them."""
_WINDOW: Final = 4 * _PACKED
"""Unanswered requests of each partition."""
_WARM_UP_S: Final = 0.25
_SEND_S: Final = 1.0


def measure_workers(directory: Path, scale: Scale) -> list[Figure]:
    # One loop: grpcio reports the end of a cancelled stream later, and to the loop that opened it.
    with asyncio.Runner() as runner, ExitStack() as stack:

        def start(name: str, workers: int) -> list[str]:
            place = Place(free_address(workers), free_address(workers))
            settings = {"QUORUMLOG_WORKERS": str(workers)}
            node = LocalCluster(directory / name, environment=settings, places=[place])
            return runner.run(_leaders(stack.enter_context(killed_at_the_end(node))))

        def rate(leaders: list[str]) -> float:
            return runner.run(_rate(leaders, scale))

        single, double, other = start("single", 1), start("double", 2), start("other", 1)
        # Two nodes that share nothing show what the machine allows.
        targets = (single, double, [single[0], other[1]])
        one, two, apart = in_turns(scale.repeats, *(partial(rate, each) for each in targets))
    return [
        Figure(
            "Produce, two workers",
            f"1 node, {_PARTITIONS} partitions, batches of {_RECORDS} x {_RECORD_BYTES} B",
            f"{statistics.median(two):,.0f} records/s",
            f"{median_ratio(two, one):.2f} x one worker; "
            f"two separate nodes: {median_ratio(apart, one):.2f} x",
        )
    ]


async def _leaders(node: LocalCluster) -> list[str]:
    """Create the topic. Returns the address for each partition."""
    async with AsyncClient(*node.servers) as client:
        topic = await client.create_topic(_TOPIC, partitions=_PARTITIONS, replicas=1)
        async with client.producer(_TOPIC) as producer:  # waits for the leaders
            for number in range(_PARTITIONS):
                await producer.send(b"", partition=number)
        addresses = {each.id: each.address for each in workers_of(await client.cluster_status())}
    return [addresses[each.replicas[0]] for each in topic.partitions]


async def _rate(leaders: list[str], scale: Scale) -> float:
    rng = Random(0)
    body = encode_body(RecordData(value=rng.randbytes(_RECORD_BYTES)) for _ in range(_RECORDS))
    batch = pb.Batch(body=body, record_count=_RECORDS, body_crc=Draft.of(body).body_crc)
    acknowledged = [0] * len(leaders)
    tasks = [
        asyncio.create_task(_send(address, number, batch, acknowledged))
        for number, address in enumerate(leaders)
    ]

    async def after(delay_s: float) -> tuple[float, int]:
        """Waits longer if no batch is acknowledged in that time."""
        before = sum(acknowledged)
        while sum(acknowledged) == before:
            ended, _ = await asyncio.wait(tasks, timeout=delay_s, return_when="FIRST_EXCEPTION")
            for task in ended:
                task.result()
        return time.perf_counter(), sum(acknowledged)

    try:
        began_s, first = await after(_WARM_UP_S * scale.factor)
        ended_s, last = await after(_SEND_S * scale.factor)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    return (last - first) * _RECORDS / (ended_s - began_s)


async def _send(address: str, partition: int, batch: pb.Batch, acknowledged: list[int]) -> None:
    request = pb.ProduceRequest(topic=_TOPIC, partition=partition, batch=batch)
    message = pb.ProduceRequest(more=[request] * (_PACKED - 1), takes_packed=True)
    message.MergeFrom(request)
    connection = GrpcConnector().connect(address)
    stream, sent = connection.stream(LOG_SERVICE + "ProduceStream", pb.ProduceResponse), 0
    try:
        while True:
            while sent - acknowledged[partition] <= _WINDOW - _PACKED:
                await stream.send(message)
                sent += _PACKED
            response = await stream.receive()
            if response is None:
                raise RuntimeError(f"{address} has ended the stream")
            for each in (response, *response.more):
                if each.HasField("error"):
                    raise RuntimeError(f"{address} has refused a batch: {each.error}")
            acknowledged[partition] += 1 + len(response.more)
    finally:
        stream.cancel()
        await connection.close()
