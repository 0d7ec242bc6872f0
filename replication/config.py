"""Settings of the replicas of one node."""

from dataclasses import dataclass, field
from math import inf

from quorumlog.errors import ConfigError
from quorumlog.replication.core.config import RaftConfig
from quorumlog.replication.journal.config import JournalConfig


@dataclass(frozen=True, slots=True)
class ReplicationConfig:
    """The settings that all replicas of one node share."""

    raft: RaftConfig = field(default_factory=RaftConfig)
    max_pending_bytes: int = 32 * 1024 * 1024
    """The limit of bytes that are appended and not committed, per replica. Above it, a leader
    raises ``Overloaded``."""
    apply_chunk_bytes: int = 4 * 1024 * 1024
    """Bytes in memory that are applied in one turn of the event loop. Each batch counts 8 KiB more
    than its size. More delays the heartbeats of other groups."""
    max_waiting_messages: int = 4096
    """The limit of responses and votes that wait for a flush, per replica. Beyond it, the oldest
    are dropped.

    This limit is reached only if the disk is full or does not respond. A limit below the leader's
    requests in flight (``RaftConfig.max_inflight_messages``) would drop acknowledgements that later
    ones repeat.
    """
    state_interval_bytes: int = 64 * 1024 * 1024
    """Bytes that are applied between two saved states, per replica, or the size of the state if
    that is larger. After a crash, a start has to apply about this much again. Less writes the whole
    state more often."""
    state_batch_bytes: int = 8 * 1024
    """What each batch counts in ``state_interval_bytes``, in addition to its size. Less makes a
    start after a crash apply more small batches. More saves the state more often."""
    state_offset_bytes: int = 0
    """After a start, the first state is saved earlier than after ``state_interval_bytes`` by this
    many bytes. Replicas with different offsets do not save their states at the same time, so a
    majority continues to work."""
    catch_up_bytes_s: int = 64 * 1024 * 1024
    """The limit of bytes per second that this node sends to replicas that catch up, for all groups
    together. While commits take longer than before, the rate is lower at first, but at least an
    eighth (``catch_up/pacing.py``).

    Less leaves more of disk and network to other work. More completes a replica sooner. Batches
    that are still in memory are not counted.
    """
    loop_flush_s: float = 0.001
    """The event loop waits for the flush of a small batch while the fastest such flushes take less
    than this, and all of them less than four times this on average.

    That saves iterations of the loop, but blocks all groups of the node: with a network, for at
    most four times this. 0: every flush runs in the background.
    """
    slow_disk_s: float = 2.0
    """If a flush takes longer, a leader transfers its leadership to a voter whose disk was faster.

    Shorter: a short pause of the disk moves the leadership. Longer: writes that need this disk, and
    reads of its data, wait for it.
    """
    disk_full_retry_s: float = 1.0
    """The time until a replica tries to write to a full disk again."""

    quiesce_after_s: float = 1.0
    """A group that cannot replicate while it is quiesced is quiesced after this time without
    proposals. That is a group with one member, or without a member that answers. Other
    groups are quiesced whenever their followers keep up. Infinite: the groups of this node do not
    replicate while they are quiesced.

    Shorter: groups with little traffic are quiesced more often, and each time need a round of
    messages to continue.
    """

    reserve_bytes: int = 32 * 1024 * 1024
    """Disk space that the node reserves, at most a sixteenth of the disk; 0: none. On a full disk,
    elections, metadata and the commands that delete records use it, and producers are refused. More
    leaves more space for records that were accepted before."""
    clock_interval_s: float = 10.0
    """The interval of comparing wall clocks with each node that shares groups with this one."""
    clock_tolerance_s: float = 5.0
    """Wall clocks disagree if they differ by more than this. That is logged, and a node whose clock
    disagrees with the majority does not delete records by it. Less detects smaller errors. More
    than the usual drift between two corrections by NTP avoids false alarms."""

    idle_after_s: float = inf
    """If the only group of every node has been quiesced for this time, the nodes send fewer
    heartbeats (``quiescence/rest.py``). Then each request that needs the leader of that group must
    call ``GroupHost.wake``."""

    journal: JournalConfig = field(default_factory=JournalConfig)

    is_alone: bool = False
    """The node has no network. A group of which it is the only member elects it when it opens."""
    is_read_only: bool = False
    """Leaders refuse all proposals."""
    small_backlog: int = 100
    """A replica whose states lack at most this many committed batches or records is ready to lead.

    Smaller: transfers wait for states that a new leader would load within milliseconds."""

    def __post_init__(self) -> None:
        if self.reserve_bytes < 0:
            raise ConfigError("reserve_bytes must not be negative")
        if self.clock_interval_s <= 0:
            raise ConfigError("clock_interval_s must be positive")
        if self.clock_tolerance_s <= 0:
            raise ConfigError("clock_tolerance_s must be positive")
        if self.max_pending_bytes < 4 * 1024 * 1024:
            raise ConfigError("max_pending_bytes must hold one batch: at least 4 MiB")
        if self.max_waiting_messages < 1:
            raise ConfigError("max_waiting_messages must be positive")
        if self.apply_chunk_bytes < 1:
            raise ConfigError("apply_chunk_bytes must be positive")
        if self.state_interval_bytes < 1:
            raise ConfigError("state_interval_bytes must be positive")
        if self.state_batch_bytes < 0:
            raise ConfigError("state_batch_bytes must not be negative")
        if self.state_offset_bytes < 0:
            raise ConfigError("state_offset_bytes must not be negative")
        if self.catch_up_bytes_s < 64 * 1024:
            raise ConfigError("catch_up_bytes_s must be at least 64 KiB")
        if self.loop_flush_s < 0:
            raise ConfigError("loop_flush_s must not be negative")
        if self.slow_disk_s <= 0:
            raise ConfigError("slow_disk_s must be positive")
        if self.quiesce_after_s <= 0:
            raise ConfigError("quiesce_after_s must be positive")
        if self.idle_after_s <= 0:
            raise ConfigError("idle_after_s must be positive")
        if self.disk_full_retry_s <= 0:
            raise ConfigError("disk_full_retry_s must be positive")
