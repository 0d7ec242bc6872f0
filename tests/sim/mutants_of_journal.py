"""Known bugs of the journal.

The simulator must find ``JOURNAL_MUTANTS``. The others need a rare history, which
``tests/replication/journal/test_replay.py`` creates.
"""

from dataclasses import replace
from typing import Any, Final

from quorumlog.log.config import FSYNC_ALWAYS
from quorumlog.log.format.batch import Batch
from quorumlog.log.log import Log
from quorumlog.replication.journal import files as files_module
from quorumlog.replication.journal.config import JournalConfig
from quorumlog.replication.journal.files import JournalFiles
from quorumlog.types import Index
from sim.mutant import Mutant
from sim.swarm import Swarm


def _journal_not_synced(open_log: Any) -> Any:
    def mutant(self: JournalFiles) -> Log:
        log: Log = open_log(self)
        log._flusher._syncs_always = False
        return log

    return mutant


def _trimmed_too_early(trim: Any) -> Any:
    def mutant(self: JournalFiles, first_needed: Index) -> None:
        """The groups that still need old writes are ignored."""
        trim(self, first_needed if self.log is None else self.log.durable_index + 1)

    return mutant


def _does_nothing(right: Any) -> Any:
    return lambda *arguments: None


def _term_not_compared(continuation: Any) -> Any:
    def mutant(journaled: list[Batch], *, last_term: int, **end: int) -> list[Batch]:
        terms = sorted({batch.header.term for batch in journaled})
        return max((continuation(journaled, last_term=term, **end) for term in terms), key=len)

    return mutant


def _with_busy_journal(drawn: Swarm, *faults: str) -> Swarm:
    """Several partitions get many small batches, while only ``faults`` occur."""
    return replace(
        drawn,
        fsync=FSYNC_ALWAYS,
        faults=faults,
        partitions=3,
        segment_bytes=1 << 20,
        records_per_producer=100,
        burst=3,
        journal=JournalConfig(max_bytes=32 * 1024),
    )


def _with_power_failures(drawn: Swarm) -> Swarm:
    return _with_busy_journal(drawn, "power")


def _with_corruption(drawn: Swarm) -> Swarm:
    return _with_busy_journal(drawn, "corruption")


JOURNAL_MUTANTS: Final = (
    Mutant(
        "acknowledged before the sync of the journal",
        JournalFiles,
        "_open_log",
        _journal_not_synced,
        10,
        shape=_with_power_failures,
    ),
    Mutant(
        "journal not replayed",
        JournalFiles,
        "keep",
        _does_nothing,
        10,
        shape=_with_power_failures,
    ),
    Mutant(
        "replica votes after the loss of its journal",
        files_module,
        "write_marker",
        _does_nothing,
        30,
        shape=_with_corruption,
    ),
)

TRIMMED_TOO_EARLY: Final = Mutant("", JournalFiles, "trim", _trimmed_too_early, 0)
TERM_NOT_COMPARED: Final = Mutant("", files_module, "continuation", _term_not_compared, 0)
STALE_ENTRIES_COUNT: Final = Mutant("", JournalFiles, "_make_void", _does_nothing, 0)
