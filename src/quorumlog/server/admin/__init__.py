"""Administration of topics and nodes, on plain values, for every protocol."""
