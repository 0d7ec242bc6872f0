"""The command line with which ``quorumlog dev`` starts one node of its cluster.

The examples of earlier releases import this module.
"""

import sys
from collections.abc import Iterable
from pathlib import Path


def serve_command(
    name: str, data_dir: Path, *, listen: str, gossip: str, flags: Iterable[str] = ()
) -> list[str]:
    """Return the command that runs a node with this Python. The addresses are ``HOST:PORT``."""
    return [
        *(sys.executable, "-m", "quorumlog", "serve"),
        f"--name={name}",
        f"--data-dir={data_dir}",
        f"--listen={listen}",
        f"--gossip={gossip}",
        *flags,
    ]


def cluster_flags(node_count: int, gossip_addresses: Iterable[str]) -> list[str]:
    """Return the flags with which ``node_count`` nodes find each other and form a cluster.

    Give every node the addresses of all others, and not only that of the first one. Then the nodes
    find each other again after all were stopped, whichever of them start.
    """
    joins = [f"--join={address}" for address in gossip_addresses]
    return [f"--bootstrap-expect={node_count}", *joins]
