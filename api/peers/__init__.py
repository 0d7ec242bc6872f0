"""Traffic between nodes: the streams of replication, and single calls."""
