"""The ids of the workers of a machine.

To use several cores, a machine runs several processes, its *workers*. Inside a cluster, each worker
is a node. Worker 0 has the id of the machine. A further worker has ``MACHINE+NUMBER-RANDOM``, so
its id tells its machine for ever, and no other state is needed.
"""

from collections.abc import Iterable
from typing import Final

from quorumlog.types import NodeId

SEPARATOR: Final = "+"


def machine_of(node: str) -> NodeId:
    return NodeId(node.partition(SEPARATOR)[0])


def machines_of(nodes: Iterable[str]) -> set[NodeId]:
    return set(map(machine_of, nodes))


def is_further_worker(node: str) -> bool:
    return SEPARATOR in node


def is_part_of(node: str, whole: str) -> bool:
    """Whether ``node`` is ``whole``, or a worker of that machine."""
    return whole in (node, machine_of(node))


def number_of(node: str) -> int:
    """The number of the worker with the id ``node``."""
    number = node.partition(SEPARATOR)[2].partition("-")[0]
    return int(number) if number.isdecimal() else 0


def id_prefix(machine: str, number: int) -> str:
    """The beginning of the id of a further worker. Random digits follow, because the id of a
    removed worker is never used again."""
    return f"{machine}{SEPARATOR}{number}-"
