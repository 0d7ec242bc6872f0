"""``quorumlog log repair`` for the data directory of a stopped node."""
