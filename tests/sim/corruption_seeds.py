"""The seeds in which corruption meets each feature that reads or rewrites a log."""

from dataclasses import replace
from typing import Final

from sim.coordination.workload import with_some_clients
from sim.groups.workload import with_some_groups
from sim.kafka.seeds import with_kafka
from sim.swarm import Swarm, rng_for
from sim.tiering import with_tiering
from sim.transactions.seeds import with_transactions

CORRUPTION_SEEDS: Final = range(37_000_000, 38_000_000)

_OTHER_FAULTS: Final = 3
"""With more of them, the nodes are down for too long to write much that could be damaged."""


def with_corruption(drawn: Swarm) -> Swarm:
    """Draw a feature, and let about half of the faults be corruption."""
    rng = rng_for(drawn.seed, "corruption")
    # Slow disks make a run many times longer. Other seeds have both.
    drawn = replace(drawn, slow_disks=False)
    featured = rng.choice(_FEATURES)(drawn)
    # Small disks and wrong clocks exclude corruption.
    drawn = drawn if featured.disk_bytes or featured.wrong_clocks else featured
    others = [each for each in drawn.faults if each != "corruption"]
    others = rng.sample(others, min(len(others), _OTHER_FAULTS))
    return replace(
        drawn,
        faults=(*others, *["corruption"] * max(1, len(others))),
        fault_interval_s=drawn.fault_interval_s if drawn.replaces else rng.choice((0.1, 0.2)),
        fault_duration_s=max(drawn.fault_duration_s, 3.0),
        # Faults do not damage what is only in the journal.
        journal=replace(drawn.journal, checkpoint_s=0.5),
        encrypts=rng.random() < 0.3,
        # With rare passes, readers, elections and restarts meet the holes first.
        scrub_pause_s=rng.choice((0.3, 2.0, 6.0)),
    )


def _with_keys(drawn: Swarm) -> Swarm:
    return replace(drawn, keyed=2)


def _with_compaction(drawn: Swarm) -> Swarm:
    return replace(drawn, cleanup="compact" if drawn.seed % 3 else "scavenge")


def _with_retention(drawn: Swarm) -> Swarm:
    return replace(drawn, retention_records=20, trims=bool(drawn.seed % 2))


def _with_purges(drawn: Swarm) -> Swarm:
    return replace(with_transactions(drawn), purges=True)


_FEATURES: Final = (
    lambda drawn: drawn,
    _with_keys,
    _with_compaction,
    _with_compaction,
    _with_retention,
    _with_purges,
    with_tiering,
    with_kafka,
    lambda drawn: with_some_clients(drawn, rng_for(drawn.seed, "coordination")),
    lambda drawn: with_some_groups(drawn, rng_for(drawn.seed, "groups")),
)
