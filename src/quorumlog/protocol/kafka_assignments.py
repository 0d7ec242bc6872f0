"""Reads which member of a Kafka group has which partitions, so that operators can see it.

The coordinator stores the members as JSON (``kafka/groups/stored.py``), each with the bytes that
the group's leader has assigned to it. For consumers, every version of these begins like this, with
sizes in bytes::

    version 2 | number of topics 4 | for each topic: length 2, name, number 4, each partition 4

In a group that the node assigns, a member has the partitions of its seat instead, and its own key
says which seat that is (``kafka/groups/seats.py``).
"""

import json
import struct
from base64 import b64decode
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog.protocol import group_keys as keys

CONSUMER: Final = "consumer"
"""The protocol type of consumers and of Kafka Streams."""
AWAY_EPOCH: Final = -2
"""Of a static member that has left, and will return."""


class SeatHolder(NamedTuple):
    """A member that the node assigns. One that is away keeps its seat, but reads nothing."""

    seat: str
    instance: str | None
    is_away: bool


def holder_in(member: bytes) -> SeatHolder | None:
    """By the value of a key ``KAFKA_MEMBER``. None: the member has no seat."""
    seat = keys.decode(keys.KafkaSeat, member)
    if seat is None:
        return None
    tree = json.loads(member)
    instance = tree.get("instance")
    # Half a surrogate pair could not be printed.
    name = instance.encode(errors="replace").decode() if isinstance(instance, str) else None
    return SeatHolder(seat.seat, name, tree.get("epoch") == AWAY_EPOCH)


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


def _partitions(assignment: bytes) -> list[tuple[str, int]]:
    return partitions_at(assignment, 2)[0]


def partitions_at(data: bytes, at: int) -> tuple[list[tuple[str, int]], int]:
    """The topics and partitions in the list that begins at ``at``, and where they end."""
    found: list[tuple[str, int]] = []
    with suppress(struct.error):
        (topics,) = struct.unpack_from(">i", data, at)
        at += 4
        for _ in range(topics):
            (length,) = struct.unpack_from(">H", data, at)
            name, count = struct.unpack_from(f">{length}sI", data, at + 2)
            at += 6 + length
            topic = name.decode("latin-1")
            found += [
                (topic, partition) for partition in struct.unpack_from(f">{count}i", data, at)
            ]
            at += 4 * count
    return found, at


def encode_assignment(partitions: Iterable[tuple[str, int]]) -> bytes:
    """An assignment of version 0, which every consumer reads, without data of an assignor."""
    by_topic: dict[str, list[int]] = {}
    for topic, partition in sorted(partitions):
        by_topic.setdefault(topic, []).append(partition)
    parts = [struct.pack(">hi", 0, len(by_topic))]
    for topic, numbers in by_topic.items():
        name = topic.encode()
        parts.append(
            struct.pack(f">H{len(name)}sI{len(numbers)}i", len(name), name, len(numbers), *numbers)
        )
    return b"".join([*parts, struct.pack(">i", -1)])
