"""A node with a process for each core (docs/design/metadata.md)."""
