"""The steps that Kafka's requests about consumer groups share.

A group is stored as a table, which has its members and its committed positions. The node that leads
the table is the group's *coordinator*. A handler begins with :func:`checked_table`, because the
coordinator reads and writes the table with the permissions of a node.

``Call`` is one request with its caller and the node. ``call.client`` has the caller's permissions.
A ``Refusal`` is an error that has one of Kafka's codes, and a ``LedGroup`` is the state of a group
in the memory of its coordinator.
"""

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
    """Return the id of a group's table. A missing one is created by the caller's own client, so
    that this needs the caller's permission and is audited."""
    metadata = call.node.broker.metadata
    if metadata.has_topic(table):
        return metadata.topic_id(table)
    topic_id = TopicId(await call.client._groups.port(table).open(is_cached=False))
    await call.node.groups.table(table, topic_id).list(limit=1)  # waits for its first leader
    return topic_id


async def group_of_member(call: Call, table: str) -> LedGroup:
    """Return the group for a request that only a member can send. Without a table it has no
    members, so this raises UNKNOWN_MEMBER_ID, after which the client joins again."""
    led = await call.node.groups.find(table)
    if led is None:
        raise unknown_member()
    return led


def positions_in(call: Call, table: str, topic_id: TopicId) -> Positions:
    """Return the object that reads and commits the positions in a group's table. It works at any
    node, not only at the coordinator."""
    groups = call.node.groups

    async def start_of(source: Source) -> int:
        return await groups.client.offset(source.topic, source.partition, "earliest")

    clock = groups.client._groups.tables.clock
    return Positions(groups.table(table, topic_id), call.node.cluster.id, clock, start_of)


def source_of(call: Call, operation: str, name: str, partition: int) -> Source:
    """Return the name under which a group stores its position in a partition, if the caller may do
    ``operation`` on the topic. It has the id of the topic's first Raft group, so that a new topic
    with the same name does not inherit the position."""
    partitions = call.topic(operation, name).partitions
    if not 0 <= partition < len(partitions):
        raise PartitionOutOfRange(name, partition, len(partitions))
    return Source(name, partitions[0].group, partition)


def check_connected(call: Call) -> None:
    """Raise Unavailable if the client has given the request up, and may have sent a later one."""
    if call.peer.has_left:
        raise Unavailable("the client has closed its connection")


def check_count(count: int, limit: int, what: str) -> None:
    """Raise Refusal if a request names more than ``limit`` of ``what``, such as "groups"."""
    if count > limit:
        raise Refusal(Code.INVALID_REQUEST, f"a request can name {limit} {what}, not {count}")


def failed(call: Call, error: QuorumlogError) -> Code:
    """Count the error of a part of the request, and return its code for a group."""
    call.failed(error)
    return group_code(error)
