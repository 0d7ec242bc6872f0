"""Decides which member of a consumer group reads which partition. It does no I/O.

Partitions are assigned to *seats*. A seat is a member, or the name of a static member, which
outlasts its restarts. A *source* is one partition of a topic, and the *load* of a seat is its
number of partitions in all topics.

1. Each partition stays with its owner, if that still subscribes to the topic.
2. The other partitions go to the subscribers with the smallest load.
3. Partitions move one by one from heavy to light seats, until no move makes the loads more even.
"""

import heapq
from collections.abc import Collection, Mapping, Sequence

from quorumlog.protocol.group_keys import Source


def balanced(
    partitions: Mapping[str, Sequence[Source]],
    subscriptions: Mapping[str, Collection[str]],
    owners: Mapping[Source, str],
) -> dict[Source, str]:
    """Return a seat for each partition whose topic has a subscriber.

    No seat has two partitions more than another one that could take one of them. Partitions stay
    with their owners unless that needs a move.

    Args:
        partitions: by topic.
        subscriptions: the topics of each seat.
    """
    loads = dict.fromkeys(subscriptions, 0)
    held: dict[str, dict[str, list[Source]]] = {}
    free: dict[str, list[Source]] = {}
    for topic, sources in sorted(partitions.items()):
        seats: dict[str, list[Source]] = {
            seat: [] for seat, topics in subscriptions.items() if topic in topics
        }
        if seats:
            held[topic] = seats
            free[topic] = []
            for source in sources:
                # It stays with its owner if that is a subscriber. Otherwise it is free.
                seats.get(owners.get(source, ""), free[topic]).append(source)
            for seat, kept in seats.items():
                loads[seat] += len(kept)
    for topic, seats in held.items():
        _distribute(free[topic], seats, loads)
    # Topics take turns, so that a new member gets a share of each. The heaviest seats give first.
    # Otherwise a seat could give a partition away, and then need another one.
    while sum(_move_one(seats, loads, max(loads.values())) for seats in held.values()):
        pass
    while sum(_move_one(seats, loads, 0) for seats in held.values()):
        pass
    return {
        source: seat for seats in held.values() for seat, kept in seats.items() for source in kept
    }


def in_ranges(
    partitions: Mapping[str, Sequence[Source]], subscriptions: Mapping[str, Collection[str]]
) -> dict[Source, str]:
    """As :func:`balanced`, but the seats get consecutive partitions of each topic, in their order.
    So topics with the same subscribers and size have equal partitions at one seat, for a join."""
    target: dict[Source, str] = {}
    for topic, sources in sorted(partitions.items()):
        seats = [seat for seat, topics in subscriptions.items() if topic in topics]
        start = 0
        for number, seat in enumerate(seats):
            count = len(sources) // len(seats) + (number < len(sources) % len(seats))
            target.update(dict.fromkeys(sources[start : start + count], seat))
            start += count
    return target


def _distribute(free: list[Source], seats: dict[str, list[Source]], loads: dict[str, int]) -> None:
    """Give each ``free`` partition of one topic to the seat with the smallest load.

    Among equal seats, the one with the fewest partitions of this topic gets it.
    """
    # A sorted list is a heap.
    lightest = sorted((loads[seat], len(kept), seat) for seat, kept in seats.items())
    for source in free:
        load, count, seat = lightest[0]
        heapq.heapreplace(lightest, (load + 1, count + 1, seat))
        seats[seat].append(source)
        loads[seat] += 1


def _move_one(seats: dict[str, list[Source]], loads: dict[str, int], min_load: int) -> bool:
    """Move a partition of one topic, from a seat with at least ``min_load`` partitions."""
    lightest = min(seats, key=loads.__getitem__)
    heaviest = max((seat for seat in seats if seats[seat]), key=loads.__getitem__, default=lightest)
    # With a difference of one, the move would only exchange the two loads.
    if loads[heaviest] < max(loads[lightest] + 2, min_load):
        return False
    seats[lightest].append(seats[heaviest].pop())
    loads[heaviest] -= 1
    loads[lightest] += 1
    return True
