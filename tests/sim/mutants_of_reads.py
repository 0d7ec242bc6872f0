"""Known bugs of reads from the disk. ``tests/tiering/test_late_reads.py`` has more."""

from dataclasses import replace
from typing import Final

from quorumlog.broker.broker import Broker
from quorumlog.runtime.disk_reads import DiskReads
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
        "the event loop reads the disk", DiskReads, "run", Edit("cached(read)", "read()"), 3, _cold
    ),
    Mutant(
        "a late read continues at the present end of the log",
        Broker,
        "_replay",
        Edit(
            "fetched.next_offset, start, end, False, fetched.is_plain",
            "stable_offset_of(replica), start, stable_offset_of(replica)",
        ),
        10,
        _cold,
    ),
)
