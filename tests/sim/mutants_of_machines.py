"""Known bugs of nodes with full disks or wrong clocks, which the simulator must find."""

from typing import Any, Final

from quorumlog.replication.clocks import ClockOffsets
from quorumlog.replication.replica import Replica
from quorumlog.replication.space_reserve import SpaceReserve
from quorumlog.server.cleaning.partition_ages import PartitionAges
from sim.machine_faults import with_small_disks, with_wrong_clocks
from sim.mutant import Mutant


def _uses_own_clock(is_older: Any) -> Any:
    def mutant(
        self: PartitionAges,
        replica: object,
        limit: str,
        age_s: float | None,
        seen: object = None,
        **_: bool,
    ) -> Any:
        """Release 0.1 does this: retention uses only the wall clock of the leader."""
        if age_s is None:
            return lambda segment: False
        oldest_ms = self._clock.wall_ms() - age_s * 1000
        return lambda segment: segment.last_timestamp_ms < oldest_ms

    return mutant


def _timestamps_of_own_clock(corrected_ms: Any) -> Any:
    def mutant(self: ClockOffsets, now_s: float, wall_ms: int) -> int:
        return wall_ms

    return mutant


def _no_reserve(give_up: Any) -> Any:
    def mutant(self: SpaceReserve, to_bytes: int) -> bool:
        """Release 0.1 does this: the command that frees space waits for batches that need space."""
        return False

    return mutant


def _refuses_deletions(propose: Any) -> Any:
    def mutant(self: Replica, draft: object, *, uses_reserve: bool = False) -> Any:
        """A full disk also refuses commands that would free space."""
        return propose(self, draft)

    return mutant


MACHINE_MUTANTS: Final = (
    Mutant(
        "retention uses one clock",
        PartitionAges,
        "is_older",
        _uses_own_clock,
        20,
        shape=with_wrong_clocks,
        also=Mutant("", ClockOffsets, "corrected_ms", _timestamps_of_own_clock, 0),
    ),
    Mutant(
        "no space reserved for deletions",
        SpaceReserve,
        "_give_up",
        _no_reserve,
        10,
        shape=with_small_disks,
    ),
    Mutant(
        "a full disk refuses deletions",
        Replica,
        "propose",
        _refuses_deletions,
        10,
        shape=with_small_disks,
    ),
)
