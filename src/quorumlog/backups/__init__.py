"""Backups, restores and recoveries. README.md has the files in reading order.

The names below back up the data directory of a node, and restore from such backups. The backups of
a whole cluster over the network are in ``cluster/``.
"""

from quorumlog.backups.copying import NodeBackup, back_up_node, is_node
from quorumlog.backups.one_partition import restore_partition
from quorumlog.backups.restore import RestoredNode, restore_node

__all__ = [
    "NodeBackup",
    "RestoredNode",
    "back_up_node",
    "is_node",
    "restore_node",
    "restore_partition",
]
