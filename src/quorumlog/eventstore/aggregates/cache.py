"""Keeps the recent snapshots of one event store in memory, for all of its aggregates.

A *snapshot* is the state of a stream after some event. With one in memory, a command only reads the
later events.

*Stored* snapshots are in files or in a topic. They only save time, so their failures must not fail
a command. This module also logs these failures, and pauses their use after a timeout.

Deleting the key of a subject erases its data, so no snapshot may keep it.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterator
from contextlib import contextmanager, suppress
from threading import Lock
from time import monotonic
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.affinity import at_fork
from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import Closed, PermissionDenied

if TYPE_CHECKING:
    from quorumlog.eventstore.aggregates.snapshots import Snapshot

_log = get_logger(__name__)

MAX_SNAPSHOTS: Final = 10_000
MAX_BYTES: Final = 64 * 1024 * 1024
_PAUSE_S: Final = 30.0
"""After a timeout, stored snapshots are not used for this long. Each command would wait again."""
_WARNING_INTERVAL_S: Final = 60.0

_lock = Lock()
"""All caches share it, so that one hook can replace it after a fork, which may leave it locked."""


def _renew_lock() -> None:
    global _lock
    _lock = Lock()


at_fork(after_in_child=_renew_lock)


CacheKey = tuple[bytes, Hashable]
"""A stream, and a value that is equal for the aggregates that fold it in the same way."""


class SnapshotCache:
    """The snapshots that one event store has in memory. Any thread may call it.

    When it is full, it drops the snapshot that was unused for the longest time. Each use ends with
    a ``put``, so ``get`` need not change the order.
    """

    def __init__(self) -> None:
        self._snapshots: OrderedDict[CacheKey, Snapshot] = OrderedDict()
        self._keys_by_stream: dict[bytes, set[CacheKey]] = {}
        self._size_bytes = 0
        self._owners: dict[tuple[str, int], tuple[type, object]] = {}
        self._warnings = RateLimit(_WARNING_INTERVAL_S)
        self._paused_until_s = 0.0

    def claim(self, name: str, version: int, cls: type, fold: object) -> bool:
        """Reserve the stored snapshots with this name and version for a class and its fold. Returns
        False if they belong to others: two lambdas, or two closures of one function, share a name.
        """
        return self._owners.setdefault((name, version), (cls, fold)) == (cls, fold)

    def get(self, key: CacheKey) -> "Snapshot | None":
        with _lock:
            return self._snapshots.get(key)

    def put(self, key: CacheKey, snapshot: "Snapshot | None") -> None:
        """Replace the snapshot for ``key``. None only removes the old snapshot."""
        stream, _ = key
        with _lock:
            snapshots = self._snapshots
            if key in snapshots:
                self._remove(key)
            if snapshot is not None:
                self._keys_by_stream.setdefault(stream, set()).add(key)
                snapshots[key] = snapshot
                self._size_bytes += snapshot.state.size_bytes
            while len(snapshots) > MAX_SNAPSHOTS or self._size_bytes > MAX_BYTES:
                self._remove(next(iter(snapshots)))

    def _remove(self, key: CacheKey) -> None:
        # No call before the size is updated, because a signal handler could raise in it.
        removed = self._snapshots[key]
        del self._snapshots[key]
        self._size_bytes -= removed.state.size_bytes
        stream, _ = key
        self._keys_by_stream[stream].remove(key)
        if not self._keys_by_stream[stream]:
            del self._keys_by_stream[stream]

    def drop(self, stream: bytes) -> None:
        """Drop the snapshots of ``stream``, because they contain data of deleted events."""
        with _lock:
            for key in list(self._keys_by_stream.get(stream, ())):
                if key in self._snapshots:  # an interrupted call may have left the key
                    self._remove(key)

    def forget(self, subject: str) -> None:
        """Drop the snapshots that contain data of ``subject``, whose key is being deleted."""
        with _lock:
            snapshots = list(self._snapshots.items())
        for key, snapshot in snapshots:
            if any(used_key.subject == subject for used_key in snapshot.keys):
                self.put(key, None)

    @property
    def is_paused(self) -> bool:
        """Whether a call for stored snapshots has timed out recently. The aggregates then neither
        load nor save them."""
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
        reraise_interruption(error)
        if isinstance(error, Closed):
            return
        if isinstance(error, TimeoutError):
            self._paused_until_s = monotonic() + _PAUSE_S
        if self._warnings.allows(monotonic()):
            _log.warning(event, error=error_text(error))

    @contextmanager
    def dropping(self, event: str = "snapshot_not_deleted") -> Iterator[None]:
        """Tolerate the errors of a block that looks for the copies of deleted events.

        A missing permission is not even logged: a program without aggregates needs none.
        """
        with self.tolerating(event), suppress(PermissionDenied):
            yield
