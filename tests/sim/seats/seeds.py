"""Draws an application with members of Kafka's new group protocol, and those beside them."""

from dataclasses import replace
from typing import Final

from sim.kafka import seeds
from sim.swarm import Swarm, rng_for

SEAT_SEEDS: Final = range(39_000_000, 40_000_000)
"""Only these seeds have this workload."""

# The kinds of clients. A group has either consumers or pipelines.
CONSUMER: Final = "subscriber"
PIPELINE: Final = "pipeline"
"""It commits its offsets in the transaction of its output."""
NATIVE_MEMBER: Final = "python"

# The protocols of consumers and pipelines.
NEW: Final = "new"
EAGER: Final = "eager"
COOPERATIVE: Final = "cooperative"

_PIPELINE_SHARE: Final = 0.4
_NATIVE_SHARE: Final = 0.4
_TRANSFERS_SHARE: Final = 0.4


def with_seats(drawn: Swarm) -> Swarm:
    rng = rng_for(drawn.seed, "seats")
    old = rng.choice((EAGER, COOPERATIVE))
    protocols = rng.choice(((NEW,), (old, NEW), (NEW, old), (old, NEW, old), (NEW, old, NEW)))
    kinds = [PIPELINE if rng.random() < _PIPELINE_SHARE else CONSUMER] * rng.choice((2, 3, 3, 4))
    stores = [seeds.OWN_TABLES, seeds.MOVED, seeds.SHARED]
    # Classic members alone cannot share a group with native ones.
    if protocols[-1] == NEW and rng.random() < _NATIVE_SHARE:
        kinds[2:] = [NATIVE_MEMBER] * rng.choice((1, 2))
        stores.remove(seeds.SHARED)
    swarm = with_application(drawn, tuple(kinds), protocols, rng.choice(stores))
    if rng.random() < _TRANSFERS_SHARE:
        swarm = replace(swarm, faults=(*swarm.faults, "transfer"))
    return swarm


def with_application(
    drawn: Swarm, kinds: tuple[str, ...], protocols: tuple[str, ...], store: str = seeds.OWN_TABLES
) -> Swarm:
    """Use these clients in place of most others."""
    return replace(
        seeds.with_kafka_clients(drawn, *kinds),
        protocols=protocols,
        kafka_groups=store,
        fault_duration_s=max(drawn.fault_duration_s, 10.0),
        fault_interval_s=max(drawn.fault_interval_s, 0.6),
    )
