"""Reads the files of a node's replica from outside the node. ``reader.py`` is the entry."""
