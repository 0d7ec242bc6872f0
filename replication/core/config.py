"""Settings of a Raft group."""

from dataclasses import dataclass
from typing import Final

from quorumlog.errors import ConfigError
from quorumlog.types import MAX_BATCH_BYTES, MAX_MESSAGE_BYTES

_LARGEST_APPEND_BYTES: Final = MAX_MESSAGE_BYTES - MAX_BATCH_BYTES
_LARGEST_LEASE_FRACTION: Final = 0.75


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The timeouts and limits of a Raft core. All members of a group should have the same settings.
    A difference can cost liveness, but not safety, except for the lease: see ``lease_fraction``."""

    election_timeout_s: float = 0.3
    """A follower without contact to a leader starts an election after this time, multiplied by a
    random factor from 1 to 2.

    Shorter: a failed leader is replaced sooner, but a slow disk or a busy machine looks like a
    failure.
    """
    heartbeat_s: float = 0.05
    """The interval of the heartbeats of a leader that has nothing to send."""
    commit_notice_s: float = 0.005
    """A new commit index is sent to the followers after this time if no append request has
    contained it. It takes up to twice as long if an older commit index was waiting.

    Longer: fewer messages, but followers apply later, by at most ``heartbeat_s``.
    """
    max_append_bytes: int = 1024 * 1024
    """The limit of batches in one AppendRequest. A larger single batch is sent alone."""
    max_inflight_bytes: int = 8 * 1024 * 1024
    """The limit of bytes sent to one follower and not acknowledged yet. It may be exceeded by one
    batch."""
    max_inflight_messages: int = 1024
    """The same limit in messages."""
    coalesce_bytes: int = 64 * 1024
    """Smaller requests wait until the follower has responded to an earlier one.

    A single record is sent at once. Under a load of small records, each round trip carries all that
    arrived in the meantime, which saves the cost per message. 0: every batch is sent at once.
    """

    lease_fraction: float = 0.75
    """The part of the election timeout in which a leader relies on the promise of its followers not
    to vote for others.

    In this time reads need no messages. 0: every read asks a majority. With 0.75, clocks may differ
    in speed by 10 %, and the ``election_timeout_s`` of a follower must not be shorter than that of
    the leader. To change that setting node by node, first set this one to 0 on all nodes.
    """
    max_waiting_reads: int = 1024
    """The limit of reads that wait for confirmation. Further reads are refused with
    ``Overloaded``."""

    def __post_init__(self) -> None:
        if not 0 <= self.lease_fraction <= _LARGEST_LEASE_FRACTION:
            raise ConfigError(f"lease_fraction must be between 0 and {_LARGEST_LEASE_FRACTION}")
        if self.max_waiting_reads < 1:
            raise ConfigError("max_waiting_reads must be at least 1")
        if not 0 < 2 * self.heartbeat_s <= self.election_timeout_s:
            raise ConfigError(
                f"heartbeat_s ({self.heartbeat_s}) must be positive and at most half of "
                f"election_timeout_s ({self.election_timeout_s})"
            )
        if not 0 <= self.commit_notice_s <= self.heartbeat_s:
            raise ConfigError(
                f"commit_notice_s ({self.commit_notice_s}) must be between 0 and heartbeat_s "
                f"({self.heartbeat_s})"
            )
        if not 1 <= self.max_append_bytes <= _LARGEST_APPEND_BYTES:
            raise ConfigError(f"max_append_bytes must be between 1 and {_LARGEST_APPEND_BYTES}")
        if self.max_inflight_bytes < self.max_append_bytes:
            raise ConfigError("max_inflight_bytes must be at least max_append_bytes")
        if self.max_inflight_messages < 1:
            raise ConfigError("max_inflight_messages must be at least 1")
        if self.coalesce_bytes < 0:
            raise ConfigError("coalesce_bytes must not be negative")
