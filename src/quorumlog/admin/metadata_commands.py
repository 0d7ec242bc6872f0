"""Commits a command of the metadata for a client, and waits until this node has applied it.

The client can therefore read its own change at the same node. A command without effect, such as
``BARRIER``, uses the same wait to bring this node's metadata up to date. The *feature level* is the
oldest release that must be able to apply every command.

The handlers of administrative requests call this on whichever node the client has reached.
``Broker.propose_metadata`` passes the command to the metadata's leader.
"""

from typing import Final

from google.protobuf.message import Message

from quorumlog.broker.broker import Broker
from quorumlog.errors import InvalidArgument, OutcomeUnknown
from quorumlog.metadata._pb import metadata_pb2
from quorumlog.metadata.capacity import within_capacity
from quorumlog.metadata.commands import check_command, raise_for
from quorumlog.metadata.levels import LEVELS, NEWEST, check_level, level_of, parse_level
from quorumlog.metadata.model import ClusterSettings
from quorumlog.metadata.proposer import wait_for_metadata
from quorumlog.metadata.state import MetadataState
from quorumlog.protocol.releases import Level
from quorumlog.protocol.topic_config import TopicConfig

CATCH_UP_TIMEOUT_S: Final = 5.0
"""Time limit for this node to apply a committed command."""


async def apply_command(broker: Broker, command: metadata_pb2.Command) -> int:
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
    command = within_capacity(broker.metadata, command, broker.descriptor_limits())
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


def _check_level(metadata: MetadataState, command: metadata_pb2.Command) -> None:
    """Raise InvalidArgument if ``command`` is above the feature level. The leader checks that too,
    but it may run an earlier release."""
    if command.HasField("raise_level"):
        from quorumlog.metadata.level_raise import check_releases

        check_releases(metadata, parse_level(command.raise_level.level))
        return
    _clear_defaults(command, metadata.level)
    try:
        check_level(command, metadata.level)
    except InvalidArgument as error:
        from quorumlog.metadata.level_raise import nodes_before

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
