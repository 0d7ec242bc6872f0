"""Private helpers that know nothing of logs, and that every other package may use."""
