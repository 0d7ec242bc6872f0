"""Decides whether a seed of ``make sim`` runs one cluster, or also restores it from backups."""

from collections.abc import Callable
from typing import Final

from sim import simulation
from sim.machine_faults import FIRST_SEED
from sim.restore import simulation as restore
from sim.swarm import Swarm, rng_for

RESTORE_SEEDS: Final = range(8_000_000, 9_000_000)
"""All of these seeds have a restore."""

_SHARE: Final = 0.05


def has_restore(seed: int) -> bool:
    """A restore never takes the place of groups, tables, Kafka's clients or the real transport."""
    if seed in RESTORE_SEEDS:
        return True
    if seed < FIRST_SEED or rng_for(seed, "has restore").random() >= _SHARE:
        return False
    swarm = simulation.swarm_of(seed)
    if swarm.balances or swarm.tiers or swarm.deciders:
        return False
    return not (swarm.groups or swarm.coordination or swarm.kafka or swarm.real_transport)


def run(seed: int, echo: Callable[[str], None] | None = None) -> simulation.Result:
    """Run one seed. ``echo`` is called with every line of the trace. Raises SimulationFailed."""
    if has_restore(seed):
        return restore.run(restore.with_restore(Swarm.drawn(seed)), echo)
    return simulation.run(seed, echo)
