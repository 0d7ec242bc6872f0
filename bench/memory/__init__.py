"""The resident memory of a node beside an import, cold replays and a crowd of bad readers."""
