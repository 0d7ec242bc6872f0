"""The state that the owner, the readers and the flush of a log share."""

from threading import Lock

from quorumlog._base.ports import Clock
from quorumlog.errors import Closed, IncompleteLog, InvariantViolation, LogFenced
from quorumlog.log.config import LogConfig
from quorumlog.log.memory.layout import Layout
from quorumlog.types import Index, Offset


class LogState:
    """The logical state with its lock, and whether the log can be used.

    ``lock`` is held only briefly, and never during input or output.
    """

    def __init__(
        self,
        directory: str,
        config: LogConfig,
        clock: Clock,
        layout: Layout,
        commit_floor: Index,
        start_offset: Offset,
    ) -> None:
        self.directory = directory
        self.config = config
        self.clock = clock
        self.layout = layout
        self.commit_floor = commit_floor
        self.start_offset = start_offset
        self.lock = Lock()
        self.is_closed = False
        self.fence_reason: str | None = None
        self.loss: IncompleteLog | None = None
        """Set if the log is fenced because its open segment is gone."""

    def check_usable(self) -> None:
        """Raise LogFenced or Closed if the log is fenced or closed."""
        if self.fence_reason is not None:
            raise self.fence_error()
        if self.is_closed:
            raise Closed(f"{self.directory}: the log is closed")

    def advance_commit_floor(self, index: int) -> None:
        """See :meth:`quorumlog.log.log.Log.advance_commit_floor`."""
        if index >= self.layout.next_index:
            raise InvariantViolation(
                f"{self.directory}: batch {index} cannot be committed: the last batch is "
                f"{self.layout.last_index}"
            )
        if index > self.commit_floor:
            self.commit_floor = Index(index)

    def follow_commit_floor(self, index: int) -> None:
        """Another process owns the log, and has committed ``index``. The floor stays within the
        batches that this one sees. The caller holds the lock."""
        self.commit_floor = Index(min(max(self.commit_floor, index), self.layout.last_index))

    def advance_start(self, offset: int) -> None:
        """The records before ``offset`` are deleted. The caller holds the lock."""
        self.start_offset = Offset(max(offset, self.start_offset))

    def mark_closed(self) -> None:
        """A caller that can write holds the lock, so that no append follows its last flush."""
        self.is_closed = True

    def fence_for_loss(self, loss: IncompleteLog) -> LogFenced:
        self.loss = loss
        return self.fence(loss.damage)

    def fence(self, why: str) -> LogFenced:
        """Refuse all further work. Return the error to raise."""
        with self.lock:
            self.fence_reason = why
        return self.fence_error()

    def fence_error(self) -> LogFenced:
        return LogFenced(
            f"{self.directory}: {self.fence_reason}; the log accepts no more writes: check the "
            "disk, then open the log again"
        )
