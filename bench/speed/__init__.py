"""Compares the speed of two commits: `make speed`.

``loads`` is the client that runs with the code of each commit, ``sides`` starts it and its nodes,
and ``measure`` alternates between the two.
"""
