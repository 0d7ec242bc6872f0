"""The stores of the key indexes of a simulated node, which lose data when the power is cut."""

import random
from collections.abc import Mapping, Sequence

from quorumlog.log.key_index.store import Changes, Covered, MemoryKeyStore
from quorumlog.runtime.cached_reads import WouldBlock, may_block
from quorumlog.types import RaftGroupId


def _check_may_block() -> None:
    if not may_block():
        raise WouldBlock


class _Store(MemoryKeyStore):
    """A store that remembers its transactions, because a power cut loses the last ones. As
    with SQLite, each query needs a thread."""

    def __init__(self) -> None:
        super().__init__()
        self._transactions: list[tuple[Changes, Covered]] = []

    def newest(self, *arguments):
        _check_may_block()
        return super().newest(*arguments)

    def entries(self, *arguments, **options):
        _check_may_block()
        return super().entries(*arguments, **options)

    def keys(self, *arguments):
        _check_may_block()
        return super().keys(*arguments)

    def offset_of(self, *arguments):
        _check_may_block()
        return super().offset_of(*arguments)

    def write(self, changes: Changes, covered: Covered) -> None:
        self._transactions.append((changes, covered))
        super().write(changes, covered)

    def clear(self) -> None:
        self._transactions = []
        super().clear()

    def lose_last(self, count: int) -> None:
        kept = self._transactions[: max(len(self._transactions) - count, 0)]
        self.clear()
        for changes, covered in kept:
            self.write(changes, covered)


class SimKeyStores:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._stores: dict[RaftGroupId, _Store] = {}

    def open(self, group: RaftGroupId) -> _Store:
        return self._stores.setdefault(group, _Store())

    def sizes(self) -> Mapping[RaftGroupId, int]:
        return {}

    def stored(self) -> Sequence[RaftGroupId]:
        return list(self._stores)

    def remove(self, group: RaftGroupId) -> None:
        self._stores.pop(group, None)

    def crash(self) -> None:
        """Cut the power: each store loses some of its last transactions, or everything."""
        for group, store in list(self._stores.items()):
            if self._rng.random() < 0.2:
                del self._stores[group]
            else:
                store.lose_last(self._rng.randrange(4))
