"""Decodes the commands of the cluster's metadata, and checks what does not depend on its state."""

from typing import Final

from google.protobuf.message import DecodeError

from quorumlog.errors import InvalidArgument
from quorumlog.protocol.names import check_topic_name
from quorumlog.protocol.topic_config import check_topic_config
from quorumlog.protocol.wire_errors import error_from
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.levels import parse_level
from quorumlog.server.metadata.model import (
    MAX_REPLICAS,
    Liveness,
    check_cluster_settings,
    check_partition_count,
    check_replica_count,
)
from quorumlog.server.metadata.quotas import check_quota

BARRIER: Final = metadata_pb2.Command(replicas_moved=metadata_pb2.ReplicasMoved())
"""A command that changes nothing. The index in its result covers all commands that were committed
before. The leader answers it as a read."""


def parse_command(encoded: bytes) -> metadata_pb2.Command:
    """Decode a command.

    Raises:
        InvalidArgument: ``encoded`` is not a command, or this release does not know the command or
            one of its fields. An unknown field must not be ignored, because the other nodes may
            apply it.
    """
    try:
        command = metadata_pb2.Command.FromString(encoded)
    except DecodeError as error:
        raise InvalidArgument(f"not a metadata command: {error}") from error
    size_bytes = command.ByteSize()
    command.DiscardUnknownFields()
    if command.WhichOneof("command") is None or command.ByteSize() != size_bytes:
        raise InvalidArgument("this release does not know the metadata command")
    if command.HasField("raise_level"):
        parse_level(command.raise_level.level)
    return command


def check_command(command: metadata_pb2.Command) -> None:
    """Raise InvalidArgument if no state could accept ``command``. Call this before proposing it."""
    match command.WhichOneof("command"):
        case "register_node":
            node = command.register_node.node
            if not node.id or not node.address:
                raise InvalidArgument("a node must register with an id and an address")
        case "note_presence":
            if command.note_presence.presence not in set(Liveness):
                raise InvalidArgument(
                    "the presence of a node must be present, left or failed, not "
                    f"{command.note_presence.presence}"
                )
        case "create_topic":
            check_topic_name(command.create_topic.name)
            check_partition_count(command.create_topic.partitions)
            check_topic_config(command.create_topic.config)
        case "alter_topic":
            check_topic_name(command.alter_topic.name)
            if command.alter_topic.partitions:
                check_partition_count(command.alter_topic.partitions)
            if command.alter_topic.replicas:
                check_replica_count(command.alter_topic.replicas, MAX_REPLICAS)
            check_topic_config(command.alter_topic.config)
            check_topic_config(command.alter_topic.expected)
        case "delete_topic":
            check_topic_name(command.delete_topic.name)
        case "undelete_topic":
            check_topic_name(command.undelete_topic.name)
        case "assign_replicas":
            check_replica_count(len(command.assign_replicas.wanted), MAX_REPLICAS)
        case "set_cluster":
            check_cluster_settings(command.set_cluster)
        case "change_permissions":
            from quorumlog.server.metadata.permissions import (
                check_change,  # a script has no permissions
            )

            check_change(command.change_permissions)
        case "set_quota":
            check_quota(command.set_quota)


def raise_for(result: metadata_pb2.Result) -> metadata_pb2.Result:
    """Return ``result`` if the command succeeded, otherwise raise its error."""
    if result.error:
        raise error_from(result.error, result.message, result.details)
    return result
