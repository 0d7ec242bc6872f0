"""The log and the random numbers, as the core needs them."""

from collections.abc import Sequence
from typing import Protocol

from quorumlog.log.format.batch import Batch
from quorumlog.types import Index, Offset, Term


class LogEnd(Protocol):
    """The end of a log, as plain attributes for the code that runs for every batch."""

    @property
    def next_index(self) -> Index: ...

    @property
    def last_index(self) -> Index: ...

    @property
    def last_term(self) -> Term: ...

    @property
    def end_offset(self) -> Offset: ...

    @property
    def last_timestamp_ms(self) -> int: ...


class RaftLog(Protocol):
    """The logical log. Every call takes effect at once, in memory.

    Appended batches and truncations become durable later.
    :meth:`~quorumlog.replication.core.raft.RaftCore.persisted` reports that to the core.
    ``quorumlog.log.log.Log`` implements this interface.
    """

    @property
    def end(self) -> LogEnd:
        """Always the same object, which changes with the log."""
        ...

    @property
    def start_index(self) -> Index:
        """The first index in the log. Everything before it was committed."""
        ...

    @property
    def next_index(self) -> Index: ...

    @property
    def last_index(self) -> Index:
        """``next_index - 1``; ``start_index - 1`` if the log is empty."""
        ...

    @property
    def memory_index(self) -> Index:
        """From this index on, ``slice`` and ``term_at`` do not read from disk."""
        ...

    @property
    def last_term(self) -> Term: ...

    @property
    def end_offset(self) -> Offset: ...

    @property
    def last_timestamp_ms(self) -> int: ...

    def term_at(self, index: int) -> Term:
        """The term of the batch at ``index``, which is in [start_index - 1, last_index].

        A new call for a batch before ``memory_index`` needs its counterpart in
        :mod:`quorumlog.replication.preloading`, or it may wait for the disk.
        """
        ...

    def append(self, batches: Sequence[Batch]) -> None: ...

    def truncate(self, from_index: int) -> None:
        """Remove [from_index, next_index)."""
        ...

    def slice(self, first_index: int, max_bytes: int) -> list[Batch]:
        """Whole batches from ``first_index`` on: at least one, and otherwise at most
        ``max_bytes``."""
        ...


class Rng(Protocol):
    """The source of randomised timeouts (Raft §5.2), such as a seeded ``random.Random``."""

    def uniform(self, a: float, b: float, /) -> float: ...
