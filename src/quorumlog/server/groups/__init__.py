"""Consumer groups and work queues, as the leader of a group's table runs them.

Their clients are in :mod:`quorumlog.client.groups`. See docs/design/tables-and-groups.md.
"""
