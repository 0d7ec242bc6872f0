"""Known bugs of Kafka's new group protocol, which the simulator must find."""

from collections.abc import Callable
from typing import Final

from quorumlog.server.groups import assignor
from quorumlog.server.kafka.groups.coordinator import LedGroup
from quorumlog.server.kafka.groups.migration import ClassicMembers
from quorumlog.server.kafka.groups.seated import SeatedGroup
from quorumlog.server.kafka.groups.seats import Seats
from sim.mutant import Edit, Mutant
from sim.mutants_of_kafka import returns, with_only
from sim.seats.seeds import CONSUMER, COOPERATIVE, NATIVE_MEMBER, NEW, PIPELINE
from sim.swarm import Swarm

_SEEDS: Final = 15


def _group(*kinds: str, protocols: tuple[str, ...] = (NEW,)) -> Callable[[Swarm], Swarm]:
    """The nodes only pass their leaderships on."""
    return with_only(
        kinds, "transfer", protocols=protocols, fault_interval_s=2.0, fault_duration_s=10.0
    )


_CONSUMERS: Final = _group(CONSUMER, CONSUMER, CONSUMER)

SEAT_MUTANTS: Final = (
    Mutant(
        "partition released without an acknowledgement",
        SeatedGroup,
        "follow_seat",
        Edit("    held = member.assigned | member.revoking", "    held = {}"),
        _SEEDS,
        _CONSUMERS,
    ),
    Mutant(
        "heartbeat answered before its commit",
        LedGroup,
        "heartbeat",
        Edit("    await self.committed()\n", ""),
        _SEEDS,
        _CONSUMERS,
    ),
    Mutant(
        "commit of a stale epoch accepted",
        SeatedGroup,
        "check_commit",
        returns(None),
        _SEEDS,
        _CONSUMERS,
    ),
    Mutant(
        "seats forgotten by the next coordinator", Seats, "load", returns([]), _SEEDS, _CONSUMERS
    ),
    Mutant(
        "owned partitions forgotten by a conversion",
        ClassicMembers,
        "_sources",
        lambda right: lambda *arguments: set(),
        _SEEDS,
        _group(CONSUMER, CONSUMER, CONSUMER, protocols=(COOPERATIVE, NEW)),
    ),
    Mutant(
        "native member does not wait for pending offsets",
        assignor,
        "_with_pending_offsets",
        returns(set()),
        _SEEDS,
        _group(PIPELINE, PIPELINE, PIPELINE, NATIVE_MEMBER, NATIVE_MEMBER),
    ),
)
