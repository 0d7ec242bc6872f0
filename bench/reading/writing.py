"""Fills topics of quorumlog with batches of a given size.

``send`` waits for each record, and a producer that does not wait joins records into larger batches.
So this module makes the requests that ``send`` would make, with a producer id and sequence numbers,
and keeps many of them in flight.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from bench.reading.records import check_batches
from quorumlog import AsyncClient, Client, RecordData
from quorumlog.client.grpc_transport import GrpcConnector
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import MAX_PACKED_REQUESTS

_MESSAGES_IN_FLIGHT: Final = 4
_TIMEOUT_S: Final = 30.0


async def fill(
    servers: Sequence[str], topic: str, records: Sequence[RecordData], batch: int
) -> None:
    """Append ``records`` to all partitions in turn, ``batch`` of them in each batch."""
    leaders = await leaders_of(servers, topic)
    shares: defaultdict[str, dict[int, Sequence[RecordData]]] = defaultdict(dict)
    for partition, leader in enumerate(leaders):
        shares[leader][partition] = records[partition :: len(leaders)]
    await asyncio.gather(*(_send(leader, topic, share, batch) for leader, share in shares.items()))


async def leaders_of(servers: Sequence[str], topic: str) -> list[str]:
    """The address of the leader of each partition."""
    async with AsyncClient(*servers) as client, asyncio.timeout(_TIMEOUT_S):
        addresses = {node.id: node.address for node in (await client.cluster_status()).nodes}
        await client.offsets(topic)  # waits for the elections
        while True:
            leaders = [each.leader for each in (await client.describe_topic(topic)).partitions]
            if all(leaders):
                return [addresses[str(leader)] for leader in leaders]
            await asyncio.sleep(0.05)


def check_topic(client: Client, topic: str, count: int, batch: int) -> None:
    """Raises WrongRecords; see ``check_batches``."""
    with client.consumer(topic, follow=False) as consumer:
        check_batches(topic, [each.record_count for each in consumer.batches()], count, batch)


async def _send(
    leader: str, topic: str, share: dict[int, Sequence[RecordData]], batch: int
) -> None:
    connection = GrpcConnector().connect(leader)
    try:
        producer = await connection.unary(
            LOG_SERVICE + "InitProducer",
            pb.InitProducerRequest(),
            pb.InitProducerResponse,
            _TIMEOUT_S,
        )
        stream = connection.stream(LOG_SERVICE + "ProduceStream", pb.ProduceResponse)
        requests = _requests(topic, share, batch, producer)
        packed = max(1, MAX_PACKED_REQUESTS // batch)
        in_flight = 0
        while (group := list(islice(requests, packed))) or in_flight:
            if group:
                message = group[0]
                message.takes_packed = True
                message.more.extend(group[1:])
                await stream.send(message)
                in_flight += len(group)
            while in_flight > (packed * _MESSAGES_IN_FLIGHT if group else 0):
                in_flight -= _acknowledged(await stream.receive(), leader)
    finally:
        await connection.close()


def _requests(
    topic: str,
    share: dict[int, Sequence[RecordData]],
    batch: int,
    producer: pb.InitProducerResponse,
) -> Iterator[pb.ProduceRequest]:
    """One partition after the other, so that its batches share their flushes."""
    for partition, records in share.items():
        for first in range(0, len(records), batch):
            chunk = records[first : first + batch]
            body = encode_body(chunk)
            message = pb.Batch(
                body=body,
                record_count=len(chunk),
                body_crc=Draft.of(body).body_crc,
                producer_id=producer.producer_id,
                producer_epoch=producer.producer_epoch,
                sequence=first,
            )
            yield pb.ProduceRequest(topic=topic, partition=partition, batch=message)


def _acknowledged(response: pb.ProduceResponse | None, leader: str) -> int:
    if response is None:
        raise RuntimeError(f"{leader} has closed the stream")
    for each in (response, *response.more):
        if each.HasField("error"):
            raise RuntimeError(f"{leader} has refused a batch: {each.error}")
    return 1 + len(response.more)
