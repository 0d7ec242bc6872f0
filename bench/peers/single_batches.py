"""Fills a topic of quorumlog with batches of one record.

``send`` waits for each record, and a producer that does not wait joins records into larger batches.
So this module makes the requests that ``send`` would make, with a producer id and sequence numbers,
and keeps many of them in flight.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from quorumlog.client.grpc_transport import GrpcConnector
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body, record_data
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import MAX_PACKED_REQUESTS, RecordLike

_MESSAGES_IN_FLIGHT: Final = 4
_TIMEOUT_S: Final = 30.0


async def fill(leader: str, topic: str, records: Sequence[RecordLike]) -> None:
    """``leader`` is the address of the leader of the only partition."""
    connection = GrpcConnector().connect(leader)
    try:
        producer = await connection.unary(
            LOG_SERVICE + "InitProducer",
            pb.InitProducerRequest(),
            pb.InitProducerResponse,
            _TIMEOUT_S,
        )
        stream = connection.stream(LOG_SERVICE + "ProduceStream", pb.ProduceResponse)
        requests = _requests(topic, records, producer)
        packed = MAX_PACKED_REQUESTS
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
    topic: str, records: Sequence[RecordLike], producer: pb.InitProducerResponse
) -> Iterator[pb.ProduceRequest]:
    for sequence, record in enumerate(records):
        body = encode_body([record_data(record)])
        batch = pb.Batch(
            body=body,
            record_count=1,
            body_crc=Draft.of(body).body_crc,
            producer_id=producer.producer_id,
            producer_epoch=producer.producer_epoch,
            sequence=sequence,
        )
        yield pb.ProduceRequest(topic=topic, batch=batch)


def _acknowledged(response: pb.ProduceResponse | None, leader: str) -> int:
    if response is None:
        raise RuntimeError(f"{leader} has closed the stream")
    for each in (response, *response.more):
        if each.HasField("error"):
            raise RuntimeError(f"{leader} has refused a batch: {each.error}")
    return 1 + len(response.more)
