"""The state that the owner, the readers and the flush of a log share."""

from threading import Lock

from quorumlog.errors import Closed, IncompleteLog, LogFenced
from quorumlog.log.config import LogConfig
from quorumlog.log.memory.layout import Layout
from quorumlog.ports import Clock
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
