"""Known bugs of compacted topics and of checkpoints that move with appends, which the simulator
must find."""

from dataclasses import replace
from typing import Any, Final

from quorumlog.log.cleaning.record_filter import FilterRules
from quorumlog.replication.catch_up import clean_points
from quorumlog.replication.catch_up.clean_points import CleanPoints
from quorumlog.server.cleaning import compaction
from quorumlog.server.partition.leader import LedPartition
from sim.mutant import Mutant
from sim.swarm import Swarm


def _with_compaction(drawn: Swarm) -> Swarm:
    """Compact a topic while nodes are down for a long time, with little else."""
    return replace(
        drawn,
        nodes=3,
        partitions=1,
        moves=False,
        churns=False,
        replaces=False,
        recreates_topic=False,
        slow_disks=False,
        faults=("isolate", "kill"),
        fault_interval_s=1.5,
        fault_duration_s=8.0,
        records_per_producer=10,
        surveyors=0,
        holders=0,
        keyed=0,
        cleanup="compact",
    )


def _with_broken_streams(drawn: Swarm) -> Swarm:
    return replace(_with_compaction(drawn), link=replace(drawn.link, stream_break=0.05))


def _asks_no_member(of_members: Any) -> Any:
    async def mutant(self: CleanPoints, replica: Any) -> Any:
        """As in Kafka: tombstones are removed although a replica has not seen them."""
        return await clean_points._clean_point(replica)

    return mutant


def _ignores_checkpoints(checkpoints_before: Any) -> Any:
    return lambda partition, offset: []


def _keeps_no_tombstone(first_kept_offset: Any) -> Any:
    return lambda partition: partition.replica.high_watermark.value


def _keeps_no_header(needs_header: Any) -> Any:
    return lambda self, header: False


def _any_start_fits(check_move: Any) -> Any:
    return lambda self, move: None


COMPACTION_MUTANTS: Final = (
    Mutant(
        "tombstones removed before all replicas have them",
        CleanPoints,
        "of_members",
        _asks_no_member,
        200,
        shape=_with_compaction,
    ),
    Mutant(
        "tombstones removed before checkpoints",
        compaction,
        "_checkpoints_before",
        _ignores_checkpoints,
        50,
        shape=_with_compaction,
    ),
    Mutant(
        "last record of a partition compacted away",
        compaction,
        "_first_kept_offset",
        _keeps_no_tombstone,
        50,
        shape=_with_compaction,
    ),
    Mutant(
        "compaction forgets producers",
        FilterRules,
        "needs_header",
        _keeps_no_header,
        50,
        shape=_with_compaction,
    ),
    Mutant(
        "checkpoint of an append not compared",
        LedPartition,
        "check_move",
        _any_start_fits,
        50,
        shape=_with_broken_streams,
    ),
)
