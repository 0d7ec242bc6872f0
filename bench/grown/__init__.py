"""The stalls of clients while a cluster with much data restarts, or loses a node."""
