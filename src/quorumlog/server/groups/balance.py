"""Decides which member of a consumer group reads which partition. It does no I/O.

Partitions are assigned to seats (``assignor.py``). The *load* of a seat is its number of partitions
in all topics.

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
    mover = _Mover(held, loads)
    while sum(mover.move_one(topic, mover.max_load) for topic in held):
        pass
    while sum(mover.move_one(topic, 0) for topic in held):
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


class _Mover:
    """Moves single partitions without a look at each seat, which would take seconds in a large
    group. A set of seats is a number with one bit for each. Among equal seats, the first counts."""

    def __init__(self, held: dict[str, dict[str, list[Source]]], loads: dict[str, int]) -> None:
        self._held = held
        self._seats = list(loads)
        bits = {seat: 1 << number for number, seat in enumerate(loads)}
        self._subscribers = {topic: sum(map(bits.__getitem__, held[topic])) for topic in held}
        self._holders = {
            topic: sum(bits[seat] for seat, kept in held[topic].items() if kept) for topic in held
        }
        self._by_load: dict[int, int] = {}
        for seat, load in loads.items():
            self._by_load[load] = self._by_load.get(load, 0) | bits[seat]

    @property
    def max_load(self) -> int:
        return max(self._by_load)

    def move_one(self, topic: str, min_load: int) -> bool:
        """Move a partition of ``topic``, from a seat with at least ``min_load`` partitions."""
        subscribers, holders = self._subscribers[topic], self._holders[topic]
        low = min(load for load, seats in self._by_load.items() if seats & subscribers)
        high = max((load for load, seats in self._by_load.items() if seats & holders), default=0)
        # With a difference of one, the move would only exchange the two loads.
        if high < max(low + 2, min_load):
            return False
        lightest = self._change_first(subscribers, low, low + 1)
        heaviest = self._change_first(holders, high, high - 1)
        giver = self._held[topic][self._seats[heaviest]]
        self._held[topic][self._seats[lightest]].append(giver.pop())
        self._holders[topic] |= 1 << lightest
        if not giver:
            self._holders[topic] ^= 1 << heaviest
        return True

    def _change_first(self, seats: int, load: int, new_load: int) -> int:
        """Change the load of the first of ``seats`` that has ``load``, and return its number."""
        found = seats & self._by_load[load]
        lowest_bit = found & -found
        self._by_load[load] ^= lowest_bit
        if not self._by_load[load]:
            del self._by_load[load]
        self._by_load[new_load] = self._by_load.get(new_load, 0) | lowest_bit
        return lowest_bit.bit_length() - 1
