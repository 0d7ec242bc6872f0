"""Commits a command of the metadata for a client, and waits until this node has applied it.

The client can therefore read its own change at the same node. A command without effect, such as
``BARRIER``, uses the same wait to bring this node's metadata up to date.

The handlers of administrative requests call this on whichever node the client has reached.
``MetadataBroker.propose_metadata`` passes the command to the metadata's leader.
"""

import asyncio
from typing import Final

from quorumlog.errors import (
    OutcomeUnknown,
    PartitionOutOfRange,
    StorageError,
    Unavailable,
    UnknownTopic,
)
from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.commands import BARRIER, check_command, raise_for
from quorumlog.server.metadata.proposer import wait_for_metadata

CATCH_UP_TIMEOUT_S: Final = 5.0
"""Time limit for this node to apply a committed command."""

_CONFIRMATION_S: Final = 1.0
"""Less than a client waits for ``GetMetadata``."""


async def apply_command(broker: MetadataBroker, command: metadata_pb2.Command) -> int:
    """Commit ``command``, and return its index when this node has applied it as well.

    Raises:
        OutcomeUnknown: the command is committed, but this node has not applied it within 5 s.
        InvalidArgument: ``command`` is invalid, or the nodes have no capacity.
        QuorumlogError: the metadata refuses the command, or it could not be committed.
    """
    check_command(command)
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
