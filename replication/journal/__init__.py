"""Makes the small appends of all Raft groups of a node durable with one flush.

docs/design/write-path.md has the design.
"""
