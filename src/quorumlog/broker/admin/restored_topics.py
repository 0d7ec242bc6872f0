"""The changes of the metadata with which a topic is restored from a backup (decision 0056)."""

from typing import Final

from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.admin.metadata_commands import apply_command
from quorumlog.broker.admin.topics import Settings, creation
from quorumlog.broker.broker import Broker
from quorumlog.broker.metadata.commands import BARRIER
from quorumlog.broker.metadata.deleted import check_not_reserved, is_staged
from quorumlog.broker.metadata.growth import count_active
from quorumlog.errors import InvalidArgument, NotFound, TopicExists
from quorumlog.protocol.names import STAGED, check_topic_name
from quorumlog.types import RaftGroupId

_STAGED_MS: Final = 7 * 86_400_000
"""A restore that takes longer counts as abandoned, and its files are purged."""
_NAME_CHARACTERS: Final = 100
"""Of the topic, in the name that it has while it is staged."""


async def stage_topic(
    broker: Broker, name: str, partitions: int, replicas: int, settings: Settings, owner: str
) -> RaftGroupId:
    """Assign groups and nodes to a topic that nothing can use yet, and return its first group."""
    check_topic_name(name)
    check_not_reserved(name)
    if settings.get("table"):
        raise InvalidArgument("a table cannot be restored alone: restore the whole cluster")
    if broker.metadata.has_topic(name):
        raise TopicExists(name)
    staged, nodes = STAGED + name[:_NAME_CHARACTERS], count_active(broker.metadata.nodes())
    command = creation(broker, staged, partitions, min(replicas, nodes), settings, owner)
    if replicas:
        command.create_topic.target_replicas = replicas
    until_ms = command.create_topic.staged_until_ms = broker.cluster_time_ms() + _STAGED_MS
    await apply_command(broker, command)
    for each in reversed(broker.metadata.deleted_topics()):
        if (each.topic.name, each.kept_until_ms) == (staged, until_ms):
            return each.first_group
    raise _purged()


async def activate_topic(broker: Broker, name: str, first_group: RaftGroupId) -> None:
    """Bring a staged topic into service. The call can be repeated."""
    await apply_command(broker, BARRIER)
    metadata = broker.metadata
    if metadata.has_topic(name) and metadata.partition(name, 0).group == first_group:
        return
    kept = metadata.deleted_topics()
    if not any(each.first_group == first_group and is_staged(each.topic) for each in kept):
        raise _purged()
    command = metadata_pb2.UndeleteTopic(
        first_group=first_group, name=name, candidates=broker.alive_nodes()
    )
    await apply_command(broker, metadata_pb2.Command(undelete_topic=command))


def _purged() -> NotFound:
    return NotFound("the topic that was being restored is purged: restore it again")
