"""The steps that Kafka's requests about consumer groups share.

A handler begins with :func:`checked_table`, because the coordinator reads and writes the group's
table with the permissions of a node. A group's part of the shared table has a name as a table does.
"""

from typing import NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import CREATE, GROUP, READ, WRITE, resource_of
from quorumlog.client.groups.shared import create_shared
from quorumlog.errors import QuorumlogError, Unavailable
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.names import GROUP_TABLE, QUEUE_TABLE, SHARED_GROUP, topic_of_table
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.access.denials import UNDENIED, Need
from quorumlog.server.kafka.call import Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import limits
from quorumlog.server.kafka.groups.coordinator import LedGroup
from quorumlog.server.kafka.groups.names import group_code, group_in, table_of
from quorumlog.server.kafka.groups.positions import Commit, Positions, commit_of
from quorumlog.server.kafka.groups.rebalance import unknown_member
from quorumlog.server.kafka.lookups import reading_within
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.offset_commit import (
    OffsetCommitRequest,
    OffsetCommitResponse,
)
from quorumlog.server.kafka.wire.messages.txn_offset_commit import (
    TxnOffsetCommitRequest,
    TxnOffsetCommitResponse,
)


class Store(NamedTuple):
    """Where a group is stored: the name of its table, and the id of the topic that has that."""

    table: str
    topic_id: TopicId


async def checked_table(call: Call, operation: str, group: str) -> str:
    """Return the name of the group's table if the caller may do ``operation`` on the group. It
    waits only if a queue has that name."""
    metadata = call.node.broker.metadata
    table = table_of(metadata, group)
    call.check((operation, GROUP, group))
    # A group and a queue can be created at the same moment, each after its check for the other.
    # Such a group is served, because it may have members and positions already.
    has_queue = metadata.has_topic(QUEUE_TABLE + group)
    if has_queue and await call.node.groups.topic_id_if_stored(table) is None:
        raise Refusal(Code.INVALID_GROUP_ID, f"group {group!r} is a queue: use another name")
    topic = topic_of_table(table)
    if metadata.has_topic(topic) and not metadata.topic(topic).config.table:
        raise Refusal(Code.INVALID_GROUP_ID, f"topic {topic!r} is not a table: use another name")
    return table


async def checked_table_of_members(call: Call, group: str, operation: str = WRITE) -> str:
    """As :func:`checked_table`, for the requests of members. As in Kafka, the group with the empty
    id can have positions, but no members."""
    table = await checked_table(call, operation, group)
    if not group:
        raise Refusal(Code.INVALID_GROUP_ID, "this request needs a group id that is not empty")
    return table


def describing(group: str) -> Need:
    """Kafka's ACL ``Describe`` on a group is ``read``, so denying that also hides its name."""
    return READ, UNDENIED, resource_of(GROUP, group)


async def create_if_missing(call: Call, table: str) -> Store:
    """Return where the group of ``table`` is stored. A missing one is created by the caller's own
    client, so that this needs the caller's permission and is audited.

    A node whose metadata is behind may choose another table than its peers would. That does no
    harm: a group's own table takes over its keys from the shared one.
    """
    groups = call.node.groups
    topic_id = await groups.topic_id_if_stored(table)
    if topic_id is not None:
        return Store(table, topic_id)
    group = group_in(table)
    if groups.gets_own_table(group):
        table = GROUP_TABLE + group
        with groups.creating(table):
            topic_id = TopicId(await call.client._groups.port(table).open(is_cached=False))
        await groups.table(table, topic_id).list(limit=1)  # waits for its first leader
        return Store(table, topic_id)
    call.check((CREATE, GROUP, group))  # before the node creates the shared table for the caller
    store = Store(SHARED_GROUP + group, await groups.open_shared_table())
    async with reading_within():
        await create_shared(call.client._groups, store.table)
    return store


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
    topic = call.topic(operation, name)
    topic.partition(partition)  # raises PartitionOutOfRange
    return Source(name, topic.partitions[0].group, partition)


async def checked_commits(
    call: Call,
    request: OffsetCommitRequest | TxnOffsetCommitRequest,
    response: OffsetCommitResponse | TxnOffsetCommitResponse,
) -> dict[Source, Commit]:
    """Return the commits of ``request`` that are valid and allowed. Each of the others gets its
    error in ``response``, which lists the same partitions in the same order."""
    commits = dict[Source, Commit]()
    for topic_at in range(len(request.topics)):
        topic, results = request.topics[topic_at], response.topics[topic_at]
        for at in range(len(topic.partitions)):
            asked = topic.partitions[at]
            await defer_if_long(Work.REQUEST)
            try:
                source = source_of(call, READ, topic.name, asked.partition_index)
                commits[source] = commit_of(
                    asked.committed_offset, asked.committed_leader_epoch, asked.committed_metadata
                )
            except QuorumlogError as error:
                results.partitions[at].error_code = call.failed(error)
    return commits


def check_connected(call: Call) -> None:
    """Raise Unavailable if the client has given the request up, and may have sent a later one."""
    if call.peer.has_left:
        raise Unavailable("the client has closed its connection")


def check_count(count: int, limit: int, what: str) -> None:
    """Raise Refusal if a request names more than ``limit`` of ``what``, such as "groups"."""
    if count > limit:
        raise Refusal(Code.INVALID_REQUEST, f"a request can name {limit} {what}, not {count}")


def check_group_count(count: int) -> None:
    check_count(count, limits.MAX_NAMED_GROUPS, "groups")


def failed(call: Call, error: QuorumlogError) -> Code:
    """Count the error of a part of the request, and return its code for a group."""
    call.failed(error)
    return group_code(error)
