"""The settings of one log."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from quorumlog._base.scalars import convert_fields
from quorumlog.errors import ConfigError

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

FSYNC_ALWAYS: Final = "always"
FSYNC_INTERVAL: Final = "interval"
FSYNC_NEVER: Final = "never"

_FSYNC = (FSYNC_ALWAYS, FSYNC_INTERVAL, FSYNC_NEVER)
_MIB = 1024 * 1024

DEFAULT_SEGMENT_BYTES: Final = 64 * _MIB
MIN_SEGMENT_BYTES: Final = 1024


@dataclass(frozen=True, slots=True)
class LogConfig:
    """How a log is stored.

    Attributes:
        segment_bytes: a segment is sealed before it would exceed this size, without headers (1 KiB
            to 1 TiB). Larger values cause fewer files. With smaller ones there is less to scan at
            open.
        segment_age_s: a segment is sealed before the first append that comes this many seconds
            after its creation (1 to 10^9). None: only the size counts.
        index_interval_bytes: distance between two entries of the sparse index, of 40 bytes each
            (128 bytes to 64 MiB). Larger values need less memory. With smaller ones, a lookup has
            to skip less.
        tail_cache_bytes: written batches are kept in memory up to this size, for readers near the
            end (0 to 16 GiB). Batches that are not written yet are always in memory.
        fsync: when ``flush`` calls fdatasync. ``always``: each time. ``interval``: when
            ``fsync_interval_s`` have passed since the oldest write that is not synced. A power
            failure loses the writes since then, a crash of the process loses none. ``never``: only
            when a segment is sealed, at a truncation and at ``close``.
        fsync_interval_s: seconds for ``interval`` (above 0, at most 3600).
        max_open_segments: file handles that are kept for reading (1 to 10,000). None are kept while
            half of the allowed files of the process are open. With more handles, reads anywhere in
            a large log open no file. With a key index, each may also keep its position file open.
        keys: the key ring. New segments are encrypted with its active key, and encrypted ones are
            read with the key that they name. None, or no active key: new segments are not
            encrypted.
        is_segment_full: seals a segment below ``segment_bytes``, for limits that change while the
            log is open. It gets the bytes and the offsets that the active segment contains, once
            per ``index_interval_bytes``, on the thread that appends.
    """

    segment_bytes: int = DEFAULT_SEGMENT_BYTES
    segment_age_s: float | None = None
    index_interval_bytes: int = 32 * 1024
    tail_cache_bytes: int = 8 * _MIB
    fsync: str = FSYNC_ALWAYS
    fsync_interval_s: float = 0.1
    max_open_segments: int = 1024
    keys: "KeyRing | None" = None
    is_segment_full: Callable[[int, int], bool] | None = None

    def __post_init__(self) -> None:
        convert_fields(self)
        check_whole("segment_bytes", self.segment_bytes, MIN_SEGMENT_BYTES, 1024**4)
        check_whole("index_interval_bytes", self.index_interval_bytes, 128, 64 * _MIB)
        check_whole("tail_cache_bytes", self.tail_cache_bytes, 0, 16 * 1024 * _MIB)
        check_whole("max_open_segments", self.max_open_segments, 1, 10_000)
        if self.segment_age_s is not None:
            check_number("segment_age_s", self.segment_age_s, 1, 10**9)
        if self.fsync not in _FSYNC:
            raise ConfigError(f"fsync must be one of {', '.join(_FSYNC)}, not {self.fsync!r}")
        check_number("fsync_interval_s", self.fsync_interval_s, 0, 3600)
        if not self.fsync_interval_s:
            raise ConfigError("fsync_interval_s must be above 0")


def check_whole(name: str, number: object, low: int, high: int) -> None:
    """Raise ConfigError unless the setting is a whole number from ``low`` to ``high``."""
    if not isinstance(number, int) or isinstance(number, bool) or not low <= number <= high:
        raise ConfigError(f"{name} must be a whole number from {low} to {high}, not {number!r}")


def check_number(name: str, number: object, low: float, high: float) -> None:
    """Raise ConfigError unless the setting is a number from ``low`` to ``high``."""
    if not isinstance(number, int | float) or not low <= number <= high:
        raise ConfigError(f"{name} must be {low} to {high}, not {number!r}")
