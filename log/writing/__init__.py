"""Changes the files of an open log: appends, syncs, and removes or replaces segments."""
