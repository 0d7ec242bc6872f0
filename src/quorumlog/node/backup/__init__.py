"""Backs up the data directory of a node, and restores a new cluster from such backups."""

from quorumlog.node.backup.copying import NodeBackup, back_up_node, is_node
from quorumlog.node.backup.one_partition import restore_partition
from quorumlog.node.backup.restore import RestoredNode, restore_node

__all__ = [
    "NodeBackup",
    "RestoredNode",
    "back_up_node",
    "is_node",
    "restore_node",
    "restore_partition",
]
