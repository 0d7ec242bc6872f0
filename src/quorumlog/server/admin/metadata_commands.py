"""Commits a command of the metadata for a client, and waits until this node has applied it.

The client can therefore read its own change at the same node. A command without effect, such as
``BARRIER``, uses the same wait to bring this node's metadata up to date. The *feature level* is the
oldest release that must be able to apply every command.

The handlers of administrative requests call this on whichever node the client has reached.
``MetadataBroker.propose_metadata`` passes the command to the metadata's leader.
"""

import asyncio
from typing import Final

from google.protobuf.message import Message

from quorumlog.errors import (
    InvalidArgument,
    OutcomeUnknown,
    PartitionOutOfRange,
    StorageError,
    Unavailable,
    UnknownTopic,
)
from quorumlog.protocol.releases import Level
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.capacity import within_capacity
from quorumlog.server.metadata.commands import BARRIER, check_command, raise_for
from quorumlog.server.metadata.levels import LEVELS, NEWEST, check_level, level_of, parse_level
from quorumlog.server.metadata.model import ClusterSettings
from quorumlog.server.metadata.proposer import wait_for_metadata
from quorumlog.server.metadata.state import MetadataState

CATCH_UP_TIMEOUT_S: Final = 5.0
"""Time limit for this node to apply a committed command."""

_CONFIRMATION_S: Final = 1.0
"""Less than a client waits for ``GetMetadata``."""


async def apply_command(broker: MetadataBroker, command: metadata_pb2.Command) -> int:
    """Commit ``command``, and return its index when this node has applied it as well.

    Raises:
        OutcomeUnknown: the command is committed, but this node has not applied it within 5 s.
        InvalidArgument: ``command`` is above the feature level, or the nodes have no capacity.
        QuorumlogError: the metadata refuses the command, or it could not be committed.
    """
    _check_level(broker.metadata, command)
    check_command(command)
    # Leave out the nodes that lack file descriptors for more partitions. The leader does that too,
    # but it may run an earlier release.
    command = within_capacity(broker.metadata, command, broker.gossip.descriptor_limits())
    result = raise_for(await broker.propose_metadata(command))
    metadata = broker.metadata
    if not await wait_for_metadata(
        metadata, lambda: metadata.applied_index >= result.index, CATCH_UP_TIMEOUT_S
    ):
        raise OutcomeUnknown(
            "the change was made, but was not confirmed in time: check the result with `quorumlog "
            "topic list` or `quorumlog cluster status`"
        )
    return result.index


async def catch_up(broker: MetadataBroker) -> bool:
    """Try to apply all that the metadata has committed before this call, and return whether that
    has succeeded. Only then does a topic or a partition that this node lacks not exist."""
    if broker.is_alone or [node.id for node in broker.metadata.nodes()] == [broker.node_id]:
        return True  # also with a failed disk
    try:
        async with asyncio.timeout(_CONFIRMATION_S):
            await apply_command(broker, BARRIER)
    except (Unavailable, OutcomeUnknown, StorageError, TimeoutError):
        return False
    return True


async def confirm_absence(
    broker: MetadataBroker, error: UnknownTopic | PartitionOutOfRange
) -> None:
    """Raise Unavailable if ``error``, which is final for a caller, may only mean that this node's
    metadata is outdated."""
    missing, partition = f"topic {error.topic!r}", 0
    if isinstance(error, PartitionOutOfRange):
        missing, partition = f"partition {error.partition} of {missing}", error.partition

    def exists() -> bool:
        return partition < broker.known_metadata.partition_count(error.topic)

    if exists():
        return  # the error is about an earlier topic, or from a node that has confirmed it
    if not await catch_up(broker):
        raise Unavailable(
            f"it is not known whether {missing} exists: try again. In a cluster, try another "
            "node, because this one cannot reach the metadata's leader"
        ) from error
    if exists():
        raise Unavailable(f"{missing} has just been created: try again") from error


def _check_level(metadata: MetadataState, command: metadata_pb2.Command) -> None:
    """Raise InvalidArgument if ``command`` is above the feature level. The leader checks that too,
    but it may run an earlier release."""
    if command.HasField("raise_level"):
        from quorumlog.server.metadata.level_raise import check_releases

        check_releases(metadata, parse_level(command.raise_level.level))
        return
    _clear_defaults(command, metadata.level)
    try:
        check_level(command, metadata.level)
    except InvalidArgument as error:
        from quorumlog.server.metadata.level_raise import nodes_before

        # Name the nodes that keep the cluster from the next level.
        next_level = next((level for level in LEVELS if level > metadata.level), NEWEST)
        old = nodes_before(metadata, next_level)
        raise InvalidArgument(f"{error} ({old})" if old else str(error)) from None


def _clear_defaults(command: metadata_pb2.Command, level: Level) -> None:
    """Remove the settings above ``level`` that have their defaults: clients may send all."""
    match command.WhichOneof("command"):
        case "create_topic":
            _clear_in(command.create_topic.config, TopicConfig(), level)
        case "alter_topic":
            _clear_in(command.alter_topic.config, TopicConfig(), level)
            _clear_in(command.alter_topic.expected, TopicConfig(), level)
        case "set_cluster":
            _clear_in(command.set_cluster, ClusterSettings(), level)


def _clear_in(settings: Message, defaults: TopicConfig | ClusterSettings, level: Level) -> None:
    for field, value in settings.ListFields():
        is_above = level_of(settings.DESCRIPTOR.name, field.name) > level
        if is_above and value == getattr(defaults, field.name, None):
            settings.ClearField(field.name)
