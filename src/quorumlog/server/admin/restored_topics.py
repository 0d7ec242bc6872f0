"""The changes of the metadata with which one topic is restored into a running cluster.

The Backups service calls them. Clients must never see a topic that is half restored. So the topic
is first *staged*: it is created as a topic that is deleted but kept, under a reserved name. The
restore then fills its replicas, and *activates* it, which is an undeletion under the real name. If
the restore is abandoned, the staged topic is purged like any deleted one.
"""

from typing import Final

from quorumlog.errors import InvalidArgument, NotFound, TopicExists
from quorumlog.protocol.names import STAGED, check_topic_name
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.admin.topics import Settings, creation, wait_for_workers
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.metadata.deleted import check_not_reserved, is_staged
from quorumlog.server.metadata.growth import count_active
from quorumlog.types import RaftGroupId

_STAGED_MS: Final = 7 * 86_400_000
"""A restore that takes longer counts as abandoned, and its files are purged."""
_NAME_CHARACTERS: Final = 100
"""The name of a staged topic contains at most this number of characters of the real name."""


async def stage_topic(
    broker: StatusBroker, name: str, partitions: int, replicas: int, settings: Settings, owner: str
) -> RaftGroupId:
    """Create a staged topic, and return the Raft group of its first partition, which
    identifies it. The restore passes that number to :func:`activate_topic`.

    With ``replicas`` 0, the topic gets the default number.
    """
    check_topic_name(name)
    check_not_reserved(name)
    if settings.get("table"):
        raise InvalidArgument("a table cannot be restored alone: restore the whole backup")
    if broker.metadata.has_topic(name):
        raise TopicExists(name)
    await wait_for_workers(broker)
    staged = STAGED + name[:_NAME_CHARACTERS]
    # A smaller cluster begins with fewer replicas, and adds the others as nodes join.
    nodes = count_active(broker.metadata.nodes())
    # The restore writes to the node of each replica, so none may be down.
    command = creation(
        broker, staged, partitions, min(replicas, nodes), settings, owner, needs_all_up=True
    )
    if replicas:
        command.create_topic.target_replicas = replicas
    until_ms = broker.cluster_time_ms() + _STAGED_MS
    command.create_topic.staged_until_ms = until_ms
    await apply_command(broker, command)
    # Earlier attempts may have staged the same name. The time tells this one from them.
    for deleted in reversed(broker.metadata.deleted_topics()):
        if (deleted.topic.name, deleted.kept_until_ms) == (staged, until_ms):
            return deleted.first_group
    raise _purged()


async def activate_topic(broker: StatusBroker, name: str, first_group: RaftGroupId) -> None:
    """Bring a staged topic into service. The call can be repeated."""
    # This command changes nothing. After it, this node's metadata has all earlier commands.
    await apply_command(broker, BARRIER)
    metadata = broker.metadata
    if metadata.has_topic(name) and metadata.partition(name, 0).group == first_group:
        return
    kept = metadata.deleted_topics()
    if not any(deleted.first_group == first_group and is_staged(deleted.topic) for deleted in kept):
        raise _purged()
    command = metadata_pb2.UndeleteTopic(
        first_group=first_group, name=name, candidates=broker.alive_nodes()
    )
    await apply_command(broker, metadata_pb2.Command(undelete_topic=command))


def _purged() -> NotFound:
    return NotFound("the topic that was being restored is purged: restore it again")
