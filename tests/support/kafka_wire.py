"""Single requests of Kafka's protocol, encoded by kio, to a session of a real broker."""

import asyncio
import io
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from importlib import import_module

from kafka.record.memory_records import MemoryRecords, MemoryRecordsBuilder
from kio.serial import entity_reader, entity_writer

from quorumlog.server.access.callers import Credentials
from quorumlog.server.kafka.call import KafkaNode
from quorumlog.server.kafka.cluster import Cluster
from quorumlog.server.kafka.session import Session
from quorumlog.server.kafka.stream import Stream
from support.kafka_batches import readable


def schema(api, version):
    return import_module(f"kio.schema.{api}.v{version}.request")


def frame_of(request, correlation_id=1, client_id="test"):
    header = request.__header_schema__(
        request_api_key=request.__api_key__,
        request_api_version=request.__version__,
        correlation_id=correlation_id,
        client_id=client_id,
    )
    buffer = io.BytesIO()
    entity_writer(type(header))(buffer, header)
    entity_writer(type(request))(buffer, request)
    return buffer.tell().to_bytes(4) + buffer.getvalue()


def batch_of(*values, time_ms=1000, producer=(-1, -1, -1), key=None):
    """``producer`` has its id, its epoch and the first sequence number."""
    builder = MemoryRecordsBuilder(2, 0, 1 << 30, 0, False, *producer)
    for value in values:
        builder.append(time_ms, key, value, [])
    builder.close()
    return bytes(builder.buffer())


def records_in(partition):
    """The offsets and values in the response of a Fetch."""
    batches = MemoryRecords(readable(partition.records or b""))
    return [(it.offset, it.value) for batch in iter(batches.next_batch, None) for it in batch]


class Wire:
    """The client's end of a connection."""

    def __init__(self, write, reader):
        self.write, self.reader = write, reader

    async def receive(self, request):
        """The response to ``request``. Raises EOFError if the node has ended the connection."""
        frame = await self.reader.readexactly(int.from_bytes(await self.reader.readexactly(4)))
        module = import_module(type(request).__module__.replace(".request", ".response"))
        kind = getattr(module, type(request).__name__.replace("Request", "Response"))
        _, size = entity_reader(kind.__header_schema__)(frame, 0)
        return entity_reader(kind)(frame, size)[0]

    async def call(self, request):
        self.write(frame_of(request))
        return await self.receive(request)

    async def produce(self, topic, records, **options):
        response = await self.call(produce_request(topic, records, **options))
        return response.responses[0].partition_responses[0]

    async def fetch(self, topic, *offsets, **options):
        """Reads partition n from ``offsets[n]``."""
        return (await self.call(fetch_request(topic, *offsets, **options))).responses[0].partitions

    async def metadata(self, topics=None, create=False):
        pb = schema("metadata", 12)
        asked = topics and tuple(pb.MetadataRequestTopic(topic_id=None, name=it) for it in topics)
        request = pb.MetadataRequest(
            topics=asked,
            allow_auto_topic_creation=create,
            include_topic_authorized_operations=False,
        )
        return await self.call(request)

    async def offset_at(self, topic, time_ms, partition=0, *, version=6, isolation_level=0):
        pb = schema("list_offsets", version)
        fields = {"timeout": timedelta(seconds=30)} if version >= 10 else {}
        asked = pb.ListOffsetsPartition(partition_index=partition, timestamp=time_ms)
        topics = (pb.ListOffsetsTopic(name=topic, partitions=(asked,)),)
        request = pb.ListOffsetsRequest(
            replica_id=-1, isolation_level=isolation_level, topics=topics, **fields
        )
        return (await self.call(request)).topics[0].partitions[0]

    async def end_of_epoch(self, topic, epoch):
        pb = schema("offset_for_leader_epoch", 4)
        partition = pb.OffsetForLeaderPartition(partition=0, leader_epoch=epoch)
        topics = (pb.OffsetForLeaderTopic(topic=topic, partitions=(partition,)),)
        response = await self.call(pb.OffsetForLeaderEpochRequest(topics=topics))
        return response.topics[0].partitions[0]

    async def topic_id(self, topic):
        return (await self.metadata([topic])).topics[0].topic_id

    async def delete_topics(self, *topics):
        """Each topic is a pair of its name and its id, which may be None."""
        pb = schema("delete_topics", 6)
        asked = tuple(pb.DeleteTopicState(name=name, topic_id=uuid) for name, uuid in topics)
        request = pb.DeleteTopicsRequest(topics=asked, timeout=timedelta(minutes=1))
        return (await self.call(request)).responses

    async def log_dirs(self, partitions_by_topic=None, version=4):
        pb = schema("describe_log_dirs", version)
        asked = None
        if partitions_by_topic is not None:
            asked = tuple(
                pb.DescribableLogDirTopic(topic=topic, partitions=partitions)
                for topic, partitions in partitions_by_topic.items()
            )
        return await self.call(pb.DescribeLogDirsRequest(topics=asked))

    async def page_of_topics(self, *names, limit=2000, cursor=None):
        """``cursor`` is a pair of a topic and a partition."""
        pb = schema("describe_topic_partitions", 0)
        request = pb.DescribeTopicPartitionsRequest(
            topics=tuple(pb.TopicRequest(name=name) for name in names),
            response_partition_limit=limit,
            cursor=cursor and pb.Cursor(topic_name=cursor[0], partition_index=cursor[1]),
        )
        return await self.call(request)

    async def authenticate(self, message, mechanism="PLAIN"):
        await self.call(schema("sasl_handshake", 1).SaslHandshakeRequest(mechanism=mechanism))
        pb = schema("sasl_authenticate", 2)
        return await self.call(pb.SaslAuthenticateRequest(auth_bytes=message.encode()))


def produce_request(topic, records, partition=0, acks=-1, timeout_s=20):
    pb = schema("produce", 9)
    data = (pb.PartitionProduceData(index=partition, records=records),)
    topics = (pb.TopicProduceData(name=topic, partition_data=data),)
    return pb.ProduceRequest(acks=acks, timeout=timedelta(seconds=timeout_s), topic_data=topics)


def fetch_request(
    topic,
    *offsets,
    first_partition=0,
    epoch=-1,
    wait_s=0,
    min_bytes=1,
    max_bytes=1 << 20,
    version=12,
    **fields,
):
    """From version 13 on, ``topic`` is an id."""
    pb = schema("fetch", version)
    named = {"topic_id" if version >= 13 else "topic": topic}
    with_epoch = {"current_leader_epoch": epoch} if version >= 9 else {}
    partitions = tuple(
        pb.FetchPartition(partition=n, fetch_offset=it, partition_max_bytes=1 << 20, **with_epoch)
        for n, it in enumerate(offsets, first_partition)
    )
    if version >= 7:
        fields["forgotten_topics_data"] = ()
    return pb.FetchRequest(
        replica_id=-1,
        max_wait=timedelta(seconds=wait_s),
        min_bytes=min_bytes,
        max_bytes=max_bytes,
        topics=(pb.FetchTopic(**named, partitions=partitions),),
        **fields,
    )


class MemoryTransport(asyncio.Transport):
    """The node's end of a connection without a socket. It passes each write to ``write``."""

    def __init__(self, write):
        super().__init__()
        self.write = write
        self.stream = Stream()
        self.stream.connection_made(self)
        self.is_paused = False

    def is_closing(self):
        return False

    def set_write_buffer_limits(self):
        pass

    def pause_reading(self):
        self.is_paused = True

    def resume_reading(self):
        self.is_paused = False


@asynccontextmanager
async def connected(address, **options):
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port), **options)
    try:
        yield Wire(writer.write, reader)
    finally:
        writer.transport.abort()
        with suppress(OSError):
            await writer.wait_closed()


@asynccontextmanager
async def session_of(brokers, name="a"):
    """A connection without a socket to a node of ``support.brokers.Brokers``."""
    for each in brokers.names:
        brokers.tags[each]["kafka"] = f"{each}:9092"
    own = brokers.nodes[name]
    services, cluster = own.services, Cluster(own.broker, own.controller.gossip)
    node = KafkaNode(
        own.broker,
        services.gate,
        services.limits,
        cluster,
        None,
        services.requests,
        0,
        transactions=services.transactions,
    )
    node.tenants = services.tenants
    node.key_placement.applies_to = lambda topic: False  # its samples need a native client
    responses = asyncio.StreamReader()
    transport = MemoryTransport(responses.feed_data)

    async def serve():
        try:
            await Session(node, Credentials(), transport.stream).run()
        except Exception as error:
            wire.failure = error
        responses.feed_eof()

    wire = Wire(transport.stream.data_received, responses)
    wire.transport, wire.node = transport, node
    serving = asyncio.create_task(serve())
    try:
        yield wire
    finally:
        serving.cancel()
        await asyncio.wait([serving])
