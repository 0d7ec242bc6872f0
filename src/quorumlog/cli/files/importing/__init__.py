"""The files around an import: its parts, its bad rows, and its checked records."""
