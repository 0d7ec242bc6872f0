"""Reads the topics and the owned partitions from the subscription of a classic consumer.

A member of a Kafka group sends its *subscription* as bytes that are meant for the group's leader.
The node reads the topics to show them, to protect their positions from OffsetDelete, and to see
whether a restarted member still wants the same. Beside members of the new protocol, it also assigns
them. Every version begins like this, with sizes in bytes::

    version 2 | number of topics 4 | for each topic: length 2, name | length 4, the assignor's data

From version 1 on, the partitions that the member still reads follow, as in an assignment.
"""

from contextlib import suppress
from typing import Final

from quorumlog.errors import InvalidArgument
from quorumlog.protocol.kafka_assignments import CONSUMER, partitions_at
from quorumlog.protocol.names import check_topic_name

_MAX_TOPICS: Final = 10_000
_COUNT_AT: Final = 2
_TOPICS_AT: Final = 6
_LENGTH_BYTES: Final = 2


def topics_in(protocol_type: str, subscription: bytes) -> tuple[str, ...]:
    """Return the valid names of topics in ``subscription``, or none if it has another format."""
    count = int.from_bytes(subscription[_COUNT_AT:_TOPICS_AT])
    if protocol_type != CONSUMER or count > _MAX_TOPICS:
        return ()
    topics = set()
    at = _TOPICS_AT
    for _ in range(count):
        start = at + _LENGTH_BYTES
        at = start + int.from_bytes(subscription[at:start])
        if at > len(subscription):
            return ()
        name = subscription[start:at].decode("latin-1")
        with suppress(InvalidArgument):
            check_topic_name(name)
            topics.add(name)
    return tuple(sorted(topics))


def owned_in(subscription: bytes) -> list[tuple[str, int]]:
    """Return the partitions that a cooperative consumer has kept while it joins."""
    count = int.from_bytes(subscription[_COUNT_AT:_TOPICS_AT])
    if not int.from_bytes(subscription[:_COUNT_AT]) or count > _MAX_TOPICS:
        return []
    at = _TOPICS_AT
    for _ in range(count):
        at += _LENGTH_BYTES + int.from_bytes(subscription[at : at + _LENGTH_BYTES])
    data_bytes = max(int.from_bytes(subscription[at : at + 4], signed=True), 0)
    return partitions_at(subscription, at + 4 + data_bytes)[0]
