"""A transactional producer that sends single requests to a ``MovingCluster``, in virtual time."""

import asyncio
from datetime import timedelta

from quorumlog.protocol.names import GROUP_TABLE, KAFKA_TRANSACTIONS, SHARED_GROUPS
from quorumlog.server.kafka.wire.codes import Code
from support.kafka_batches import Sent, built, repaired
from support.kafka_groups import find, wire_to
from support.kafka_wire import schema

TRANSACTION_KEY = 1


def transactional_batch(values, producer):
    """``producer`` has the id, the epoch and the first sequence number. Keys equal values,
    unless a value is a ``Sent``."""
    records = [each if isinstance(each, Sent) else Sent(each, each) for each in values]
    batch = built(records, producer=producer)
    return repaired(batch[:22] + b"\x10" + batch[23:])


class WireProducer:
    """Each request goes to the present leader, on a new connection, and returns its error code.

    With ``version`` 1, the producer keeps its epoch and adds its targets by requests of their own.
    """

    def __init__(self, cluster, version, name="x"):
        self.cluster, self.version, self.name = cluster, version, name
        self.id = self.epoch = -1
        self.sequences = {}

    def leader_of(self, topic, partition=0):
        return self.cluster.leader(self.cluster.metadata.partition(topic, partition).group)

    async def call(self, request, topic=KAFKA_TRANSACTIONS, partition=0):
        await self.cluster.until(lambda: self.leader_of(topic, partition) is not None)
        async with wire_to(self.cluster, self.leader_of(topic, partition)) as wire:
            return await wire.call(request)

    @property
    def sender(self):
        return {"transactional_id": self.name, "producer_id": self.id, "producer_epoch": self.epoch}

    async def init(self, timeout_s=60, *, as_itself=False):
        if not self.cluster.metadata.has_topic(KAFKA_TRANSACTIONS):
            async with wire_to(self.cluster, self.cluster.leader()) as wire:
                assert (await find(wire, self.name, TRANSACTION_KEY)).error_code == Code.NONE
        fields = self.sender if as_itself else {"transactional_id": self.name}
        request = schema("init_producer_id", 4).InitProducerIdRequest(
            transaction_timeout=timedelta(seconds=timeout_s), **fields
        )
        return self._take_epoch(await self.call(request))

    def _take_epoch(self, response):
        if response.error_code == Code.NONE:
            self.id, self.epoch = response.producer_id, response.producer_epoch
            self.sequences = {}
        return response.error_code

    async def add(self, topic, *partitions):
        """Returns the code of each partition."""
        pb = schema("add_partitions_to_txn", 3)
        request = pb.AddPartitionsToTxnRequest(
            v3_and_below_topics=(pb.AddPartitionsToTxnTopic(name=topic, partitions=partitions),),
            **{f"v3_and_below_{name}": value for name, value in self.sender.items()},
        )
        [result] = (await self.call(request)).results_by_topic_v3_and_below
        return [each.partition_error_code for each in result.results_by_partition]

    def produce_request(self, topic, partitions, value, version=None):
        pb = schema("produce", version or (12 if self.version == 2 else 9))
        data = []
        for partition in partitions:
            producer = self.id, self.epoch, self.sequences.get((topic, partition), 0)
            records = transactional_batch([value], producer)
            data.append(pb.PartitionProduceData(index=partition, records=records))
        return pb.ProduceRequest(
            transactional_id=self.name,
            acks=-1,
            timeout=timedelta(seconds=20),
            topic_data=(pb.TopicProduceData(name=topic, partition_data=tuple(data)),),
        )

    async def produce(self, request):
        """Send a request for one partition."""
        [topic] = request.topic_data
        response = await self.call(request, topic.name, topic.partition_data[0].index)
        return response.responses[0].partition_responses[0].error_code

    async def send(self, topic, partition, value):
        if self.version == 1:
            [code] = await self.add(topic, partition)
            if code != Code.NONE:
                return code
        code = await self.produce(self.produce_request(topic, [partition], value))
        if code == Code.NONE:
            self.sequences[topic, partition] = self.sequences.get((topic, partition), 0) + 1
        return code

    async def send_offset(self, partition, offset, member=(-1, ""), *, adds=True):
        """Commit an offset of ``orders`` for the group ``g``."""
        if self.version == 1 and adds:
            request = schema("add_offsets_to_txn", 3).AddOffsetsToTxnRequest(
                group_id="g", **self.sender
            )
            if code := (await self.call(request)).error_code:
                return code
        pb = schema("txn_offset_commit", 5 if self.version == 2 else 3)
        position = pb.TxnOffsetCommitRequestPartition(
            partition_index=partition, committed_offset=offset, committed_metadata=""
        )
        request = pb.TxnOffsetCommitRequest(
            group_id="g",
            generation_id=member[0],
            member_id=member[1],
            topics=(pb.TxnOffsetCommitRequestTopic(name="orders", partitions=(position,)),),
            **self.sender,
        )
        while True:
            names = (GROUP_TABLE + "g", SHARED_GROUPS, "orders")
            table = next(filter(self.cluster.metadata.has_topic, names))
            code = (await self.call(request, table)).topics[0].partitions[0].error_code
            if code != Code.NOT_COORDINATOR:
                return code
            await asyncio.sleep(0.1)

    def end_request(self, commits):
        pb = schema("end_txn", 5 if self.version == 2 else 3)
        return pb.EndTxnRequest(committed=commits, **self.sender)

    async def end(self, *, commits):
        response = await self.call(self.end_request(commits))
        return self._take_epoch(response) if self.version == 2 else response.error_code

    async def describe(self):
        pb = schema("describe_transactions", 0)
        request = pb.DescribeTransactionsRequest(transactional_ids=(self.name,))
        return (await self.call(request)).transaction_states[0]
