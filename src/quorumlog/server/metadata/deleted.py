"""The deleted topics that can be brought back.

A deleted topic is *kept* for a while: it is no longer among the topics, but its files stay on the
disks. To *purge* it ends that for good. Its name is free at once, so it is identified by its *first
group*: the Raft group of its partition 0, whose number is never used again.

A topic that a restore is still filling is *staged*. It is stored as a deleted topic under a
reserved name, so clients do not see it, and it is purged if the restore never ends.
"""

from collections.abc import Callable, Container, Iterable
from typing import Final, NamedTuple

from quorumlog._base.quoting import command_line
from quorumlog.errors import InvalidArgument, UnsafeChange
from quorumlog.protocol.names import STAGED
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.events import Change, PartitionRemoved
from quorumlog.server.metadata.model import MAX_PARTITIONS, Topic
from quorumlog.types import NodeId, RaftGroupId

MAX_KEPT: Final = 1000
"""Topics. Beyond this number, or beyond ``MAX_PARTITIONS``, the oldest ones are purged."""


class DeletedTopic(NamedTuple):
    """A deleted topic that is kept until the wall time ``kept_until_ms``.

    The replicas of its partitions are closed, and stay on their disks.
    """

    topic: Topic
    kept_until_ms: int

    @property
    def first_group(self) -> RaftGroupId:
        return self.topic.partitions[0].group


class DeletedTable:
    """The kept topics, as a part of :class:`~quorumlog.server.metadata.state.MetadataState`."""

    def __init__(self, topics: Iterable[DeletedTopic] = ()) -> None:
        self.topics: dict[RaftGroupId, DeletedTopic] = {}
        """By first group, in the order of their deletion."""
        self.groups: set[RaftGroupId] = set()
        """The Raft groups of all their partitions."""
        for deleted in topics:
            self.keep(deleted)

    def keep(self, deleted: DeletedTopic) -> list[Change]:
        """Add a topic. Returns the changes of purging older topics that exceed the limits."""
        self.topics[deleted.first_group] = deleted
        self.groups.update(partition.group for partition in deleted.topic.partitions)
        changes: list[Change] = []
        while len(self.topics) > MAX_KEPT or len(self.groups) > MAX_PARTITIONS:
            changes += self.purge(next(iter(self.topics)))
        return changes

    def take(self, first_group: RaftGroupId) -> Topic:
        """Remove a topic in order to bring it back, and return it."""
        topic = self.topics.pop(first_group).topic
        self.groups.difference_update(partition.group for partition in topic.partitions)
        return topic

    def purge(self, first_group: RaftGroupId) -> list[Change]:
        """Remove a topic for good. The returned changes make the nodes delete its files."""
        return removals(self.take(first_group)) if first_group in self.topics else []


def is_staged(topic: Topic) -> bool:
    return topic.name.startswith(STAGED)


def check_not_reserved(name: str) -> None:
    if name.startswith(STAGED):
        raise InvalidArgument(f"names that begin with {STAGED!r} are reserved: choose another one")


def removals(topic: Topic) -> list[Change]:
    return [PartitionRemoved(topic, partition) for partition in topic.partitions]


def check_deletable(topic: Topic) -> None:
    if topic.config.protected:
        command = command_line("quorumlog topic alter {} --protected off", topic.name)
        raise UnsafeChange(
            f"topic {topic.name!r} is protected from deletion: first run `{command}`"
        )


def check_survives(
    topic: Topic, is_removed: Callable[[NodeId], bool], given_up: Container[NodeId] = ()
) -> None:
    """Raise UnsafeChange if a partition could not elect a leader without the removed nodes, and
    without the ``given_up``, which are down and being removed.

    An undeletion calls this first. The replicas of a kept topic are closed, so they did not move
    when their nodes were removed.
    """
    for partition in topic.partitions:
        # During a reassignment, an election may need a majority of the old and of the new voters.
        for voters in filter(None, (partition.replicas, partition.pending_replicas)):
            removed = sum(map(is_removed, voters))
            down = [voter for voter in voters if voter in given_up]
            if 2 * removed >= len(voters):
                raise UnsafeChange(
                    f"partition {partition.partition} has no majority, because its nodes were "
                    "removed after the deletion: restore the topic from a backup"
                )
            if 2 * (removed + len(down)) >= len(voters):
                raise UnsafeChange(
                    f"partition {partition.partition} needs {', '.join(down)}, which the cluster "
                    "is removing: start what is down, or restore the topic from a backup"
                )


def purge_command(topics: list[DeletedTopic]) -> metadata_pb2.Command:
    """The command names ``kept_until_ms`` too, so that it has no effect on a topic that was
    brought back and deleted again meanwhile."""
    message = metadata_pb2.PurgeTopics()
    for deleted in topics:
        message.deletions.add(first_group=deleted.first_group, kept_until_ms=deleted.kept_until_ms)
    return metadata_pb2.Command(purge_topics=message)
