"""The ids by which Kafka's clients know topics.

Newer versions of Fetch, Metadata and DeleteTopics name a topic by an id of 16 bytes. A topic that
is created again has another id, so such a request cannot reach the wrong topic. The id is a fixed
prefix and our own topic id, which contains the Raft group of the first partition. So the metadata
finds the topic without an index of ids.
"""

from typing import Final

from quorumlog.protocol.topic_id import TopicId, first_group_of, is_of_cluster
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.metadata.model import Topic
from quorumlog.server.metadata.state import MetadataState

_PREFIX: Final = b"quorumlg"
_ID_BYTES: Final = 8


def topic_uuid(topic_id: TopicId) -> bytes:
    """Return the 16 bytes by which Kafka's clients know a topic."""
    return _PREFIX + topic_id.to_bytes(_ID_BYTES)


def number_in(uuid: bytes) -> int:
    """The Raft group of the first partition of the topic with this id."""
    return first_group_of(TopicId(int.from_bytes(uuid[-_ID_BYTES:])))


def topic_with_uuid(metadata: MetadataState, uuid: bytes) -> Topic:
    """Return the topic with this id. Tables count as unknown. Raises Refusal."""
    topic_id = TopicId(int.from_bytes(uuid[-_ID_BYTES:]))
    first_group = first_group_of(topic_id)
    if uuid.startswith(_PREFIX) and metadata.group(first_group) is not None:
        topic = metadata.topic_of(first_group)
        # The id may be from another cluster, or name a later partition of this topic.
        if metadata.topic_id(topic.name) == topic_id and not topic.config.table:
            return topic
    raise unknown_id()


def is_ahead_of(metadata: MetadataState, uuid: bytes) -> bool:
    """Whether the id may be that of a topic whose creation this node has not applied yet."""
    topic_id = TopicId(int.from_bytes(uuid[-_ID_BYTES:]))
    is_ours = uuid.startswith(_PREFIX) and is_of_cluster(topic_id, metadata.cluster_id)
    return is_ours and first_group_of(topic_id) >= metadata.next_group


def unknown_id() -> Refusal:
    return Refusal(Code.UNKNOWN_TOPIC_ID, "no topic has this id")
