"""For the tests of programs that use quorumlog: a node in memory, and clusters whose nodes and
network can fail.

The nodes of a cluster are processes, because a thread cannot be killed or suspended. They reach
each other through a proxy, because dropping packets in the kernel needs root.

:mod:`quorumlog.testing.plugin` has fixtures for pytest. pytest imports it wherever quorumlog is
installed, so this package imports its modules only when they are used.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from quorumlog.testing.cluster import Cluster
    from quorumlog.testing.memory import MemoryNode, memory_client
    from quorumlog.testing.node import ClusterNode, NodeFailed

__all__ = ["Cluster", "ClusterNode", "MemoryNode", "NodeFailed", "memory_client"]

_MODULES = {
    "Cluster": "cluster",
    "ClusterNode": "node",
    "MemoryNode": "memory",
    "NodeFailed": "node",
    "memory_client": "memory",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
