"""The storage engine: one append-only log in a directory. ``log.py`` is the place to begin, and
README.md is a guide to the folders."""
