"""The engine of tables: keys, leases, lock queues and transactions on one compacted log.

It runs in a node, and in a program with embedded tables. Programs use
:mod:`quorumlog.coordination`. See docs/design/tables-and-groups.md.
"""
