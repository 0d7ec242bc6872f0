"""The settings of a seed: the nodes, what they know of each other, and the faults.

As in :mod:`sim.swarm`, every seed disables most kinds of faults.
"""

import random
from dataclasses import dataclass
from typing import Final

from sim.executor import ExecutorSpeed
from sim.network import LinkQuality
from sim.swarm import rng_for

FAULTS: Final = (
    "kill",
    "power",
    "all_power",
    "pause",
    "isolate",
    "partition",
    "one_way",
    "reset",
    "twice",
    "io_error",
    "disk_full",
    "wipe",
    "destroy",
    "crash_at_write",
    "address_taken",
)

MAX_MACHINES: Final = 7

_FOREIGN_NODE_SHARE: Final = 0.06
"""The share of seeds in which a node of another cluster joins the gossip."""

_LATE_SHARE: Final = 0.4
"""The share of seeds in which nodes that expect others start after the cluster was formed."""


@dataclass(frozen=True, slots=True)
class Scenario:
    seed: int
    expect: int
    founders: int
    """The number of machines that expect ``expect`` nodes. With wiped ones counted twice, they are
    fewer than ``2 * expect``. So two sets that could each form a cluster have a node in common."""
    joiners: int
    """The number of machines that only join."""
    eager: int
    """The number of joiners that expect one node. They have seeds, so they must not form a cluster.
    """
    late: int
    """The number of machines that first start when the cluster exists and the faults have ended."""
    late_expect: int
    """The number of nodes that the late ones expect. They are enough to form a cluster."""
    late_chain: bool
    """The first late node has a node of the cluster as its seed, and each other one has the
    previous late node. Otherwise each has a node of the cluster and all late nodes."""
    late_slow: float
    """The probability of slow messages while late nodes join."""
    wipes: int
    """The number of founders that may lose their data and return as new nodes."""
    random_views: bool
    """The members that each node sees are drawn randomly. Otherwise the gossip protocol finds them.
    """
    quick_gossip: bool
    one_seed: bool
    """Each node has one seed. Otherwise it has all machines."""
    named: bool
    """Nodes have the names of their machines. Otherwise their names are derived from their ids."""
    foreign_node: bool
    link: LinkQuality
    executor: ExecutorSpeed
    duplicate_chance: float
    """The probability that a request arrives a second time, up to ``duplicate_delay_s`` later."""
    duplicate_delay_s: float
    start_spread_s: float
    """All machines are started within this time."""
    faults: tuple[str, ...]
    fault_interval_s: float
    fault_duration_s: float

    @staticmethod
    def drawn(seed: int) -> "Scenario":
        rng = rng_for(seed, "scenario")
        expect = rng.choice((1, 3, 3, 3, 5))
        founders = min(MAX_MACHINES, rng.randint(expect, 2 * expect - 1))
        if rng.random() < 0.5:
            founders = expect
        most = MAX_MACHINES - founders
        joiners = min(most, rng.choice((0, 0, 1, 2)) if expect > 1 else rng.choice((2, 3)))
        # A separate generator, so that these settings do not change the others.
        late_rng = rng_for(seed, "late")
        late_expect = late_rng.choice((1, 3))
        late = late_expect + late_rng.randint(0, 1)
        return Scenario(
            seed=seed,
            expect=expect,
            founders=founders,
            joiners=joiners,
            eager=late_rng.choice((0, 0, joiners)),
            late=late if late_rng.random() < _LATE_SHARE else 0,
            late_expect=late_expect,
            late_chain=late == late_expect and late_rng.random() < 0.5,
            late_slow=late_rng.choice((0.0, 0.3)),
            wipes=2 * expect - 1 - founders,
            random_views=rng.random() < 0.5,
            quick_gossip=rng.random() < 0.8,
            one_seed=rng.random() < 0.3,
            named=rng.random() < 0.5,
            foreign_node=rng.random() < _FOREIGN_NODE_SHARE,
            link=_drawn_link(rng),
            executor=ExecutorSpeed(
                longest_s=rng.choice((0.002, 0.02, 0.2)),
                slow_chance=rng.choice((0.0, 0.0, 0.2)),
                slow_s=rng.choice((1.0, 4.0)),
            ),
            duplicate_chance=rng.choice((0.0, 0.0, 0.1, 0.5)),
            duplicate_delay_s=rng.choice((0.2, 8.0)),
            start_spread_s=rng.choice((0.0, 0.5, 5.0)),
            faults=tuple(fault for fault in FAULTS if rng.random() < 0.35),
            fault_interval_s=rng.choice((0.05, 0.2, 1.0)),
            fault_duration_s=rng.uniform(1.0, 8.0),
        )


def _drawn_link(rng: random.Random) -> LinkQuality:
    def perhaps(chance: float) -> float:
        return chance if rng.random() < 0.4 else 0.0

    return LinkQuality(
        longest_s=rng.choice((0.002, 0.02, 0.2)),
        slow_chance=perhaps(0.1),
        slow_s=rng.choice((0.5, 3.0)),
        loss=perhaps(rng.uniform(0.05, 0.4)),
        stream_break=perhaps(rng.uniform(0.02, 0.2)),
    )
