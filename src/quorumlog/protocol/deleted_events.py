"""Decides whether a dead letter is the copy of a deleted event, which a redrive must skip.

Nodes ask this for queues, and members for consumer groups. Only the key index knows of a deletion
before scavenging has run, so both read the key in the topic where the record was first.
"""

from collections.abc import Awaitable, Callable

from quorumlog.protocol.topic_config import COMPACT, TopicConfig
from quorumlog.types import VersionedRecord


def can_delete_events(config: TopicConfig) -> bool:
    """In a compacted topic, a missing record may only have been replaced."""
    return config.key_index and config.cleanup != COMPACT


async def is_deleted_event(
    offset: int, following: VersionedRecord | None, find_start: Callable[[], Awaitable[int]]
) -> bool:
    """Whether a tombstone or a truncation has deleted the record at ``offset``.

    Args:
        following: the first record from ``offset`` on that a read of its key has returned.
        find_start: returns the first offset of the partition. It is called after that read, so
            that a record which expires in between does not count as deleted.
    """
    if following is not None:
        if following.offset == offset:
            return False
        if following.value is None:
            return True
    return offset >= await find_start()
