"""Backs up the data directory of a node, and restores a new cluster from such backups."""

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
