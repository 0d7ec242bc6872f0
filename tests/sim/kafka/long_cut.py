"""Cuts one node off from the others for as long as it takes, while the clients reach all nodes."""

import math
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from sim.machines import Machines
from sim.network import SimNetwork
from sim.node import SimNode

NOTICED_AFTER_S: Final = 2.0
"""Then gossip reports the nodes on the other side as failed."""


class LongCut:
    def __init__(self, network: SimNetwork, machines: Machines, counts: Counter[str]) -> None:
        self._network = network
        self._machines = machines
        self._counts = counts
        self._node: SimNode | None = None
        self._noticed_at_s = math.inf

    def choose(self, groups: Sequence[int], rng: random.Random) -> SimNode | None:
        """Return a node without which every group has a majority. If possible, it leads one of
        ``groups``."""
        machines = self._machines
        spare = [it for it in machines.members if it.ready and machines.may_destroy(it.node_id)]
        leading = [node for node in spare if any(_leads(node, group) for group in groups)]
        return rng.choice(leading or spare) if spare else None

    @contextmanager
    def around(self, node: SimNode) -> Iterator[None]:
        network = self._network
        network.trace.add(f"{node.node_id} is cut off from the other nodes")
        self._counts["long cuts"] += 1
        for other in self._machines.nodes.keys() - {node.node_id}:
            network.cut(node.node_id, other)
            network.cut(other, node.node_id)
        self._node, self._noticed_at_s = node, network.loop.time() + NOTICED_AFTER_S
        yield
        network.trace.add(f"the cut of {node.node_id} ends")
        network.heal()
        self._node = None

    def is_noticed_between(self, one: str, other: str) -> bool:
        if self._node is None or self._network.loop.time() < self._noticed_at_s:
            return False
        return one != other and self._node.node_id in (one, other)

    def note_metadata_request(self, address: str) -> None:
        if self._node is not None and address == self._node.address:
            self._counts["metadata requests to a node that is cut off"] += 1


def _leads(node: SimNode, group: int) -> bool:
    replica = node.host.replicas.get(group)
    return replica is not None and replica.serving
