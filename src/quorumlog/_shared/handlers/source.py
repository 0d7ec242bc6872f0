"""What the scheduler for records needs from a consumer or a subscription."""

import asyncio
import random
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Coroutine, Hashable, Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol

from quorumlog._base.runtime.cursor import Stoppable
from quorumlog._base.runtime.metrics import Histogram
from quorumlog._shared.handlers.backlog import Part
from quorumlog._shared.handlers.defaults import DEFAULT_COMMIT_S
from quorumlog._shared.handlers.outputs import SharedOutputs
from quorumlog._shared.handlers.runner import CallBack
from quorumlog._shared.handlers.threads import Activity
from quorumlog._shared.handlers.window import Chunk, Window

ALREADY_WORKING: Final = "`work` is running already: call it once, with `concurrency`"

Read = tuple[Hashable, Chunk, Sequence[Any]]
"""A partition, a chunk of it, and the decoded records of that."""

ReadSize = Callable[[Hashable, int], int]
"""Gets a partition and the average bytes of its next records, and returns how many to take."""


class SourceScheduler(Protocol):
    """The part of ``RecordScheduler`` that a consumer needs."""

    def add(self, reads: Iterator[Read]) -> None: ...

    def set_paused(self, partitions: Collection[Hashable], is_paused: bool) -> None: ...

    def limit_seek(self, partition: Hashable, offset: int, position: int) -> int: ...

    def note_seek(self, partition: Hashable, offset: int) -> None: ...

    def start_reader(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]": ...

    async def release(self, partitions: Collection[Hashable], grace_s: float) -> None: ...

    def current_input(self) -> tuple[list[Any], int]: ...

    async def finish_current(self, count: int) -> None: ...

    def refuse_transaction(self, error: Exception) -> None: ...

    def retry_now(self, partition: Hashable, offset: int) -> None: ...

    def slow_calls(self, min_s: float) -> Iterator[tuple[Hashable, int, float]]: ...


class Metrics(Protocol):
    """The part of a client's metrics that is about ``work``."""

    def work_began(self, source: "Source") -> Histogram: ...

    def work_ended(self, source: "Source") -> None: ...

    def retried(self, name: str, cause: str) -> None: ...

    def dead_lettered(self, name: str) -> None: ...


class ClientState(NamedTuple):
    """What handlers need to know of their client. An embedded store has no producers, and the
    defaults."""

    outputs: SharedOutputs
    has_outage: Callable[[float], bool] = lambda _: False
    metrics: Metrics | None = None


class Source(ABC):
    """The records of one call of ``work``. Its methods run in the event loop.

    Attributes:
        window: the records that were read. No commit may pass an unfinished one.
        held_back: the partitions of which the scheduler wants no more records for now.
        has_undecodable: some record has had a :meth:`decoding_error`.
        left_running: the calls that have outlasted a ``work``. The consumer keeps them.
        key_of: records of one partition with equal keys are handled in order. None is no key.
        name: its label in metrics.
        stores_ranges: a commit also says which records above its offset are finished.
        now_s: a monotonic clock that any thread can read.
    """

    offset_of: Callable[[Any], int]
    key_of: Callable[[Any], Hashable]
    time_ms_of: Callable[[Any], int]
    stores_ranges = False

    def __init__(
        self, cursor: Stoppable, left_running: dict[Activity, list[Part]], *, has_dead_letters: bool
    ) -> None:
        self.cursor = cursor
        self.left_running = left_running
        self.has_dead_letters = has_dead_letters
        self.has_undecodable = False
        self.window = Window()
        self.held_back: set[Hashable] = set()
        self.client = ClientState(SharedOutputs({}))
        self.group: str | None = None
        self.name = ""
        self.commit_interval_s = DEFAULT_COMMIT_S
        self.now_s: Callable[[], float] = time.monotonic
        self.rng = random.Random()

    @property
    def is_lost(self) -> bool:
        """Whether the records in the window may belong to another consumer by now. Any thread may
        ask."""
        return False

    def attach(self, scheduler: SourceScheduler, call_back: CallBack) -> None:
        """Take the consumer over, until :meth:`close`. Raises WrongContext if it is working."""
        self.scheduler = scheduler
        self._call_back = call_back

    def count_partitions(self) -> int:
        """The number of partitions that it reads now."""
        return 1

    def note_stop(self, timeout_s: float) -> None:
        """The program has stopped the work, which ends within ``timeout_s``."""
        return

    def set_stalled(self, partition: Hashable, is_stalled: bool) -> None:
        """Whether other partitions may get the memory of what was fetched for this one."""
        return

    def decoding_error(self, record: Any) -> BaseException | None:
        """Why ``record`` cannot be passed to the handler, if ``has_undecodable``. Any thread may
        ask."""
        return None

    def note_failure(
        self, partition: Hashable, offset: int, error: BaseException, attempts: int, batch_size: int
    ) -> None:
        """A record of the window waits for another call, perhaps as the first of a batch."""
        return

    def topic_of(self, partition: Any) -> str | None:
        """The topic to whose lag the unfinished records of ``partition`` count."""
        return None

    def finish(self, partition: Hashable, offsets: Sequence[int]) -> None:
        self.window.finish(partition, offsets)

    @abstractmethod
    def describe(self, records: Sequence[Any]) -> str:
        """Where these records are, for an error. It quotes nothing of them."""

    @abstractmethod
    async def open(self) -> None:
        """Prepare to read. A stop cancels this."""

    @abstractmethod
    async def wait(self) -> bool:
        """Wait until there are records to take, or return False at the end or after a stop."""

    @abstractmethod
    def wake(self) -> None:
        """A partition has left ``held_back``."""

    @abstractmethod
    def take(self, read_size: ReadSize) -> Iterator[Read]:
        """Return records that have arrived. ``held_back`` may grow with each read."""

    @abstractmethod
    async def dead_letter(
        self, partition: Hashable, offset: int, error: BaseException, attempts: int
    ) -> bool:
        """Store a record of the window as a dead letter. Returns False if that was not done,
        because the record has left the window or the source is lost."""

    @abstractmethod
    async def commit(self, *, is_last: bool) -> None:
        """Store the positions. Unless ``is_last``, temporary errors are not raised."""

    @abstractmethod
    def rewind(self, partitions: Collection[Hashable]) -> None:
        """Move these partitions back to their first unfinished records, and out of the window."""

    @abstractmethod
    def close(self) -> None:
        """Give the consumer back to the program."""
