"""The snapshots of one event store: the recent ones in memory, and failures of stored ones."""

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from threading import Lock
from time import monotonic
from typing import Final

from quorumlog.errors import Closed, PermissionDenied
from quorumlog.eventstore.aggregates.snapshots import Snapshot
from quorumlog.runtime.affinity import at_fork
from quorumlog.runtime.logger import error_text, get_logger
from quorumlog.runtime.rate_limit import RateLimit
from quorumlog.types import KeySpan, RecordData

_log = get_logger(__name__)

MAX_SNAPSHOTS: Final = 10_000
MAX_BYTES: Final = 64 * 1024 * 1024
_PAUSE_S: Final = 30.0

_lock = Lock()


def _renew_lock() -> None:
    global _lock
    _lock = Lock()


at_fork(after_in_child=_renew_lock)


CacheKey = tuple[bytes, Hashable]
"""A stream, and a value that is equal for the aggregates that fold it in the same way."""


class SnapshotCache:
    """Drops the snapshot that was unused for the longest time. Any thread may call it."""

    def __init__(self) -> None:
        self._snapshots: OrderedDict[CacheKey, Snapshot] = OrderedDict()
        self._spans: dict[bytes, KeySpan] = {}
        """For each stream, the span of the snapshot that has the last write of this store."""
        self._size_bytes = 0
        self._warnings = RateLimit(60.0)
        self._paused_until_s = 0.0

    def get(self, key: CacheKey) -> Snapshot | None:
        with _lock:
            return self._snapshots.get(key)

    def put(self, key: CacheKey, snapshot: Snapshot | None) -> None:
        stream, _ = key
        with _lock:
            snapshots = self._snapshots
            if key in snapshots:
                self._remove(key)
            if snapshot is not None:
                snapshots[key] = snapshot
                self._size_bytes += snapshot.state.size_bytes
                if snapshot.span is not None:
                    self._spans[stream] = snapshot.span
            while len(snapshots) > MAX_SNAPSHOTS or self._size_bytes > MAX_BYTES:
                self._remove(next(iter(snapshots)))

    def span_of(self, stream: bytes) -> KeySpan | None:
        return self._spans.get(stream)

    def _remove(self, key: CacheKey) -> None:
        stream, _ = key
        removed = self._snapshots.pop(key)
        self._size_bytes -= removed.state.size_bytes
        if self._spans.get(stream) is removed.span:
            self._spans.pop(stream, None)

    def expect_change(self, records: Iterable[RecordData]) -> None:
        """Call this before the store appends ``records``."""
        for record in records:
            self._spans.pop(record.key or b"", None)

    def drop_span(self, stream: bytes) -> None:
        """Call this when the store has deleted events of ``stream``."""
        self._spans.pop(stream, None)

    def forget(self, subject: str) -> None:
        with _lock:
            found = list(self._snapshots.items())
        for key, snapshot in found:
            if any(each.subject == subject for each in snapshot.keys):
                self.put(key, None)

    @property
    def is_paused(self) -> bool:
        """Whether a call for stored snapshots has timed out recently."""
        return monotonic() < self._paused_until_s

    @contextmanager
    def tolerating(self, event: str) -> Iterator[None]:
        """Log an error of the block, which uses stored snapshots, instead of raising it."""
        try:
            yield
        except Exception as error:
            self.tolerate(event, error)

    def tolerate(self, event: str, error: Exception) -> None:
        """Log an error that must not fail a command."""
        if isinstance(error, Closed):
            return
        if isinstance(error, TimeoutError):
            self._paused_until_s = monotonic() + _PAUSE_S
        if self._warnings.allows(monotonic()):
            _log.warning(event, error=error_text(error))

    @contextmanager
    def dropping(self) -> Iterator[None]:
        """For deletions. A program without aggregates needs no permission for snapshots."""
        with self.tolerating("snapshot_not_deleted"), suppress(PermissionDenied):
            yield
