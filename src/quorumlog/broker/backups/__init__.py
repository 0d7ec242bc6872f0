"""What a node does for backups over the network, and for the restore of a topic (decision 0056)."""
