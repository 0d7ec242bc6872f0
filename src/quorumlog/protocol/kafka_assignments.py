"""Reads which member of a Kafka group has which partitions, so that operators can see it.

The coordinator stores the members as JSON (``kafka/groups/stored.py``), each with the bytes that
the group's leader has assigned to it. For consumers, every version of these begins like this, with
sizes in bytes::

    version 2 | number of topics 4 | for each topic: length 2, name, number 4, each partition 4
"""

import json
import struct
from base64 import b64decode
from collections.abc import Iterator
from typing import Final

CONSUMER: Final = "consumer"
"""The protocol type of consumers and of Kafka Streams."""


def owners_in(members: bytes) -> dict[tuple[str, int], str]:
    """The member id for each topic and partition, by the value of the key ``KAFKA_MEMBERS``.

    As in Kafka, no partition has a member during a rebalance. Clients choose these bytes, so an
    assignment that makes no sense counts up to its error.
    """
    try:
        tree = json.loads(members)
        assignments = {str(each["id"]): b64decode(each["assignment"]) for each in tree["members"]}
        is_stable = tree["stable"] is True
    except (ValueError, KeyError, TypeError, RecursionError):
        return {}
    if not is_stable:
        return {}
    return {place: member for member, data in assignments.items() for place in _partitions(data)}


def _partitions(assignment: bytes) -> Iterator[tuple[str, int]]:
    try:
        (topics,) = struct.unpack_from(">I", assignment, 2)
        at = 6
        for _ in range(topics):
            (length,) = struct.unpack_from(">H", assignment, at)
            name, count = struct.unpack_from(f">{length}sI", assignment, at + 2)
            at += 6 + length
            topic = name.decode("latin-1")
            for partition in struct.unpack_from(f">{count}i", assignment, at):
                yield topic, partition
            at += 4 * count
    except struct.error:
        return
