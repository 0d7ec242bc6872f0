"""The steps that the requests about groups share."""

from quorumlog.errors import PartitionOutOfRange, QuorumlogError, Unavailable
from quorumlog.kafka.call import Call
from quorumlog.kafka.errors import Refusal
from quorumlog.kafka.groups.coordinator import LedGroup
from quorumlog.kafka.groups.names import group_code, table_of
from quorumlog.kafka.groups.positions import Positions
from quorumlog.kafka.groups.rebalance import unknown_member
from quorumlog.kafka.wire.codes import Code
from quorumlog.permissions.rules import GROUP
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.names import QUEUE_TABLE
from quorumlog.protocol.topic_id import TopicId


def checked_table(call: Call, operation: str, group: str) -> str:
    """Return the name of the group's table if the caller may do ``operation`` on the group."""
    table = table_of(group)
    call.check((operation, GROUP, group))
    metadata = call.node.broker.metadata
    if metadata.has_topic(QUEUE_TABLE + group):
        raise Refusal(Code.INVALID_GROUP_ID, f"group {group!r} is a queue: use another name")
    if metadata.has_topic(table) and not metadata.topic(table).config.table:
        raise Refusal(Code.INVALID_GROUP_ID, f"topic {table!r} is not a table: use another name")
    return table


async def create_if_missing(call: Call, table: str) -> TopicId:
    """The caller creates the table, so that needs its permission and is audited."""
    metadata = call.node.broker.metadata
    if metadata.has_topic(table):
        return metadata.topic_id(table)
    topic_id = TopicId(await call.client._groups.port(table).open(is_cached=False))
    await call.node.groups.table(table, topic_id).list(limit=1)  # waits for its first leader
    return topic_id


async def group_of_member(call: Call, table: str) -> LedGroup:
    led = await call.node.groups.find(table)
    if led is None:
        raise unknown_member()
    return led


def positions_in(call: Call, table: str, topic_id: TopicId) -> Positions:
    groups = call.node.groups

    async def start_of(source: Source) -> int:
        return await groups.client.offset(source.topic, source.partition, "earliest")

    clock = groups.client._groups.tables.clock
    return Positions(groups.table(table, topic_id), call.node.cluster.id, clock, start_of)


def source_of(call: Call, operation: str, name: str, partition: int) -> Source:
    partitions = call.topic(operation, name).partitions
    if not 0 <= partition < len(partitions):
        raise PartitionOutOfRange(name, partition, len(partitions))
    return Source(name, partitions[0].group, partition)


def check_connected(call: Call) -> None:
    """Raise Unavailable if the client has given the request up, and may have sent a later one."""
    if call.peer.has_left:
        raise Unavailable("the client has closed its connection")


def check_count(count: int, limit: int, what: str) -> None:
    if count > limit:
        raise Refusal(Code.INVALID_REQUEST, f"a request can name {limit} {what}, not {count}")


def failed(call: Call, error: QuorumlogError) -> Code:
    """Count the error of a part of the request, and return its code for a group."""
    call.failed(error)
    return group_code(error)
