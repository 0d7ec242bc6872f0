"""The limits of a node's journal."""

from dataclasses import dataclass
from typing import Final

from quorumlog.errors import ConfigError

MAX_WRITE_BYTES: Final = 1024 * 1024
"""A write takes no further Raft group once it has this size. The others wait for the next one."""

_MAX_APPEND_BYTES: Final = 1024 * 1024
"""With this much more than ``MAX_WRITE_BYTES``, a write still fits into one batch."""


@dataclass(frozen=True, slots=True)
class JournalConfig:
    """Which appends go through the journal, and how long they stay there."""

    max_bytes: int = 256 * 1024 * 1024
    """The limit of the journal's size, and so of the batches that wait in memory for their
    segments. It is at most a quarter of the free disk space. At the limit, groups flush their own
    logs. 0: they always do."""
    max_append_bytes: int = 128 * 1024
    """A group with more new batches than this flushes its own log, so that they are written only
    once."""
    max_deferred_bytes: int = 1024 * 1024
    """A group flushes its own log when it has this much in the journal. More makes that flush
    longer, and the next append of the group waits for it."""
    checkpoint_s: float = 10.0
    """Batches are written to their segment after this time. Less needs more flushes. More needs
    more memory."""

    def __post_init__(self) -> None:
        if self.max_bytes < 0:
            raise ConfigError("max_bytes must not be negative")
        if not 0 < self.max_append_bytes <= _MAX_APPEND_BYTES:
            raise ConfigError(f"max_append_bytes must be 1 to {_MAX_APPEND_BYTES}")
        if self.max_deferred_bytes < self.max_append_bytes:
            raise ConfigError("max_deferred_bytes must be at least max_append_bytes")
        if self.checkpoint_s <= 0:
            raise ConfigError("checkpoint_s must be positive")
