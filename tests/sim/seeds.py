"""Decides whether a seed of ``make sim`` runs one cluster, or also restores it from backups."""

from collections.abc import Callable
from typing import Final

from sim import simulation
from sim.restore import simulation as restore
from sim.swarm import Swarm

RESTORE_SEEDS: Final = range(8_000_000, 9_000_000)
"""All of these seeds have a restore."""


def has_restore(seed: int) -> bool:
    return seed in RESTORE_SEEDS


def run(seed: int, echo: Callable[[str], None] | None = None) -> simulation.Result:
    """Run one seed. ``echo`` is called with every line of the trace. Raises SimulationFailed."""
    if has_restore(seed):
        return restore.run(restore.with_restore(Swarm.drawn(seed)), echo)
    return simulation.run(seed, echo)
