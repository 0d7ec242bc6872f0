"""A node with a process for each core (decision 0060)."""
