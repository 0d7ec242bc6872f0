"""All memory budgets of a node's process, derived from one total.

Each is a share of the total, up to a size beyond which it would gain nothing. The page cache makes
better use of the rest. docs/design/memory.md has the reasons, and says what the total cannot bound.
"""

from dataclasses import dataclass
from typing import Final

from quorumlog.errors import InvariantViolation
from quorumlog.types import MAX_BATCH_BYTES, MAX_MESSAGE_BYTES

_MIB: Final = 1024 * 1024

MIN_TOTAL_BYTES: Final = 256 * _MIB
"""With less, the largest message would not fit."""
AMPLE_TOTAL_BYTES: Final = 2048 * _MIB
"""The total of a process without a limit. All caches have their full sizes with it."""

_SHARES: Final = 32


@dataclass(frozen=True, slots=True)
class Budgets:
    """The budgets of one process, in bytes of resident memory.

    Attributes:
        limit_bytes: the resident memory that the process must not reach. 0: a program shares the
            process, so its size says nothing about the node.
    """

    total_bytes: int = 1024 * _MIB
    limit_bytes: int = 0

    def __post_init__(self) -> None:
        relations = {
            "five shares are left for code, connections and tables": (
                self.assigned_bytes <= self.total_bytes // _SHARES * (_SHARES - 5)
            ),
            "the largest request fits": self.request_bytes >= MAX_MESSAGE_BYTES,
            "the largest response and its copy fit": self.response_bytes >= 2 * MAX_MESSAGE_BYTES,
            "the largest batch and its copy can arrive": self.intake_bytes >= 2 * MAX_BATCH_BYTES,
            "the quarter for idle partitions takes the largest batch": (
                self.uncommitted_bytes // 4 >= MAX_BATCH_BYTES
            ),
            "uncommitted batches are sent from memory": self.uncommitted_bytes <= self.tail_bytes,
            # Streams slow down at half of their budget, and two queues get a third each.
            "the queues to two followers take what streams have in flight": (
                self.uncommitted_bytes // 2 <= self.peer_bytes // 3
            ),
        }
        for relation, holds in relations.items():
            if not holds:
                raise InvariantViolation(f"with {self.total_bytes} bytes, not true: {relation}")

    def _share(self, shares: int, *, most_mib: int) -> int:
        return min(self.total_bytes // _SHARES * shares, most_mib * _MIB)

    @property
    def assigned_bytes(self) -> int:
        """The sum of the shares."""
        return (
            self.response_bytes
            + self.request_bytes
            + self.intake_bytes
            + self.kafka_request_bytes
            + self.batch_bytes
            + self.journal_bytes
            + self.peer_bytes
            + self.key_row_bytes
            + self.recent_key_bytes
            + self.queue_cache_bytes
            + self.queue_read_ahead_bytes
            + self.compaction_bytes
            + self.object_cache_bytes
            + self.upload_bytes
        )

    # -- the shares ----------------------------------------------------------------------------

    @property
    def response_bytes(self) -> int:
        """What all readers on all ports have not taken yet, with the copies of transports."""
        return self._share(6, most_mib=1536)

    @property
    def request_bytes(self) -> int:
        """The requests of calls that wait or run."""
        return self._share(2, most_mib=64)

    @property
    def intake_bytes(self) -> int:
        """The large messages that are arriving at the stream port and the Kafka port."""
        return self._share(1, most_mib=256)

    @property
    def kafka_request_bytes(self) -> int:
        """The requests that Kafka connections have read, and not passed on yet."""
        return self._share(2, most_mib=512)

    @property
    def batch_bytes(self) -> int:
        """The newest batches of all logs. The disk may be behind by this much."""
        return self._share(4, most_mib=1024)

    @property
    def journal_bytes(self) -> int:
        """The batches that are in the journal, and wait in memory for their segments."""
        return self._share(2, most_mib=256)

    @property
    def peer_bytes(self) -> int:
        """The send queues to all other nodes."""
        return self._share(3, most_mib=768)

    @property
    def key_row_bytes(self) -> int:
        """The rows of all key indexes that are in no file yet."""
        return self._share(1, most_mib=256)

    @property
    def recent_key_bytes(self) -> int:
        """The keys that leaders keep until their key indexes have them."""
        return self._share(1, most_mib=512) // 2

    @property
    def queue_read_ahead_bytes(self) -> int:
        """The records that all queues have read, and not delivered yet."""
        return self._share(1, most_mib=512) // 2

    @property
    def queue_cache_bytes(self) -> int:
        """The contents of the unfinished jobs of all queues."""
        return self._share(1, most_mib=256)

    @property
    def compaction_bytes(self) -> int:
        """The keys of a pass. A node runs one at a time."""
        return self._share(1, most_mib=64)

    @property
    def object_cache_bytes(self) -> int:
        """What was read from object storage, unless the setting of this name was changed."""
        return self._share(2, most_mib=128)

    @property
    def upload_bytes(self) -> int:
        """The objects that are being built or uploaded. One always can be."""
        return self._share(1, most_mib=64)

    # -- what follows from them ----------------------------------------------------------------

    @property
    def tail_bytes(self) -> int:
        """The part of ``batch_bytes`` that stays in memory after it is written. More would make
        garbage collections longer."""
        return min(self.batch_bytes, 128 * _MIB)

    @property
    def uncommitted_bytes(self) -> int:
        """The part of ``batch_bytes`` that this node has proposed, and that is not committed."""
        return min(self.batch_bytes // 2, self.tail_bytes)

    @property
    def lookup_bytes(self) -> int:
        """The batches that wait for key indexes, and are proposed afterwards."""
        return self.uncommitted_bytes // 2

    @property
    def grpc_window_bytes(self) -> int | None:
        """What gRPC receives of each call before the node reads it. None: gRPC chooses, from 4 MiB
        up. It offers no limit for all calls together."""
        return self.total_bytes // 2048 if self.total_bytes < AMPLE_TOTAL_BYTES else None


DEFAULT_BUDGETS: Final = Budgets()
"""For parts that run without the settings of a node."""


class Account:
    """The use of one budget by several owners in an event loop. Each counts its own bytes."""

    __slots__ = ("limit_bytes", "used_bytes")

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0

    @property
    def free_bytes(self) -> int:
        return self.limit_bytes - self.used_bytes

    def count(self, added_bytes: int) -> None:
        """Negative for bytes that are freed."""
        self.used_bytes += added_bytes
