"""What the record runner needs from a consumer or a subscription."""

import random
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Hashable
from typing import Any, Final, Protocol

from quorumlog.handlers.defaults import DEFAULT_COMMIT_S
from quorumlog.handlers.offsets import OffsetWindow
from quorumlog.handlers.strays import Strays
from quorumlog.runtime.cursor import Stoppable

ALREADY_WORKING: Final = "`work` is running already: call it once, with `concurrency`"

CallBack = Callable[[Callable[[], object]], Awaitable[None]]
"""Runs a callback of the program to its end, in the thread where the program expects it."""


class Runner(Protocol):
    """The part of ``RecordRunner`` that a group needs for rebalances and transactions."""

    async def release(self, partitions: Collection[Hashable], grace_s: float) -> None: ...

    async def finish_current(self) -> None: ...


class Source(ABC):
    """The records of one call of ``work``. Its methods run in the event loop.

    Attributes:
        window: the records that were read. No commit may pass an unfinished one.
        key_of: records of one partition with equal keys are handled in order. None is no key.
        now_s: a monotonic clock that any thread can read.
        strays: those of its client. An embedded store has none.
    """

    partition_of: Callable[[Any], Hashable]
    offset_of: Callable[[Any], int]
    key_of: Callable[[Any], Hashable]

    def __init__(self, cursor: Stoppable, *, has_dead_letters: bool) -> None:
        self.cursor = cursor
        self.has_dead_letters = has_dead_letters
        self.has_undecodable = False
        self.window = OffsetWindow()
        self.strays: Strays | None = None
        self.group: str | None = None
        self.commit_interval_s = DEFAULT_COMMIT_S
        self.now_s: Callable[[], float] = time.monotonic
        self.rng = random.Random()

    @property
    def is_lost(self) -> bool:
        """Whether the records in the window may belong to another consumer by now."""
        return False

    def attach(self, runner: Runner, call_back: CallBack) -> None:
        """Take the consumer over, until :meth:`close`. Raises WrongContext if it is working."""
        self.runner = runner
        self._call_back = call_back

    def note_stop(self, timeout_s: float) -> None:
        """The program has stopped the work, which ends within ``timeout_s``."""
        return

    def decoding_error(self, record: Any) -> BaseException | None:
        """Why ``record`` cannot be passed to the handler, if ``has_undecodable``."""
        return None

    @abstractmethod
    async def open(self) -> None:
        """Prepare to read. A stop cancels this."""

    @abstractmethod
    async def wait(self) -> bool:
        """Wait until there are records to take, or return False at the end or after a stop."""

    @abstractmethod
    def take(self, max_records: int) -> list[Any]:
        """Add records that have arrived to the window, and return them."""

    @abstractmethod
    async def dead_letter(self, record: Any, error: BaseException, attempts: int) -> None:
        """Store a record of the window as a dead letter."""

    @abstractmethod
    async def commit(self, *, is_last: bool) -> None:
        """Store the positions. Unless ``is_last``, temporary errors are not raised."""

    @abstractmethod
    def rewind(self, partitions: Collection[Hashable]) -> None:
        """Move these partitions back to their first unfinished records, and out of the window."""

    @abstractmethod
    def close(self) -> None:
        """Give the consumer back to the program."""
