"""Tells the readers of many partitions which of them have changed, without a task for each."""

from collections.abc import Callable

Watcher = Callable[[], None]


class Watchers:
    """The functions to call at the next change of one partition.

    Each is called once, and has to be added again for the change after that. So a reader that has
    stopped reading costs nothing. The call comes in the middle of the change. A watcher may only
    note it, and have a task or a callback read the partition later. It must not raise.
    """

    __slots__ = ("waiting",)

    def __init__(self) -> None:
        # No set, whose order would differ between two runs of the simulator.
        self.waiting: dict[Watcher, None] = {}

    def __len__(self) -> int:
        return len(self.waiting)

    def add(self, watcher: Watcher) -> None:
        self.waiting[watcher] = None

    def discard(self, watcher: Watcher) -> None:
        self.waiting.pop(watcher, None)

    def tell(self) -> None:
        if self.waiting:
            waiting, self.waiting = self.waiting, {}
            for watcher in waiting:
                watcher()
