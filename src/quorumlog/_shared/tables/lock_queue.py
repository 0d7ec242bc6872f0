"""The queue of a lock. No operation visits all of its leases."""

from bisect import bisect_left, insort
from dataclasses import dataclass, field


@dataclass(slots=True)
class LockQueue:
    """The leases of one lock, oldest first, each with the number of holders that it tolerates.

    The holders are the longest beginning of the queue that all of them tolerate. So no lease
    overtakes another, and a holder remains one until it ends.
    """

    leases: list[int] = field(default_factory=list)
    _by_limit: dict[int, list[int]] = field(default_factory=dict)
    """Without the leases that tolerate any number."""

    def add(self, lease: int, max_holders: int) -> None:
        # A compacted log has the leases in the order of their last renewals.
        insort(self.leases, lease)
        if max_holders:
            insort(self._by_limit.setdefault(max_holders, []), lease)

    def remove(self, lease: int, max_holders: int) -> None:
        del self.leases[bisect_left(self.leases, lease)]
        if max_holders:
            same = self._by_limit[max_holders]
            del same[bisect_left(same, lease)]
            if not same:
                del self._by_limit[max_holders]

    @property
    def holders(self) -> int:
        """Their number. They stay within each limit, or end before the first lease that has it."""
        leases = self.leases
        ends = (max(limit, bisect_left(leases, same[0])) for limit, same in self._by_limit.items())
        return min([len(leases), *ends])

    def is_holder(self, lease: int) -> bool:
        """``lease`` must be in the queue."""
        return bisect_left(self.leases, lease) < self.holders

    def is_free(self, max_holders: int) -> bool:
        """Whether a new lease would hold the lock at once."""
        return all(limit > len(self.leases) for limit in (max_holders, *self._by_limit) if limit)
