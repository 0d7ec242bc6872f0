"""Known bugs of reads from the disk. ``tests/server/tiering/test_late_reads.py`` has more."""

from dataclasses import replace
from typing import Final

from quorumlog.replication.replica_reads import ReplicaReads
from quorumlog.server.broker.fetcher import Fetcher
from sim.mutant import Edit, Mutant
from sim.swarm import Swarm


def _cold(drawn: Swarm) -> Swarm:
    return replace(
        drawn,
        cache_misses=1.0,
        tail_cache_bytes=0,
        records_per_producer=100,
        segment_bytes=1024,
        trims=False,
        retention_records=-1,
        retention_ms=-1,
    )


READ_MUTANTS: Final = (
    Mutant(
        "the event loop reads the disk",
        ReplicaReads,
        "run",
        Edit("cached(read)", "read()"),
        3,
        _cold,
    ),
    Mutant(
        "a late read continues at the present end of the log",
        Fetcher,
        "_replay",
        Edit(
            "found.next_offset, read.start, read.end, False, found.is_plain",
            "stable_offset_of(replica), read.start, stable_offset_of(replica)",
        ),
        10,
        _cold,
    ),
)
