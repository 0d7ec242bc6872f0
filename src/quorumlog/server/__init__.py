"""What only a node runs. Programs start one with ``quorumlog.Node`` or ``quorumlog.connect``."""
