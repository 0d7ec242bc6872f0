"""Topic ids, which distinguish a topic from a deleted one with the same name.

Each partition has a Raft group, whose number is never used again. The number of partition 0 is the
lower half of the topic's id. The upper half is a checksum of the cluster's id, so the topics of a
new cluster have other ids. Each half has 32 bits. The id is computed and need not be stored: the
data of every release contains both values. In one cluster, a later topic has a larger id.

A client sends the id with its requests. If the topic of that name has another id now, the node
raises the error of :func:`changed_id` instead of using the wrong topic.
"""

import re
from functools import lru_cache
from typing import Final, NewType

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import ClusterRestored, InvalidArgument, TopicRecreated
from quorumlog.types import RaftGroupId

TopicId = NewType("TopicId", int)

ANY_TOPIC: Final = TopicId(0)
"""Any topic of that name: the id is not checked."""

_GROUP_BITS: Final = 32
_TEXT: Final = re.compile(r"([0-9a-f]{8})-([1-9][0-9]{0,9})")


@lru_cache(maxsize=16)
def _upper_half(cluster_id: str) -> int:
    return crc32c(cluster_id.encode()) << _GROUP_BITS


def topic_id_of(cluster_id: str, first_group: int) -> TopicId:
    """The id of the topic whose partition 0 has the group ``first_group``."""
    return TopicId(_upper_half(cluster_id) | first_group)


def first_group_of(topic_id: TopicId) -> RaftGroupId:
    """The group of the topic's partition 0."""
    return RaftGroupId(topic_id & (1 << _GROUP_BITS) - 1)


def is_newer(one: TopicId, other: TopicId) -> bool:
    """Whether ``one`` was created later than ``other``, in the same cluster."""
    return one > other and one >> _GROUP_BITS == other >> _GROUP_BITS


def is_of_cluster(topic_id: TopicId, cluster_id: str) -> bool:
    return topic_id - first_group_of(topic_id) == _upper_half(cluster_id)


def changed_id(
    topic: str, topic_id: TopicId, current: TopicId, backup_ms: int | None
) -> TopicRecreated:
    """The error for a request with ``topic_id``, if the topic has the id ``current``.

    ``backup_ms`` is the time of the backup from which the cluster was restored, or None.
    """
    if backup_ms is not None and topic_id >> _GROUP_BITS != current >> _GROUP_BITS:
        return ClusterRestored(topic, text_of(topic_id), text_of(current), backup_ms)
    return TopicRecreated(topic, text_of(topic_id), text_of(current))


def text_of(topic_id: TopicId) -> str:
    """The id in the form that users see: ``5f3a9c1e-12``; empty for ``ANY_TOPIC``."""
    if not topic_id:
        return ""
    return f"{topic_id >> _GROUP_BITS:08x}-{first_group_of(topic_id)}"


def parse_topic_id(text: str | None) -> TopicId:
    """The id whose :func:`text_of` is ``text``; ``ANY_TOPIC`` for None.

    Raises:
        InvalidArgument: ``text`` is not a topic id.
    """
    if text is None:
        return ANY_TOPIC
    topic_id = _parsed(text) if isinstance(text, str) else None
    if topic_id is None:
        raise InvalidArgument(
            f"{text!r} is not a topic id: pass the id that `describe_topic` returns, for example "
            "'5f3a9c1e-12'"
        )
    return topic_id


@lru_cache(maxsize=256)
def _parsed(text: str) -> TopicId | None:
    """Cached, because an event store names its topic in each call."""
    found = _TEXT.fullmatch(text)
    if found is None or int(found[2]) >> _GROUP_BITS:
        return None
    return TopicId(int(found[1], 16) << _GROUP_BITS | int(found[2]))
