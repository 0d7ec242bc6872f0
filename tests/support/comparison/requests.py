"""Requests of scenarios on the wire, with their answers in a form that can be compared."""

from dataclasses import dataclass, replace
from datetime import timedelta

from support.comparison.system import eventually
from support.kafka_wire import batch_of, records_in, schema

OK = "NONE"


def code(result):
    """The name of the error in a response or a part of it."""
    return result.error_code.name.upper()


def appended(result):
    """The offset in the answer to a Produce, or the name of its error."""
    return result.base_offset if code(result) == OK else code(result)


def fetched(partition):
    """The offsets in the answer to a Fetch, or the name of its error."""
    if code(partition) != OK:
        return code(partition)
    return [offset for offset, _ in records_in(partition)]


def found(result):
    """The offset in the answer to a ListOffsets, or the name of its error."""
    return result.offset if code(result) == OK else code(result)


async def init_producer_id(wire, producer_id=-1, epoch=-1):
    request = schema("init_producer_id", 4).InitProducerIdRequest(
        transactional_id=None,
        transaction_timeout=timedelta(minutes=1),
        producer_id=producer_id,
        producer_epoch=epoch,
    )

    async def answer():
        response = await wire.call(request)
        # A new Kafka first asks its controller for a block of ids.
        return code(response) != "COORDINATOR_LOAD_IN_PROGRESS" and response

    return await eventually("a producer id", answer)


async def delete_records(wire, topic, before):
    pb = schema("delete_records", 2)
    partitions = (pb.DeleteRecordsPartition(partition_index=0, offset=before),)
    topics = (pb.DeleteRecordsTopic(name=topic, partitions=partitions),)
    response = await wire.call(pb.DeleteRecordsRequest(topics=topics, timeout=timedelta(minutes=1)))
    assert code(response.topics[0].partitions[0]) == OK


@dataclass(frozen=True)
class WireProducer:
    """An idempotent producer whose scenario chooses the epochs and sequence numbers."""

    wire: object
    topic: str
    producer_id: int

    @classmethod
    async def new(cls, wire, topic):
        return cls(wire, topic, (await init_producer_id(wire)).producer_id)

    def at(self, wire):
        """The same producer on another connection."""
        return replace(self, wire=wire)

    def batch(self, sequence, epoch=0, count=1):
        values = (b"%d" % number for number in range(sequence, sequence + count))
        return batch_of(*values, producer=(self.producer_id, epoch, sequence))

    async def send(self, sequence, epoch=0, count=1):
        """Returns the first offset, or the name of the error."""
        return appended(await self.wire.produce(self.topic, self.batch(sequence, epoch, count)))
