"""Producers that send full batches as fast as their connections take them.

Each repeats one encoded request, so that a single process can saturate the node.
"""

import asyncio
import os
import struct
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import closing
from functools import cache
from typing import Any, Final

from fastcrc.crc32 import iscsi as crc32c

from bench.memory.crowd import IMPORTED, PARTITIONS, Target, on_stream_port, open_call
from quorumlog import AsyncClient, RecordData
from quorumlog._base.runtime.varints import zigzag
from quorumlog._shared.net.addresses import parse_address
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb import quorumlog_pb2 as pb

_VALUE: Final = os.urandom(1_000_000)


@cache
def _request(partition: int) -> bytes:
    body = encode_body([RecordData(_VALUE)])
    batch = pb.Batch(body=body, record_count=1, body_crc=crc32c(body))
    return pb.ProduceRequest(topic=IMPORTED, partition=partition, batch=batch).SerializeToString()


@cache
def _kafka_request(partition: int) -> bytes:
    """Version 3 of Produce, with one record that has no key."""
    record = b"\0\0\0\1" + zigzag(len(_VALUE)) + _VALUE + b"\0"
    checked = struct.pack(">hiqqqhii", 0, 0, 1, 1, -1, -1, -1, 1)
    checked += zigzag(len(record)) + record
    batch = struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, crc32c(checked)) + checked
    request = struct.pack(">hhihhhiih", 0, 3, 0, -1, -1, -1, 30_000, 1, len(IMPORTED))
    request += IMPORTED.encode() + struct.pack(">iii", 1, partition, len(batch)) + batch
    return len(request).to_bytes(4) + request


async def _grpc(target: Target, partition: int) -> None:
    async with open_call(target, "Log/ProduceStream") as call:
        while True:
            await call.write(_request(partition))


async def _stream_port(target: Target, partition: int) -> None:
    async with on_stream_port(target, "Log/ProduceStream") as connection:
        while not connection.is_closed:
            await connection.send(_request(partition))
            await asyncio.sleep(0)
    raise ConnectionError("the node has closed a producer's connection")


async def _kafka(target: Target, partition: int) -> None:
    _, writer = await asyncio.open_connection(*parse_address("kafka", target.kafka))
    with closing(writer):
        while True:
            writer.write(_kafka_request(partition))
            await writer.drain()
            await asyncio.sleep(0)


PORTS: Final[dict[str, Callable[[Target, int], Coroutine[Any, Any, None]]]] = {
    "grpc": _grpc,
    "stream-port": _stream_port,
    "kafka": _kafka,
}


async def flood(
    target: Target, producers: int, duration_s: float, ports: Sequence[str] = tuple(PORTS)
) -> float:
    """Returns the bytes per second that the node has committed. ``IMPORTED`` must be empty."""
    began_s = time.monotonic()
    async with asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(PORTS[ports[number % len(ports)]](target, number % PARTITIONS))
            for number in range(producers)
        ]
        await asyncio.sleep(duration_s)
        for task in tasks:
            task.cancel()
    async with AsyncClient(target.grpc) as client:
        topic = await client.describe_topic(IMPORTED)
    records = sum(each.high_watermark for each in topic.partitions)
    return records * len(_VALUE) / (time.monotonic() - began_s)
